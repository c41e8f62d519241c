"""Up to four threads send their own requests, and leave two connections for renewals."""

import threading
from collections import Counter

import pytest

from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, MemoryLock, memory_lock
from tests.support.waiting import in_thread
from zkcoord import AcquireCancelledError, ConnectionLostError
from zkcoord._stores.leases.backend import WorkerGroup
from zkcoord._stores.leases.connections import MAX_CONNECTIONS, SEATS
from zkcoord._stores.memory.backend import MemoryBackend

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")


@pytest.fixture
def pool(virtual, memory):
    """A pool 20 ms from the store, with as many idle connections as it may have."""
    memory.latency_s = 0.01
    lock = MemoryLock("/first", client=memory.url)
    pool = lock._renewer().pool
    for lane in [WorkerGroup.CALLERS] * 3 + [WorkerGroup.RENEWALS] * 2 + [WorkerGroup.RETRIES]:
        pool.start_operation(lambda _: virtual.sleep(0.1), virtual.now + 1, worker_group=lane)
    virtual.sleep(0.2)
    lock.acquire().release()
    virtual.sleep(1)
    assert MAX_CONNECTIONS == len(pool.connections.idle)
    return pool


@pytest.fixture
def start(memory):
    """Starts threads that each take and release a lock of their own."""

    def work(lock, rounds, timeout):
        for _ in range(rounds):
            assert lock.acquire(timeout=timeout).release()

    def start(count, *, kind="plain", rounds=1, timeout=None):
        locks = [memory_lock(kind, f"/{number}", client=memory.url) for number in range(count)]
        return {lock: in_thread(work, lock, rounds, timeout, name="caller") for lock in locks}

    return start


def finish(calls):
    for call in calls.values():
        call.result()


def count_senders(memory):
    senders = Counter()
    memory.before = lambda _: senders.update([threading.current_thread().name == "caller"])
    return senders


@pytest.mark.parametrize("timeout", [None, 0])
@pytest.mark.parametrize("kind", EXCLUSIVE_KINDS)
def test_four_threads_need_no_other(memory, pool, start, kind, timeout):
    senders = count_senders(memory)
    finish(start(4, kind=kind, rounds=3, timeout=timeout))
    assert {True} == senders.keys()


def test_on_a_database_only_one_thread_sends_its_own(memory, pool, start, monkeypatch):
    monkeypatch.setattr(MemoryBackend, "statements_can_block", True)
    here = []
    memory.before = lambda _: here.append(sum(use.worker_group is None for use in pool.connections.checkouts))
    finish(start(4, rounds=3))
    assert 1 == max(here)


@pytest.mark.parametrize("count", [5, 12])
def test_callers_leave_two_connections_for_renewals(memory, pool, start, count):
    used = []
    memory.before = lambda _: used.append(len(pool.connections.in_use()))
    finish(start(count, rounds=3))
    assert SEATS == max(used) == MAX_CONNECTIONS - 2


def test_fifth_thread_waits_for_one_round_trip(virtual, memory, pool, start):
    memory.latency_s = 0.001  # less than the interval at which a step looks for a connection by itself
    busy = start(4, rounds=10)
    virtual.sleep(0.001)
    began = virtual.now
    with MemoryLock("/fifth", client=memory.url):
        assert virtual.now - began < 0.004
    finish(busy)


@pytest.mark.parametrize("timeout", [None, 0])
def test_short_stall_costs_one_connection_in_use(virtual, pool, start, timeout):
    virtual.host.cut(0.6)
    calls = start(4, timeout=timeout)
    virtual.sleep(0.1)
    used = pool.connections.in_use()
    finish(calls)
    assert [False, False, False, True] == sorted(connection.is_broken for connection in used)


@pytest.mark.parametrize("kind", ["permit", "read"])
def test_short_stall_costs_one_connection_of_those_who_share_a_lock(virtual, memory, pool, kind):
    """Their local queue leaves mail for them, which is no cancellation."""
    locks = [memory_lock(kind, "/shared", permits=4, client=memory.url) for _ in range(4)]
    virtual.host.cut(0.6)
    calls = {lock: in_thread(lambda lock=lock: lock.acquire().release()) for lock in locks}
    virtual.sleep(0.1)
    used = pool.connections.in_use()
    finish(calls)
    assert [False, False, False, True] == sorted(connection.is_broken for connection in used)


def test_short_timeouts_in_a_stall_cost_one_connection_in_use(virtual, pool, start):
    virtual.host.cut(0.6)
    calls = start(4, timeout=0.2)
    virtual.sleep(0.1)
    used = pool.connections.in_use()
    assert all(isinstance(call.exception(), ConnectionLostError) for call in calls.values())
    virtual.sleep(1)
    assert [False, False, False, True] == sorted(connection.is_broken for connection in used)


def test_cancel_reaches_all_that_wait_for_a_silent_server(virtual, pool, start):
    virtual.host.cut(60)
    began, calls = virtual.now, start(4)
    virtual.sleep(0.1)
    for lock in calls:
        lock.cancel()
    assert all(isinstance(call.exception(), AcquireCancelledError) for call in calls.values())
    assert virtual.now - began < 0.4


def test_all_get_their_locks_after_the_connections_have_died(virtual, memory, pool, start):
    memory.desert()
    began = virtual.now
    finish(start(8))
    assert virtual.now - began < 2.5


def test_dead_connection_is_not_taken_for_a_busy_process(virtual, memory, pool, start, caplog):
    """The first caller is aborted early, and then works on new connections. The others are out of time."""
    memory.desert()
    calls = start(4, timeout=1)
    while not all(call.done() for call in calls.values()):
        virtual.sleep(0.05)
        pool.start_operation(lambda _: None, virtual.now + 1)
    errors = Counter(type(call.exception()) for call in calls.values())
    assert {type(None): 1, ConnectionLostError: 3} == errors
    virtual.sleep(0.1)
    assert "lease.no_answer" in caplog.text
