"""Virtual time itself."""

import asyncio
import threading
import time

import pytest

from tests.support.virtual_time.faulty_store import AsyncMemoryLock, FaultyStore
from tests.support.virtual_time.virtual import StuckError, VirtualTime
from tests.support.waiting import PATIENCE_S
from zkcoord._runtime import clock
from zkcoord._stores.leases.pool import close_connections


def test_threads_and_loops_wake_in_the_order_of_their_deadlines(virtual):
    woke, began = [], clock.wall()
    waits = [time.sleep, threading.Event().wait, lambda seconds: asyncio.run(asyncio.sleep(seconds))]

    def wait(number):
        waits[number](3600 * (3 - number))
        woke.append((number, round(clock.wall() - began)))

    for call in [virtual.new_host().run(wait, number) for number in range(3)]:
        call.result()
    assert [(2, 3600), (1, 7200), (0, 10800)] == woke


def test_a_seed_repeats_its_order():
    def order(seed):
        with VirtualTime(seed=seed) as virtual:
            seen = []
            for call in [virtual.new_host().run(seen.append, number) for number in range(8)]:
                call.result()
            return seen

    assert order(1) == order(1) != order(2)


@pytest.mark.timing
def test_dead_host_does_nothing_more_and_the_real_time_comes_back():
    ticks, before = [], threading.active_count()

    def tick():
        while True:
            time.sleep(1)
            ticks.append(clock.now())

    with VirtualTime() as virtual:
        host = virtual.new_host()
        thread = host.run(tick).thread
        virtual.sleep(2.5)
        host.kill()
        with pytest.raises(StuckError):
            thread.join()
    thread.join()
    assert 2 == len(ticks)
    assert threading.active_count() <= before
    assert time.time() == pytest.approx(clock.wall(), abs=60)


def test_a_request_that_is_left_at_the_end_holds_up_no_later_test():
    def ask_after_the_pools_thread_has_ended():
        asyncio.run(lock.queue())
        try:
            threading.Event().wait()
        finally:
            time.sleep(1)
            asyncio.run(lock.queue())

    with VirtualTime() as virtual:
        memory = FaultyStore(virtual)
        lock = AsyncMemoryLock("/lock", client=memory.url_of())
        virtual.new_host().run(ask_after_the_pools_thread_has_ended)
        virtual.sleep(1)

    assert close_connections(PATIENCE_S) is True
