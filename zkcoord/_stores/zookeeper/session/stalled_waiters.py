"""Finds the waiters of semaphores that have a permit, although no waiter ahead has told them; see
`rules/semaphore_watches.py`."""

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


class _Listed(NamedTuple):
    """What a list has shown: with this limit, no waiter here has a permit before `needed` more children are deleted."""

    limit: int
    deleted: int
    needed: int


class StalledWaiterCheck:
    """
    Reads the stat of each semaphore once for all waiters of a session, and its children only if one may have a permit.

    It runs on the service thread, whose `ServiceThread.call_at` is `at`.

    Attributes:
        is_on: whether it will see a new entry in `SessionState.waiters_relying_on_predecessor`. If not, call `begin`.
    """

    def __init__(
        self,
        session: SessionConnection,
        tables: SessionState,
        at: Callable[[float, Callable[[float], float | None]], None],
    ) -> None:
        self.is_running: bool = False
        self._session = session
        self._tables = tables
        self._at = at
        self._listed: dict[str, _Listed] = {}

    def begin(self) -> None:
        """Look from time to time, for as long as a waiter relies on others."""
        if not self.is_running:
            self.is_running = True
            self._at(now() + semaphore_watches.STALLED_CHECK_S, self._look)

    def _look(self, moment: float) -> float | None:
        self.is_running = False  # before the read: a later waiter calls `begin`
        limits = {
            directory: limit
            for directory, _, limit in list(self._tables.waiters_relying_on_predecessor.values())
        }
        self._listed = {path: one for path, one in self._listed.items() if one.limit == limits.get(path)}
        for directory, limit in limits.items():
            counted = partial(self._counted, directory, limit)
            self._session.send_requests(
                self._session.inbox, [(protocol.EXISTS, protocol.pack_read(directory), counted, None)]
            )
        self.is_running = bool(limits)
        return moment + semaphore_watches.STALLED_CHECK_S if limits else None

    def _counted(self, directory: str, limit: int, code: int, data: bytes, at: int) -> None:
        if code:
            return
        deleted = protocol.unpack_deleted_children(data, at)
        last = self._listed.get(directory)
        if last is None or (deleted - last.deleted) % DELETED_COUNT_MODULUS >= last.needed:
            listed = partial(self._surveyed, directory, limit, deleted)
            self._session.send_requests(
                self._session.inbox, [(protocol.GET_CHILDREN, protocol.pack_read(directory), listed, None)]
            )

    def _surveyed(self, directory: str, limit: int, deleted: int, code: int, data: bytes, at: int) -> None:
        if code:
            return
        relying = self._tables.waiters_relying_on_predecessor.copy().items()
        waiters = {name: acquire for acquire, (path, name, _) in relying if path == directory}
        granted, needed = semaphore_watches.find_grantable_waiters(
            protocol.unpack_children(data, at), waiters, limit
        )
        self._listed[directory] = _Listed(limit, deleted, needed)
        for name in granted:
            waiters[name].post(PermitsAvailable())
