"""
The numbers of ZooKeeper's client protocol: operations, error codes, event types and permissions.

Source: ZooKeeper 3.8, ``ZooDefs.OpCode``, ``KeeperException.Code``, ``Watcher``, ``CreateMode``.
"""

from enum import IntEnum
from typing import Self


class Op(IntEnum):
    """
    The number of an operation in a request's header.

    `title` is ZooKeeper's name for the operation. It is empty for the numbers that only a server sends.
    """

    title: str

    def __new__(cls, number: int, title: str = "") -> Self:
        op = int.__new__(cls, number)
        op._value_ = number
        op.title = title
        return op

    NOTIFICATION = 0
    CREATE = 1, "create"
    DELETE = 2, "delete"
    EXISTS = 3, "exists"
    GET_DATA = 4, "getData"
    SET_DATA = 5, "setData"
    GET_ACL = 6, "getACL"
    SET_ACL = 7, "setACL"
    GET_CHILDREN = 8, "getChildren"
    SYNC = 9, "sync"
    PING = 11, "ping"
    GET_CHILDREN2 = 12, "getChildren2"
    CHECK = 13, "check"
    MULTI = 14, "multi"
    CREATE2 = 15, "create2"
    RECONFIG = 16, "reconfig"
    CHECK_WATCHES = 17, "checkWatches"
    REMOVE_WATCHES = 18, "removeWatches"
    CREATE_CONTAINER = 19, "createContainer"
    DELETE_CONTAINER = 20, "deleteContainer"
    CREATE_TTL = 21, "createTTL"
    MULTI_READ = 22, "multiRead"
    AUTH = 100, "auth"
    SET_WATCHES = 101, "setWatches"
    SASL = 102, "sasl"
    GET_EPHEMERALS = 103, "getEphemerals"
    GET_ALL_CHILDREN_NUMBER = 104, "getAllChildrenNumber"
    SET_WATCHES2 = 105, "setWatches2"
    ADD_WATCH = 106, "addWatch"
    WHO_AM_I = 107, "whoAmI"
    ERROR = -1
    CREATE_SESSION = -10, "connect"
    CLOSE_SESSION = -11, "closeSession"


#: The names of the operations, for the rules of simulated faults, monitoring commands and logs.
OP_NAMES: dict[int, str] = {op: op.title for op in Op if op.title}


class Code(IntEnum):
    """The error codes that this server sends."""

    OK = 0
    SYSTEM_ERROR = -1
    RUNTIME_INCONSISTENCY = -2
    MARSHALLING_ERROR = -5
    UNIMPLEMENTED = -6
    BAD_ARGUMENTS = -8
    NO_NODE = -101
    NO_AUTH = -102
    BAD_VERSION = -103
    NO_CHILDREN_FOR_EPHEMERALS = -108
    NODE_EXISTS = -110
    NOT_EMPTY = -111
    INVALID_ACL = -114
    AUTH_FAILED = -115
    NO_WATCHER = -121
    RECONFIG_DISABLED = -123
    THROTTLED_OP = -127


class EventType(IntEnum):
    """The type of a watch event."""

    CREATED = 1
    DELETED = 2
    DATA_CHANGED = 3
    CHILDREN_CHANGED = 4


class WatcherType(IntEnum):
    """The watches that checkWatches and removeWatches apply to."""

    CHILDREN = 1
    DATA = 2
    ANY = 3


class Perm:
    """Permission bits of an ACL."""

    READ = 1
    WRITE = 2
    CREATE = 4
    DELETE = 8
    ADMIN = 16


#: The session state in watch events. A server never sends another one.
SYNC_CONNECTED = 3

#: A reply repeats the client's number for its request, the xid. Watch events and replies to pings have fixed xids.
NOTIFICATION_XID = -1
PING_XID = -2


class OperationError(Exception):
    """The server rejects a request, and sends the code to the client."""

    def __init__(self, code: Code) -> None:
        self.code = code
        super().__init__(code.name)
