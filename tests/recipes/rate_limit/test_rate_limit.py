"""The promises of a rate limit, on every store, with threads and with asyncio."""

import asyncio
import pickle
import re
from datetime import timedelta
from fractions import Fraction

import pytest

from tests.recipes.rate_limit.conftest import records
from tests.recipes.reservation.conftest import on
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireTimeoutError, ConfigError, Lock, QueueConflictError
from zkcoord._lock.reserved import LINE
from zkcoord.recipes import AsyncRateLimit, RateLimit, RateLimitError, Reservation


def test_a_full_window_refuses_and_says_for_how_long(make, path):
    limit = make(3, per=timedelta(hours=1))
    assert [None] * 3 == [limit.acquire(timeout=PATIENCE_S) for _ in range(3)]
    before = records(path)

    assert limit.try_acquire() is False
    for timeout in (0, 0.001, timedelta(seconds=0.05)):
        with pytest.raises(RateLimitError, match="the rate limit allowed no start") as raised:
            limit.acquire(timeout=timeout)
        assert 3600 - PATIENCE_S < raised.value.retry_after <= 3600
        assert [f"{path}: the window is full"] == raised.value.__notes__
    assert (3, before) == (len(before), records(path))


def test_a_waiter_starts_when_the_oldest_start_has_left_the_window(make, path):
    limit, written_ms = make(2, per=0.2), set()
    for _ in range(5):
        limit.acquire(timeout=PATIENCE_S)
        written_ms |= {(name, one.changed_ms) for name, one in records(path).items()}

    starts = sorted(at for _, at in written_ms)
    assert 5 == len(starts)
    assert 200 <= min(later - at for at, later in zip(starts, starts[2:], strict=False))


def test_the_smallest_count_counts_while_its_starts_do(make):
    make(5, per=600).acquire(timeout=PATIENCE_S)
    make(2, per=6000).acquire(timeout=PATIENCE_S)

    for count, until_s in ((5, 600), (1, 6000)):
        with pytest.raises(RateLimitError) as raised:
            make(count, per=600).acquire(timeout=0)
        assert until_s - PATIENCE_S < raised.value.retry_after <= until_s


def test_a_crowd_gets_no_more_than_count(make, path):
    def call():
        try:
            return limit.acquire(timeout=0.01) is None
        except RateLimitError:
            return False

    limit = make(4, per=3 * 10**9)
    started = sum(one.result() for one in [in_thread(call) for _ in range(8)])

    assert started == len(records(path)) <= 4
    wait_until(lambda: not limit.try_acquire() and len(records(path)) == 4)


def test_a_cancelled_wait_leaves_the_queue_and_uses_nothing(store, path):
    async def cancel():
        waiter = asyncio.create_task(AsyncRateLimit(path, 1, per=600).acquire())
        await asyncio.to_thread(wait_until, line.queue)
        waiter.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiter

    line = Lock(path + LINE)
    RateLimit(path, 1, per=600).acquire(timeout=PATIENCE_S)
    asyncio.run(cancel())

    wait_until(lambda: not line.queue())
    assert 1 == len(records(path))


@on("zookeeper", "redis", "sqlite")
def test_a_path_with_a_lock_is_refused(make, path):
    with Lock(path), pytest.raises(QueueConflictError):
        make(1, per=1).try_acquire()


@pytest.mark.parametrize("fixture", ["zk_fake_store", "zk_default"])
def test_it_works_under_the_fixtures_for_tests(fixture, request):
    limit = pickle.loads(pickle.dumps(RateLimit("/rates/vendor", 2, per=600)))
    request.getfixturevalue(fixture)

    limit.acquire(timeout=PATIENCE_S)
    assert asyncio.run(AsyncRateLimit("/rates/vendor", 2, per=600).try_acquire()) is True
    assert limit.try_acquire() is False
    assert 2 == len(Reservation("/rates/vendor").holders())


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
    ],
    ids=lambda value: str(value)[:10],
)
def test_a_wrong_argument_is_named(kind, name, value):
    with pytest.raises(ConfigError, match=name):
        kind(**{"path": "/a", "count": 1, "per": 1, name: value})


@pytest.mark.parametrize(
    ("count", "per", "parts"),
    [(5000, 3600, 5), (1001, 1, 2), (2999, 1, 3), (1_000_001, timedelta(days=1), 1001), (2000, 86_400, 2)],
)
def test_a_large_count_is_refused_with_an_equal_rate_that_fits(count, per, parts):
    with pytest.raises(ConfigError, match="count must be at most 1000") as raised:
        RateLimit("/a", count, per=per)

    its_count, its_per = re.search(r"use count=(\d+), per=(\S+)$", str(raised.value)).groups()
    fitting = RateLimit("/a", int(its_count), per=float(its_per))
    assert int(Fraction(count, parts)) == fitting.count
    assert pytest.approx(RateLimit("/a", 1000, per=per).per, rel=1e-12) == parts * fitting.per
