"""
The watches of the embedded ZooKeeper server: which connections are notified about which node.

A *watcher* is the number of a connection. A read (getData, exists or getChildren) can set a *one-shot* watch, which
ends when it fires. The request addWatch sets a watch with a *mode*, persistent or recursive, which stays.

As in the real server, there are two tables: data (getData, exists and addWatch) and children (getChildren and
addWatch). Each has at most one watch for a connection and a path. A later watch replaces the mode: after getData with a
watch, a persistent watch fires only once. And `WatchTable.contains` looks at the watches of all connections. ZooKeeper
3.8 behaves in this way; 3.9 does not (ZOOKEEPER-4466, 4471).

Source: ZooKeeper 3.8, ``WatchManager``, ``WatcherModeManager``, ``DataTree.setWatches``.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import NamedTuple

from zkcoord.server import memory
from zkcoord.server.codes import EventType, WatcherType
from zkcoord.server.records import ACL, SetWatches2Request, SetWatchesRequest
from zkcoord.server.tree import DataTree, TreeEvent


class WatchMode(IntEnum):
    """The modes of addWatch. Other watches have none, and end when they fire. RECURSIVE covers all descendants, too."""

    PERSISTENT = 0
    RECURSIVE = 1


class WatchEvent(NamedTuple):
    """An event for one watcher (a connection), if ``acl`` lets it read the node. An empty ACL always does."""

    watcher: int
    type: EventType
    path: str
    acl: tuple[ACL, ...] = ()


class WatchTable:
    """The watches on data, or the watches on children, indexed both by path and by watcher."""

    def __init__(self) -> None:
        # The watchers of each path. Each inner dict is an ordered set.
        self.by_path: dict[str, dict[int, None]] = {}
        # The paths of each watcher. A watcher stays here until its connection ends, even if all its watches have fired,
        # because the monitoring command ``wchs`` counts it.
        self.by_watcher: dict[int, set[str]] = {}
        self._modes: dict[tuple[int, str], WatchMode] = {}  # by watcher and path; one-shot watches are absent
        self._recursive_count = 0  # how many watches are recursive
        #: The approximate memory of all watches, and of those of each watcher.
        self.bytes: int = 0
        self.bytes_by_watcher: Counter[int] = Counter()

    def add(self, path: str, watcher: int, mode: WatchMode | None = None) -> None:
        """Add a watch, or change the mode of an existing watch. The mode None makes it a one-shot watch."""
        watchers = self.by_path.setdefault(path, {})
        if watcher not in watchers:
            self._add_bytes(watcher, memory.watch_bytes(path))
        watchers[watcher] = None
        self.by_watcher.setdefault(watcher, set()).add(path)
        self._set_mode(watcher, path, mode)

    def remove(self, path: str, watcher: int) -> bool:
        """Remove one watch; False if there was none."""
        paths = self.by_watcher.get(watcher)
        if paths is None or path not in paths:
            return False
        paths.discard(path)
        self._remove_from_path(path, watcher)
        self._set_mode(watcher, path, None)
        return True

    def remove_watcher(self, watcher: int) -> None:
        """Remove all watches of a connection."""
        for path in self.by_watcher.pop(watcher, ()):
            self._remove_from_path(path, watcher)
            self._set_mode(watcher, path, None)
        del self.bytes_by_watcher[watcher]

    def contains(self, path: str) -> bool:
        """Whether any connection watches exactly this path. Always False for "", which can have watches too."""
        return path != "" and path in self.by_path

    def fire(self, path: str, type_: EventType) -> list[int]:
        """
        Return the watchers to notify of an event at this path, each once, and remove their one-shot watches.

        Recursive watches on the path's ancestors fire too. No recursive watch fires for a changed list of children.
        """
        notified: dict[int, None] = {}
        for watched_path in _self_and_parents(path) if self._recursive_count else (path,):
            for watcher in list(self.by_path.get(watched_path, ())):
                mode = self._modes.get((watcher, watched_path))
                if mode is WatchMode.RECURSIVE:
                    if type_ != EventType.CHILDREN_CHANGED:
                        notified[watcher] = None
                elif watched_path == path:
                    notified[watcher] = None
                    if mode is None:
                        self.by_watcher[watcher].discard(path)
                        self._remove_from_path(path, watcher)
        return list(notified)

    def count(self) -> int:
        """Return the number of watches."""
        return sum(len(paths) for paths in self.by_watcher.values())

    def _remove_from_path(self, path: str, watcher: int) -> None:
        """Remove a watch from `by_path` and from the memory estimate. The caller updates `by_watcher` and the mode."""
        watchers = self.by_path[path]
        del watchers[watcher]
        if not watchers:
            del self.by_path[path]
        self._add_bytes(watcher, -memory.watch_bytes(path))

    def _add_bytes(self, watcher: int, size: int) -> None:
        """Add `size`, which may be negative, to the memory estimates of the table and of the watcher."""
        self.bytes += size
        self.bytes_by_watcher[watcher] += size

    def _set_mode(self, watcher: int, path: str, mode: WatchMode | None) -> None:
        """Set a watch's mode, or clear it with None, and update the count of recursive watches."""
        old_mode = self._modes.pop((watcher, path), None)
        if mode is not None:
            self._modes[watcher, path] = mode
        if mode is WatchMode.RECURSIVE:
            self._recursive_count += 1
        if old_mode is WatchMode.RECURSIVE:
            self._recursive_count -= 1


def _self_and_parents(path: str) -> Iterator[str]:
    """Yield a path, and then each of its ancestors up to "/"."""
    yield path
    while path != "/":
        path = path[: path.rfind("/")] or "/"
        yield path


class WatchManager:
    """The two watch tables of a server."""

    def __init__(self) -> None:
        self.data: WatchTable = WatchTable()
        self.children: WatchTable = WatchTable()

    def add(self, path: str, watcher: int, mode: WatchMode) -> None:
        """Handle addWatch: add the watch to both tables."""
        self.children.add(path, watcher, mode)
        self.data.add(path, watcher, mode)

    def remove_watcher(self, watcher: int) -> None:
        """Remove all watches of a connection."""
        self.data.remove_watcher(watcher)
        self.children.remove_watcher(watcher)

    def remove(self, path: str, type_: WatcherType, watcher: int) -> bool:
        """Handle removeWatches: remove a connection's watches of this type from a path; False if it had none."""
        # A list, not a generator: `any` must not stop before the second table has lost its watch too.
        return any([table.remove(path, watcher) for table in self._tables(type_)])

    def contains(self, path: str, type_: WatcherType) -> bool:
        """Handle checkWatches: whether any connection has such a watch."""
        return any(table.contains(path) for table in self._tables(type_))

    def _tables(self, type_: WatcherType) -> list[WatchTable]:
        match type_:
            case WatcherType.CHILDREN:
                return [self.children]
            case WatcherType.DATA:
                return [self.data]
            case WatcherType.ANY:
                return [self.children, self.data]

    def fire(self, events: Iterable[TreeEvent]) -> list[WatchEvent]:
        """
        Return the watch events for changed nodes, in the order in which to send them.

        This removes one-shot watches, even if an ACL then prevents the event from being sent.
        """
        to_send: list[WatchEvent] = []
        # Each event is the creation of a node, its deletion, or a change of its data.
        for type_, path, acl, parent_acl in events:
            watchers = self.data.fire(path, type_)
            to_send += [WatchEvent(watcher, type_, path, acl) for watcher in watchers]
            if type_ == EventType.DATA_CHANGED:
                continue
            if type_ == EventType.DELETED:
                # A client that watches both data and children gets one event.
                child_watchers = self.children.fire(path, type_)
                to_send += [
                    WatchEvent(watcher, type_, path, acl)
                    for watcher in child_watchers
                    if watcher not in watchers
                ]
            parent = path[: path.rfind("/")] or "/"
            for watcher in self.children.fire(parent, EventType.CHILDREN_CHANGED):
                to_send.append(WatchEvent(watcher, EventType.CHILDREN_CHANGED, parent, parent_acl))
        return to_send

    def restore(
        self, tree: DataTree, watcher: int, request: SetWatchesRequest | SetWatches2Request
    ) -> list[WatchEvent]:
        """
        Handle setWatches: restore a reconnected client's watches, and return the events that it missed.

        A *zxid* is the number of a write, and ``request.relative_zxid`` is the last that the client has seen. If a
        node's data (``mzxid``) or children (``pzxid``) changed later, or the node was created or deleted, the client
        gets an event instead of the one-shot watch. Watches with a mode are restored without events.
        """
        missed: list[WatchEvent] = []
        # `data` has the watches on the data of nodes that existed, `exist` those on nodes that were missing, and
        # `child` those on lists of children.
        for path in request.data:
            node = tree.find(path)
            if node is None:
                missed.append(WatchEvent(watcher, EventType.DELETED, path))
            elif node.mzxid > request.relative_zxid:
                missed.append(WatchEvent(watcher, EventType.DATA_CHANGED, path))
            else:
                self.data.add(path, watcher)
        for path in request.exist:
            if tree.find(path) is not None:
                missed.append(WatchEvent(watcher, EventType.CREATED, path))
            else:
                self.data.add(path, watcher)
        for path in request.child:
            node = tree.find(path)
            if node is None:
                missed.append(WatchEvent(watcher, EventType.DELETED, path))
            elif node.pzxid > request.relative_zxid:
                missed.append(WatchEvent(watcher, EventType.CHILDREN_CHANGED, path))
            else:
                self.children.add(path, watcher)
        if isinstance(request, SetWatches2Request):
            for path in request.persistent:
                self.add(path, watcher, WatchMode.PERSISTENT)
            for path in request.recursive:
                self.add(path, watcher, WatchMode.RECURSIVE)
        return missed
