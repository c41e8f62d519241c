"""Late and cancelled calls waste no quota, and a settlement survives faults. In virtual time."""

import asyncio
import logging
import threading
from contextlib import suppress

import pytest

from tests.recipes.rate_limit.conftest import used
from tests.recipes.rate_limit.test_in_virtual_time import events, limit_of, start, stored_records
from tests.recipes.rate_limit.test_turns import run_fleet
from tests.recipes.reservation.test_in_virtual_time import hang_up, once
from zkcoord import AcquireCancelledError
from zkcoord._runtime.log_throttle import LogThrottle
from zkcoord.recipes import AsyncRateLimit, RateLimit, Window


def used_in(memory):
    return used("/rate", memory.url_of())


def test_a_crowd_that_wakes_late_starts_in_full_and_in_batches(virtual, memory, caplog):
    limit = AsyncRateLimit(
        "/rate", 10**6, per=1, also={"day": Window(600, per=86_400)}, client=memory.url_of()
    )

    async def call():
        await limit.acquire(timeout=60)
        virtual.sleep(0.01)  # blocks the event loop

    async def main():
        await asyncio.gather(*(call() for _ in range(600)))

    caplog.set_level(logging.INFO)
    virtual.new_host().run(asyncio.run, main()).result()

    assert 600 == used_in(memory)["day"]
    assert 500 < events(caplog).count("rate_limit.start_missed") < 800
    assert memory.steps["put"] < 40


@pytest.mark.parametrize("cancel_after_s", [0.0025, 0.2], ids=["during-the-write", "after-it"])
def test_a_cancelled_call_burns_no_daily_quota(virtual, memory, cancel_after_s):
    async def main():
        limit = AsyncRateLimit(
            "/rate", 1, per=0.4, also={"day": Window(9, per=86_400)}, client=memory.url_of()
        )
        await limit.acquire()
        await asyncio.sleep(0.01)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(limit.acquire(), cancel_after_s)
        assert 2 == memory.steps["put"] or cancel_after_s < 0.01
        await asyncio.sleep(1)

    virtual.new_host().run(asyncio.run, main()).result()
    assert (3, 1) == (memory.steps["put"], used_in(memory)["day"])


@pytest.mark.parametrize(("count", "weight"), [(10, 10), (1, 1)], ids=["heavier", "smaller-count"])
def test_a_cancelled_booking_goes_to_no_call_that_it_does_not_cover(virtual, memory, count, weight):
    def limit(count):
        return limit_of(memory, count, 10, AsyncRateLimit)

    async def main():
        await limit(10).acquire()
        await asyncio.sleep(5)
        await limit(10).acquire(weight=9)
        light = asyncio.create_task(limit(10).acquire())  # has room in 5 s
        other = asyncio.create_task(limit(count).acquire(weight=weight))  # has room in 10 s or more
        began = virtual.now
        await asyncio.sleep(5.15)  # the light call is booked by now
        assert light.cancel()
        await other
        return virtual.now - began

    assert virtual.new_host().run(asyncio.run, main()).result() > 9.9


def test_a_process_behind_a_withdrawn_claim_starts_when_the_window_has_room(virtual, memory):
    limit_of(memory, per=2).acquire()
    began = virtual.now
    stop = threading.Event()
    first = virtual.new_host().run(lambda: limit_of(memory, per=2).acquire(until=stop))
    virtual.sleep(1)
    second = start(virtual, memory, per=2)
    virtual.sleep(0.3)
    stop.set()

    with pytest.raises(AcquireCancelledError):
        first.result()
    assert second.result() - began < 2.1


@pytest.mark.slow
def test_processes_whose_waits_are_cancelled_use_the_rate(virtual, memory):
    async def acquire(number, url):
        while True:
            with suppress(TimeoutError):
                return await asyncio.wait_for(AsyncRateLimit("/rate", 1, per=0.5, client=url).acquire(), 0.4)

    assert sum(map(len, run_fleet(virtual, memory, [1] * 4, 15, acquire))) >= 0.9 * 30


def test_a_refund_shares_the_requests_of_the_next_call(virtual, memory):
    limit = limit_of(memory, 1000, 600)
    limit.acquire(weight=10)
    memory.steps.clear()
    for _ in range(20):
        started = limit.acquire(weight=500)
        virtual.sleep(1)
        began = virtual.now
        started.settle(weight=10)
        assert began == virtual.now
        virtual.sleep(0.2)

    assert {"read": 20, "put": 20} == memory.steps
    virtual.sleep(0.06)
    assert {"main": 210} == used_in(memory)


@pytest.mark.parametrize("weight", [10, 90])
@pytest.mark.parametrize("hook", ["before", "after"])
def test_a_settlement_counts_once_if_its_request_or_reply_is_lost(virtual, memory, caplog, hook, weight):
    def let_another_write_and_hang_up():
        start(virtual, memory, 1000, 600).result()
        hang_up()

    started = limit_of(memory, 1000, 600).acquire(weight=50)
    setattr(memory, hook, once("put", let_another_write_and_hang_up))
    started.settle(weight=weight)
    virtual.sleep(5)

    assert {"main": weight + 1} == used_in(memory)
    assert [] == events(caplog)


def test_a_surcharge_holds_up_even_a_weight_of_0_until_it_has_left(virtual, memory):
    limit = limit_of(memory, 100, 10)
    started = limit.acquire(weight=0)
    virtual.sleep(2)
    started.settle(weight=101)
    settled_at = virtual.now
    limit.acquire(weight=0)

    assert 9.99 < virtual.now - settled_at < 10.05


def test_a_weight_of_0_passes_a_window_that_is_full_claimed_and_booked_ahead(virtual, memory):
    limit = limit_of(memory, 1, 1)
    limit.acquire()
    for _ in range(3):
        start(virtual, memory, 1, 1)
    for _ in range(20):
        virtual.sleep(0.1)
        assert limit.try_acquire(weight=0) is True


def test_a_surcharge_counts_although_the_record_is_gone(virtual, memory, caplog):
    started = limit_of(memory, 100, 10).acquire()
    virtual.sleep(60)
    stored_records(memory).clear()
    started.settle(weight=51)

    assert ({"main": 50}, []) == (used_in(memory), events(caplog))


@pytest.mark.parametrize("is_silent", [False, True], ids=["refused", "silent"])
def test_a_surcharge_outlasts_a_short_outage_and_reports_a_long_one(virtual, memory, caplog, is_silent):
    go_down = virtual.host.cut if is_silent else memory.go_down
    started = limit_of(memory, 100, 600).acquire()
    go_down(2)
    started.settle(weight=20)
    assert {"main": 20} == used_in(memory)
    assert "rate_limit.surcharge_lost" not in events(caplog)

    go_down(600)
    began = virtual.now
    started.settle(weight=30)
    assert virtual.now - began < 5.01
    assert "rate_limit.surcharge_lost" in events(caplog)
    virtual.sleep(30)
    assert "zkcoord-rate /rate" not in [thread.name for thread in threading.enumerate()]


def test_the_end_of_asyncio_run_stores_a_refund_and_withdraws_a_claim(virtual, memory):
    async def main():
        limit = limit_of(memory, 100, 600, AsyncRateLimit)
        started = await limit.acquire(weight=60)
        waiter = asyncio.create_task(limit.acquire(weight=100))
        await asyncio.sleep(1)
        await started.settle(weight=10)
        return waiter

    assert virtual.new_host().run(asyncio.run, main()).result().cancelled()
    assert limit_of(memory, 100, 600).try_acquire(weight=90) is True


def test_the_end_of_asyncio_run_waits_a_second_for_a_silent_store(virtual, memory):
    async def main():
        started = await limit_of(memory, 100, 600, AsyncRateLimit).acquire(weight=60)
        virtual.host.cut(600)
        await started.settle(weight=10)

    began = virtual.now
    virtual.new_host().run(asyncio.run, main()).result()

    assert 1 <= virtual.now - began < 1.1


def test_a_try_that_loses_every_race_is_logged(virtual, memory, caplog, monkeypatch):
    def let_another_write(kind):
        if kind == "put" and virtual.host is slow_host:
            virtual.new_host().run(change_version).result()

    def change_version():
        records = stored_records(memory)
        for path, stored in records.items():
            records[path] = stored._replace(version=stored.version + 1)

    def limit():
        return RateLimit("/rate", 100, per=600, client=memory.url_of())

    # An earlier test may have logged this warning for the same path.
    monkeypatch.setattr("zkcoord.recipes._rate_limit.events._blocked_throttle", LogThrottle())
    limit().acquire()
    slow_host = virtual.new_host()
    memory.before = let_another_write

    assert slow_host.run(lambda: limit().try_acquire()).result() is False
    assert ["rate_limit.blocked"] == events(caplog)


def test_a_refund_after_the_store_lost_its_booking_frees_no_more_than_that_booking(virtual, memory):
    limit = limit_of(memory, 100, 600)
    limit.acquire(weight=1)
    replica = dict(stored_records(memory))
    lost = limit.acquire(weight=30)
    stored_records(memory).update(replica)
    limit.acquire(weight=99)
    lost.settle(weight=10)
    virtual.sleep(1)

    assert used_in(memory)["main"] >= (1 + 10 + 99) - 30
