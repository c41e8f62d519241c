"""
Wakes the waiters of semaphores that could have their permits, although no waiter ahead has woken them.

Each holder or waiter has a *member*, a child of the semaphore's directory. A waiter usually watches only the waiter
ahead, and relies on that one to wake it. But a waiter ahead may be paused or dead. So the session checks at intervals
whether enough members have been deleted for one of its own waiters to fit within the limit.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from zkcoord._core.messages import PermitsAvailable
from zkcoord._runtime.clock import now
from zkcoord._stores.zookeeper.rules import semaphore_watches
from zkcoord._stores.zookeeper.rules.queue_cache import DELETED_COUNT_MODULUS
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.connection import SessionConnection
from zkcoord._stores.zookeeper.session.state import SessionState


class _LastList(NamedTuple):
    """
    What the last list of a semaphore's members has shown.

    Attributes:
        limit: the semaphore's limit.
        deleted: how many children of the directory had ever been deleted.
        needed: how many more must be deleted before a waiter of this session can have its permits.
    """

    limit: int
    deleted: int
    needed: int


class StalledWaiterCheck:
    """
    Reads the stat of each semaphore once for all waiters of a session, and its children only if a waiter may fit.

    It runs on the session's *service thread*, which does the session's work in the background. `call_at` is
    `ServiceThread.call_at`, which calls a function at a given time, and again at the time that the function returns.

    Attributes:
        is_running: whether a new entry in `SessionState.waiters_relying_on_predecessor` will be seen. If not,
            call `begin`.
    """

    def __init__(
        self,
        session: SessionConnection,
        state: SessionState,
        call_at: Callable[[float, Callable[[float], float | None]], None],
    ) -> None:
        self.is_running: bool = False
        self._session = session
        self._state = state
        self._call_at = call_at
        self._last_lists: dict[str, _LastList] = {}

    def begin(self) -> None:
        """Start the periodic check, unless it is running. It ends when no waiter relies on another any more."""
        if not self.is_running:
            self.is_running = True
            self._call_at(now() + semaphore_watches.STALLED_CHECK_S, self._check)

    def _check(self, moment: float) -> float | None:
        """
        Request the stat of each semaphore in which a waiter of this session relies on the waiter ahead.

        Return the time of the next check; None if there is no such waiter.
        """
        # Clear the flag before the waiters are read, so that a later waiter calls `begin`.
        self.is_running = False
        # `waiters_relying_on_predecessor` maps each waiting acquire to its directory, its member's name and the limit.
        limits = {
            directory: limit
            for directory, _, limit in list(self._state.waiters_relying_on_predecessor.values())
        }
        self._last_lists = {
            path: last_list
            for path, last_list in self._last_lists.items()
            if last_list.limit == limits.get(path)
        }
        for directory, limit in limits.items():
            on_stat = partial(self._on_stat, directory, limit)
            # A request is an operation, its body, the callback for the reply, and a watch or None. The reply goes to
            # the service thread's `inbox`. The callback gets an error code, which is 0 for success, and the reply's
            # bytes with the offset of its body.
            self._session.send_requests(
                self._session.inbox, [(protocol.EXISTS, protocol.pack_read(directory), on_stat, None)]
            )
        self.is_running = bool(limits)
        return moment + semaphore_watches.STALLED_CHECK_S if limits else None

    def _on_stat(self, directory: str, limit: int, code: int, data: bytes, offset: int) -> None:
        """Handle a directory's stat: list its children, unless too few were deleted since the last list."""
        if code:
            return
        deleted = protocol.unpack_deleted_children(data, offset)
        last_list = self._last_lists.get(directory)
        # The count of deleted children wraps at the modulus.
        if last_list is None or (deleted - last_list.deleted) % DELETED_COUNT_MODULUS >= last_list.needed:
            on_children = partial(self._on_children, directory, limit, deleted)
            self._session.send_requests(
                self._session.inbox,
                [(protocol.GET_CHILDREN, protocol.pack_read(directory), on_children, None)],
            )

    def _on_children(
        self, directory: str, limit: int, deleted: int, code: int, data: bytes, offset: int
    ) -> None:
        """Handle a directory's children: wake the waiters that fit, and record how many deletes the others need."""
        if code:
            return
        relying = self._state.waiters_relying_on_predecessor.copy().items()
        waiters = {name: acquire for acquire, (path, name, _) in relying if path == directory}
        # `needed` is 0 if a waiter fits, or none was found. The next check then lists the children again.
        grantable, needed = semaphore_watches.find_grantable_waiters(
            protocol.unpack_children(data, offset), waiters, limit
        )
        self._last_lists[directory] = _LastList(limit, deleted, needed)
        for name in grantable:
            # The message wakes the acquire, and tells it that its member seems to fit now.
            waiters[name].post(PermitsAvailable())
