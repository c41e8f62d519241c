"""
Finds out which of ZooKeeper's newer operations a server lacks. Locks can do without each of them.

ZooKeeper replies to an unknown operation with the error Unimplemented. ClickHouse Keeper closes the connection instead.
That looks like a fault of the network, until it has happened several times at an operation that has never had a reply.
"""

from collections.abc import Callable
from typing import Any

from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import get_logger
from zkcoord._stores.zookeeper.session import protocol

log = get_logger("session")

#: Is called with a reply's error code (0 = success), the received bytes, and the offset of the reply's body.
type ReplyCallback = Callable[[int, bytes, int], Any]

#: An operation counts as unsupported after this number of connections have closed at it.
MAX_CLOSED_CONNECTIONS = 3
_GUESSED_CAVEAT = (
    f"; it was assumed after {MAX_CLOSED_CONNECTIONS} closed connections,"
    " which the network may have caused instead"
)

#: The name of each optional operation, and the consequence of doing without it, for the log.
_OPTIONAL_OPERATIONS = {
    protocol.CREATE_CONTAINER: (
        "createContainer",
        "the directories of locks stay: remove them with `zkcoord gc`",
    ),
    protocol.CREATE2: ("create2", "an acquire takes one more round trip"),
    protocol.REMOVE_WATCHES: ("removeWatches", "watches stay until they fire"),
}


class SupportedOperations:
    """What one client has learnt of its servers. `unsupported` has the operations that must not be sent."""

    def __init__(self) -> None:
        self.unsupported: set[int] = set()
        # The operations that a server's reply has shown to be supported.
        self._supported: set[int] = set()
        # For each closed connection, by its number: the first operation on it that has never had a reply. A server that
        # closes the connection at an unknown operation does so at the first one, so later ones are not suspected.
        self._suspect_by_connection: dict[int, int] = {}

    def probing_callback(
        self, operation: int, connection: int, on_reply: ReplyCallback = protocol.ignore_reply
    ) -> ReplyCallback:
        """
        Return a callback that learns from the reply whether `operation` is supported, and then calls `on_reply`.

        `connection` is the number of the connection on which the request is sent.
        """
        if operation in self._supported or operation not in _OPTIONAL_OPERATIONS:
            return on_reply

        def learn(code: int, data: bytes, offset: int) -> Any:
            if code == protocol.UNIMPLEMENTED:
                self._mark_unsupported(operation)
            elif code != protocol.CONNECTION_LOSS:
                self._supported.add(operation)
            # The connection was lost. `offset` is then 1 if the request may have been sent, else 0. Another request may
            # have shown meanwhile that the operation is supported.
            elif offset and operation not in self._supported:
                self._suspect_by_connection.setdefault(connection, operation)
                if list(self._suspect_by_connection.values()).count(operation) >= MAX_CLOSED_CONNECTIONS:
                    self._mark_unsupported(operation, _GUESSED_CAVEAT)
            return on_reply(code, data, offset)

        return learn

    def _mark_unsupported(self, operation: int, caveat: str = "") -> None:
        """Mark an operation as unsupported, and log that once. `caveat` is appended to the log's hint."""
        if operation not in self.unsupported:
            self.unsupported.add(operation)
            name, hint = _OPTIONAL_OPERATIONS[operation]
            log_later(log, "session.operation_lacking", operation=name, hint=hint + caveat)
