"""
How the claimers of one work queue object share their work: one reads for all, and one waits for changes.

A *claimer* is one call that searches for an item to work on. A *group* is a set of claimers that can stall together
while others continue, so a claimer never depends for long on one of another group. With asyncio, each event loop is
a group. With threads, the main thread is a group, since signal handlers interrupt it, and all others are a second
one.
"""

import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from zkcoord import Coordinator
from zkcoord._runtime.tasks import ASYNC, current, grant_scope
from zkcoord.znodes import AsyncEvent, Deadline

#: Seconds after which a caller no longer waits for a read of its own group, which may hang, and reads itself.
SAME_GROUP_WAIT_S = 5.0
#: The same for a read of another group, counted from when that read was requested.
OTHER_GROUP_WAIT_S = 0.5


def _group_async() -> object:
    """Return the key of the caller's group: the claimers that can stall together with it."""
    if ASYNC:  # ASYNC is False in the copy for threads, which is generated from this file
        # This returns the running event loop.
        return grant_scope()
    else:
        return "main" if current() is threading.main_thread() else None  # it runs the signal handlers


class _AsyncPendingRead:
    """
    One caller of `AsyncSharedRead.run`, which reads or waits to read.

    Attributes:
        ended: set when the caller has finished, or is taken to hang.
        other_groups_deadline: after this deadline, other groups no longer wait for the caller.
        own_group_deadline: after this deadline, nobody waits for the caller. None until its own group begins to wait
            for it.
    """

    def __init__(self) -> None:
        self.group = _group_async()
        self.ended = AsyncEvent()
        self.other_groups_deadline = Deadline(OTHER_GROUP_WAIT_S)
        self.own_group_deadline: Deadline | None = None


class AsyncSharedRead:
    """A read that many tasks need at the same time. The one that has waited longest sends it."""

    def __init__(self) -> None:
        # The callers, oldest first. It is used as an ordered set.
        self._pending_reads: dict[_AsyncPendingRead, None] = {}

    async def run(
        self,
        is_needed: Callable[[], object],
        read: Callable[[], Awaitable[None]],
        call_options: dict[str, Any],
    ) -> None:
        """
        Call `read`, unless `is_needed` is false by the time the callers ahead have finished.

        `call_options` has the `timeout` for the wait, and the `client` whose error is raised after it.
        """
        if not is_needed():
            return
        own_read = _AsyncPendingRead()
        deadline = Deadline.of(call_options.get("timeout"))
        try:
            self._pending_reads[own_read] = None
            while (first_read := self._first_read_for(own_read)) is not own_read and is_needed():
                if deadline.is_over:
                    # `error_for` explains a passed deadline, such as that no server answers, or the client is
                    # closed.
                    raise Coordinator.of(call_options.get("client")).error_for()
                await self._wait_for(first_read, own_read, deadline)
            if is_needed():
                await read()
        finally:
            self._remove_read(own_read)

    def _first_read_for(self, own_read: _AsyncPendingRead) -> _AsyncPendingRead:
        """Return the oldest read that `own_read` must wait for; `own_read` itself if it can be sent now."""
        for pending in list(self._pending_reads):
            if pending.group is own_read.group or not pending.other_groups_deadline.is_over:
                return pending
        # `own_read` is no longer listed, since another caller has taken it to hang.
        return own_read

    async def _wait_for(
        self, first_read: _AsyncPendingRead, own_read: _AsyncPendingRead, deadline: Deadline
    ) -> None:
        """Wait until `first_read` has ended or seems to hang. Drop it if its own group has waited too long for it."""
        hung_deadline = first_read.other_groups_deadline
        if first_read.group is own_read.group:
            hung_deadline = first_read.own_group_deadline or Deadline(SAME_GROUP_WAIT_S)
            first_read.own_group_deadline = hung_deadline
        # `within` returns the earlier of the caller's deadline and that many seconds from now.
        await first_read.ended.wait(deadline.within(hung_deadline.remaining() or 0.0))
        if first_read.own_group_deadline is not None and first_read.own_group_deadline.is_over:
            self._remove_read(first_read)

    def _remove_read(self, pending: _AsyncPendingRead) -> None:
        """Remove a read from the pending ones, and wake the callers that wait for it."""
        self._pending_reads.pop(pending, None)
        pending.ended.set()


class AsyncClaimerQueue:
    """
    The claimers that have no item yet, oldest first. A change wakes only the first one, which searches for all.

    A claimer wakes the next one when it leaves: at a timeout, an error or a cancellation, and as soon as it has
    picked an item. So a burst reaches many of them without a round trip in between, up to the limit of
    concurrent claims, which the code that runs the searches enforces. Each group has a queue of its own.
    """

    def __init__(self) -> None:
        self._claimers_by_group: dict[object, list[AsyncClaimer]] = {}

    def add(self, claimer: AsyncClaimer) -> None:
        self._claimers_by_group.setdefault(claimer.group, []).append(claimer)

    def remove(self, claimer: AsyncClaimer) -> None:
        queue = self._claimers_by_group.get(claimer.group, [])
        with suppress(ValueError):
            queue.remove(claimer)
        # Keep the list of the group None, which many threads share: another thread may be joining it.
        if not queue and claimer.group is not None:
            self._claimers_by_group.pop(claimer.group, None)

    def is_first(self, claimer: AsyncClaimer) -> bool:
        """Return whether a claimer is the oldest of its group."""
        return self._claimers_by_group.get(claimer.group, [])[:1] == [claimer]

    def wake(self, count: int | None = 1) -> None:
        """Wake the first `count` claimers of each group; all with None. Safe from any thread."""
        for queue in self._claimers_by_group.copy().values():
            for claimer in queue[:count]:
                claimer.woken.set()

    def wake_all(self) -> None:
        self.wake(None)


class AsyncClaimer:
    """
    One search for an item.

    Args:
        waiters: the queue in which it waits.
        pool_stopped: for a worker of the queue's ``run``, the event that ends its search; otherwise None.

    Attributes:
        woken: set when the claimer should search again.
    """

    def __init__(self, waiters: AsyncClaimerQueue, pool_stopped: AsyncEvent | None = None) -> None:
        self.pool_stopped = pool_stopped
        self.group = _group_async()
        self.woken = AsyncEvent()
        self._waiters = waiters
        self._has_joined = False

    def join(self) -> None:
        """Join the waiters, unless it is among them, and forget earlier wake-ups. Call this before each search."""
        self.woken = AsyncEvent()
        if not self._has_joined:
            self._has_joined = True
            self._waiters.add(self)

    def leave(self) -> None:
        """Leave the waiters, and wake the next one. `woken` stays set until this claimer joins again."""
        self.woken.set()
        if self._has_joined:
            self._waiters.remove(self)
            self._waiters.wake()
            self._has_joined = False
