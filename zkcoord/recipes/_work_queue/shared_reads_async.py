"""How the claimers of one queue object share their work: one reads for all, and one waits for changes."""

import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from zkcoord import Coordinator
from zkcoord._runtime.tasks import ASYNC, current, grant_scope
from zkcoord.znodes import AsyncEvent, Deadline

#: Seconds after which the next claimer repeats a read that may hang: one of the same group, and one of another.
HUNG_S = 5.0
HUNG_ELSEWHERE_S = 0.5


def _group_async() -> object:
    """Return what can stand still, with all its claimers, while the others go on."""
    if ASYNC:
        return grant_scope()
    else:
        return "main" if current() is threading.main_thread() else None  # it runs the signal handlers


class _AsyncPendingRead:
    def __init__(self) -> None:
        self.group = _group_async()
        self.ended = AsyncEvent()
        self.hung_elsewhere = Deadline(HUNG_ELSEWHERE_S)
        self.hung: Deadline | None = None  # counts from when its own group begins to wait for it


class AsyncSharedRead:
    """A read that many tasks need at the same time. The one that has waited longest sends it."""

    def __init__(self) -> None:
        self._turns: dict[_AsyncPendingRead, None] = {}

    async def run(
        self, is_needed: Callable[[], object], read: Callable[[], Awaitable[None]], by: dict[str, Any]
    ) -> None:
        """Call `read`, unless it is no longer needed after the reads of the tasks ahead."""
        if not is_needed():
            return
        own = _AsyncPendingRead()
        deadline = Deadline.of(by.get("timeout"))
        try:
            self._turns[own] = None
            while (first := self._first_for(own)) is not own and is_needed():
                if deadline.is_over:
                    raise Coordinator.of(by.get("client")).error_for()
                await self._wait_for(first, own, deadline)
            if is_needed():
                await read()
        finally:
            self._end(own)

    def _first_for(self, own: _AsyncPendingRead) -> _AsyncPendingRead:
        turns = list(self._turns)
        return next((one for one in turns if one.group is own.group or not one.hung_elsewhere.is_over), own)

    async def _wait_for(self, first: _AsyncPendingRead, own: _AsyncPendingRead, deadline: Deadline) -> None:
        hung = first.hung_elsewhere
        if first.group is own.group:
            hung = first.hung or Deadline(HUNG_S)
            first.hung = hung
        await first.ended.wait(deadline.within(hung.remaining() or 0.0))
        if first.hung is not None and first.hung.is_over:
            self._end(first)

    def _end(self, turn: _AsyncPendingRead) -> None:
        self._turns.pop(turn, None)
        turn.ended.set()


class AsyncClaimerQueue:
    """
    The claimers that have no item yet, oldest first. A change wakes only the first one, which looks for all.

    A claimer wakes the next one when it leaves: at a timeout, an error or a cancellation, and as soon as it has picked
    an item. So a burst reaches many of them without a round trip in between, up to `MOST_AT_ONCE` claims.
    Each group that can stand still has a line of its own.
    """

    def __init__(self) -> None:
        self._lines: dict[object, list[AsyncClaimer]] = {}

    def add(self, claimer: AsyncClaimer) -> None:
        self._lines.setdefault(claimer.group, []).append(claimer)

    def remove(self, claimer: AsyncClaimer) -> None:
        line = self._lines.get(claimer.group, [])
        with suppress(ValueError):
            line.remove(claimer)
        if not line and claimer.group is not None:  # another thread may be joining that line
            self._lines.pop(claimer.group, None)

    def is_first(self, claimer: AsyncClaimer) -> bool:
        return self._lines.get(claimer.group, [])[:1] == [claimer]

    def wake(self, most: int | None = 1) -> None:
        """Wake the first claimers of each line; None = all. From any thread."""
        for line in self._lines.copy().values():
            for claimer in line[:most]:
                claimer.woken.set()

    def wake_all(self) -> None:
        self.wake(None)


class AsyncClaimer:
    """
    One search for an item.

    Args:
        pool_stopped: for a worker of a pool, the event that ends its search.
    """

    def __init__(self, waiters: AsyncClaimerQueue, pool_stopped: AsyncEvent | None = None) -> None:
        self.pool_stopped = pool_stopped
        self.group = _group_async()
        self.woken = AsyncEvent()
        self._waiters = waiters
        self._has_joined = False

    def join(self) -> None:
        """Stand among the waiters, and forget earlier changes. Call it before each look."""
        self.woken = AsyncEvent()
        if not self._has_joined:
            self._has_joined = True
            self._waiters.add(self)

    def leave(self) -> None:
        """Let the next waiter look. This one does not sleep before it has joined again."""
        self.woken.set()
        if self._has_joined:
            self._waiters.remove(self)
            self._waiters.wake()
            self._has_joined = False
