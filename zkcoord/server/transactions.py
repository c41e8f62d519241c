"""
Transactions: writes that the leader has checked, and that can be applied to each copy of the tree.

Applying a transaction never fails. A rejected request is a transaction too (`Failed`), and uses a zxid.
"""

from typing import NamedTuple

from zkcoord.server.codes import Code
from zkcoord.server.records import ACL, Stat

#: Marks a container, in the field for the ephemeral owner. Clients see 0.
CONTAINER_OWNER = -0x8000000000000000
#: Marks a TTL node in the same field, which has this value plus the time to live in milliseconds. Clients see 0.
TTL_OWNER = -0x0100000000000000
MAX_TTL_MS = 0xFFFFFFFFFF


def is_session(owner: int) -> bool:
    """Whether an ephemeral owner is a session, and not 0 or the mark of a container or TTL node."""
    return owner != 0 and owner != CONTAINER_OWNER and not TTL_OWNER <= owner < 0


class CreateNode(NamedTuple):
    """
    Create a node.

    Attributes:
        owner: the ephemeral owner; 0 = none.
        parent_cversion: the parent's new count of creates.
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
    """Set a node's data; ``version`` is the new one."""

    path: str
    data: bytes | None
    version: int


class SetNodeACL(NamedTuple):
    """Set a node's ACL; ``aversion`` is the new one."""

    path: str
    acl: tuple[ACL, ...]
    aversion: int


class CheckNode(NamedTuple):
    """Change nothing: the leader has done the check."""

    path: str


class OpenSession(NamedTuple):
    timeout_ms: int


class EndSession(NamedTuple):
    """
    Delete all ephemeral nodes of the transaction's session.

    Attributes:
        paths: the nodes, if they are listed in the log of a real server.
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
    """Whether a transaction with this change only uses a zxid."""
    if isinstance(change, Multi):
        return all(changes_nothing(part) for part in change.changes)
    return isinstance(change, CheckNode | Failed)


class Transaction(NamedTuple):
    """
    A write with its place in the total order.

    Attributes:
        zxid: its number in that order.
        session: the client's session; 0 for the server itself.
        time_ms: the leader's time, which becomes ctime and mtime.
        change: the change to apply.
    """

    zxid: int
    session: int
    time_ms: int
    change: Change


class ChangeResult(NamedTuple):
    """The result of one change, from which the reply is built."""

    op: int
    error: int = 0
    path: str | None = None
    stat: Stat | None = None
    results: tuple["ChangeResult", ...] = ()


class JournalError(Exception):
    """Memory and disk may differ from now on. The server must end without sending any more output."""
