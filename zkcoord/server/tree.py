"""
`DataTree`: all znodes of the embedded ZooKeeper server.

A *transaction* is a write that was already checked against this data, with a *zxid*, its number in the order of all
writes. A running server changes the tree only with :meth:`DataTree.apply`, which never fails for such a transaction.

The server deletes three kinds of nodes by itself: an *ephemeral* node when its session ends, a *container* after its
last child was deleted, and a *TTL node* once it is childless and was not changed for its time to live.

``DataNode.cversion`` counts the children ever created, which numbers sequential nodes. Clients see the number of
creates and deletes instead: twice the count, minus the current children. The count never wraps; it stops at 2147483647.

Source: ZooKeeper 3.8, ``DataTree``, ``DataNode``.
"""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple, assert_never

from zkcoord.server import memory
from zkcoord.server.acl import OPEN_ACL, READ_ONLY_ACL
from zkcoord.server.codes import EventType, Op
from zkcoord.server.records import ACL, Stat
from zkcoord.server.transactions import (
    CONTAINER_OWNER,
    MAX_TTL_MS,
    TTL_OWNER,
    ChangeResult,
    CheckNode,
    CreateNode,
    DeleteNode,
    EndSession,
    Failed,
    Multi,
    NodeChange,
    OpenSession,
    SetNodeACL,
    SetNodeData,
    Transaction,
    is_session,
)
from zkcoord.server.wire import wrap_int


class TreeEvent(NamedTuple):
    """
    A node was created or deleted, or its data changed.

    The ACLs of the node and its parent decide which watchers may be notified.
    """

    type: EventType
    path: str
    acl: tuple[ACL, ...]
    parent_acl: tuple[ACL, ...]


@dataclass(slots=True, eq=False)
class DataNode:
    """
    One znode.

    Attributes:
        owner: the session id of an ephemeral node, `CONTAINER_OWNER` for a container, or `TTL_OWNER` plus the time to
            live in milliseconds for a TTL node; otherwise 0.
        czxid: the zxid of the node's creation.
        mzxid: the zxid of the last change of its data.
        pzxid: the zxid of the last change of its list of children.
        version: how often its data was changed.
        cversion: how many children were ever created.
        aversion: how often its ACL was changed.
        children: the children by name. To save memory, it is None until the first child is created.
    """

    data: bytes | None = b""
    acl: tuple[ACL, ...] = OPEN_ACL
    owner: int = 0
    czxid: int = 0
    mzxid: int = 0
    pzxid: int = 0
    ctime_ms: int = 0
    mtime_ms: int = 0
    version: int = 0
    cversion: int = 0
    aversion: int = 0
    children: "dict[str, DataNode] | None" = None

    def memory(self, path: str) -> int:
        """Estimate this node's memory, in bytes. If it has an owner, the tree also stores its whole path."""
        # Here, `memory` is the imported module, which has the estimates.
        name_bytes = memory.text_bytes(path.rpartition("/")[2]) + (
            memory.text_bytes(path) if self.owner else 0
        )
        return memory.NODE_BYTES + name_bytes + len(self.data or b"") + memory.acl_bytes(self.acl)

    def child_count(self) -> int:
        """Return the current number of children."""
        return len(self.children) if self.children else 0

    def child_names(self) -> tuple[str, ...]:
        """
        Return the children's names, in an order that looks random but is the same in each run.

        ZooKeeper does not promise an order, so tests should fail if code relies on one.
        """
        names = self.children or ()
        return tuple(sorted(names, key=lambda name: zlib.crc32(name.encode("utf-8", "surrogatepass"))))

    def stat(self) -> Stat:
        """Return the node's Stat, as clients see it."""
        child_count = self.child_count()
        return Stat(
            self.czxid,
            self.mzxid,
            self.ctime_ms,
            self.mtime_ms,
            self.version,
            wrap_int(self.cversion * 2 - child_count),
            self.aversion,
            self.owner if is_session(self.owner) else 0,
            len(self.data) if self.data else 0,
            child_count,
            self.pzxid,
        )


class DataTree:
    """
    All znodes. A new tree has the root and ZooKeeper's own nodes under ``/zookeeper``.

    Each node has a dict of its children. A dict of all paths would need a third more memory for small nodes.

    Args:
        last_zxid: the zxid of the last transaction.
    """

    def __init__(self, last_zxid: int = 0) -> None:
        # ZooKeeper also reports -1 as the ACL version of its config node.
        config = DataNode(acl=READ_ONLY_ACL, aversion=-1)
        system = DataNode(children={"quota": DataNode(), "config": config})
        self.root: DataNode = DataNode(children={"zookeeper": system})
        #: The number of nodes, without the root.
        self.count: int = 3
        #: The approximate memory of all nodes, in bytes.
        self.bytes: int = 0
        self.last_zxid: int = last_zxid
        # The paths of the ephemeral nodes (by session id), of the containers, and of the TTL nodes. The dicts are sets
        # that keep the order of creation, so that runs are repeatable.
        self.ephemerals: dict[int, dict[str, None]] = {}
        self.containers: dict[str, None] = {}
        self.ttl_nodes: dict[str, None] = {}

    def find(self, path: str) -> DataNode | None:
        """Return a node, or None. Both "/" and "" are the root; "" is what precedes the slash of "/a"."""
        node: DataNode | None = self.root
        if path in ("", "/"):
            return node
        if path[0] != "/":
            return None
        for name in path[1:].split("/"):
            if node is None or node.children is None:
                return None
            node = node.children.get(name)
        return node

    def apply(self, transaction: Transaction) -> tuple[ChangeResult, list[TreeEvent]]:
        """Apply a transaction; return its result, and the events for the watches, in order."""
        events: list[TreeEvent] = []
        change = transaction.change
        match change:
            case OpenSession():
                result = ChangeResult(Op.CREATE_SESSION)
            case EndSession():
                for path in self.ephemerals.pop(transaction.session, {}):
                    self._delete(path, transaction.zxid, events)
                result = ChangeResult(Op.CLOSE_SESSION)
            case Multi(changes):
                results = tuple([self._apply_node(part, transaction, events) for part in changes])
                result = ChangeResult(Op.MULTI, results=results)
            case _:
                result = self._apply_node(change, transaction, events)
        self.last_zxid = max(self.last_zxid, transaction.zxid)
        return result, events

    def all_children_number(self, path: str) -> int:
        """Return the number of nodes below a path. Like the real server, "" counts the root too."""
        if path == "":
            return self.count + 1
        if path == "/":
            return self.count
        return sum(1 for _ in self._descendants(self._must_find(path)))

    def _descendants(self, top: DataNode) -> Iterator[tuple[str, DataNode]]:
        """Yield the name and the node of each descendant of `top`."""
        unvisited = [top]
        while unvisited:
            children = unvisited.pop().children
            if children:
                yield from children.items()
                unvisited += children.values()

    def _must_find(self, path: str) -> DataNode:
        node = self.find(path)
        assert node is not None, path
        return node

    def reapable(self, now_ms: int) -> Iterator[str]:
        """Yield the paths of containers whose children are all deleted, and of expired TTL nodes."""
        for path in self.containers:
            node = self._must_find(path)
            # A container that has never had a child stays.
            if not node.children and node.cversion > 0:
                yield path
        for path in self.ttl_nodes:
            node = self._must_find(path)
            # ``owner - TTL_OWNER`` is the node's time to live.
            if not node.children and now_ms - node.mtime_ms > node.owner - TTL_OWNER:
                yield path

    def data_bytes(self) -> int:
        """Return the total length of all names and data."""
        return sum(len(name) + len(node.data or b"") for name, node in self._descendants(self.root))

    def _apply_node(
        self, change: NodeChange, transaction: Transaction, events: list[TreeEvent]
    ) -> ChangeResult:
        """Apply a transaction's change of one node; return its result, and append any event to `events`."""
        match change:
            case CreateNode():
                return self._create(change, transaction, events)
            case DeleteNode(path):
                owner = self._must_find(path).owner
                self._delete(path, transaction.zxid, events)
                if is_session(owner):
                    del self.ephemerals[owner][path]
                return ChangeResult(Op.DELETE, path=path)
            case SetNodeData(path, data, version):
                node = self._must_find(path)
                self.bytes -= node.memory(path)
                node.data = data
                node.version = version
                self.bytes += node.memory(path)
                node.mzxid = transaction.zxid
                node.mtime_ms = transaction.time_ms
                # A change of data does not concern the watchers of the parent's children, so the parent's ACL is empty.
                events.append(TreeEvent(EventType.DATA_CHANGED, path, node.acl, ()))
                return ChangeResult(Op.SET_DATA, path=path, stat=node.stat())
            case SetNodeACL(path, acl, aversion):
                node = self._must_find(path)
                self.bytes -= node.memory(path)
                node.acl = acl
                node.aversion = aversion
                self.bytes += node.memory(path)
                return ChangeResult(Op.SET_ACL, path=path, stat=node.stat())
            case CheckNode(path):
                # The version was compared before the transaction was made.
                return ChangeResult(Op.CHECK, path=path)
            case Failed(code):
                # The request was rejected: nothing changes, and the client gets the error code.
                return ChangeResult(Op.ERROR, code)
        assert_never(change)

    def _create(self, change: CreateNode, transaction: Transaction, events: list[TreeEvent]) -> ChangeResult:
        """Add a node to its parent; return the result, and append the event to `events`."""
        parent_path, _, name = change.path.rpartition("/")
        parent = self._must_find(parent_path)
        # `parent_cversion` is the parent's count of children ever created, including this one. After 2147483647, that
        # value is negative, so the count stays as it is.
        if change.parent_cversion > parent.cversion:
            parent.cversion = change.parent_cversion
            parent.pzxid = transaction.zxid
        # If the ACLs are equal, share the parent's tuple.
        acl = parent.acl if parent.acl == change.acl else change.acl
        zxid = transaction.zxid
        time_ms = transaction.time_ms
        # A new node has the same czxid, mzxid and pzxid, and the same time of creation and of change.
        node = DataNode(change.data, acl, change.owner, zxid, zxid, zxid, time_ms, time_ms)
        if parent.children is None:
            parent.children = {}
        parent.children[name] = node
        self.count += 1
        self.bytes += node.memory(change.path)
        self.register_owner(change.path, change.owner)
        events.append(TreeEvent(EventType.CREATED, change.path, acl, parent.acl))
        return ChangeResult(change.op, path=change.path, stat=node.stat())

    def register_owner(self, path: str, owner: int) -> None:
        """Add a path to `containers`, `ttl_nodes` or `ephemerals`, depending on its owner. Owner 0 is in none."""
        if owner == CONTAINER_OWNER:
            self.containers[path] = None
        elif TTL_OWNER <= owner <= TTL_OWNER + MAX_TTL_MS:
            self.ttl_nodes[path] = None
        elif owner:
            self.ephemerals.setdefault(owner, {})[path] = None

    def _delete(self, path: str, zxid: int, events: list[TreeEvent]) -> None:
        """Remove a node, and append the event to `events`. The caller must remove its path from `ephemerals`."""
        parent_path, _, name = path.rpartition("/")
        parent = self._must_find(parent_path)
        assert parent.children is not None
        node = parent.children.pop(name)
        self.count -= 1
        self.bytes -= node.memory(path)
        parent.pzxid = max(parent.pzxid, zxid)
        self.containers.pop(path, None)
        self.ttl_nodes.pop(path, None)
        events.append(TreeEvent(EventType.DELETED, path, node.acl, parent.acl))
