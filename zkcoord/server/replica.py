"""
`Replica`: one ZooKeeper server's copy of the znodes. It answers reads and holds the watches of the server's clients.

Writes arrive as *transactions*, which the leader has already checked. A *record* is the body of a request or reply, as
a NamedTuple. A *multi* is a request with several writes, and a *multiRead* one with several reads.

The embedded server has one replica. A simulation of an ensemble has several, and may apply the leader's transactions
late. Then clients may see old data, but they still get watch events before the new data.

Source: ZooKeeper 3.8, ``FinalRequestProcessor``.
"""

from collections.abc import Iterable
from enum import IntEnum

from zkcoord.server import memory
from zkcoord.server.acl import check_acl, client_infos, has_permission, masked
from zkcoord.server.codes import Code, Op, OperationError, Perm, WatcherType
from zkcoord.server.records import (
    Create2Response,
    GetACLResponse,
    GetChildren2Response,
    GetDataResponse,
    IntResponse,
    NullablePathRequest,
    PathRequest,
    PathResponse,
    PathTypeRequest,
    PathWatchRequest,
    StatResponse,
    TextsResponse,
    WhoAmIResponse,
)
from zkcoord.server.requests import (
    READ_OPS,
    MultiRequest,
    MultiResponse,
    Record,
    SubRequest,
    SubResult,
    error_result,
    ok_result,
)
from zkcoord.server.sessions import ServerConnection
from zkcoord.server.transactions import ChangeResult, Transaction
from zkcoord.server.tree import DataNode, DataTree
from zkcoord.server.watches import WatchEvent, WatchManager, WatchMode


class Replica:
    """A tree and its watches. A watcher is the number of a connection."""

    #: Whether ``exists`` needs the right to read the znode, as from ZooKeeper 3.8.4 and 3.9.2 on.
    exists_needs_read: bool = False

    def __init__(self, tree: DataTree | None = None) -> None:
        self.tree: DataTree = tree or DataTree()
        self.watches: WatchManager = WatchManager()

    def apply(self, transaction: Transaction) -> tuple[ChangeResult, list[WatchEvent]]:
        """Apply the next transaction; return its result, and the watch events to send before the reply."""
        result, events = self.tree.apply(transaction)
        # `fire` turns the tree's changes into an event for each watcher, and removes the one-shot watches.
        return result, self.watches.fire(events)

    def read(self, op: int, body: Record | None, client: ServerConnection) -> Record | None:
        """
        Handle a request that changes no znode, and add or remove the watches that it names.

        Returns:
            The record of the reply; None if the reply is only a header.

        Raises:
            OperationError: the request is rejected, unknown, or malformed (`body` is None). It has the reply's code.
        """
        tree = self.tree
        watches = self.watches
        watcher = client.number
        match op, body:
            case _, None:
                raise OperationError(Code.MARSHALLING_ERROR)
            case Op.EXISTS, PathWatchRequest(path, watch):
                # Of the reads, only ``exists`` rejects this character, as on a real server.
                if "\0" in path:
                    raise OperationError(Code.BAD_ARGUMENTS)
                if self.exists_needs_read and tree.find(path) is not None:
                    # This only checks the permission: it raises if the client may not read the node.
                    self._readable_node(path, client)
                if watch:  # even if the node does not exist: the watch fires when it is created
                    watches.data.add(path, watcher)
                return StatResponse(self._existing_node(path).stat())
            case Op.GET_DATA, PathWatchRequest(path, watch):
                node = self._readable_node(path, client)
                if watch:
                    watches.data.add(path, watcher)
                return GetDataResponse(node.data, node.stat())
            case Op.GET_CHILDREN | Op.GET_CHILDREN2, PathWatchRequest(path, watch):
                node = self._readable_node(path, client)
                if watch:
                    watches.children.add(path, watcher)
                names = node.child_names()
                if op == Op.GET_CHILDREN:
                    return TextsResponse(names)
                return GetChildren2Response(names, node.stat())
            case Op.PING, _:
                return None
            case Op.MULTI_READ, MultiRequest(operations):
                return self._read_parts(operations, client)
            case Op.SYNC, NullablePathRequest(path):
                return PathResponse(path)
            case Op.GET_EPHEMERALS, NullablePathRequest(prefix):
                paths = tuple(tree.ephemerals.get(client.session_id, ()))
                if prefix is None or prefix.strip() in ("", "/"):
                    return TextsResponse(paths)
                return TextsResponse(tuple(path for path in paths if path.startswith(prefix)))
            case Op.GET_ALL_CHILDREN_NUMBER, PathRequest(path):
                self._readable_node(path, client)
                return IntResponse(tree.all_children_number(path))
            case Op.GET_ACL, PathRequest(path):
                node = self._readable_node(path, client, Perm.READ | Perm.ADMIN)
                # A client that may not change the ACL gets it without the password hashes.
                acl = node.acl if has_permission(node.acl, Perm.ADMIN, client.auth) else masked(node.acl)
                return GetACLResponse(acl, node.stat())
            case Op.WHO_AM_I, _:
                return WhoAmIResponse(client_infos(client.auth))
            case Op.ADD_WATCH, PathTypeRequest(path, type_):
                watches.add(path, watcher, _to_enum(WatchMode, type_))
                return IntResponse(Code.OK)
            case Op.CHECK_WATCHES, PathTypeRequest(path, type_):
                watcher_type = _to_enum(WatcherType, type_)
                # A real server gives this error for a path without a slash.
                if path and "/" not in path:
                    raise OperationError(Code.MARSHALLING_ERROR)
                # The watch of any connection counts here, not only the client's own.
                if not watches.contains(path, watcher_type):
                    raise OperationError(Code.NO_WATCHER)
                return None
            case Op.REMOVE_WATCHES, PathTypeRequest(path, type_):
                if not watches.remove(path, _to_enum(WatcherType, type_), watcher):
                    raise OperationError(Code.NO_WATCHER)
                return None
        raise OperationError(Code.UNIMPLEMENTED)

    def _read_parts(self, parts: Iterable[SubRequest], client: ServerConnection) -> MultiResponse:
        """
        Handle a multiRead, and return the result of each part.

        A small request can name a large znode many times, so the reply is measured as it grows. Raises OperationError
        if it becomes too large, or if a part is a write.
        """
        results: list[SubResult] = []
        size = 0
        for part in parts:
            results.append(self._read_part(part, client))
            match results[-1].record:
                case GetDataResponse(data):
                    size += len(data or b"")
                case TextsResponse(names):
                    # Each name follows its length, which takes 4 bytes.
                    size += sum(4 + memory.text_bytes(name) for name in names)
            if size > memory.MAX_REQUEST_BYTES:
                raise OperationError(Code.MARSHALLING_ERROR)
        return MultiResponse(tuple(results))

    def _read_part(self, part: SubRequest, client: ServerConnection) -> SubResult:
        """Handle one part of a multiRead, and ignore its watch flag. If the read fails, the result has the error."""
        # `READ_OPS` are getData and getChildren. The first field of their bodies is the path.
        if part.op not in READ_OPS:
            raise OperationError(Code.MARSHALLING_ERROR)
        try:
            return ok_result(part.op, self.read(part.op, PathWatchRequest(part.body[0], False), client))
        except OperationError as error:
            return error_result(error.code)

    def _existing_node(self, path: str) -> DataNode:
        """Return the node at a path; raises OperationError if there is none."""
        node = self.tree.find(path)
        if node is None:
            raise OperationError(Code.NO_NODE)
        return node

    def _readable_node(self, path: str, client: ServerConnection, perm: int = Perm.READ) -> DataNode:
        """Return a node; raises OperationError if it is missing, or the client has none of the bits in `perm`."""
        node = self._existing_node(path)
        check_acl(node.acl, perm, client.auth)
        return node


def _to_enum[E: IntEnum](kind: type[E], number: int) -> E:
    """Convert a number in a request to a member of an enum; raises OperationError if the enum lacks it."""
    try:
        return kind(number)
    except ValueError:
        raise OperationError(Code.MARSHALLING_ERROR) from None


def write_reply_record(result: ChangeResult) -> Record | None:
    """Return the record of the reply to a write; None if the reply is only a header."""
    match result.op:
        case Op.CREATE:
            return PathResponse(result.path)
        case Op.CREATE2 | Op.CREATE_CONTAINER | Op.CREATE_TTL:
            assert result.path is not None
            assert result.stat is not None
            return Create2Response(result.path, result.stat)
        case Op.SET_DATA | Op.SET_ACL:
            assert result.stat is not None
            return StatResponse(result.stat)
        case Op.MULTI:
            return MultiResponse(tuple([_sub_result(part) for part in result.results]))
        case _:
            return None


def _sub_result(result: ChangeResult) -> SubResult:
    """Convert the result of one write in a multi to its part of the reply."""
    if result.op == Op.ERROR:
        return error_result(result.error)
    # In a multi, all creates whose reply has a Stat use the type create2.
    op = Op.CREATE2 if result.op in (Op.CREATE_CONTAINER, Op.CREATE_TTL) else result.op
    return ok_result(op, write_reply_record(result))
