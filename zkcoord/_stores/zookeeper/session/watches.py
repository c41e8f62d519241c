"""
Removes watchers that have not fired, from kazoo's tables and from the server. kazoo itself cannot.

A *watcher* is a callback in the client. The server has one *watch* for each connection, path and kind (data or
children), which all watchers of the client share. So a watch may be removed only if no other watcher needs it.

That is decided on kazoo's connection thread, which alone changes the tables and sends requests, and the removal goes to
the front of kazoo's queue. Another watcher is then either known at that moment, or sets its watch after the removal.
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
    # Lets zkcoord's handler for kazoo (`QuickHandler`) call this watcher on kazoo's connection thread, so the callback
    # must not block.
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
    Remove `watcher` from each of `paths` for which `is_needed` is false, once all earlier requests have replies.

    This does not wait, so finalizers may call it. Without a connection it does nothing, since there are no watches.
    """
    if not sys.is_finalizing() and kazoo_private.is_live(client):
        sweep: Any = _WatcherRemover(client, watcher, paths, is_needed)
        # Queue a dummy request. Replies come in order, so its reply shows that all earlier requests have theirs.
        client._call(Exists(full_path(client, "/"), None), sweep)


@dataclass
class _WatcherRemover:
    """
    Removes a watcher. It poses as the result object of a dummy request, so kazoo calls it on its connection thread.
    """

    client: Any
    watcher: object
    paths: Collection[str]
    is_needed: Callable[[str], bool]

    def set(self, reply: object) -> None:
        """Remove the watcher from kazoo's tables, and queue a removal for each watch that nobody else needs."""
        client = self.client
        removals = []
        # kazoo's `_pending` has the requests that were sent, and have no reply yet. The server is about to set their
        # watches, for somebody who needs them.
        requested_watches = {
            (_CHILDREN if isinstance(request, GetChildren | GetChildren2) else _DATA, request.path)
            for request, *_ in client._pending.copy()
            if getattr(request, "watcher", None)
        }
        # zkcoord's locks have session objects on top of a kazoo client. These keep their watches in tables of their
        # own.
        sessions = [session for session in all_sessions() if session.client is client]
        lock_watch_tables = [session.watches for session in sessions]
        # Not every server has ``removeWatches``. Each session learns that from the replies, through such a callback.
        probing_callbacks = [
            session.operations.probing_callback(protocol.REMOVE_WATCHES, session.connection_count)
            for session in sessions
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
                    is_watched_by_lock = any(key in watches for watches in lock_watch_tables)
                    if not is_watched_by_lock and (kind, path) not in requested_watches:
                        removals.append(_RemoveWatchesRequest(client, path, kind, probing_callbacks))
        is_unsupported = any(
            protocol.REMOVE_WATCHES in session.operations.unsupported for session in sessions
        )
        # kazoo sends one request for each byte that `wake` writes. `wake` returns False if they do not all fit.
        if removals and not is_unsupported and kazoo_private.wake(client, len(removals)):
            # kazoo's queue has pairs of a request and its result object. A removal is both.
            client._queue.extendleft(zip(removals, removals, strict=True))

    def set_exception(self, error: BaseException) -> None:
        """Remove the watcher even though the dummy request has failed, unless the connection was lost."""
        if not isinstance(error, NO_REPLY_ERRORS):  # else the watches have ended with the connection
            self.set(None)


@dataclass
class _RemoveWatchesRequest:
    """
    A ``removeWatches`` request. For kazoo, it is both the request and its result object.

    The callbacks in `learners` get the reply's error code, and learn from it whether the server has this operation.
    """

    client: KazooClient
    path: str
    kind: int
    learners: list[ReplyCallback]
    type: ClassVar[int] = protocol.REMOVE_WATCHES

    def serialize(self) -> bytes:
        return protocol.pack_text(self.path) + self.kind.to_bytes(4)

    def deserialize(self, data: bytes, offset: int) -> None:
        """The reply is empty."""

    def set(self, reply: None) -> None:
        """
        Fire the locks' watches on the path after the removal, so that the locks read it again.

        Their requests bypass kazoo's queue, so a lock may have set this watch just before it was removed.
        """
        self._report(0)  # success
        for session in all_sessions():
            if session.client is self.client:
                # The second argument is the kind of event. Any kind but CHILDREN_CHANGED goes to the watches on the
                # data.
                session.fire_watches(self.path, 0 if self.kind == _DATA else protocol.CHILDREN_CHANGED)

    def set_exception(self, error: BaseException) -> None:
        """Only report the error: the watch has fired meanwhile, or ends with the connection."""
        self._report(
            protocol.CONNECTION_LOSS if isinstance(error, NO_REPLY_ERRORS) else getattr(error, "code", 0)
        )

    def _report(self, code: int) -> None:
        """Pass an error code to `learners`. Their last argument, 1, says that the request may have been sent."""
        for learn in self.learners:
            learn(code, b"", 1)
