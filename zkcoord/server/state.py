"""
`ServerState`: the znodes and sessions of a server, loaded from a snapshot and the transactions after it.

A real server writes snapshots while transactions go on. So a snapshot may already contain the effect of some later
transactions. `ServerState.replay` can apply those again, with the same result.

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
_OPEN_ACL_NUMBER = -1
# For a node that a real server created after it had written the ACLs. The log has the node's creation.
_UNKNOWN_ACL = (ACL(0, ANYONE),)
# ACL number, czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, pzxid.
_STAT = Struct(">qqqqqiiiqq")
_SEAL = "/"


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
                for path in paths:
                    self._replay_node(DeleteNode(path), transaction)
                self.tree.apply(transaction)
            case Multi(changes):
                for part in changes:
                    self._replay_node(part, transaction)
            case change:
                self._replay_node(change, transaction)
        self.tree.last_zxid = transaction.zxid

    def _replay_node(self, change: NodeChange, transaction: Transaction) -> None:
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
    numbers: dict[tuple[ACL, ...], int] = {}
    nodes = bytearray()
    waiting = [("", state.tree.root)]
    while waiting:
        path, node = waiting.pop()
        number = _OPEN_ACL_NUMBER if node.acl is OPEN_ACL else numbers.setdefault(node.acl, len(numbers) + 1)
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
            waiting += [(f"{path}/{name}", child) for name, child in node.children.items()]
    INT.write(out, len(numbers))
    for acl, number in numbers.items():
        LONG.write(out, number)
        ACLS.write(out, acl)
    nodes[:0] = out  # appending `nodes` to `out` would need twice the memory
    out = nodes
    PATH.write(out, _SEAL)
    LONG.write(out, zlib.adler32(out))
    PATH.write(out, _SEAL)
    return out


def decode_snapshot(data: bytes, zxid: int) -> ServerState:
    """
    Read the uncompressed content of a snapshot file; raises MalformedError if it is damaged.

    ``zxid`` is the last transaction that it contains for sure, from the file's name.
    """
    reader = JuteReader(data)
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
    tree = DataTree()
    tree.count = -1  # the root is not counted
    parent = tree.root
    parent_path = ""
    while (path := PATH.read(reader)) != _SEAL:
        node = DataNode(BUFFER.read(reader))
        (
            acl,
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
        node.acl = acls.get(acl, _UNKNOWN_ACL)
        tree.count += 1
        tree.bytes += node.memory(path)
        if not path:
            parent = node
            tree.root = node
            continue
        above, _, name = path.rpartition("/")
        if above != parent_path:
            found = tree.find(above)
            if found is None:
                raise MalformedError(f"{path} has no parent")
            parent = found
            parent_path = above
        if parent.children is None:
            parent.children = {}
        parent.children[name] = node
        tree.register_owner(path, node.owner)
    return tree
