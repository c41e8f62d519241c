"""A store in memory with the faults of real ones, for tests in virtual time."""

import weakref
from collections import Counter
from contextlib import contextmanager

from zkcoord._stores import memory
from zkcoord._stores.leases.locks import LeaseGrant, LeaseLock
from zkcoord._stores.leases.locks_async import AsyncLeaseGrant, AsyncLeaseLock
from zkcoord._stores.leases.shared import locks as shared
from zkcoord._stores.leases.shared import locks_async as shared_async
from zkcoord._stores.memory.store import MemoryStore


class MemoryLock(LeaseLock[LeaseGrant]):
    _grant, _driver = LeaseGrant, memory.DRIVER


class AsyncMemoryLock(AsyncLeaseLock[AsyncLeaseGrant]):
    _grant, _driver = AsyncLeaseGrant, memory.DRIVER


class MemorySemaphore(shared.LeaseSemaphore):
    _driver = memory.DRIVER


class MemoryReadWriteLock(shared.LeaseReadWriteLock):
    class _side(shared.ParticipantLock):
        _driver = memory.DRIVER


class AsyncMemorySemaphore(shared_async.AsyncLeaseSemaphore):
    _driver = memory.DRIVER


class AsyncMemoryReadWriteLock(shared_async.AsyncLeaseReadWriteLock):
    class _side(shared_async.AsyncParticipantLock):
        _driver = memory.DRIVER


class FaultyStore(MemoryStore):
    """
    Each host needs its own URL, `url_of(host)`: hosts with one URL would share threads and connections.

    Attributes:
        latency_s: of each request, and of each answer.
        lag_s: reads that are not `has_time_for_grant` see records as they were so long ago, as on a standby.
        before, after: called with the kind of each step ("take", "renew", "drop", "read", "write", …) on the asking
            thread, before and after the step is applied. They may raise, sleep, or pause or kill `time.host`.
        steps: how many of each kind were applied.
    """

    def __init__(self, time):
        super().__init__()
        self.latency_s, self.lag_s = 0.001, 0.0
        self.before = self.after = lambda kind: None
        self.steps = Counter()
        self._time, self._down_until = time, 0.0
        self.connections, self._deserted = weakref.WeakSet(), weakref.WeakSet()
        self._past = {}  # by lock: the records after each change, and since when

    def url_of(self, host=None):
        """Return the URL for a host; by default for that of the calling thread."""
        return f"{self.url}/{(host or self._time.host).name}"

    def go_down(self, seconds):
        """Refuse all requests for a time. The data stays, and leases run out meanwhile."""
        self._down_until = self._time.now + seconds

    def desert(self):
        """Never answer on the connections that are open now, as after a firewall has forgotten them."""
        self._deserted |= self.connections

    def lose_records(self):
        for entry in self.lock_states.values():
            entry.records.clear()
        self._past.clear()

    def lose_all(self):
        """As FLUSHALL, or a restart without persistence."""
        self.lock_states.clear()
        self._past.clear()

    def wall(self):
        return self._time.wall()

    @contextmanager
    def atomic_operation(self, connection, kind):
        self.before(kind)
        self._travel(connection)
        with super().atomic_operation(connection, kind):
            self.steps[kind] += 1
            yield
            if kind in ("put", "remove", "write", "add_first"):
                self._note_changes()
        self.after(kind)
        self._travel(connection)

    def _travel(self, connection):
        """Pass a request or an answer on. While the host is cut off, it hangs until the connection is aborted."""
        time, host = self._time, self._time.host
        self.connections.add(connection)
        if connection in self._deserted:
            time.wait(lambda: connection.is_broken)
        elif self.latency_s or time.now < host.cut_until:
            time.wait(lambda: connection.is_broken, max(time.now + self.latency_s, host.cut_until))
        if connection.is_broken or time.now < self._down_until:
            raise ConnectionResetError("the store is out of reach")

    def _note_changes(self):
        for name, entry in self.lock_states.items():
            past = self._past.setdefault(name, [(0.0, {})])
            if past[-1][1] != entry.records:
                past.append((self._time.now, dict(entry.records)))
                del past[1:-50]

    def visible_records(self, name):
        if not self.lag_s:
            return super().visible_records(name)
        seen = [
            records for since, records in self._past.get(name, ()) if since <= self._time.now - self.lag_s
        ]
        return seen[-1] if seen else {}


#: The ways to make a lock that has one holder at a time.
EXCLUSIVE_KINDS = ("plain", "permit", "write")


def memory_lock(kind, path, *, is_async=False, permits=1, **options):
    """Make a "plain" lock, a semaphore ("permit"), or the "read" or "write" side of a read/write lock."""
    if kind == "plain":
        return (AsyncMemoryLock if is_async else MemoryLock)(path, **options)
    if kind == "permit":
        return (AsyncMemorySemaphore if is_async else MemorySemaphore)(path, permits=permits, **options)
    return getattr((AsyncMemoryReadWriteLock if is_async else MemoryReadWriteLock)(path, **options), kind)
