"""
The records of ZooKeeper's client protocol: the headers and bodies of requests and replies.

A *record* is a NamedTuple whose fields are sent in order. Each annotation, such as `Int` or `Text`, says how the module
`wire` encodes the field. Operations with the same fields share one class. These terms recur:

- An *xid* is the client's number for a request, which the reply repeats.
- A *zxid* is the server's number for a write. It grows with each write.
- A *multi* is a request with several operations, which succeed or fail together.
- A ``version`` in a request is the version that the znode must have; -1 accepts any.

Source: ZooKeeper 3.8, ``zookeeper.jute`` (modules data and proto).
"""

from typing import NamedTuple

from zkcoord.server.wire import Bool, Buffer, Int, Long, NullableText, Text


class Id(NamedTuple):
    """The id of a client, also in an ACL entry; for example ``digest`` and ``user:base64``."""

    scheme: NullableText
    id: NullableText


class ACL(NamedTuple):
    """Permission bits for one id."""

    perms: Int
    id: Id


class Stat(NamedTuple):
    """
    The metadata of a znode, as clients see it.

    Attributes:
        czxid: the zxid of the znode's creation.
        mzxid: the zxid of the last change of its data.
        version: how often its data was changed.
        cversion: how often a child was created or deleted.
        aversion: how often its ACL was changed.
        ephemeral_owner: the id of the session that owns an ephemeral znode; otherwise 0.
        pzxid: the zxid of the last change of its list of children.
    """

    czxid: Long
    mzxid: Long
    ctime_ms: Long
    mtime_ms: Long
    version: Int
    cversion: Int
    aversion: Int
    ephemeral_owner: Long
    data_length: Int
    num_children: Int
    pzxid: Long


class ClientInfo(NamedTuple):
    """One of the client's ids in the reply to whoAmI."""

    auth_scheme: NullableText
    user: NullableText


# --- headers -----------------------------------------------------------------------------------------------------


class RequestHeader(NamedTuple):
    """Precedes the body of each request except the connect request. `op` is the number of the operation."""

    xid: Int
    op: Int


class ReplyHeader(NamedTuple):
    """Precedes the body of a reply or watch event. `error` is 0 after a success."""

    xid: Int
    zxid: Long
    error: Int


class MultiHeader(NamedTuple):
    """Precedes each operation or result in a multi. A header with `done` set ends the list."""

    op: Int
    done: Bool
    error: Int


class ConnectRequest(NamedTuple):
    """
    The first message on a connection. Session id 0 requests a new session; any other id resumes that session.

    A byte ``readOnly`` may follow; old clients omit it.
    """

    protocol_version: Int
    last_zxid_seen: Long
    timeout_ms: Int
    session_id: Long
    password: Buffer


class ConnectResponse(NamedTuple):
    """The reply to a `ConnectRequest`. Session id 0 and timeout 0 mean that the session has expired."""

    protocol_version: Int
    timeout_ms: Int
    session_id: Long
    password: Buffer


# --- requests ----------------------------------------------------------------------------------------------------


class AuthPacket(NamedTuple):
    """A login. `auth` holds the credentials, such as ``user:password`` for the scheme ``digest``."""

    # This server ignores `type`.
    type: Int
    scheme: NullableText
    auth: Buffer


class SaslToken(NamedTuple):
    """The body of both the request and the reply in a SASL login."""

    token: Buffer


class CreateRequest(NamedTuple):
    """The body of create, create2 and createContainer. `flags` is the kind of znode, such as 1 for ephemeral."""

    path: Text
    data: Buffer
    acl: tuple[ACL, ...]
    flags: Int


class CreateTTLRequest(NamedTuple):
    """The body of createTTL, for a znode that is deleted once it is childless and was not changed for `ttl_ms`."""

    path: Text
    data: Buffer
    acl: tuple[ACL, ...]
    flags: Int
    ttl_ms: Long


class PathVersionRequest(NamedTuple):
    """The body of delete and of check, which only compares the version."""

    path: Text
    version: Int


class SetDataRequest(NamedTuple):
    path: Text
    data: Buffer
    version: Int


class SetACLRequest(NamedTuple):
    path: Text
    acl: tuple[ACL, ...]
    version: Int


class PathWatchRequest(NamedTuple):
    """The body of exists, getData, getChildren and getChildren2. `watch` says whether to set a watch."""

    path: Text
    watch: Bool


class PathRequest(NamedTuple):
    """The body of getACL and getAllChildrenNumber."""

    path: Text


class NullablePathRequest(NamedTuple):
    """The body of sync and getEphemerals, which also accept null as the path."""

    path: NullableText


class PathTypeRequest(NamedTuple):
    """The body of addWatch, where `type` is a watch mode, and of checkWatches and removeWatches (a watcher type)."""

    path: Text
    # A watch mode is 0 for persistent, and 1 for recursive, too. A watcher type is 1 for children, 2 for data, 3 for
    # any.
    type: Int


class SetWatchesRequest(NamedTuple):
    """
    The watches of a reconnected client.

    Attributes:
        relative_zxid: the last zxid that the client has seen.
        data: paths of getData watches, and of exists watches on nodes that existed.
        exist: paths of exists watches on nodes that did not exist.
        child: paths of getChildren watches.
    """

    relative_zxid: Long
    data: tuple[Text, ...]
    exist: tuple[Text, ...]
    child: tuple[Text, ...]


class SetWatches2Request(NamedTuple):
    """The watches of a reconnected client: the fields of `SetWatchesRequest`, and the paths of addWatch by mode."""

    relative_zxid: Long
    data: tuple[Text, ...]
    exist: tuple[Text, ...]
    child: tuple[Text, ...]
    persistent: tuple[Text, ...]
    recursive: tuple[Text, ...]


class ReconfigRequest(NamedTuple):
    """A request to change the servers of an ensemble. This server always rejects it."""

    joining: NullableText
    leaving: NullableText
    members: NullableText
    config_id: Long


# --- replies -----------------------------------------------------------------------------------------------------


class PathResponse(NamedTuple):
    """The reply to create and sync."""

    path: NullableText


class Create2Response(NamedTuple):
    """The reply to create2, createContainer and createTTL."""

    path: NullableText
    stat: Stat


class StatResponse(NamedTuple):
    """The reply to exists, setData and setACL."""

    stat: Stat


class GetDataResponse(NamedTuple):
    data: Buffer
    stat: Stat


class GetACLResponse(NamedTuple):
    acl: tuple[ACL, ...]
    stat: Stat


class TextsResponse(NamedTuple):
    """The reply to getChildren (names) and getEphemerals (paths)."""

    texts: tuple[Text, ...]


class GetChildren2Response(NamedTuple):
    children: tuple[Text, ...]
    stat: Stat


class IntResponse(NamedTuple):
    """The reply to getAllChildrenNumber (the number) and addWatch (an error code), and an error in a multi."""

    value: Int


class WhoAmIResponse(NamedTuple):
    clients: tuple[ClientInfo, ...]


class WatcherEvent(NamedTuple):
    """The body of a watch event: what has happened to the znode at `path`, and the state of the session."""

    type: Int
    state: Int
    path: NullableText
