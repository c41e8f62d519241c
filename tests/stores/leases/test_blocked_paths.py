"""A locked row delays only those who wait for it."""

from queue import SimpleQueue
from threading import Event

import pytest

from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, memory_lock
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import AcquireTimeoutError, ConnectionLostError, SqlLock, Status
from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import BusyReply
from zkcoord._stores.leases.error_kinds import BlockedError
from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord._stores.memory.participants import MemoryParticipantBackend

CAUSE = "an open transaction blocks it"

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")


@pytest.fixture
def locked_rows(virtual, monkeypatch):
    """The paths whose writes wait for a second and then fail, as on a database."""
    paths = set()

    def blocking(write):
        def step(store, connection, name, *given, **named):
            if virtual.wait(lambda: name not in paths, virtual.now + 1.0):
                return write(store, connection, name, *given, **named)
            if write.__name__ == "acquire":
                return BusyReply(0.05, blocked_reason=CAUSE)
            raise BlockedError(CAUSE)

        return step

    for kind, names in (
        (MemoryBackend, ("acquire", "release")),
        (MemoryParticipantBackend, ("join", "apply_edits", "delete_if_unchanged")),
    ):
        for name in names:
            monkeypatch.setattr(kind, name, blocking(getattr(kind, name)))
    return paths


@pytest.mark.parametrize("rows", [1, 3])
@pytest.mark.parametrize("kind", [*EXCLUSIVE_KINDS, "read"])
def test_other_locks_are_granted_at_once_and_the_waiters_afterwards(virtual, memory, locked_rows, kind, rows):
    def turn(path, timeout):
        return memory_lock(kind, path, client=memory.url, permits=5).acquire(timeout=timeout).release()

    locked_rows.update(f"/locked/{number}" for number in range(rows))
    patient = [in_thread(turn, path, 60) for path in sorted(locked_rows) * 8]
    virtual.sleep(3.1)
    impatient = in_thread(turn, "/locked/0", 3)
    for number in range(40):
        began = virtual.now
        assert turn(f"/free/{number}", 0)
        assert virtual.now - began < 0.05
        virtual.sleep(0.1)
    with pytest.raises(AcquireTimeoutError, match=CAUSE):
        impatient.result(0)

    locked_rows.clear()
    assert all(call.result(2.0) for call in patient)


@pytest.mark.parametrize("kind", EXCLUSIVE_KINDS)
def test_try_beside_a_waiter_for_a_locked_row_says_busy(virtual, memory, locked_rows, kind):
    lock = memory_lock(kind, "/fenced", client=memory.url, lease=600)
    with lock:
        locked_rows.add("/fenced")
        waiter = in_thread(lambda: lock.acquire().release())
        virtual.sleep(2.3)  # the path is known to be blocked, and its next statement is waiting
        assert None is in_thread(lock.try_acquire).result(5)
        locked_rows.clear()
    assert waiter.result(5)


@pytest.mark.parametrize("kind", EXCLUSIVE_KINDS)
def test_try_does_not_call_a_free_lock_busy_because_its_row_is_locked(virtual, memory, locked_rows, kind):
    lock = memory_lock(kind, "/free", client=memory.url, lease=600)
    locked_rows.add("/free")
    waiter = in_thread(lambda: lock.acquire().release())
    virtual.sleep(2.3)
    with pytest.raises(ConnectionLostError, match=CAUSE):
        lock.try_acquire()
    locked_rows.clear()
    assert waiter.result(5)


def test_permits_are_renewed_beside_locked_rows(virtual, memory, locked_rows):
    def permit(path):
        return memory_lock("permit", path, client=memory.url, lease=3 if path == "/free" else 30).acquire()

    blocked, free = [permit(f"/locked/{number}") for number in range(4)], permit("/free")
    locked_rows.update(grant.path for grant in blocked)
    virtual.sleep(13)  # their first renewals have failed
    for _ in range(30):
        assert free.remaining() > 1.2
        virtual.sleep(0.1)
    locked_rows.clear()
    virtual.sleep(30)
    assert {Status.HELD} == {grant.status for grant in [*blocked, free]}


def test_release_is_sent_when_its_row_is_free_again_beside_locked_ones(virtual, memory, locked_rows):
    def lock(path):
        return memory_lock("plain", path, client=memory.url, lease=60)

    grant = lock("/freed").acquire()
    locked_rows.update({"/freed", "/locked/0", "/locked/1"})
    assert None is in_thread(lambda: lock("/freed").try_acquire(timeout=1.5)).result(5)
    waiters = [in_thread(lambda n: lock(f"/locked/{n}").acquire().release(), n) for n in range(2)]
    virtual.sleep(1.6)
    locked_rows.remove("/freed")
    assert grant.release()
    assert None is memory.lock_state("/freed").holder
    locked_rows.clear()
    assert all(call.result(5) for call in waiters)


def test_no_path_is_skipped_after_a_writer_has_blocked_a_sqlite_file(tmp_path):
    file = tmp_path / "locks.db"
    grant = SqlLock("/a", client=f"sqlite:///{file}").acquire()
    pool, answers = grant._renewer.pool, SimpleQueue()

    def blocked(connection):
        raise BlockedError(CAUSE)

    pool.start_operation(blocked, clock.now() + PATIENCE_S, answers.put, path="/a")
    assert isinstance(answers.get(timeout=PATIENCE_S), BlockedError)
    sent, may_end = Event(), Event()
    pool.start_operation(
        lambda _: sent.set() or may_end.wait(PATIENCE_S), clock.now() + PATIENCE_S, path="/a"
    )
    assert sent.wait(PATIENCE_S)
    pool.start_operation(lambda _: "sent", clock.now() + PATIENCE_S, answers.put, path="/a")
    answer = answers.get(timeout=PATIENCE_S)
    may_end.set()
    assert ("sent", True) == (answer, grant.release())
