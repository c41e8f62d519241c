"""Busy processes use a rate limit in full, take turns, and cost few requests. In virtual time."""

import asyncio
from itertools import pairwise

import pytest

from tests.recipes.rate_limit.conftest import worst_window
from zkcoord.recipes import AsyncRateLimit, RateLimit, RateLimitError, Window


def run_fleet(virtual, memory, waiters, seconds, acquire):
    """Let processes with these numbers of waiters await ``acquire(number, url)`` in a loop. Return their starts."""
    starts = [[] for _ in waiters]

    async def keep_calling(number):
        while True:
            await acquire(number, memory.url_of())
            starts[number].append(virtual.now)

    async def process(number):
        tasks = [asyncio.create_task(keep_calling(number)) for _ in range(waiters[number])]
        done, _ = await asyncio.wait(tasks, timeout=seconds)
        assert not done

    hosts = [virtual.new_host().run(asyncio.run, process(number)) for number in range(len(waiters))]
    for host in hosts:
        host.result()
    return starts


def at_rate(count, per=1):
    return lambda number, url: AsyncRateLimit("/rate", count, per=per, client=url).acquire()


def share_of_rate(starts_by_process, count, per=1):
    """Return the share of what the limit allows to calls that wait, and so leave a margin of 2 %."""
    starts = sorted(at for starts in starts_by_process for at in starts)
    spans = [later - at for at, later in zip(starts, starts[count:], strict=False)]
    assert worst_window([(at, 1) for at in starts], per - 0.005) <= count
    return 1.02 * per * len(spans) / sum(spans)


@pytest.mark.slow
def test_no_process_starves(virtual, memory):
    began = virtual.now
    starts_by_process = run_fleet(virtual, memory, [10] * 8, 60, at_rate(10))

    for starts in starts_by_process:
        assert len(starts) >= 600 / 8 / 2
        assert max(later - at for at, later in pairwise([began, *starts, began + 60])) <= 10


@pytest.mark.parametrize(
    ("count", "waiters", "max_requests"),
    [(10, [1] * 8, 5.5), (10, [10] * 8, 4), (100, [10] * 8, 1), (200, [1000], 0.1)],
    ids=["10-8", "10-80", "100-80", "gather"],
)
@pytest.mark.slow
def test_the_rate_is_used_with_few_requests(virtual, memory, count, waiters, max_requests):
    memory.latency_s = 0.0003
    starts_by_process = run_fleet(virtual, memory, waiters, 6, at_rate(count))
    requests = (memory.steps["read"] + memory.steps["put"]) / sum(map(len, starts_by_process))

    assert share_of_rate(starts_by_process, count) > 0.96
    assert requests < max_requests


def test_a_crowd_that_had_to_wait_does_not_start_in_one_instant(virtual, memory):
    (starts,) = run_fleet(virtual, memory, [150], 2.5, at_rate(60))

    # The vendor's window also has the first 60 starts, if they arrive 20 ms late.
    assert worst_window([(at, 1) for at in starts], 1.02) <= 60 * 1.25


@pytest.mark.slow
def test_crowds_get_similar_shares(virtual, memory):
    starts_by_process = run_fleet(virtual, memory, [150] * 4, 10, at_rate(100))

    assert min(map(len, starts_by_process)) >= 1000 / 4 / 2


@pytest.mark.slow
def test_more_processes_than_claims_take_turns(virtual, memory):
    starts_by_process = run_fleet(virtual, memory, [2] * 24, 30, at_rate(4))

    assert min(map(len, starts_by_process)) >= 120 / 24 / 2
    assert share_of_rate(starts_by_process, 4) > 0.9


@pytest.mark.slow
def test_a_long_line_does_not_poll_for_withdrawn_claims(virtual, memory):
    def count_reads():
        virtual.sleep(11.9)  # at the end, all processes withdraw their claims
        return memory.steps["read"]

    reads = virtual.new_host().run(count_reads)
    run_fleet(virtual, memory, [2] * 24, 12, at_rate(4))

    assert reads.result() < 24 * 15


@pytest.mark.slow
def test_processes_take_turns_in_a_window_that_is_shorter_than_a_booking(virtual, memory):
    starts_by_process = run_fleet(virtual, memory, [20] * 3, 5, at_rate(1, per=0.05))

    assert min(map(len, starts_by_process)) >= 100 / 3 / 2
    assert share_of_rate(starts_by_process, 1, per=0.05) > 0.9


@pytest.mark.parametrize("per", [0.2, 3])
@pytest.mark.slow
def test_light_calls_do_not_starve_a_heavy_one(virtual, memory, per):
    def acquire(number, url):
        limit = AsyncRateLimit("/rate", 20, per=per, also={"tokens": Window(100, per=per)}, client=url)
        return limit.acquire(weight={"tokens": 100 if number == 0 else 10})

    heavy, *light = run_fleet(virtual, memory, [1, 5, 5, 5], 25 * per, acquire)

    assert len(heavy) >= 5
    assert min(map(len, light)) >= 5


@pytest.mark.slow
def test_a_far_host_is_not_shut_out(virtual, memory):
    far_hosts = set()

    def delay(kind):
        if virtual.host in far_hosts:
            virtual.sleep(0.04)

    async def acquire(number, url):
        if number == 0:
            far_hosts.add(virtual.host)
        await asyncio.sleep(0.02)
        await AsyncRateLimit("/rate", 10_000, per=1, client=url).acquire()

    memory.before = memory.after = delay
    far, *near = run_fleet(virtual, memory, [1] * 4, 5, acquire)

    assert len(far) >= 3
    assert min(map(len, near)) >= 100


@pytest.mark.slow
def test_an_overload_with_cancellations_uses_the_rate(virtual, memory):
    async def call(number):
        await asyncio.sleep(number / 30)
        await asyncio.wait_for(AsyncRateLimit("/rate", 10, per=1, client=memory.url_of()).acquire(), 3)

    async def main():
        return await asyncio.gather(*map(call, range(450)), return_exceptions=True)

    assert virtual.new_host().run(asyncio.run, main()).result().count(None) >= 170


def test_a_try_leaves_room_for_a_waiter_with_the_same_numbers_only(virtual, memory):
    def limit(count):
        return RateLimit("/rate", count, per=600, client=memory.url_of())

    limit(3).acquire(weight=2)
    virtual.new_host().run(lambda: limit(3).acquire(weight=3))
    virtual.sleep(10)

    with pytest.raises(RateLimitError) as raised:
        limit(3).acquire(timeout=0)
    assert ["/rate: other callers have waited longer"] == raised.value.__notes__
    assert 0 == raised.value.retry_after
    assert [True, True, False] == [limit(4).try_acquire() for _ in range(3)]


def test_a_claim_never_lapses_while_its_call_waits(virtual, memory):
    def limit():
        return RateLimit("/rate", 3, per=600, client=memory.url_of())

    limit().acquire(weight=2)
    virtual.new_host().run(lambda: limit().acquire(weight=3))
    for _ in range(40):
        virtual.sleep(0.25)
        assert limit().try_acquire() is False


def test_a_wait_for_a_long_window_keeps_no_room_in_a_short_one(virtual, memory):
    def limit(**also):
        return RateLimit("/rate", 1, per=1, also=also, client=memory.url_of())

    limit(day=Window(1, per=86_400)).acquire()
    virtual.new_host().run(lambda: limit(day=Window(1, per=86_400)).acquire())
    virtual.sleep(5)

    assert limit().try_acquire() is True
