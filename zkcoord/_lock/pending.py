"""
Tracks the acquires of a lock object that are in progress, so that `cancel` can end them.

Only locks for threads have `cancel`. There are two base classes, and no branch in one class, so that type
checkers see which locks have that method.
"""

from zkcoord._core.messages import Cancelled, Stop
from zkcoord._lock.acquire import BaseAcquire


class Pending(set[BaseAcquire]):
    """The acquires of one lock object that are in progress."""

    # Each `cancel` stores a new object here. An acquire compares it with the one at its start to detect a cancellation.
    last_cancel: object = None


class AsyncAcquirer:
    """A base class of locks for asyncio. It has no `cancel`: to end an acquire, cancel its task."""

    _waiting: Pending


class Acquirer:
    """A base class of locks for threads, whose pending acquires any thread can cancel."""

    _waiting: Pending

    def cancel(self) -> None:
        """
        Make all pending acquires of this lock object raise `AcquireCancelledError`.

        Grants and later acquires are not affected. May be called from any thread. Does not block.
        """
        # This reaches the acquires that are not in the set yet, because they are still connecting.
        self._waiting.last_cancel = object()
        for acquire in list(self._waiting):
            acquire.post(Stop(Cancelled("cancelled")))
