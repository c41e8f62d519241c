"""The margin that a waiting call leaves, and callers that give one window different lengths. In virtual time."""

import asyncio

import pytest

from tests.recipes.rate_limit.conftest import used
from tests.recipes.rate_limit.test_in_virtual_time import limit_of, start
from tests.recipes.rate_limit.test_turns import at_rate, run_fleet
from zkcoord.recipes import AsyncRateLimit


@pytest.mark.parametrize(("per", "margin"), [(1, 0.02), (25, 0.5), (60, 1), (600, 1)])
def test_a_waiter_leaves_two_percent_and_at_most_a_second(virtual, memory, per, margin):
    first_at = start(virtual, memory, per=per).result()

    assert pytest.approx(per + margin, abs=0.01) == start(virtual, memory, per=per).result() - first_at


def test_the_margin_yields_to_a_timeout_and_to_a_try(virtual, memory):
    limit = limit_of(memory, per=60)
    limit.acquire()
    began = virtual.now
    limit.acquire(timeout=60)
    assert virtual.now - began < 60.01

    virtual.sleep(60)
    assert limit.try_acquire() is True


def test_a_try_takes_no_room_of_those_that_wait_for_the_margin(virtual, memory):
    async def crowd():
        limit = limit_of(memory, 20, 60, AsyncRateLimit)
        await asyncio.gather(*(limit.acquire() for _ in range(40)))

    began = virtual.now
    waiters = virtual.new_host().run(asyncio.run, crowd())
    virtual.sleep(60.2)

    assert not any(limit_of(memory, 20, 60).try_acquire() for _ in range(20))
    waiters.result()
    assert virtual.now - began < 62


def test_a_long_window_counts_the_starts_of_a_short_one(virtual, memory):
    batch = limit_of(memory, 12, 6)
    web = limit_of(memory, 2, 1)
    batch.acquire()
    for _ in range(10):
        web.acquire()

    assert [True, False] == [batch.try_acquire(), batch.try_acquire()]


def test_a_long_window_counts_them_after_its_own_start_has_left(virtual, memory):
    batch = limit_of(memory, 2, 60)
    batch.acquire()
    virtual.sleep(30)
    limit_of(memory, 1, 1).acquire()
    virtual.sleep(32)

    assert [True, False] == [batch.try_acquire(), batch.try_acquire()]


def test_starts_that_have_moved_on_do_not_block_the_short_window_again(virtual, memory):
    daily = limit_of(memory, 1000, 86_400)
    web = limit_of(memory, 5, 1)
    daily.acquire(weight=0)
    for _ in range(10):
        web.acquire()
    virtual.sleep(2)
    daily.acquire()

    assert 4 == sum(web.try_acquire() for _ in range(5))


def test_a_long_window_that_is_no_longer_used_keeps_no_starts(virtual, memory):
    limit_of(memory, 1000, 10).acquire()
    web = limit_of(memory, 1, 1)
    for _ in range(30):
        web.acquire()
    limit_of(memory, 1000, 10).acquire()

    assert used("/rate", memory.url_of())["main"] <= 3


def test_a_backlog_is_never_shown_as_more_than_the_count(virtual, memory):
    def watch():
        figures = []
        for _ in range(40):
            virtual.sleep(0.05)
            figures.append(used("/rate", memory.url_of())["main"])
        return figures

    watcher = virtual.new_host().run(watch)
    run_fleet(virtual, memory, [200], 2.5, at_rate(50, per=0.6))

    assert 50 == max(watcher.result())
