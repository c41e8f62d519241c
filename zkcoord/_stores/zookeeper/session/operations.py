"""
Finds out which of ZooKeeper's newer operations a server lacks. Locks can do without each of them.

ZooKeeper answers Unimplemented. ClickHouse Keeper closes the connection, which looks like a fault of the network until
it has happened several times at an operation that was never answered.
"""

from collections.abc import Callable
from typing import Any

from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import get_logger
from zkcoord._stores.zookeeper.session import protocol

log = get_logger("session")

type ReplyCallback = Callable[[int, bytes, int], Any]

#: After so many closed connections, an operation counts as lacking.
CLOSINGS = 3
_GUESSED = f"; it was assumed after {CLOSINGS} closed connections, which the network may have caused instead"

#: The name of each operation, and what it means to do without.
_OPTIONAL = {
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
        self._answered: set[int] = set()
        self._blamed: dict[int, int] = {}  # the first unanswered operation, by the number of the connection

    def probing_callback(
        self, operation: int, connection: int, read: ReplyCallback = protocol.ignore_reply
    ) -> ReplyCallback:
        """Return a callback for the reply that learns from it, and then calls `read`."""
        if operation in self._answered or operation not in _OPTIONAL:
            return read

        def learn(code: int, data: bytes, at: int) -> Any:
            if code == protocol.UNIMPLEMENTED:
                self._give_up(operation)
            elif code != protocol.CONNECTION_LOSS:
                self._answered.add(operation)
            elif at and operation not in self._answered:
                self._blamed.setdefault(connection, operation)
                if list(self._blamed.values()).count(operation) >= CLOSINGS:
                    self._give_up(operation, _GUESSED)
            return read(code, data, at)

        return learn

    def _give_up(self, operation: int, doubt: str = "") -> None:
        if operation not in self.unsupported:
            self.unsupported.add(operation)
            name, hint = _OPTIONAL[operation]
            log_later(log, "session.operation_lacking", operation=name, hint=hint + doubt)
