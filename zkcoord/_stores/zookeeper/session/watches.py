"""
Removes watchers that have not fired, from kazoo's tables and from the server. kazoo itself cannot.

The server has one watch for each connection, path and kind, which all watchers of the client share. So the decision is
made on kazoo's connection thread, which alone changes the tables and sends requests, and the removal goes to the front
of its queue. A watch is then either known at that moment, or set after the removal.
"""

import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, ClassVar

from kazoo.client import KazooClient
from kazoo.protocol.serialization import Exists, GetChildren, GetChildren2
from kazoo.protocol.states import WatchedEvent

from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.kazoo.records import NO_REPLY_ERRORS, full_path
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.connection import children_key
from zkcoord._stores.zookeeper.session.operations import ReplyCallback
from zkcoord._stores.zookeeper.session.session import all_sessions

#: ZooKeeper's ``WatcherType``.
_CHILDREN = 1
_DATA = 2


@dataclass(frozen=True)
class KazooWatcher:
    """A kazoo watcher that calls a function. Equal watchers count as one, so repeated reads do not pile them up."""

    callback: Callable[[], object]
    is_quick: ClassVar[bool] = True

    def __call__(self, event: WatchedEvent) -> None:
        self.callback()


def remove_later(
    client: KazooClient,
    watcher: object,
    paths: Collection[str],
    is_needed: Callable[[str], bool] = lambda path: False,
) -> None:
    """
    Remove a watcher from those of the paths where it is not needed, once all earlier requests are answered.

    It does not wait, so finalizers may call it. Without a connection, there are no watches.
    """
    if not sys.is_finalizing() and kazoo_private.is_live(client):
        sweep: Any = _Sweep(client, watcher, paths, is_needed)
        client._call(Exists(full_path(client, "/"), None), sweep)


@dataclass
class _Sweep:
    """Stands in for the result of a request, so that kazoo calls it on its connection thread."""

    client: Any
    watcher: object
    paths: Collection[str]
    is_needed: Callable[[str], bool]

    def set(self, answer: object) -> None:
        client = self.client
        removals = []
        # The server is about to set these watches again, for somebody who needs them.
        asked = {
            (_CHILDREN if isinstance(request, GetChildren | GetChildren2) else _DATA, request.path)
            for request, *_ in client._pending.copy()
            if getattr(request, "watcher", None)
        }
        sessions = [session for session in all_sessions() if session.client is client]
        of_locks = [session.watches for session in sessions]
        learners = [
            one.operations.probing_callback(protocol.REMOVE_WATCHES, one.connection_count) for one in sessions
        ]
        for path in [full_path(client, path) for path in self.paths if not self.is_needed(path)]:
            for kind, table in ((_CHILDREN, client._child_watchers), (_DATA, client._data_watchers)):
                watchers = table.get(path, set())
                if self.watcher not in watchers:
                    continue
                watchers.discard(self.watcher)
                if not watchers:
                    table.pop(path, None)
                    key = path if kind == _DATA else children_key(path)
                    is_of_lock = any(key in watches for watches in of_locks)
                    if not is_of_lock and (kind, path) not in asked:
                        removals.append(_Removal(client, path, kind, learners))
        is_lacking = any(protocol.REMOVE_WATCHES in one.operations.unsupported for one in sessions)
        if removals and not is_lacking and kazoo_private.wake(client, len(removals)):
            client._queue.extendleft(zip(removals, removals, strict=True))

    def set_exception(self, error: BaseException) -> None:
        if not isinstance(error, NO_REPLY_ERRORS):  # else the watches have ended with the connection
            self.set(None)


@dataclass
class _Removal:
    """A ``removeWatches``. For kazoo, it is both the request and its result object."""

    client: KazooClient
    path: str
    kind: int
    learners: list[ReplyCallback]
    type: ClassVar[int] = protocol.REMOVE_WATCHES

    def serialize(self) -> bytes:
        return protocol.pack_text(self.path) + self.kind.to_bytes(4)

    def deserialize(self, data: bytes, at: int) -> None:
        """The reply is empty."""

    def set(self, answer: None) -> None:
        """Let locks read again: their requests bypass kazoo's queue, so one may just have set this watch."""
        self._report(0)
        for session in all_sessions():
            if session.client is self.client:
                session.fire_watches(self.path, 0 if self.kind == _DATA else protocol.CHILDREN_CHANGED)

    def set_exception(self, error: BaseException) -> None:
        """The watch has fired meanwhile, or ends with the connection."""
        self._report(
            protocol.CONNECTION_LOSS if isinstance(error, NO_REPLY_ERRORS) else getattr(error, "code", 0)
        )

    def _report(self, code: int) -> None:
        for learn in self.learners:
            learn(code, b"", 1)
