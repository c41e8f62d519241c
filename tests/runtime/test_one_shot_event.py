"""`OneShotEvent`: sleeps until set or until the deadline."""

import asyncio

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord._runtime import clock, tasks
from zkcoord._runtime.threads import OneShotEvent


def test_setting_it_wakes_all_that_wait() -> None:
    signal = OneShotEvent()
    waiting = [in_thread(signal.wait_until, until) for until in (None, clock.now() + 2 * PATIENCE_S)]
    wait_until(lambda: len(signal._waiting) == 2)
    signal.set()
    assert [True, True] == [one.result(PATIENCE_S) for one in waiting]


def test_time_that_is_up_ends_it() -> None:
    began = clock.now()
    assert not OneShotEvent().wait_until(began + 0.01)
    assert clock.now() >= began + 0.01
    assert not OneShotEvent().wait_until(began)


def test_what_is_set_does_not_sleep() -> None:
    signal = OneShotEvent()
    signal.set()
    signal.set()
    assert signal.wait_until(None)


def test_tasks_are_woken_although_the_loop_has_dropped_a_callback():
    """An exception from a signal handler can do that. If it hit the start of the next round, all later waits hung."""

    async def main():
        loop, crowd, late = asyncio.get_running_loop(), tasks.OneShotEvent(), tasks.OneShotEvent()
        events = [crowd] * tasks._WakeLimiter._MAX_WAKES_PER_ROUND + [late]
        waiting = [asyncio.create_task(event.wait_until(None)) for event in events]
        await asyncio.sleep(0)
        crowd.set()
        (dropped,) = [handle for handle in loop._ready if "_WakeLimiter._begin_round" in repr(handle)]
        loop._ready.remove(dropped)
        del dropped
        late.set()
        async with asyncio.timeout(PATIENCE_S):
            return await asyncio.gather(*waiting)

    assert all(asyncio.run(main()))
