"""Properties of Python on which zkcoord relies without a guard of its own."""

import asyncio
import dis
import signal
import sys
import threading
from contextlib import suppress

import pytest

from tests.support.subprocesses import programs
from zkcoord._stores.zookeeper.session import reader


def test_a_task_group_that_fails_leaves_no_cancellation_behind():
    async def fail():
        raise ZeroDivisionError

    async def main():
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        return asyncio.current_task().cancelling()

    assert 0 == asyncio.run(main())


def test_a_signal_at_the_jump_of_the_readers_loop_runs_its_finally():
    code = dis.Bytecode(reader.OwnedSession._read_for)
    jumps = [one.offset for one in code if one.opname == "JUMP_BACKWARD"]

    assert jumps
    assert all(any(entry.start <= at < entry.end for entry in code.exception_entries) for at in jumps)


@pytest.mark.slow
def test_ctrl_c_does_not_make_a_running_thread_look_dead():
    may_end = threading.Event()
    thread = threading.Thread(target=may_end.wait)
    thread.start()
    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        for strike in range(400):
            with suppress(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, 0.0002 + strike * 1e-6)
                while thread.is_alive():
                    thread.join(1e-5)
            assert thread.is_alive()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        may_end.set()
        thread.join()


STARTS = """
import _thread, time

def start_threads():
    while True:
        _thread.start_new_thread(lambda: None, ())

_thread.start_new_thread(start_threads, ())
time.sleep(0.01)
"""


@pytest.mark.system
def test_a_thread_that_starts_during_the_exit_is_no_crash():
    assert {0} == {programs.run([sys.executable, "-c", STARTS]).returncode for _ in range(20)}


CHILD = """
import multiprocessing, multiprocessing.util, sys, threading

def child():
    multiprocessing.util.Finalize(None, print, ["finalizer"], {"flush": True}, exitpriority=100)
    threading.Timer(0.1, print, ["thread"]).start()

if __name__ == "__main__":
    multiprocessing.get_context(sys.argv[1]).Process(target=child).start()
"""


@pytest.mark.system
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_child_of_multiprocessing_awaits_its_threads_before_its_finalizers(method, tmp_path):
    (tmp_path / "main.py").write_text(CHILD, "utf-8")

    assert "thread\nfinalizer\n" == programs.run([sys.executable, tmp_path / "main.py", method]).stdout
