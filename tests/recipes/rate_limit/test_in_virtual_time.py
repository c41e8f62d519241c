"""A rate limit with lost answers, dead callers, cancellations and crowds, in virtual time."""

import asyncio
import os
import random
from collections import Counter
from contextvars import ContextVar
from itertools import pairwise

import pytest

from tests.recipes.reservation.test_in_virtual_time import hang_up, once
from tests.support.samples.seeds import SEED
from zkcoord import ConnectionLostError
from zkcoord.recipes import (
    AsyncRateLimit,
    RateLimit,
    RateLimitError,
    Reservation,
    rate_limit,
    rate_limit_async,
)
from zkcoord.recipes._reservation.places import new_start, place_of

SEEDS = int(os.environ.get("ZKCOORD_RATE_SEEDS", "12"))

name_of_call = ContextVar("name_of_call")


def limit_of(memory, count=1, per=10, kind=RateLimit):
    return kind("/rate", count, per=per, client=memory.url_of())


def start(virtual, memory, count=1, per=10, timeout=None):
    """Call on a new host. The result is the time of the start."""

    def call():
        limit_of(memory, count, per).acquire(timeout=timeout)
        return virtual.now

    return virtual.new_host().run(call)


def test_waiters_start_in_order_and_just_when_the_oldest_start_ends(virtual, memory):
    calls = []
    for _ in range(8):
        calls.append(start(virtual, memory, 2, 60))
        virtual.sleep(1)
    times = [one.result() for one in calls]

    assert sorted(times) == times
    assert all(59.99 < later - at < 60.02 for at, later in zip(times, times[2:], strict=False))
    assert 0 == memory.steps["paths"]
    assert {"/rate/%line"} == {name for name, entry in memory.entries.items() if entry.token}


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


@pytest.mark.parametrize(("timeout", "most_s"), [(0, 2), (0.5, 2), (3, 3.2)])
def test_a_call_behind_a_dead_waiter_is_refused_in_time(virtual, memory, timeout, most_s):
    dying = virtual.new_host()
    memory.before = once("write", dying.kill)
    dying.run(lambda: limit_of(memory).acquire())
    virtual.sleep(1)
    began = virtual.now

    with pytest.raises(RateLimitError) as raised:
        limit_of(memory).acquire(timeout=timeout)
    assert 1.5 < virtual.now - began <= most_s
    assert (0, ["/rate: a caller ahead is slow, or has died"]) == (
        raised.value.retry_after,
        raised.value.__notes__,
    )
    assert start(virtual, memory).result() - began < 11


def test_a_try_does_not_wait_behind_a_crowd_that_moves(virtual, memory):
    memory.latency_s = 0.02
    crowd = [start(virtual, memory, 100, 600) for _ in range(40)]
    virtual.sleep(1)
    began = virtual.now

    assert limit_of(memory, 100, 600).try_acquire() is False
    assert virtual.now - began < 2 + 8 * memory.latency_s
    assert max(one.result() for one in crowd) > began + 3
    assert 40 == len(Reservation("/rate", client=memory.url_of()).holders())


@pytest.mark.parametrize("step", ["take", "read", "write", "drop"])
def test_a_lost_answer_uses_one_start(virtual, memory, step):
    limit, memory.after = limit_of(memory, 2), once(step, hang_up)

    assert [True, True, False] == [limit.try_acquire() for _ in range(3)]


def test_a_try_whose_last_turn_has_written_is_not_refused(virtual, memory):
    slow, trying = virtual.new_host(), virtual.new_host()
    memory.before = once("write", lambda: slow.pause(0.1))
    slow.run(lambda: limit_of(memory, 2, 600).acquire())
    virtual.sleep(0.05)
    memory.after = lambda kind: kind == "write" and virtual.host is trying and trying.cut(5.5)

    assert trying.run(lambda: limit_of(memory, 2, 600).try_acquire()).result() is True


def test_a_waiter_outlasts_an_outage_and_a_try_does_not(virtual, memory):
    limit_of(memory).acquire()
    waiter, began = start(virtual, memory), virtual.now
    virtual.sleep(1)
    memory.go_down(60)

    with pytest.raises(ConnectionLostError):
        limit_of(memory).try_acquire()
    assert 60 < waiter.result() - began < 75


@pytest.fixture
def written(memory, monkeypatch):
    """By the name of each call: for each of its records, the server's time of the last write in ms."""

    def note(store):
        for path, stored in store.entries["/rate/%line"].records.items():
            found.setdefault(place_of(path, stored, 0).holder, {})[path] = stored.changed_ms

    found = {}
    monkeypatch.setattr(type(memory), "_note_changes", note)
    for module in (rate_limit, rate_limit_async):
        monkeypatch.setattr(module, "new_start", name_of_call.get)
    return found


@pytest.mark.parametrize("seed", range(SEED * SEEDS, (SEED + 1) * SEEDS))
def test_no_window_has_more_than_count_starts(virtual, memory, written, seed):
    draw, outcomes, end = random.Random(seed), {}, virtual.now + 60
    count, per = draw.choice([1, 2, 5]), draw.choice([0.5, 2, 7])
    memory.latency_s = draw.choice([0.001, 0.02])

    def one_call():
        name_of_call.set(name := new_start())
        timeout, cancel_s = draw.choice([0, 0, 0.3, 3, 20]), draw.choice([None, None, 0.05, per])
        outcomes[name] = "killed", None
        try:
            if cancel_s is None:
                limit_of(memory, count, per).acquire(timeout=timeout)
            else:
                call = limit_of(memory, count, per, AsyncRateLimit).acquire(timeout=timeout)
                asyncio.run(asyncio.wait_for(call, draw.uniform(0, cancel_s)))
            outcome = "started"
        except RateLimitError:
            outcome = "refused"
        except ConnectionLostError:
            outcome = "failed"
        except TimeoutError:
            outcome = "cancelled"
        outcomes[name] = outcome, memory.wall() * 1000

    def work():
        while virtual.now < end:
            one_call()
            virtual.sleep(draw.uniform(0, per))

    def add_host():
        host = virtual.new_host()
        host.ahead_s = draw.choice([0, 1e6, -1e6])
        workers[host] = host.run(work)

    def fault(kind):
        host, chance = virtual.host, draw.random() / (4 if kind == "write" else 1)
        if chance < 0.01:
            hang_up()
        elif chance < 0.012:
            host.pause(draw.uniform(0, 15))
        elif chance < 0.014:
            host.cut(draw.uniform(0, 8))
        elif chance < 0.016 and workers.pop(host, None):
            add_host()
            host.kill()

    workers = {}
    for _ in range(5):
        add_host()
    memory.before = memory.after = fault
    virtual.sleep(end - virtual.now)
    memory.before = memory.after = lambda kind: None
    for worker in workers.values():
        worker.result()

    # Each record counts, also that of a call which has not learned of it.
    starts = sorted(at for records in written.values() for at in records.values())
    assert all(later - at >= 1000 * per for at, later in zip(starts, starts[count:], strict=False))
    assert Counter(outcome for outcome, _ in outcomes.values())["started"] > 1
    for name, (outcome, ended_ms) in outcomes.items():
        times = sorted(written.get(name, {}).values())
        # A call writes again only if the answer to a write was away for a whole window.
        assert all(later - at >= 1000 * per for at, later in pairwise(times))
        if outcome == "started":
            assert times
            assert times[-1] <= ended_ms
        elif outcome == "refused":
            assert all(at + 1000 * per <= ended_ms for at in times)
