"""``max_check_interval=`` and ``until=`` on leases, in virtual time."""

import asyncio
import threading
from random import Random

import pytest

from tests.support.samples.seeds import SEED
from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, memory_lock
from tests.support.waiting import in_thread
from zkcoord import AcquireCancelledError, GrantLostError
from zkcoord._lock.until import POLL_S
from zkcoord._stores.leases.lease import Lease


class CountedEvent(threading.Event):
    checks = 0

    def is_set(self):
        self.checks += 1
        return super().is_set()


@pytest.fixture(params=EXCLUSIVE_KINDS)
def lock(request, memory):
    """Makes a lock of the calling thread's host."""
    return lambda **options: memory_lock(request.param, "/a", client=memory.url_of(), lease=10.0, **options)


def test_lock_is_handed_on_at_the_limit_and_not_before(virtual, lock):
    grant = lock(max_check_interval=25.0).acquire()
    following = virtual.new_host().run(lambda: lock().acquire().release())
    for _ in range(3):
        virtual.sleep(24.9)
        grant.check()

    virtual.sleep(24.9)
    assert not following.done()
    assert following.result(0.3)
    assert ("max_check_interval", False) == (grant.loss_reason, grant.release())


def test_check_postpones_the_limit_before_it_compares_min_remaining(virtual, lock):
    with lock(max_check_interval=2.0) as grant:
        virtual.sleep(1.9)
        grant.check(min_remaining=1.5)
        assert 2.0 == pytest.approx(grant.remaining())
        with pytest.raises(GrantLostError, match="a longer max_hold or max_check_interval gives more"):
            grant.check(min_remaining=2.5)


def test_lease_is_not_urgent_once_its_first_limit_has_passed(virtual, lock, monkeypatch):
    """The renewer would then maintain it twenty times a second."""
    maintained = []
    maintain = Lease.maintain
    monkeypatch.setattr(Lease, "maintain", lambda *arguments: maintained.append(1) or maintain(*arguments))

    def count_for(interval_s):
        maintained.clear()
        with lock(max_check_interval=interval_s) as grant:
            for _ in range(30):
                virtual.sleep(1.0)
                grant.check()
        return len(maintained)

    assert count_for(5.0) <= 1.5 * count_for(None)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
def test_never_two_with_stalls_near_the_limit_and_waits_that_end(virtual, memory, lock, seed):
    interval_s = 0.5
    holds = []
    outcomes = []

    class SetAt:
        def __init__(self, moment):
            self.is_set = lambda: virtual.now >= moment

    def take_turns(random):
        for _ in range(12):
            stop = SetAt(virtual.now + random.choice((0.01, 0.3, 5.0)) * random.random())
            try:
                grant = lock(max_check_interval=interval_s).acquire(until=stop)
            except AcquireCancelledError:
                outcomes.append("ended")
                continue
            assert not stop.is_set()
            assert all(hold.is_released_or_lost for hold in holds)
            holds.append(grant._hold)
            for _ in range(2):
                is_late = random.random() < 0.4
                virtual.sleep(interval_s + (1 if is_late else -1) * random.choice((1e-4, 0.06)))
                if is_late:
                    with pytest.raises(GrantLostError, match="max_check_interval"):
                        grant.check()
                    break
                grant.check()
            outcomes.append("released" if grant.release() else "lost")

    for host in [virtual.new_host().run(take_turns, Random(f"{seed} {number}")) for number in range(3)]:
        host.result(600)

    assert {"ended", "lost"} <= set(outcomes)
    virtual.sleep(0.5)
    assert () == lock().queue()


def test_ended_wait_has_left_the_queue_when_it_raises(virtual, memory, lock):
    """Its removal outlasts a poll of the watcher, which must not stop it again."""
    stop = threading.Event()
    with lock():
        waiting = virtual.new_host().run(lambda: lock().acquire(until=stop))
        virtual.sleep(1.0)
        memory.latency_s = 0.02
        released_before = memory.steps["drop"] + memory.steps["close"] + memory.steps["swap"]
        stop.set()
        with pytest.raises(AcquireCancelledError):
            waiting.result(POLL_S + 0.11)
        assert released_before < memory.steps["drop"] + memory.steps["close"] + memory.steps["swap"]


@pytest.mark.parametrize("fault", ["cut", "down"])
def test_wait_ends_during_an_outage(virtual, memory, lock, fault):
    stop = threading.Event()
    (virtual.host.cut if fault == "cut" else memory.go_down)(60.0)
    waiting = in_thread(lambda: lock().acquire(until=stop))
    virtual.sleep(5.0)

    stop.set()

    with pytest.raises(AcquireCancelledError):
        waiting.result(2.5 * POLL_S)


def test_waiters_share_one_poll_and_send_no_more_requests(virtual, memory, lock):
    async def wait_in_tasks(stop):
        waiters = [asyncio.create_task(lock(is_async=True).acquire(until=stop)) for _ in range(20)]
        await asyncio.sleep(5.0)
        checks_before = stop.checks if stop else 0
        requests_before = memory.steps.total()
        await asyncio.sleep(10.0)
        counts = (stop.checks if stop else 0) - checks_before, memory.steps.total() - requests_before
        for waiter in waiters:
            waiter.cancel()
        await asyncio.wait(waiters)
        return counts

    with lock():
        _, usual_requests = virtual.new_host().run(asyncio.run, wait_in_tasks(None)).result(60)
        checks, requests = virtual.new_host().run(asyncio.run, wait_in_tasks(CountedEvent())).result(60)

    assert requests <= 1.5 * usual_requests
    assert checks <= 10.0 / POLL_S + 4 * requests + 1


def test_free_lock_starts_no_watcher(lock, monkeypatch):
    monkeypatch.setattr("zkcoord._lock.until._Watcher", None)

    assert lock().acquire(until=threading.Event()).release()
