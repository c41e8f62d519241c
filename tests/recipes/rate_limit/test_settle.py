"""Refunds, surcharges, weights of 0 and mixed lengths, on every store, with threads and with asyncio."""

import copy
import pickle
import threading
from datetime import timedelta

import pytest

from tests.recipes.rate_limit.conftest import records, usage, used
from tests.recipes.reservation.conftest import on
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, ConfigError
from zkcoord._runtime import clock
from zkcoord.recipes import RateLimit, Window


def llm_of(make):
    return make(10, per=600, also={"tokens": Window(1000, per=600)})


def test_a_start_is_settled_down_once_and_up_at_any_time(make, path):
    llm = llm_of(make)
    first = llm.acquire(weight={"tokens": 600}, timeout=PATIENCE_S)
    second = llm.acquire(weight={"tokens": 400}, timeout=PATIENCE_S)

    first.settle(weight={"tokens": 100})
    first.settle(weight={"tokens": 0})
    second.settle(weight=0)
    llm.acquire(weight={"tokens": 900}, timeout=PATIENCE_S)
    assert {"main": 2, "tokens": 1000} == used(path)
    assert llm.try_acquire(weight={"tokens": 0}) is True

    first.settle(weight={"tokens": 1500})
    assert {"main": 3, "tokens": 2400} == used(path)
    assert llm.try_acquire(weight={"tokens": 0}) is False


def test_a_refund_needs_no_further_call_and_frees_nothing_after_unreserve(make, path, zkcoord):
    limit = make(100, per=600)
    forgotten = limit.acquire(weight=100, timeout=PATIENCE_S)
    (record_path,) = records(path)
    assert 0 == zkcoord("unreserve", path, record_path.rpartition("/")[2])[0]
    start = limit.acquire(weight=100, timeout=PATIENCE_S)

    forgotten.settle(weight=0)
    start.settle(weight=70)
    wait_until(lambda: used(path) != {"main": 100})
    assert {"main": 70} == used(path)


def test_a_cancelled_call_gives_its_start_back_and_withdraws_its_claim(make, path):
    class OnceBooked:
        def is_set(self):
            return used(path)["main"] > 1

    limit = make(2, per=600)
    limit.acquire(timeout=PATIENCE_S)
    with pytest.raises(AcquireCancelledError):
        limit.acquire(until=OnceBooked())
    wait_until(lambda: used(path) == {"main": 1})

    stop = threading.Event()
    waiter = in_thread(lambda: limit.acquire(weight=2, until=stop))
    wait_until(lambda: usage(path).waiting_processes)
    stop.set()
    with pytest.raises(AcquireCancelledError):
        waiter.result(PATIENCE_S)
    wait_until(lambda: b'"claims":[]' in next(iter(records(path).values())).data)


def test_a_waiter_leaves_a_margin_and_a_long_window_counts_its_starts(make, path):
    long = make(3, per=600)
    short = make(1, per=0.1)
    long.acquire(weight=0, timeout=PATIENCE_S)
    began = clock.now()
    for _ in range(3):
        short.acquire(timeout=PATIENCE_S)

    assert clock.now() - began >= 2 * 0.101
    assert long.try_acquire() is False


@on("memory")
@pytest.mark.parametrize(
    "weight",
    [
        *(-1, 1.0, True, False, "1", None, [1], {"token": 1}, {1: 1}, 1200, 1),
        *({"main": 0, "tokens": tokens} for tokens in (-1, 2.5, float("nan"), True, None, 2**53 + 1)),
    ],
    ids=str,
)
def test_a_wrong_weight_is_refused_and_settles_nothing(make, path, weight):
    llm = llm_of(make)
    start = llm.acquire(weight={"tokens": 600}, timeout=PATIENCE_S)

    with pytest.raises(ConfigError, match="weight"):
        start.settle(weight=weight)
    start.settle(weight={"main": 2, "tokens": 5})
    assert {"main": 2, "tokens": 5} == used(path)


@on("memory")
def test_a_plain_number_settles_a_start_whose_weights_are_equal(make, path):
    llm_of(make).acquire(weight=3, timeout=PATIENCE_S).settle(weight=4)

    assert {"main": 4, "tokens": 4} == used(path)


@on("memory")
def test_threads_that_settle_one_start_change_it_once(store, path):
    limit = RateLimit(path, 100, per=600)
    start = limit.acquire(weight=60, timeout=PATIENCE_S)
    other = limit.acquire(weight=30, timeout=PATIENCE_S)
    for thread in [in_thread(lambda: start.settle(weight=10)) for _ in range(8)]:
        thread.result(PATIENCE_S)
    other.settle(weight=31)

    assert {"main": 41} == used(path)


@on("memory")
def test_a_copy_of_a_start_is_none(store, path):
    start = RateLimit(path, 1, per=600).acquire(timeout=PATIENCE_S)

    assert [None] * 3 == [copy.copy(start), copy.deepcopy(start), pickle.loads(pickle.dumps(start))]


@on("memory")
@pytest.mark.parametrize(
    ("length", "is_paused"),
    [(-0.4, False), (-1_800_000_000, False), (timedelta(seconds=-1), False), (timedelta(days=366), True)],
)
def test_a_negative_pause_is_none_and_a_year_is_allowed(make, length, is_paused):
    limit = make(1, per=600)
    limit.pause(length)

    assert limit.try_acquire() is not is_paused
