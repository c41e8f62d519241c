"""What a victim does: the public calls under test, each timed against its bound; and what it still has in use."""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kazoo.client import KazooClient

from tests.support.checks.leftovers import in_use
from tests.support.faults.sessions import is_verified
from tests.support.front_ends.fronts import of_threads
from tests.support.waiting import wait_until
from zkcoord import (
    AcquireCancelledError,
    AcquireTimeoutError,
    ConnectionLostError,
    Coordinator,
    Grant,
    GrantLostError,
    ZkLock,
    ZkMultiLock,
    ZkSemaphore,
)

SESSION_S = 2.0

#: Session time of a victim whose session need not run out: a busy machine may not get to prove a short session in time.
KEPT_SESSION_S = 3 * SESSION_S

#: Session time of a holder that must keep its lock while the test holds up its line, and with that all heartbeats.
HELD_UP_SESSION_S = 10 * SESSION_S
RELEASE_S = 1.0
CLOSE_S = 2.0
CONNECT_S = 15.0

Lock = ZkLock | ZkMultiLock | ZkSemaphore


@dataclass(frozen=True)
class Outcome:
    """
    What came of a call.

    Attributes:
        word: as in the table, or what went wrong.
        began: the moment, on the monotonic clock, which all processes share.
        took_s: how long it took.
        limit_s: its bound.
        name: the member's name, if there is a grant.
        session: the client's session at the end.
    """

    word: str
    began: float
    took_s: float
    limit_s: float
    name: str = ""
    session: int | None = None


@dataclass(frozen=True)
class Look:
    """
    What the victim knows at a moment.

    Attributes:
        status: the grant's status, then its `remaining`; "" when there is none.
        is_settled: connected, and no request is under way.
        in_use: everything that should be gone in the end, by name; only what is there.
    """

    session: int | None
    password: str
    is_connected: bool
    is_settled: bool
    watches: int
    status: str
    remaining_s: float
    in_use: dict[str, int]


def directories(root: str, kind: str) -> list[str]:
    """Return the lock's directories."""
    return [f"{root}/lock", f"{root}/second"] if kind == "multi" else [f"{root}/lock"]


def make_lock(kind: str, root: str, coordinator: Coordinator, locks: dict[str, Any]) -> Lock:
    """
    Make a lock of that kind; whatever it is, only one of the test's members ahead stands in its way.

    Args:
        kind: as in the table.
        root: of the test.
        coordinator: the victim's.
        locks: those of the front end under test, by their names; see `tests.support.front_ends.fronts`.
    """
    paths = directories(root, kind)
    made: Lock
    if kind == "multi":
        made = locks["ZkMultiLock"](paths, client=coordinator, timeout=CONNECT_S)
    elif kind == "semaphore":
        made = locks["ZkSemaphore"](paths[0], permits=1, client=coordinator, timeout=CONNECT_S)
    elif kind == "lock":
        made = locks["ZkLock"](paths[0], client=coordinator, timeout=CONNECT_S)
    else:
        both = locks["ZkReadWriteLock"](paths[0], client=coordinator, timeout=CONNECT_S)
        made = both.read if kind == "read" else both.write
    return made


class Work:
    """One victim: a coordinator, a lock, a grant. Calls that wait may run while others look, cancel or leave."""

    def __init__(self, locks: dict[str, Any] | None = None) -> None:
        self._locks = of_threads() if locks is None else locks
        self.grant: Grant | None = None
        self.is_armed = False  # whether Ctrl-C means the call

    def start(
        self,
        kind: str,
        root: str,
        hosts: str,
        is_borrowed: bool,
        is_cold: bool,
        session_s: float,
        release_s: float,
    ) -> None:
        """Make coordinator and lock; connect, unless it is to be cold."""
        self.grant = None
        self._root = root
        self._release_s = release_s
        self._kazoo: KazooClient | None = None
        if is_borrowed:
            self._kazoo = KazooClient(hosts, timeout=session_s)
            self._kazoo.start(timeout=CONNECT_S)
            time.sleep(session_s / 3)  # until then, its connect would be proof enough
            self._coordinator = Coordinator(kazoo=self._kazoo, release_timeout=release_s)
        else:
            self._coordinator = Coordinator(hosts, session_timeout=session_s, release_timeout=release_s)
        self._lock = make_lock(kind, root, self._coordinator, self._locks)
        if not is_cold and not is_borrowed:
            ZkLock(f"{root}-warm-up", client=self._coordinator).acquire(timeout=CONNECT_S).release()

    def acquire(self, timeout: float) -> Outcome:
        """Acquire, and keep the grant."""

        def acquire() -> str:
            self.grant = self._lock.acquire(timeout=timeout)
            return "granted"

        return self._timed(acquire, timeout)

    def hold(self) -> Outcome:
        """Enter a ``with``, and stay in it until the lock is lost, or until `leave`."""

        def hold() -> str:
            with self._lock as grant:
                self.grant = grant
                grant.lost.wait()
            return "held"

        return self._timed(hold, float("inf"))

    def leave(self) -> str:
        """Have a quorum confirm the grant, then release it: `hold` goes on. Returns what was wrong, if anything."""
        assert self.grant is not None
        grant = self.grant
        wait_until(lambda: is_verified(grant))  # the connection may be just about to break
        return "" if grant.release() else "its release says that it was lost"

    def release(self) -> Outcome:
        """Release the grant."""
        assert self.grant is not None
        grant = self.grant
        return self._timed(lambda: str(grant.release()).lower(), self._release_s)

    def cancel(self) -> None:
        self._lock.cancel()

    def close(self) -> Outcome:
        """Close the coordinator."""
        outcome = self._timed(lambda: self._coordinator.close(timeout=CLOSE_S) or "closed", CLOSE_S)
        self.grant = None
        if self._kazoo is not None:
            self._kazoo.stop()
            self._kazoo.close()
        return outcome

    def threads(self) -> int:
        """Return how many threads of this coordinator there are."""
        prefix = f"zkcoord-{id(self._coordinator) & 0xFFFF:04x}"
        routine = self._coordinator.client._connection._connection_routine
        ours = [thread for thread in threading.enumerate() if thread.name.startswith(prefix)]
        return len(ours) + (routine is not None and routine.is_alive())

    def look(self) -> Look:
        """Look at everything, without asking the server."""
        coordinator, grant = self._coordinator, self.grant
        session = coordinator._session
        identity = coordinator.client.client_id
        if session is None:
            return Look(None, "", False, False, 0, "", 0.0, {})
        tables = coordinator.client._data_watchers
        left = in_use(coordinator) | {"watchers of kazoo": sum(map(len, tables.copy().values()))}
        watches = 0
        for one in tuple(session.state.acquires):  # all but those on its own members
            own = tuple(one.queue_requests.member_prefixes)
            watches += sum(not path.startswith(own) for path in tuple(one.queue_requests.watch_callbacks))
        remaining_s = (
            grant.remaining() if grant else 0.0
        )  # first: it must not seem longer than the status is true
        return Look(
            session.id or None,
            identity[1].hex() if identity and identity[1] else "",
            session.is_connected,
            session.is_connected and session.oldest_sent() is None,
            watches,
            grant.status.value if grant else "",
            remaining_s,
            {name: count for name, count in left.items() if count},
        )

    def _timed(self, call: Callable[[], str], limit_s: float) -> Outcome:
        began = time.monotonic()
        try:
            try:
                self.is_armed = True
                word = call()
            finally:
                self.is_armed = False
        except KeyboardInterrupt:
            word = "ctrl-c"
        except AcquireTimeoutError:
            word = "timeout"
        except ConnectionLostError:
            word = "silence"
        except AcquireCancelledError:
            word = "cancelled"
        except GrantLostError as error:
            word = error.reason
        except Exception as error:
            word = repr(error)
        took_s = time.monotonic() - began
        self.is_armed = False
        name = self.grant.name if self.grant and word == "granted" else ""
        return Outcome(word, began, took_s, limit_s, name, self._coordinator.session_id)
