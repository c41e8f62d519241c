"""What a semaphore promises wherever it lives: on ZooKeeper, Redis and SQL, for threads and for asyncio."""

from random import Random

import pytest

from tests.support.checks.section import Section
from tests.support.servers.stores import queued
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    ConfigError,
    LimitMismatchError,
    QueueConflictError,
    Status,
)

pytestmark = [pytest.mark.fronts("threads", "asyncio"), pytest.mark.usefixtures("classes")]


# --- the limit


@pytest.mark.smoke
def test_as_many_hold_as_there_are_permits(place):
    pool = place.semaphore(3)
    grants = [pool.acquire() for _ in range(3)]  # one thread: each acquire is a member of its own
    assert 3 == len({grant.token for grant in grants})
    assert (None, 0) == (pool.try_acquire(), pool.available())
    queued(pool, 3)
    grants[1].release()
    assert 1 == pool.available()
    with pool:
        assert None is pool.try_acquire()
    for grant in (grants[0], grants[2]):
        assert grant.release()
        assert not grant.release()
    queued(pool, 0)
    assert 3 == pool.available()


def test_an_acquire_takes_all_its_permits_or_none(place):
    pool = place.semaphore(4)
    small = pool.acquire(permits=2)
    assert None is pool.try_acquire(permits=3)
    queued(pool, 1)
    big = in_thread(lambda: pool.acquire(permits=3))
    queued(pool, 2)
    # It has its place, so nobody who comes later goes first; but the permits are nobody's yet.
    assert (2, None) == (pool.available(), pool.try_acquire(permits=1))
    small.release()
    grant = big.result(PATIENCE_S)
    queued(pool, 1)
    assert 1 == pool.available()
    grant.release()


def test_wrong_numbers_are_refused_at_once(place):
    pool = place.semaphore(4)
    for wrong in (0, -1, True, 1.0, "1", 2**31):
        for attempt in (pool.acquire, pool.try_acquire, pool.resize, place.semaphore):
            with pytest.raises(ConfigError, match="permits"):
                attempt(permits=wrong)
    with pytest.raises(ConfigError, match="permits=5 can never be granted"):
        pool.acquire(permits=5)
    with pytest.raises(TypeError, match=r"acquire\(permits=2\)"):
        pool.acquire(2)


def test_the_recorded_limit_can_be_taken_as_it_is(place):
    pool = place.semaphore(None)
    for attempt in (pool.acquire, pool.try_acquire, pool.available):
        with pytest.raises(ConfigError, match=r"no limit is recorded.*resize"):
            attempt()
    with place.semaphore(3), pool.acquire(permits=2):
        assert 0 == pool.available()
        with pytest.raises(ConfigError, match="permits=4 can never be granted"):
            pool.acquire(permits=4)
        queued(pool, 2)


def test_another_limit_is_an_error_that_leaves_nothing(place):
    pool = place.semaphore(2)
    with pool:
        for wrong in (1, 3, 20):
            other = place.semaphore(wrong)
            for attempt in (other.acquire, other.try_acquire):
                with pytest.raises(LimitMismatchError) as caught:
                    attempt()
                assert (wrong, 2) == (caught.value.asked, caught.value.recorded)
        queued(pool, 1)


def test_whoever_is_first_records_the_limit_and_the_others_agree_or_fail(place):
    pools = [place.semaphore(limit, client=place.clients()) for limit in (4, 4, 5, 5)]
    attempts = [in_thread(pool.acquire) for pool in pools]
    errors = [attempt.exception(PATIENCE_S) for attempt in attempts]
    assert [LimitMismatchError] * 2 == [type(error) for error in errors if error]
    assert all(one.result().release() for one in attempts if not one.exception())


# --- resize


def test_growth_wakes_waiters(place):
    pool, follower = place.semaphore(1), place.semaphore(None, client=place.clients())
    grant = pool.acquire()
    waiting = [in_thread(follower.acquire) for _ in range(3)]
    queued(pool, 4)
    pool.resize(3)
    wait_until(lambda: sum(each.done() for each in waiting) == 2)
    pool.resize(4)
    for each in waiting:
        each.result(PATIENCE_S).release()
    grant.release()
    with pytest.raises(LimitMismatchError):
        pool.acquire()


def test_a_shrink_revokes_nothing_and_lets_nobody_in_until_enough_have_left(place):
    pool, follower = place.semaphore(3), place.semaphore(None)
    grants = [pool.acquire() for _ in range(3)]
    pool.resize(1)
    waiting = in_thread(follower.acquire)
    queued(follower, 4)
    for grant in grants:
        assert not waiting.done()
        assert Status.HELD is grant.status
        assert grant.release()
    waiting.result(PATIENCE_S).release()
    assert 1 == follower.available()  # the new limit outlasts its last holder


def test_a_waiter_that_believes_in_the_old_limit_is_told(place):
    pool = place.semaphore(1)
    with pool:
        waiting = in_thread(pool.acquire)
        queued(pool, 2)
        pool.resize(2)
        with pytest.raises(LimitMismatchError):
            waiting.result(PATIENCE_S)
        queued(pool, 1)


# --- order


def test_oldest_waiter_goes_first(place):
    pool, waiting = place.semaphore(2, label="first"), []
    grants = [pool.acquire(), pool.acquire()]
    for number in range(3):
        waiting.append(in_thread(place.semaphore(2, client=place.clients(), label=str(number)).acquire))
        queued(pool, 3 + number)
    found = [(one.label, one.holds, one.kind) for one in pool.queue()]
    assert [("first", True, "permit")] * 2 + [(label, False, "permit") for label in "012"] == found
    assert [grant.token for grant in grants] == [one.token for one in pool.queue()[:2]]
    while waiting:
        assert not any(one.done() for one in waiting)
        grants.pop(0).release()
        grants.append(waiting.pop(0).result(PATIENCE_S))
    assert all(grant.release() for grant in grants)


def test_a_middle_waiter_that_leaves_lets_those_behind_it_in(place):
    pools = [place.semaphore(3, client=place.clients()) for _ in range(3)]
    held = pools[0].acquire(permits=2)
    heavy = in_thread(lambda: pools[1].acquire(permits=3))
    queued(pools[0], 2)
    light = [in_thread(pools[2].acquire) for _ in range(2)]
    queued(pools[0], 4)
    assert not any(each.done() for each in light)  # a permit is free, and yet they do not overtake
    pools[1].cancel()
    with pytest.raises(AcquireCancelledError):
        heavy.result(PATIENCE_S)
    wait_until(lambda: 1 == sum(each.done() for each in light))
    held.release()
    for each in light:
        each.result(PATIENCE_S).release()


def test_a_middle_holder_that_leaves_lets_the_next_in(place):
    pool, other = place.semaphore(4), place.semaphore(4, client=place.clients())
    held = [pool.acquire(permits=permits) for permits in (1, 2, 1)]
    first = in_thread(lambda: other.acquire(permits=2))
    queued(pool, 4)
    second = in_thread(other.acquire)
    queued(pool, 5)
    held[1].release()
    grant = first.result(PATIENCE_S)
    assert not second.done()
    held[0].release()
    second.result(PATIENCE_S).release()
    for each in (grant, held[2]):
        each.release()


def test_threads_with_mixed_weights_never_exceed_the_limit_and_all_get_their_turn(place):
    pools = [place.semaphore(5, client=place.clients()) for _ in range(3)]
    section = Section(limit=5, has_rival=lambda: len(pools[0].queue()) > 1)

    def work(number):
        random = Random(number)
        for turn in range(5):
            weight = random.randint(1 if turn else 3, 5)  # no rival fits beside the first holder
            with pools[number % 3].acquire(permits=weight):
                section.visit(weight)

    for each in [in_thread(work, number) for number in range(6)]:
        each.result(2 * PATIENCE_S)
    section.check(visits=30)
    queued(pools[0], 0)


# --- loss, and others


@pytest.mark.timing
def test_permits_come_back_when_their_holder_has_lost_them(place):
    grant = place.semaphore(2, max_hold=0.1).acquire(permits=2)
    assert place.semaphore(2, client=place.clients()).acquire(timeout=PATIENCE_S).release()
    assert (Status.LOST, False) == (grant.status, grant.release())


def test_members_of_another_kind_are_a_conflict(place):
    pool, other = place.semaphore(5), place.clients()
    for lock in (place.lock(client=other), place.read_write(client=other).read):
        with lock:
            for attempt in (pool.acquire, pool.available):
                with pytest.raises(QueueConflictError):
                    attempt()
        wait_until(lambda: place.lock().queue() == ())
    with pool as grant:
        for lock in (place.lock(client=other), place.read_write(client=other).write):
            with pytest.raises(QueueConflictError):
                lock.acquire()
        grant.check()
