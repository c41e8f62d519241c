"""The acquires of a lock object that still wait. Classes, not branches: type checkers must see who has `cancel`."""

from zkcoord._core.messages import Cancelled, Stop
from zkcoord._lock.acquire import BaseAcquire


class Pending(set[BaseAcquire]):
    """The pending acquires of a lock object, and the last `cancel` of it."""

    last_cancel: object = None


class AsyncAcquirer:
    """Has pending acquires. To end one, cancel its task."""

    _waiting: Pending


class Acquirer:
    """Has pending acquires, which any thread can end."""

    _waiting: Pending

    def cancel(self) -> None:
        """
        Make all pending acquires of this lock object raise `AcquireCancelledError`.

        Grants and later acquires are not affected. May be called from any thread. Does not block.
        """
        self._waiting.last_cancel = object()  # for acquires that are not in it yet, as they still connect
        for acquire in list(self._waiting):
            acquire.post(Stop(Cancelled("cancelled")))
