"""
Packs the ZooKeeper requests that zkcoord sends itself, and unpacks their replies.

A ``pack_`` function returns the body of a request, without its header. An ``unpack_`` function takes the
received bytes and the offset at which the reply's body begins. Numbers are big-endian, and a text or a
znode's data follows its length, which has 4 bytes.

A *zxid* is the id of a transaction, and an *xid* matches a reply to its request. A *stat* is a znode's metadata. Its
fields begin at these offsets: 0 czxid (the create), 8 mzxid (the last write), 16 and 24 two times, 32 version, 36
cversion (changes of the children), 44 ephemeralOwner (the session that owns it), 56 the number of children.
"""

from collections.abc import Sequence
from functools import lru_cache
from struct import Struct

from kazoo.security import ACL

from zkcoord._stores.zookeeper.rules.queue_cache import DELETED_COUNT_MODULUS, DirectoryStat

#: The codes of the operations.
CREATE = 1
DELETE = 2
EXISTS = 3
GET_DATA = 4
SET_DATA = 5
GET_CHILDREN = 8
SYNC = 9
PING = 11
GET_CHILDREN2 = 12
MULTI = 14
CREATE2 = 15
REMOVE_WATCHES = 18
CREATE_CONTAINER = 19

#: Error codes. The callback for a reply gets the error code, the received bytes and the offset of the body. No server
#: sends CONNECTION_LOSS: it replaces a reply that will not come. The callback's third argument is then 1 if the request
#: may have been sent, else 0.
CONNECTION_LOSS = -4
UNIMPLEMENTED = -6
NO_NODE = -101
NO_AUTH = -102
NODE_EXISTS = -110

#: Session unknown, expired or moved to another server: the connection is useless.
SESSION_GONE = frozenset((-12, -112, -118))

#: The xids of messages that are not replies to a request.
EVENT_XID = -1
PING_XID = -2

#: Kinds of watch events.
DELETED = 2
CHILDREN_CHANGED = 4

#: The flags of a create.
PERSISTENT = 0
EPHEMERAL = 1
EPHEMERAL_SEQUENTIAL = 3
CONTAINER = 4

#: The header of a request: length, xid, operation. The header of a reply: length, xid, zxid, error code.
REQUEST_HEADER = Struct(">iii")
REPLY_HEADER = Struct(">iiqi")

#: The bytes of each header behind its length field. That length counts them, and the body.
REQUEST_FIELDS_BYTES = 8
REPLY_FIELDS_BYTES = 16

_INT = Struct(">i")
#: From a stat: czxid and ephemeralOwner.
_STAT = Struct(">q36xq")
#: From a stat: czxid and mzxid.
_ZXIDS = Struct(">qq")
#: From a multi's first result: operation and error code.
_RESULT = Struct(">ixi")
#: Operation codes within a multi: a check of a znode, and the result of a failed operation.
_CHECK = 13
_FAILED = -1

_ANY_VERSION = _INT.pack(-1)

#: The offsets of fields in a stat.
_VERSION_OFFSET = 32
_CVERSION_OFFSET = 36
_CHILD_COUNT_OFFSET = 56

#: ZooKeeper's ``WatcherType`` for a watch on a znode's data.
_DATA_WATCH = 2


def ignore_reply(code: int, data: bytes, offset: int) -> None:
    """The callback for replies that nobody needs."""


def pack_text(value: str) -> bytes:
    """Pack a text as its length and its UTF-8 bytes."""
    data = value.encode()
    return _INT.pack(len(data)) + data


def pack_create(path: str, data: bytes, acl: bytes, flags: int) -> bytes:
    """Pack a create of any kind. `acl` comes from `pack_acl`."""
    return b"".join((pack_text(path), _INT.pack(len(data)), data, acl, _INT.pack(flags)))


@lru_cache(maxsize=64)
def pack_acl(acl: tuple[ACL, ...]) -> bytes:
    """Pack an ACL: the number of entries, and the permissions, scheme and name of each."""
    entries = (_INT.pack(entry.perms) + pack_text(entry.id.scheme) + pack_text(entry.id.id) for entry in acl)
    return _INT.pack(len(acl)) + b"".join(entries)


def pack_delete(path: str) -> bytes:
    """Pack a delete, for any version of the node."""
    return pack_text(path) + _ANY_VERSION


def pack_set_data(path: str, data: bytes, version: int) -> bytes:
    """Pack a write, for this version of the node."""
    return pack_text(path) + _INT.pack(len(data)) + data + _INT.pack(version)


def pack_read(path: str, *, is_watched: bool = False) -> bytes:
    """Pack a read of a node's stat, data or children."""
    return pack_text(path) + (b"\1" if is_watched else b"\0")


def pack_remove_watches(path: str) -> bytes:
    """Pack a request that removes this session's data watch."""
    return pack_text(path) + _INT.pack(_DATA_WATCH)


@lru_cache(maxsize=64)
def pack_check(path: str) -> bytes:
    """
    Pack a multi that only checks whether a node exists.

    It changes nothing, but only a leader with a quorum can answer it. So the next read shows everything that was
    committed before. A ``sync`` does not guarantee this: a leader that has lost its followers still answers it.
    """
    # Each operation of a multi has a header: its code, a flag for the end, and an unused -1. A header with
    # the code -1 and that flag ends the multi.
    header = _INT.pack(_CHECK) + b"\0" + _ANY_VERSION
    return header + pack_text(path) + _ANY_VERSION + _INT.pack(-1) + b"\1" + _ANY_VERSION


def unpack_check_error(data: bytes, offset: int) -> int:
    """Return the error of the only check of a `pack_check`; 0 if it passed."""
    operation, code = _RESULT.unpack_from(data, offset)
    return int(code) if operation == _FAILED else 0


def unpack_created(data: bytes, offset: int) -> tuple[str, int, int]:
    """Return path, czxid and owner session from the reply to a CREATE2."""
    path, offset = _unpack_text(data, offset)
    czxid, session = _STAT.unpack_from(data, offset)
    return path, czxid, session


def unpack_created_zxid(data: bytes, offset: int) -> int:
    """Return the czxid from the reply to a CREATE_CONTAINER."""
    # The stat follows the path, and begins with the czxid.
    offset += 4 + _INT.unpack_from(data, offset)[0]
    return int.from_bytes(data[offset : offset + 8])


def unpack_created_path(data: bytes, offset: int) -> str:
    """Return the path from the reply to a CREATE."""
    return _unpack_text(data, offset)[0]


def unpack_stat(data: bytes, offset: int) -> tuple[int, int]:
    """Return czxid and owner session from a stat."""
    return _STAT.unpack_from(data, offset)


def unpack_deleted_children(data: bytes, offset: int) -> int:
    """Return how many children of a node were ever deleted, from its stat: ``cversion`` counts creates and deletes."""
    changes = _INT.unpack_from(data, offset + _CVERSION_OFFSET)[0]
    present = _INT.unpack_from(data, offset + _CHILD_COUNT_OFFSET)[0]
    # `changes` is creates plus deletes, and `present` is creates minus deletes. The modulus allows for an overflow of
    # ``cversion``.
    return int((changes - present) // 2 % DELETED_COUNT_MODULUS)


def unpack_directory_stat(data: bytes, offset: int) -> DirectoryStat:
    """Return what a stat says about a node's children and data."""
    count = _INT.unpack_from(data, offset + _CHILD_COUNT_OFFSET)[0]
    # The fields are the number of children, the number of deleted children, and the mzxid.
    return DirectoryStat(count, unpack_deleted_children(data, offset), _ZXIDS.unpack_from(data, offset)[1])


def unpack_version(data: bytes, offset: int) -> int:
    """Return the znode's version from the reply to a GET_DATA."""
    offset += 4 + len(unpack_node(data, offset)[0]) + _VERSION_OFFSET  # the stat follows the data
    return int.from_bytes(data[offset : offset + 4], signed=True)


def unpack_zxids(data: bytes, offset: int) -> tuple[int, int]:
    """Return the czxid and the mzxid from the reply to a GET_DATA."""
    return _ZXIDS.unpack_from(data, offset + 4 + len(unpack_node(data, offset)[0]))


def stat_offset_after_children(data: bytes, offset: int) -> int:
    """Return where the stat begins in the reply to a GET_CHILDREN2."""
    names = unpack_children(data, offset)
    # The stat follows the number of names, and each name with its length.
    return offset + 4 + 4 * len(names) + len("".join(names).encode())


def unpack_node(data: bytes, offset: int) -> tuple[bytes, int]:
    """Return a node's data and the session that owns it from the reply to a GET_DATA."""
    # The length is -1 for a znode without data.
    size = max(0, _INT.unpack_from(data, offset)[0])
    offset += 4
    return data[offset : offset + size], _STAT.unpack_from(data, offset + size)[1]


@lru_cache(maxsize=4)
def unpack_children(data: bytes, offset: int) -> Sequence[str]:
    """Return the names from the reply to a GET_CHILDREN."""
    names = []
    count = _INT.unpack_from(data, offset)[0]
    offset = offset + 4
    for _ in range(count):
        name, offset = _unpack_text(data, offset)
        names.append(name)
    return tuple(names)


def unpack_event(data: bytes, offset: int) -> tuple[int, str]:
    """Return the kind and the path of a watch event."""
    # The session's state, of 4 bytes, stands between the kind and the path.
    return _INT.unpack_from(data, offset)[0], _unpack_text(data, offset + 8)[0]


def _unpack_text(data: bytes, offset: int) -> tuple[str, int]:
    """Return the text at `offset`, and the offset behind it."""
    end = offset + 4 + _INT.unpack_from(data, offset)[0]
    return data[offset + 4 : end].decode(), end
