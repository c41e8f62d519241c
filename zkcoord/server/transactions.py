"""
Transactions: the writes of the embedded ZooKeeper server, after they have been checked.

As in ZooKeeper, every write is a *transaction*, even if it has only one operation. The *leader* (here, the only server)
checks a request against the tree of znodes, and turns it into a *change*, which says exactly what to do. A transaction
is a change with a *zxid*, its number in the order of all writes. It can be logged, and applied to each copy of the
tree. Applying a transaction never fails. A rejected request is a transaction too (`Failed`), and uses a zxid.

A node's *owner* is a number that says when the server deletes the node:

- 0: never.
- A session's id: when that session ends. The node is ephemeral.
- `CONTAINER_OWNER`: after its last child has been deleted. The node is a *container*.
- `TTL_OWNER` plus a time to live: once it is childless and was not changed for that time. It is a *TTL node*.
"""

from typing import NamedTuple

from zkcoord.server.codes import Code
from zkcoord.server.records import ACL, Stat

#: Marks a container, in the field for the ephemeral owner. Clients see 0.
CONTAINER_OWNER = -0x8000000000000000
#: Marks a TTL node in the same field, which has this value plus the time to live in milliseconds. Clients see 0.
TTL_OWNER = -0x0100000000000000
#: The longest time to live, in milliseconds.
MAX_TTL_MS = 0xFFFFFFFFFF


def is_session(owner: int) -> bool:
    """Whether an ephemeral owner is a session, and not 0 or the mark of a container or TTL node."""
    # The marks of TTL nodes lie from `TTL_OWNER` to -1. Other negative numbers can be the ids of sessions.
    return owner != 0 and owner != CONTAINER_OWNER and not TTL_OWNER <= owner < 0


class CreateNode(NamedTuple):
    """
    Create a node.

    Attributes:
        path: the full path, with the sequence number if the node is sequential.
        owner: a session's id, or the mark of a container or TTL node; 0 = none.
        parent_cversion: how many children were ever created under the parent, including this node.
        op: the client's operation, which decides the form of the reply.
    """

    path: str
    data: bytes | None
    acl: tuple[ACL, ...]
    owner: int
    parent_cversion: int
    op: int


class DeleteNode(NamedTuple):
    path: str


class SetNodeData(NamedTuple):
    """Set a node's data. ``version`` is the version that the data has afterwards."""

    path: str
    data: bytes | None
    version: int


class SetNodeACL(NamedTuple):
    """Set a node's ACL. ``aversion`` is the version that the ACL has afterwards."""

    path: str
    acl: tuple[ACL, ...]
    aversion: int


class CheckNode(NamedTuple):
    """Change nothing. This stands for a ``check`` of a node's version, which has succeeded."""

    path: str


class OpenSession(NamedTuple):
    """Start the transaction's session, with this session timeout."""

    timeout_ms: int


class EndSession(NamedTuple):
    """
    End the transaction's session, and delete all its ephemeral nodes.

    Attributes:
        paths: the ephemeral nodes, if the transaction comes from the log of a real server that lists them.
    """

    paths: tuple[str, ...] = ()


class Failed(NamedTuple):
    """Change nothing: the request was rejected."""

    code: Code


NodeChange = CreateNode | DeleteNode | SetNodeData | SetNodeACL | CheckNode | Failed


class Multi(NamedTuple):
    """Apply several changes together. If one operation was rejected, all of them are `Failed`."""

    changes: tuple[NodeChange, ...]


Change = NodeChange | OpenSession | EndSession | Multi


def needs_space(change: Change) -> bool:
    """Whether a change needs more space for data. Deletes and ends of sessions do not."""
    if isinstance(change, Multi):
        return any(needs_space(part) for part in change.changes)
    return isinstance(change, CreateNode | SetNodeData | SetNodeACL)


def changes_nothing(change: Change) -> bool:
    """Whether a change leaves all data as it is, because it consists only of checks and rejections."""
    if isinstance(change, Multi):
        return all(changes_nothing(part) for part in change.changes)
    return isinstance(change, CheckNode | Failed)


class Transaction(NamedTuple):
    """
    A write with its position in the order of all writes.

    Attributes:
        zxid: its number in that order.
        session: the id of the client's session; 0 for the server itself.
        time_ms: the leader's time, which becomes the node's time of creation or modification.
        change: the change to apply.
    """

    zxid: int
    session: int
    time_ms: int
    change: Change


class ChangeResult(NamedTuple):
    """
    The result of applying one change, from which the reply is built.

    Attributes:
        op: the number of the operation; ``Op.ERROR`` if it was rejected.
        error: the error code for the client; 0 after a success.
        path: the node's path, if the operation has one.
        stat: the node's metadata after a create, setData or setACL.
        results: the result of each operation of a `Multi`.
    """

    op: int
    error: int = 0
    path: str | None = None
    stat: Stat | None = None
    results: tuple["ChangeResult", ...] = ()


class JournalError(Exception):
    """The log of transactions on disk may differ from the data in memory. The server must end and send nothing more."""
