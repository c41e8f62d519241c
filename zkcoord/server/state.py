"""
`ServerState`: the znodes and sessions of the embedded ZooKeeper server, and the format of its snapshot files.

A *transaction* is one write, and its *zxid* is its number in the order of all writes. A *snapshot* is a file with all
data as of some zxid. A server that starts loads a snapshot, and replays the later transactions from its log. A real
server writes snapshots while transactions continue. So a snapshot may already contain the effect of some later
transactions. `ServerState.replay` can apply such a transaction again, with the same result.

A snapshot has a header, the sessions, a numbered table of ACLs, the nodes (parents first, each with its ACL's number),
and a checksum. In a node, ``cversion`` counts the children ever created, and ``pzxid`` is the zxid of the last change
of its children.

Source: ZooKeeper 3.8, ``FileTxnSnapLog``, ``DataTree.processTxn``, ``FileSnap``, ``SerializeUtils``.
"""

import zlib
from dataclasses import dataclass, field
from struct import Struct

from zkcoord.server.acl import ANYONE, OPEN_ACL
from zkcoord.server.records import ACL
from zkcoord.server.transactions import (
    CreateNode,
    DeleteNode,
    EndSession,
    Failed,
    Multi,
    NodeChange,
    OpenSession,
    Transaction,
)
from zkcoord.server.tree import DataNode, DataTree
from zkcoord.server.txn_log import ACLS, PATH
from zkcoord.server.wire import BUFFER, INT, LONG, JuteReader, MalformedError

_FILE_HEADER = Struct(">4siq")  # magic, version, an unused number
_MAGIC = b"ZKSN"
_VERSION = 2
#: Stands for the ACL that allows everything to everyone, which is not in the table.
_OPEN_ACL_NUMBER = -1
# Denies everything. It is for a node whose ACL is not in the table, because a real server created the node after it had
# written the table. The log has the node's creation, with the right ACL.
_UNKNOWN_ACL = (ACL(0, ANYONE),)
# ACL number, czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, pzxid. The owner is the session of an
# ephemeral node, a special value for a container or a node with a TTL, and otherwise 0.
_STAT = Struct(">qqqqqiiiqq")
#: This path ends the list of nodes, and also follows the checksum. The root is stored as "".
_END_MARKER = "/"


@dataclass(slots=True)
class ServerState:
    """
    A server's data after its latest transaction.

    Attributes:
        tree: the znodes, and the zxid of the latest transaction.
        sessions: the timeout of each live session, in milliseconds.
        newest_session: the largest known session id, including ended sessions.
    """

    tree: DataTree = field(default_factory=DataTree)
    sessions: dict[int, int] = field(default_factory=dict)
    newest_session: int = 0

    def replay(self, transaction: Transaction) -> None:
        """Apply the next transaction of a log. The data may already contain its effect."""
        match transaction.change:
            case OpenSession(timeout_ms):
                self.sessions[transaction.session] = timeout_ms
                self.newest_session = max(self.newest_session, transaction.session)
                self.tree.apply(transaction)
            case EndSession(paths):
                self.sessions.pop(transaction.session, None)
                # `paths` are the session's ephemeral nodes, if a real server has listed them in its log.
                for path in paths:
                    self._replay_node(DeleteNode(path), transaction)
                # This deletes the session's remaining ephemeral nodes.
                self.tree.apply(transaction)
            case Multi(changes):
                for part in changes:
                    self._replay_node(part, transaction)
            case change:
                self._replay_node(change, transaction)
        self.tree.last_zxid = transaction.zxid

    def _replay_node(self, change: NodeChange, transaction: Transaction) -> None:
        """
        Apply a change of one node, or the part of it that the snapshot lacks.

        The snapshot may already contain a later deletion. So any change is skipped if the parent is missing, and an
        update is skipped if the node is. A create of an existing node still sets its ACL and updates the parent's
        metadata, and a delete of a missing node still does the latter.
        """
        # This stands for a request that was rejected, which changes nothing.
        if isinstance(change, Failed):
            return
        tree = self.tree
        zxid = transaction.zxid
        parent = tree.find(change.path.rpartition("/")[0])
        if parent is None:
            return
        node = tree.find(change.path)
        if isinstance(change, CreateNode) and node is not None:
            node.acl = change.acl  # may be missing from the snapshot
            # The create has the parent's count of children ever created. A larger count means that the snapshot wrote
            # the parent before this create.
            if change.parent_cversion > parent.cversion:
                parent.cversion = change.parent_cversion
                parent.pzxid = zxid
        elif isinstance(change, DeleteNode) and node is None:
            parent.pzxid = max(parent.pzxid, zxid)
        elif node is not None or isinstance(change, CreateNode):
            tree.apply(Transaction(zxid, transaction.session, transaction.time_ms, change))


def encode_snapshot(state: ServerState) -> bytearray:
    """Return the content of a snapshot file."""
    out = bytearray(_FILE_HEADER.pack(_MAGIC, _VERSION, -1))
    INT.write(out, len(state.sessions))
    for session, timeout_ms in state.sessions.items():
        LONG.write(out, session)
        INT.write(out, timeout_ms)
    number_by_acl: dict[tuple[ACL, ...], int] = {}
    nodes = bytearray()
    unvisited = [("", state.tree.root)]
    while unvisited:
        path, node = unvisited.pop()
        number = (
            _OPEN_ACL_NUMBER
            if node.acl is OPEN_ACL
            else number_by_acl.setdefault(node.acl, len(number_by_acl) + 1)
        )
        PATH.write(nodes, path)
        BUFFER.write(nodes, node.data)
        nodes += _STAT.pack(
            number,
            node.czxid,
            node.mzxid,
            node.ctime_ms,
            node.mtime_ms,
            node.version,
            node.cversion,
            node.aversion,
            node.owner,
            node.pzxid,
        )
        if node.children:
            unvisited += [(f"{path}/{name}", child) for name, child in node.children.items()]
    INT.write(out, len(number_by_acl))
    for acl, number in number_by_acl.items():
        LONG.write(out, number)
        ACLS.write(out, acl)
    nodes[:0] = out  # appending `nodes` to `out` would need twice the memory
    out = nodes
    PATH.write(out, _END_MARKER)
    LONG.write(out, zlib.adler32(out))
    PATH.write(out, _END_MARKER)
    return out


def decode_snapshot(data: bytes, zxid: int) -> ServerState:
    """
    Read the uncompressed content of a snapshot file; raises MalformedError if it is damaged.

    ``zxid`` is the last transaction that it contains for sure, from the file's name.
    """
    reader = JuteReader(data)
    # `advance` skips that many bytes, and returns the offset at which they begin.
    magic, version, _ = _FILE_HEADER.unpack_from(data, reader.advance(_FILE_HEADER.size))
    if (magic, version) != (_MAGIC, _VERSION):
        raise MalformedError("not a snapshot")
    sessions = {LONG.read(reader): INT.read(reader) for _ in range(INT.read(reader))}
    acls: dict[int, tuple[ACL, ...]] = {_OPEN_ACL_NUMBER: OPEN_ACL}
    for _ in range(INT.read(reader)):
        number = LONG.read(reader)
        acls[number] = ACLS.read(reader)
    tree = _read_nodes(reader, acls)
    end = reader.offset
    if LONG.read(reader) != zlib.adler32(memoryview(data)[:end]):
        raise MalformedError("wrong checksum")
    tree.last_zxid = zxid
    return ServerState(tree, sessions, max(sessions, default=0))


def _read_nodes(reader: JuteReader, acls: dict[int, tuple[ACL, ...]]) -> DataTree:
    """
    Read a snapshot's nodes into a new tree. `acls` is the snapshot's table of ACLs, by number.

    Raises MalformedError if the data is damaged, or a node precedes its parent.
    """
    tree = DataTree()
    # The loop counts the root too, which `count` must leave out.
    tree.count = -1
    parent = tree.root
    parent_path = ""
    while (path := PATH.read(reader)) != _END_MARKER:
        node = DataNode(BUFFER.read(reader))
        (
            acl_number,
            node.czxid,
            node.mzxid,
            node.ctime_ms,
            node.mtime_ms,
            node.version,
            node.cversion,
            node.aversion,
            node.owner,
            node.pzxid,
        ) = _STAT.unpack_from(reader.data, reader.advance(_STAT.size))
        node.acl = acls.get(acl_number, _UNKNOWN_ACL)
        tree.count += 1
        tree.bytes += node.memory(path)
        if not path:
            parent = node
            tree.root = node
            continue
        next_parent_path, _, name = path.rpartition("/")
        # Siblings often follow each other, so the parent is only looked up when it changes.
        if next_parent_path != parent_path:
            next_parent = tree.find(next_parent_path)
            if next_parent is None:
                raise MalformedError(f"{path} has no parent")
            parent = next_parent
            parent_path = next_parent_path
        if parent.children is None:
            parent.children = {}
        parent.children[name] = node
        # This adds the node to the tree's index of ephemeral nodes, containers or nodes with a TTL, if it is one.
        tree.register_owner(path, node.owner)
    return tree
