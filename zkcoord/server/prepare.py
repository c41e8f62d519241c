"""
Checks a write request to the embedded ZooKeeper server, and turns it into a *change*, as an ensemble's leader does.

A change says exactly what to do to the tree of znodes, or is `Failed` with the error for the client. The tree does not
change here: the caller gives the change a number, which makes it a *transaction*, and applies it.

A *multi* is a request with several operations, which succeed or fail together. Each of them sees the effect of the
earlier ones through an `Overlay`. The checks run in the same order as in the real server, since the first that fails
decides which error the client gets.

The server itself deletes a *container* after its last child, and a childless *TTL node* after its time to live.

Source: ZooKeeper 3.8, ``PrepRequestProcessor.pRequest2Txn``, ``PathUtils.validatePath``.
"""

import re
from typing import NamedTuple

from zkcoord.server import memory
from zkcoord.server.acl import check_acl, fix_acl
from zkcoord.server.codes import Code, Op, OperationError, Perm
from zkcoord.server.records import (
    ACL,
    CreateRequest,
    CreateTTLRequest,
    PathVersionRequest,
    SetACLRequest,
    SetDataRequest,
)
from zkcoord.server.requests import READ_OPS, TRANSACTION_OPS, MultiRequest, Record, SubRequest
from zkcoord.server.sessions import ServerConnection
from zkcoord.server.transactions import (
    CONTAINER_OWNER,
    MAX_TTL_MS,
    TTL_OWNER,
    Change,
    CheckNode,
    CreateNode,
    DeleteNode,
    Failed,
    Multi,
    NodeChange,
    SetNodeACL,
    SetNodeData,
    is_session,
)
from zkcoord.server.tree import DataTree
from zkcoord.server.wire import wrap_int

#: Operations that become transactions.
WRITES = TRANSACTION_OPS | {Op.SET_ACL, Op.MULTI, Op.RECONFIG, Op.DELETE_CONTAINER}

ANY_VERSION = -1

# The ``flags`` of a create request (ZooKeeper's CreateMode). Only the first two can be combined.
EPHEMERAL = 1
SEQUENTIAL = 2
CONTAINER = 4
TTL = 5
TTL_SEQUENTIAL = 6

#: Nodes that clients cannot delete.
SPECIAL_PATHS = frozenset({"/", "/zookeeper", "/zookeeper/quota", "/zookeeper/config"})

# Matches a forbidden character, an empty name, and the names "." and "..". Java checks UTF-16, where characters above
# U+FFFF are surrogates, which it rejects.
_BAD_PATH = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\U0010ffff]|//|/\\.\\.?(?:/|$)")


class NodeView(NamedTuple):
    """
    The properties of a node that the checks use.

    Attributes:
        version: the version of its data.
        cversion: how many children were ever created, which is the next sequence number.
        aversion: the version of its ACL.
        owner: the session id of an ephemeral node, or the mark of a container or TTL node; otherwise 0.
    """

    version: int
    cversion: int
    aversion: int
    owner: int
    child_count: int
    acl: tuple[ACL, ...]


class Overlay:
    """A view of the tree with the earlier operations of a multi. In ``changed``, None stands for a deleted node."""

    def __init__(self, tree: DataTree) -> None:
        self._tree = tree
        self.changed: dict[str, NodeView | None] = {}

    def find(self, path: str) -> NodeView | None:
        """Return a node's properties; None if it does not exist, or an earlier operation has deleted it."""
        if path in self.changed:
            return self.changed[path]
        node = self._tree.find(path)
        if node is None:
            return None
        return NodeView(node.version, node.cversion, node.aversion, node.owner, node.child_count(), node.acl)

    def view(self, path: str) -> NodeView:
        """Return a node's properties; raises OperationError if it does not exist."""
        node = self.find(path)
        if node is None:
            raise OperationError(Code.NO_NODE)
        return node


def prepare(tree: DataTree, op: int, body: Record | None, client: ServerConnection) -> Change:
    """Check a write of a client whose session is alive. Return the change to apply; `Failed` if it is rejected."""
    if isinstance(body, MultiRequest):
        return _prepare_multi(tree, body, client)
    try:
        # None stands for a body that could not be decoded.
        if body is None:
            raise OperationError(Code.MARSHALLING_ERROR)
        return _check_operation(Overlay(tree), op, body, client)
    except OperationError as error:
        return Failed(error.code)


def prepare_reap(tree: DataTree, path: str) -> Change:
    """Return the change by which the server deletes a container or TTL node; `Failed` if it is gone or has children."""
    node = tree.find(path)
    if node is None:
        return Failed(Code.NO_NODE)
    return Failed(Code.NOT_EMPTY) if node.children else DeleteNode(path)


def _prepare_multi(tree: DataTree, request: MultiRequest, client: ServerConnection) -> Change:
    """
    Check the operations of a multi in order, and return a `Multi` with one change for each.

    If an operation is rejected, all changes are `Failed`: earlier ones with the code OK, that operation with its error,
    and later ones with RUNTIME_INCONSISTENCY. A malformed multi gives a single `Failed` instead.
    """
    overlay = Overlay(tree)
    changes: list[NodeChange] = []
    failed_index: int | None = None
    # The size of the new nodes' ACLs is limited, since a short `auth` entry expands to all logins of the client.
    acl_bytes = 0
    for index, operation in enumerate(request.operations):
        # A multi that writes is malformed if it has a read, too.
        if operation.op in READ_OPS:
            return Failed(Code.MARSHALLING_ERROR)
        if failed_index is not None:
            changes.append(Failed(Code.RUNTIME_INCONSISTENCY))
            continue
        try:
            op, body = _as_in_multi(operation)
            change = _check_operation(overlay, op, body, client)
            if isinstance(change, CreateNode):
                acl_bytes += memory.acl_bytes(change.acl)
                if acl_bytes > memory.MAX_REQUEST_BYTES:
                    raise OperationError(Code.INVALID_ACL)
            changes.append(change)
        except OperationError as error:
            if error.code == Code.MARSHALLING_ERROR:
                return Failed(error.code)
            failed_index = index
            changes.append(Failed(error.code))
    if failed_index is not None:
        # Code 0 marks the successful operations as rolled back.
        changes[:failed_index] = [Failed(Code.OK)] * failed_index
    return Multi(tuple(changes))


def _as_in_multi(operation: SubRequest) -> tuple[int, Record]:
    """
    Return the number and body of the operation that a multi really runs for one of its parts.

    For creates, the flags decide and not the operation's number: ZooKeeper 3.8.0 treats create2 like create. (From
    3.8.2 on, the reply to create2 has a Stat: ZOOKEEPER-4026.) Raises OperationError if the flags request a TTL node,
    but the body has no time to live.
    """
    op, body = operation
    if isinstance(body, CreateTTLRequest):
        if body.flags in (TTL, TTL_SEQUENTIAL):
            return Op.CREATE_TTL, body
        body = CreateRequest(body.path, body.data, body.acl, body.flags)
    if isinstance(body, CreateRequest):
        if body.flags in (TTL, TTL_SEQUENTIAL):
            raise OperationError(Code.MARSHALLING_ERROR)
        return (Op.CREATE_CONTAINER if body.flags == CONTAINER else Op.CREATE), body
    return op, body


def _check_operation(overlay: Overlay, op: int, body: Record, client: ServerConnection) -> NodeChange:
    """Check one operation, record it in the overlay, and return its change; raises OperationError if it is rejected."""
    match op, body:
        case _, CreateRequest() | CreateTTLRequest():
            return _check_create(overlay, op, body, client)
        case Op.DELETE, PathVersionRequest(path, version):
            parent_path = _parent_of(path)
            if path in SPECIAL_PATHS:
                raise OperationError(Code.BAD_ARGUMENTS)
            parent = overlay.view(parent_path)
            # `check_acl` raises OperationError unless the ACL gives the client this permission.
            check_acl(parent.acl, Perm.DELETE, client.auth)
            node = overlay.view(path)
            # Here and for CHECK, this call only checks the version.
            _next_version(node.version, version)
            if node.child_count > 0:
                raise OperationError(Code.NOT_EMPTY)
            overlay.changed[parent_path] = parent._replace(child_count=parent.child_count - 1)
            overlay.changed[path] = None
            return DeleteNode(path)
        case Op.CHECK, PathVersionRequest(path, version):
            check_path(path)
            node = overlay.view(path)
            check_acl(node.acl, Perm.READ, client.auth)
            _next_version(node.version, version)
            return CheckNode(path)
        case Op.SET_DATA, SetDataRequest(path, data, version):
            check_path(path)
            node = overlay.view(path)
            check_acl(node.acl, Perm.WRITE, client.auth)
            new_version = _next_version(node.version, version)
            overlay.changed[path] = node._replace(version=new_version)
            return SetNodeData(path, data, new_version)
        case Op.SET_ACL, SetACLRequest(path, acl, version):
            check_path(path)
            # `fix_acl` rejects an invalid ACL, drops duplicates, and replaces `auth` entries by the client's logins.
            acl = fix_acl(acl, client.auth)
            node = overlay.view(path)
            check_acl(node.acl, Perm.ADMIN, client.auth)
            return SetNodeACL(path, acl, _next_version(node.aversion, version))
        case Op.RECONFIG, _:
            raise OperationError(Code.RECONFIG_DISABLED)
    raise OperationError(Code.BAD_ARGUMENTS)  # DELETE_CONTAINER: only for the server itself


def _check_create(
    overlay: Overlay, op: int, body: CreateRequest | CreateTTLRequest, client: ServerConnection
) -> NodeChange:
    """
    Check a create of any kind, record the node in the overlay, and return the change.

    A sequential node gets its number here. Raises OperationError if the create is rejected.
    """
    flags = body.flags
    if not 0 <= flags <= TTL_SEQUENTIAL:
        raise OperationError(Code.BAD_ARGUMENTS)
    ttl_ms = body.ttl_ms if isinstance(body, CreateTTLRequest) else -1
    # These are the flags TTL and TTL_SEQUENTIAL.
    is_ttl = flags >= TTL
    # The real server accepts createTTL with other flags and a negative time here, and fails later.
    if (is_ttl or op == Op.CREATE_TTL) and not 0 < ttl_ms <= MAX_TTL_MS:
        raise OperationError(Code.BAD_ARGUMENTS)
    if not is_ttl and ttl_ms >= 0:
        raise OperationError(Code.BAD_ARGUMENTS)
    path = body.path
    parent_path = _parent_of(path)
    acl = fix_acl(body.acl, client.auth)
    parent = overlay.view(parent_path)
    check_acl(parent.acl, Perm.CREATE, client.auth)
    if flags in (SEQUENTIAL, EPHEMERAL | SEQUENTIAL, TTL_SEQUENTIAL):
        path = f"{path}{parent.cversion:010d}"
    check_path(path)
    if overlay.find(path) is not None:
        raise OperationError(Code.NODE_EXISTS)
    if is_session(parent.owner):
        raise OperationError(Code.NO_CHILDREN_FOR_EPHEMERALS)
    # `wrap_int` overflows like Java's int.
    cversion = wrap_int(parent.cversion + 1)
    is_ephemeral = flags in (EPHEMERAL, EPHEMERAL | SEQUENTIAL)
    if op == Op.CREATE_CONTAINER:
        owner = CONTAINER_OWNER
    elif op == Op.CREATE_TTL:
        # The mark of a TTL node also carries its time to live.
        owner = TTL_OWNER + ttl_ms
    else:
        owner = client.session_id if is_ephemeral else 0
    overlay.changed[parent_path] = parent._replace(cversion=cversion, child_count=parent.child_count + 1)
    # A new node has all three versions at 0, and no children.
    overlay.changed[path] = NodeView(0, 0, 0, owner, 0, acl)
    return CreateNode(path, body.data, acl, owner, cversion, op)


def _next_version(current: int, expected: int) -> int:
    """Return the version after a write; raises OperationError unless the client expects the current one, or any."""
    if expected not in (ANY_VERSION, current):
        raise OperationError(Code.BAD_VERSION)
    return wrap_int(current + 1)


def check_path(path: str) -> None:
    """Raise OperationError if a path is invalid."""
    if path != "/" and (not path.startswith("/") or path.endswith("/") or _BAD_PATH.search(path)):
        raise OperationError(Code.BAD_ARGUMENTS)


def _parent_of(path: str) -> str:
    """
    Return the part before the last slash, which is "" for a child of the root.

    Raises OperationError if the path has no slash, or has a null character.
    """
    slash = path.rfind("/")
    if slash == -1 or "\0" in path:
        raise OperationError(Code.BAD_ARGUMENTS)
    return path[:slash]
