"""
Decodes the requests that the embedded ZooKeeper server receives, and encodes its replies.

A *frame* is one message, preceded by its length. Its payload is a header and a body, which are *records*: NamedTuples
that the module `wire` converts from and to bytes. An *xid* is the client's number for a request, and a *zxid* is the
server's number for a write. A *multi* is a request with several writes, and a *multiRead* one with several reads.

This module also defines the outputs of the *engine*, which has the server's logic and does no I/O. The engine's
*driver* (the socket server, or a simulation) carries them out.

Like the real server, this server answers a malformed body with a marshalling error. Decoding closes the connection
only if the header is too short, or if a connect request, an auth packet or a SASL packet is malformed.
"""

from typing import Any, NamedTuple

from zkcoord.server.codes import Code, Op
from zkcoord.server.records import (
    AuthPacket,
    ConnectRequest,
    ConnectResponse,
    CreateRequest,
    CreateTTLRequest,
    IntResponse,
    MultiHeader,
    NullablePathRequest,
    PathRequest,
    PathTypeRequest,
    PathVersionRequest,
    PathWatchRequest,
    ReconfigRequest,
    ReplyHeader,
    RequestHeader,
    SaslToken,
    SetACLRequest,
    SetDataRequest,
    SetWatches2Request,
    SetWatchesRequest,
)
from zkcoord.server.wire import JuteReader, MalformedError, decode, encode, frame

Record = tuple[Any, ...]

#: The record class of each operation's body. Multis, and operations without a body, are not listed.
BODIES: dict[int, type[Record]] = {
    Op.CREATE: CreateRequest,
    Op.CREATE2: CreateRequest,
    Op.CREATE_CONTAINER: CreateRequest,
    Op.CREATE_TTL: CreateTTLRequest,
    Op.DELETE: PathVersionRequest,
    Op.CHECK: PathVersionRequest,
    Op.SET_DATA: SetDataRequest,
    Op.SET_ACL: SetACLRequest,
    Op.EXISTS: PathWatchRequest,
    Op.GET_DATA: PathWatchRequest,
    Op.GET_CHILDREN: PathWatchRequest,
    Op.GET_CHILDREN2: PathWatchRequest,
    Op.GET_ACL: PathRequest,
    Op.GET_ALL_CHILDREN_NUMBER: PathRequest,
    Op.SYNC: NullablePathRequest,
    Op.GET_EPHEMERALS: NullablePathRequest,
    Op.ADD_WATCH: PathTypeRequest,
    Op.CHECK_WATCHES: PathTypeRequest,
    Op.REMOVE_WATCHES: PathTypeRequest,
    Op.SET_WATCHES: SetWatchesRequest,
    Op.SET_WATCHES2: SetWatches2Request,
    Op.RECONFIG: ReconfigRequest,
    Op.AUTH: AuthPacket,
    Op.SASL: SaslToken,
}

# The operations that a multi may contain.
TRANSACTION_OPS = frozenset(
    {Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL, Op.DELETE, Op.SET_DATA, Op.CHECK}
)
#: The operations that a multiRead may contain.
READ_OPS = frozenset({Op.GET_CHILDREN, Op.GET_DATA})

#: The header that follows the last result of a multi.
MULTI_END = MultiHeader(-1, True, -1)


class SubRequest(NamedTuple):
    """One operation of a multi or multiRead."""

    op: int
    body: Record


class MultiRequest(NamedTuple):
    """The operations of a multi (only writes) or multiRead (only reads)."""

    operations: tuple[SubRequest, ...]


class SubResult(NamedTuple):
    """One result of a multi: the operation (-1 = error), the error code, and the record, if any."""

    op: int
    error: int
    record: Record | None


class MultiResponse(NamedTuple):
    """The results of a multi or multiRead, in the order of its operations."""

    results: tuple[SubResult, ...]


class Request(NamedTuple):
    """
    One decoded request.

    Attributes:
        xid: the client's number for the request.
        op: the operation.
        body: its record; empty if the operation has none, None if it was malformed.
    """

    xid: int
    op: int
    body: Record | None


class Accepted(NamedTuple):
    """The reply to a connect request. A session id of 0 means that the session has expired."""

    connection: int
    response: ConnectResponse


class Reply(NamedTuple):
    """The reply to a request, or a watch event; ``record`` is None if the reply is only a header."""

    connection: int
    xid: int
    zxid: int
    error: int
    record: Record | None = None


class Close(NamedTuple):
    """Close the connection after sending its earlier outputs. The engine has already removed it."""

    connection: int


#: The engine's outputs, which its driver carries out in order. ``connection`` is the driver's id of a connection.
Output = Accepted | Reply | Close


def decode_request(payload: bytes) -> Request:
    """
    Decode the payload of any frame but a connection's first.

    A malformed body becomes None in the result. Raises MalformedError if the connection must be closed instead.
    """
    reader = JuteReader(payload)
    xid, op = decode(RequestHeader, reader)
    body_class = BODIES.get(op)
    try:
        if body_class is not None:
            return Request(xid, op, decode(body_class, reader))
        if op in (Op.MULTI, Op.MULTI_READ):
            return Request(xid, op, _decode_multi(reader))
    except MalformedError:
        if op in (Op.AUTH, Op.SASL):
            raise
        return Request(xid, op, None)
    # The operation has no body, or is unknown.
    return Request(xid, op, ())


def decode_connect(payload: bytes) -> tuple[ConnectRequest, bool]:
    """
    Decode the first frame of a connection; raises MalformedError if the connection must be closed.

    Also returns whether the client expects ``readOnly`` in the reply, as all but very old ones do.
    """
    reader = JuteReader(payload)
    request = decode(ConnectRequest, reader)
    # `readOnly` is an optional last byte, so the client has sent it if any bytes are left.
    return request, reader.offset < reader.end


def _decode_multi(reader: JuteReader) -> MultiRequest:
    """
    Read the operations of a multi or multiRead.

    Raises MalformedError if an operation is allowed in neither, or if reads and writes are mixed.
    """
    operations: list[SubRequest] = []
    while True:
        header = decode(MultiHeader, reader)
        if header.done:
            break
        if header.op not in TRANSACTION_OPS and header.op not in READ_OPS:
            raise MalformedError(f"operation {header.op} in a multi")
        operations.append(SubRequest(header.op, decode(BODIES[header.op], reader)))
    if len({operation.op in READ_OPS for operation in operations}) > 1:
        raise MalformedError("reads and writes in one multi")
    return MultiRequest(tuple(operations))


def encode_reply(xid: int, zxid: int, error: int, record: Record | None) -> bytes:
    """Return the frame of a reply or watch event."""
    out = encode(ReplyHeader(xid, zxid, error))
    if isinstance(record, MultiResponse):
        _encode_multi(record, out)
    elif record is not None:
        encode(record, out)
    return frame(out)


def _encode_multi(response: MultiResponse, out: bytearray) -> None:
    """Append the results of a multi to `out`, each with its header, and then the header that ends the list."""
    for op, error, record in response.results:
        encode(MultiHeader(op, False, error), out)
        if record is not None:
            encode(record, out)
    encode(MULTI_END, out)


def error_result(code: int) -> SubResult:
    """Return an error in a multi, whose header and body both have the code."""
    return SubResult(Op.ERROR, code, IntResponse(code))


def ok_result(op: int, record: Record | None) -> SubResult:
    """Return a successful result in a multi."""
    return SubResult(op, Code.OK, record)
