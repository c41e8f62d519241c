"""A rate limit with lost answers, outages, pauses, dead callers and cancellations, in virtual time."""

import asyncio
import logging
import threading

import pytest

from tests.recipes.rate_limit.conftest import used, worst_window
from tests.recipes.reservation.test_in_virtual_time import hang_up, once
from zkcoord import AcquireCancelledError, ConnectionLostError
from zkcoord.recipes import AsyncRateLimit, AsyncStart, RateLimit, RateLimitError, Reservation
from zkcoord.recipes._rate_limit.record import is_rate_record
from zkcoord.recipes._reservation.places import new_start_holder


def events(caplog):
    return [record.zkcoord_event for record in caplog.records if record.name == "zkcoord.recipes.rate_limit"]


def stored_records(memory):
    return memory.lock_states["/rate/%line"].records


def limit_of(memory, count=1, per=10, kind=RateLimit):
    return kind("/rate", count, per=per, client=memory.url_of())


def start(virtual, memory, count=1, per=10, timeout=None):
    """Call on a new host. The result is the time of the start."""

    def call():
        limit_of(memory, count, per).acquire(timeout=timeout)
        return virtual.now

    return virtual.new_host().run(call)


def test_waiters_start_in_order_and_just_when_the_margin_of_the_oldest_start_ends(virtual, memory):
    calls = []
    for _ in range(8):
        calls.append(start(virtual, memory, 2, 60))
        virtual.sleep(1)
    times = [one.result() for one in calls]

    assert sorted(times) == times
    assert all(60.99 < later - at < 61.03 for at, later in zip(times, times[2:], strict=False))
    assert 0 == memory.steps["paths"]
    assert {"/rate/%line"} == {name for name, entry in memory.lock_states.items() if entry.token}


def test_there_is_room_after_retry_after_and_not_before(virtual, memory):
    limit = limit_of(memory, 2)
    for _ in range(2):
        limit.acquire()
        virtual.sleep(3)
    with pytest.raises(RateLimitError) as raised:
        limit.acquire(timeout=1)

    assert pytest.approx(3, abs=0.05) == raised.value.retry_after
    virtual.sleep(raised.value.retry_after - 0.05)
    assert limit.try_acquire() is False
    virtual.sleep(0.05)
    assert [True, False] == [limit.try_acquire(), limit.try_acquire()]


def test_the_waiters_of_a_process_start_in_order_whatever_their_weight(virtual, memory):
    order = []

    async def call(number, weight):
        await limit_of(memory, 10, 1, AsyncRateLimit).acquire(weight=weight)
        order.append(number)

    async def main():
        await asyncio.gather(
            *(call(number, weight) for number, weight in enumerate([6, 6, 1, 10, 1, 3, 9, 1]))
        )

    virtual.new_host().run(asyncio.run, main()).result()
    assert list(range(8)) == order


def test_a_lone_start_takes_a_read_and_a_write(virtual, memory):
    limit = limit_of(memory, 100)
    limit.acquire()
    memory.steps.clear()
    for _ in range(5):
        limit.acquire()

    assert {"read": 5, "put": 5} == memory.steps


def test_the_record_stays_small(virtual, memory):
    limit = limit_of(memory, 10**9, per=10)
    memory.latency_s = 0.01
    for _ in range(300):
        limit.acquire(weight=5_000)

    (stored,) = stored_records(memory).values()
    assert len(stored.data) < 1_800


def test_a_killed_waiter_holds_up_others_for_three_seconds_at_most(virtual, memory):
    limit_of(memory).acquire()
    began = virtual.now
    dying = virtual.new_host()
    dying.run(lambda: limit_of(memory).acquire())
    virtual.sleep(9)
    dying.kill()

    assert start(virtual, memory).result() - began < 9 + 3 + 2


def test_a_try_behind_a_dead_creator_of_the_record_is_refused_in_time(virtual, memory):
    dying = virtual.new_host()
    memory.before = once("write", dying.kill)
    dying.run(lambda: limit_of(memory).acquire())
    virtual.sleep(0.1)
    began = virtual.now

    with pytest.raises(RateLimitError) as raised:
        limit_of(memory).acquire(timeout=0)
    assert virtual.now - began < 5.3
    assert 0 == raised.value.retry_after
    note = "/rate: another caller that creates the rate limit's record is slow, or has died"
    assert [note] == raised.value.__notes__
    assert start(virtual, memory).result() - began < 11


@pytest.mark.parametrize("step", ["take", "read", "write", "drop", "put"])
def test_a_lost_answer_uses_one_start(virtual, memory, step):
    limit = limit_of(memory, 2)
    memory.after = once(step, hang_up)

    assert [True, True, False] == [limit.try_acquire() for _ in range(3)]


def test_a_lost_answer_to_the_creation_of_the_record_forgets_no_start(virtual, memory):
    def let_another_start_and_hang_up():
        start(virtual, memory).result()
        hang_up()

    memory.after = once("write", let_another_start_and_hang_up)

    assert limit_of(memory).try_acquire() is False


def test_a_slow_link_wastes_no_start(virtual, memory):
    memory.latency_s = 0.4
    limit = limit_of(memory, 5, per=12)
    limit.acquire()

    assert [True] * 4 + [False] == [limit.try_acquire() for _ in range(5)]


def test_a_write_that_waits_at_the_server_wastes_no_start(virtual, memory):
    memory.before = once("put", lambda: virtual.sleep(1))
    limit = limit_of(memory)

    assert [True, False] == [limit.try_acquire(), limit.try_acquire()]


def test_a_late_answer_gives_no_stale_start(virtual, memory):
    memory.after = once("put", lambda: virtual.sleep(1))
    limit = limit_of(memory)

    assert limit.try_acquire() is True
    virtual.sleep(9.9)
    assert limit.try_acquire() is False


def test_a_write_that_waits_at_the_server_gives_no_start_in_a_pause(virtual, memory):
    memory.before = once("put", lambda: virtual.sleep(2))
    call = start(virtual, memory, count=5)
    virtual.sleep(0.5)
    paused_at = virtual.now
    limit_of(memory, 5).pause(6)

    assert call.result() >= paused_at + 6


def test_a_waiter_outlasts_an_outage_and_a_try_does_not(virtual, memory, caplog):
    limit_of(memory).acquire()
    waiter = start(virtual, memory)
    began = virtual.now
    virtual.sleep(1)
    memory.go_down(60)

    with pytest.raises(ConnectionLostError) as raised:
        limit_of(memory).try_acquire()
    assert raised.value.hosts
    assert 60 < waiter.result() - began < 65
    assert ["rate_limit.unreachable"] == events(caplog)


@pytest.mark.parametrize("down_after_s", [0.5, 19.9])
@pytest.mark.parametrize("is_silent", [False, True], ids=["refused", "silent"])
def test_an_outage_is_never_called_a_full_window(virtual, memory, down_after_s, is_silent):
    limit_of(memory, per=600).acquire()
    host = virtual.new_host()
    waiter = host.run(lambda: limit_of(memory, per=600).acquire(timeout=20))
    began = virtual.now
    virtual.sleep(down_after_s)
    (host.cut if is_silent else memory.go_down)(60)

    with pytest.raises(ConnectionLostError):
        waiter.result()
    assert 20 <= virtual.now - began < max(20.1, down_after_s + 5.3)


def test_a_hopeless_timeout_is_waited_out(virtual, memory):
    limit = limit_of(memory, per=600)
    limit.acquire()
    began = virtual.now

    with pytest.raises(RateLimitError):
        limit.acquire(timeout=5)
    assert 5 <= virtual.now - began < 5.1


def test_a_host_that_was_frozen_past_its_timeout_blames_no_outage(virtual, memory):
    limit_of(memory, per=600).acquire()
    host = virtual.new_host()
    waiter = host.run(lambda: limit_of(memory, per=600).acquire(timeout=5))
    virtual.sleep(1)
    host.pause(30)

    with pytest.raises(RateLimitError):
        waiter.result()


def test_a_frozen_host_makes_no_burst(virtual, memory, caplog):
    def call():
        limit_of(memory, 2, 1).acquire()
        return virtual.now, 1

    caplog.set_level(logging.INFO)
    host = virtual.new_host()
    calls = [host.run(call) for _ in range(12)]
    virtual.sleep(0.8)
    host.pause(9)

    assert 2 == worst_window([call.result() for call in calls], 0.99)
    assert "rate_limit.start_missed" in events(caplog)


def test_a_pause_stops_the_waiters_of_other_hosts(virtual, memory, caplog):
    def call():
        limit_of(memory, 4, 1).acquire()
        return virtual.now

    caplog.set_level(logging.INFO)
    host = virtual.new_host()
    calls = [host.run(call) for _ in range(24)]
    virtual.sleep(1.9)
    paused_at = virtual.now
    limit_of(memory).pause(7)

    starts = [call.result() - paused_at for call in calls]
    assert 7 <= min(at for at in starts if at > 0.55) < 7.2
    assert ["rate_limit.paused"] == events(caplog)
    assert all(map(is_rate_record, stored_records(memory)))


def test_a_burst_of_pauses_shares_a_record(virtual, memory):
    host = virtual.new_host()
    for call in [host.run(lambda: limit_of(memory).pause(60)) for _ in range(30)]:
        call.result()

    assert 1 <= len(stored_records(memory)) <= 2


class CountingEvent(threading.Event):
    checks = 0

    def is_set(self):
        self.checks += 1
        return super().is_set()


@pytest.mark.parametrize("is_down", [False, True], ids=["up", "down"])
def test_waiters_with_until_do_not_each_poll(virtual, memory, is_down):
    stop = CountingEvent()

    async def main():
        limit = limit_of(memory, 1, 600, AsyncRateLimit)
        await limit.acquire()
        calls = asyncio.gather(*(limit.acquire(until=stop) for _ in range(1000)), return_exceptions=True)
        await asyncio.sleep(1)
        if is_down:
            memory.go_down(60)
        stop.checks = 0
        await asyncio.sleep(5)
        assert stop.checks <= 51
        stop.set()
        return await asyncio.wait_for(calls, 0.11)

    errors = virtual.new_host().run(asyncio.run, main()).result()
    assert {AcquireCancelledError} == set(map(type, errors))


def test_waiters_go_on_when_a_program_cancels_all_other_tasks(virtual, memory):
    async def main():
        limit = limit_of(memory, 1, 1, AsyncRateLimit)
        stop = asyncio.Event()
        calls = [asyncio.create_task(limit.acquire(until=stop)) for _ in range(9)]
        for wait_s in (0, 0.5):
            await asyncio.sleep(wait_s)
            for task in asyncio.all_tasks() - {asyncio.current_task(), *calls}:
                task.cancel()
        await asyncio.sleep(2)
        stop.set()
        return await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 0.11)

    results = virtual.new_host().run(asyncio.run, main()).result()
    assert 3 == sum(isinstance(result, AsyncStart) for result in results)


def test_a_caller_of_2_3_0_that_has_counted_adds_no_start_unseen(virtual, memory):
    old_host = virtual.new_host()
    memory.before = once("write", lambda: old_host.pause(1))
    old_call = old_host.run(
        lambda: Reservation("/rate", places=2, client=memory.url_of()).try_acquire(new_start_holder(), ttl=60)
    )
    virtual.sleep(0.5)
    limit = limit_of(memory, 2, 60)

    assert [True, False] == [limit.try_acquire(), limit.try_acquire()]
    assert old_call.result() is not None
    assert {"main": 2} == used("/rate", memory.url_of())


def test_a_clock_that_steps_back_frees_no_start(virtual, memory, monkeypatch):
    limit = limit_of(memory, 5, 1)
    Reservation("/rate", places=5, client=memory.url_of()).acquire(new_start_holder(), ttl=1)
    true_wall = memory.wall
    monkeypatch.setattr(memory, "wall", lambda: true_wall() - 30)

    assert 4 == sum(limit.try_acquire() for _ in range(20))
