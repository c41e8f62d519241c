"""What threads and loops say to each other, and what is done for a loop that was closed."""

import asyncio
import gc
import threading
from functools import partial

import pytest

from zkcoord._runtime.loops import LoopFinalizers, call_soon, run_in_thread


def test_a_loop_is_told_from_another_thread_and_a_closed_one_is_not():
    async def main():
        loop = asyncio.get_running_loop()
        told = loop.create_future()
        threading.Thread(target=call_soon, args=(loop, told.set_result, 7)).start()
        return loop, await told

    loop, value = asyncio.run(main())

    assert 7 == value
    assert not call_soon(loop, print, "never")


def test_what_blocks_runs_on_a_daemon_thread():
    thread = asyncio.run(run_in_thread(threading.current_thread))

    assert thread.daemon
    assert thread is not threading.current_thread()


def test_an_error_off_the_loop_comes_out():
    def fail():
        raise KeyError("x")

    with pytest.raises(KeyError):
        asyncio.run(run_in_thread(fail))


@pytest.mark.timing
def test_a_cancelled_caller_does_not_wait_for_the_thread():
    leave = threading.Event()

    async def main():
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await run_in_thread(leave.wait)
        leave.set()

    asyncio.run(main())


def test_only_closed_loops_are_cleaned_up_after_and_once():
    loops = [asyncio.new_event_loop(), asyncio.new_event_loop()]
    finalizers, done = LoopFinalizers(), []
    for number, loop in enumerate(loops):
        finalizers[partial(done.append, number)] = loop.is_closed
    assert 0 == finalizers.sweep()
    loops[1].close()

    assert [1, 0] == [finalizers.sweep(), finalizers.sweep()]
    assert [1] == done
    loops[0].close()


def test_a_sweep_survives_changes_during_a_garbage_collection():
    """A collection runs Python code, so other threads may add clean-ups even in the middle of ``list(items)``."""
    finalizers = LoopFinalizers({object(): bool for _ in range(5_000)})

    def add_one(phase, _):
        finalizers[object()] = bool

    thresholds = gc.get_threshold()
    gc.callbacks.append(add_one)
    gc.set_threshold(100)
    try:
        assert 0 == finalizers.sweep()
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(add_one)
