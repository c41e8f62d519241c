"""The promises of a rate limit, on every store, with threads and with asyncio."""

import asyncio
import pickle
import threading
from datetime import timedelta

import pytest

from tests.recipes.rate_limit.conftest import records, usage, used
from tests.recipes.reservation.conftest import on
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, AcquireTimeoutError, ConfigError, Lock, QueueConflictError
from zkcoord._runtime import clock
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord.recipes import AsyncRateLimit, RateLimit, RateLimitError, Reservation, Window
from zkcoord.recipes._reservation.places import new_start_holder


def test_a_full_window_refuses_and_says_for_how_long(make, path):
    limit = make(3, per=timedelta(hours=1))
    for _ in range(3):
        limit.acquire(timeout=PATIENCE_S)
    before = records(path)

    assert limit.try_acquire() is False
    for timeout in (0, 0.001, timedelta(seconds=0.05)):
        with pytest.raises(RateLimitError, match="the rate limit allowed no start") as raised:
            limit.acquire(timeout=timeout)
        assert 3600 - PATIENCE_S < raised.value.retry_after <= 3600
        assert [f"{path}: the window is full"] == raised.value.__notes__
    assert (1, before) == (len(before), records(path))


def test_a_waiter_starts_when_the_oldest_start_has_left_the_window(make):
    limit = make(2, per=0.1)
    began = clock.now()
    for _ in range(5):
        limit.acquire(timeout=PATIENCE_S)

    assert clock.now() - began >= 0.198


def test_a_start_needs_room_in_every_window_and_a_refusal_uses_none(make, path):
    limit = make(100, per=600, also={"day": Window(4, per=86_400), "tokens": Window(5_000_000, per=600)})

    assert limit.try_acquire(weight={"tokens": 4_999_997}) is True
    with pytest.raises(RateLimitError) as raised:
        limit.acquire(weight={"tokens": 4, "main": 50}, timeout=0)
    assert [f"{path}: the window 'tokens' is full"] == raised.value.__notes__
    assert [True, False, True] == [limit.try_acquire(weight=weight) for weight in (2, 2, 1)]
    assert {"main": 4, "day": 4, "tokens": 5_000_000} == used(path)


def test_new_numbers_count_at_once(make):
    def starts(count, per, **also):
        return sum(make(count, per=per, also=also).try_acquire() for _ in range(3))

    assert [2, 1, 0] == [starts(2, 86_400), starts(3, 86_400), starts(1, 86_400)]
    assert 2 == starts(9, 86_400, new=Window(2, per=600))
    make(1, per=0.01).acquire(timeout=PATIENCE_S)


def test_a_crowd_gets_exactly_the_count(make, path):
    def call():
        try:
            return limit.acquire(weight=7, timeout=0.01) is not None
        except RateLimitError:
            return False

    limit = make(40, per=3 * 10**9)
    limit.acquire(weight=7, timeout=PATIENCE_S)

    assert 4 == sum(thread.result() for thread in [in_thread(call) for _ in range(8)])
    assert {"main": 35} == used(path)


def test_the_longest_pause_holds_until_resume(make, path, zkcoord):
    limit = make(5, per=600)
    limit.pause(timedelta(hours=1))
    limit.pause(60)

    with pytest.raises(RateLimitError) as raised:
        limit.acquire(timeout=0)
    assert 3600 - PATIENCE_S < raised.value.retry_after < 3601
    assert "a pause by" in raised.value.__notes__[0]
    assert 0 == zkcoord("resume", path)[0]
    assert limit.try_acquire() is True


def test_until_ends_a_wait_that_uses_nothing(make, path):
    limit = make(1, per=600)
    stop = threading.Event()
    limit.acquire(timeout=PATIENCE_S, until=stop)
    waiter = in_thread(lambda: limit.acquire(until=stop))
    wait_until(lambda: usage(path).waiting_processes)
    stop.set()

    with pytest.raises(AcquireCancelledError):
        waiter.result(PATIENCE_S)
    with pytest.raises(AcquireCancelledError):
        make(5, per=600).acquire(until=stop)
    assert {"main": 1} == used(path)


def test_starts_of_2_3_0_count_and_it_adds_none_beside_the_record(make, path):
    def start_as_2_3_0():
        return Reservation(path, places=7).try_acquire(new_start_holder(), ttl=600) is not None

    limit = make(7, per=600)

    assert [True, True] == [start_as_2_3_0(), start_as_2_3_0()]
    assert [("main", 2, 7, 600)] == list(usage(path).windows)
    assert [True, False] == [limit.try_acquire(weight=4), limit.try_acquire(weight=2)]
    assert start_as_2_3_0() is False
    assert [True, False] == [limit.try_acquire(), limit.try_acquire()]
    assert [("main", 7, 7, 600)] == list(usage(path).windows)


def test_a_damaged_record_names_a_remedy_that_works(make, path, zkcoord):
    limit = make(1, per=600)
    limit.acquire(timeout=PATIENCE_S)
    ((record_path, stored),) = records(path).items()
    damaged = stored.data.replace(b"[[0,1]]", b"[[0,-1]]")
    assert reservation_store_for(None, path).put(record_path, stored, damaged, Deadline(None))
    name = record_path.rpartition("/")[2]

    with pytest.raises(QueueConflictError, match=f"damaged: run zkcoord unreserve {path} {name},"):
        limit.acquire()
    assert 0 == zkcoord("unreserve", path, name)[0]
    assert limit.try_acquire() is True


def test_a_cancelled_wait_uses_nothing(store, path):
    async def cancel():
        waiter = asyncio.create_task(AsyncRateLimit(path, 1, per=600).acquire())
        await asyncio.to_thread(wait_until, lambda: usage(path).waiting_processes)
        waiter.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiter

    RateLimit(path, 1, per=600).acquire(timeout=PATIENCE_S)
    asyncio.run(cancel())

    assert {"main": 1} == used(path)


@on("zookeeper", "redis", "sqlite")
def test_a_path_with_a_lock_is_refused(make, path):
    with Lock(path):
        with pytest.raises(QueueConflictError):
            make(1, per=1).try_acquire()
        with pytest.raises(QueueConflictError):
            make(1, per=1).pause(1)


@pytest.mark.parametrize("fixture", ["zk_fake_store", "zk_default"])
def test_it_works_under_the_fixtures_for_tests(fixture, request):
    limit = pickle.loads(pickle.dumps(RateLimit("/rates/vendor", 2, per=600)))
    request.getfixturevalue(fixture)

    limit.acquire(timeout=PATIENCE_S)
    assert asyncio.run(AsyncRateLimit("/rates/vendor", 2, per=600).try_acquire()) is True
    assert limit.try_acquire() is False
    assert {"main": 2} == used("/rates/vendor")


def test_a_pickle_of_2_3_0_loads(zk_fake_store):
    limit = pickle.loads(
        b"cfunctools\npartial\n(czkcoord.recipes.rate_limit\nRateLimit\ntR(czkcoord.recipes.rate_limit\nRateLimit\n"
        b"(V/rates/vendor\nI2\nt(dVper\nI600\nsNtb(tR."
    )

    assert [True, False] == [limit.try_acquire(weight=2), limit.try_acquire()]


def test_further_windows_survive_pickling(zk_fake_store):
    limit = pickle.loads(
        pickle.dumps(RateLimit("/a", 9, per=600, also={"day": Window(1, per=timedelta(days=1))}))
    )

    assert [True, False] == [limit.try_acquire(), limit.try_acquire()]


def test_the_error_is_a_timeout_that_survives_pickling():
    error = pickle.loads(pickle.dumps(RateLimitError("/a", 1.0, 2.5, "the window is full")))

    assert isinstance(error, AcquireTimeoutError)
    assert ("/a", 1.0, 2.5, 1, None) == (
        error.path,
        error.waited_s,
        error.retry_after,
        error.position,
        error.holder,
    )
    assert "the rate limit allowed no start within 1.00 s: retry after 2.50 s or more" == str(error)


@pytest.mark.parametrize("kind", [RateLimit, AsyncRateLimit])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("count", one) for one in (0, -1, 2.5, 5000.0, "10", True, None, 10**400)),
        *(("per", one) for one in (0, -1, None, "1m", True, float("nan"), float("inf"))),
        *(("path", one) for one in (None, "/a/%line")),
        *(("also", {name: Window(1, per=1)}) for name in (None, "", "a/b", "a\n", "ü", "a" * 33, "main")),
        ("also", [Window(1, per=1)]),
        ("also", {"day": (1, 1)}),
        ("also", {name: Window(1, per=1) for name in "abcdefghi"}),
    ],
    ids=lambda value: str(value)[:10],
)
def test_a_wrong_argument_is_named(kind, name, value):
    with pytest.raises(ConfigError, match=name):
        kind(**{"path": "/a", "count": 1, "per": 1, name: value})


@pytest.mark.parametrize(("name", "value"), [("count", 0), ("count", 1.0), ("count", 2**53 + 1), ("per", 0)])
def test_a_wrong_window_is_named(name, value):
    with pytest.raises(ConfigError, match=name):
        Window(**{"count": 1, "per": 1, name: value})


@on("memory")
@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("weight", weight) for weight in (-1, 1.0, True, "1", None, [1], 11, {"token": 1}, {1: 1})),
        *(("weight", {"tokens": weight}) for weight in (-1, 2.5, float("nan"), True, None, 1001)),
        *(("until", until) for until in (5, False, print, threading.Event)),
        *(("seconds", seconds) for seconds in (1_800_000_000.5, 10**400, timedelta(days=367))),
        *(("timeout", timeout) for timeout in (-1, "1")),
        *(("seconds", seconds) for seconds in (float("nan"), float("inf"), -float("inf"), "6", None, True)),
    ],
    ids=lambda value: str(value)[:16],
)
def test_a_wrong_argument_of_a_call_is_named_before_any_write(make, path, name, value):
    limit = make(10, per=600, also={"tokens": Window(1000, per=600)})
    call = limit.pause if name == "seconds" else limit.acquire

    with pytest.raises(ConfigError, match=name):
        call(**{name: value})
    assert {} == records(path)
