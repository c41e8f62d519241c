"""
Limits how many idle processes watch a work queue, so that a new item does not wake every process.

A *pool* is the workers of one call of the work queue's ``run``. While a pool has an idle worker, it waits for a
permit of a semaphore. A pool that has a permit *watches*: it searches for an item after each change of the work
queue.

The semaphore only saves work. A pool without a permit polls every few seconds, and one that cannot use the
semaphore watches without a permit. A pool waits for its permit on a thread or task of its own, so no worker ever
waits for it.

The semaphore has a price. Among only a few processes, an item takes more requests. A burst reaches the idle
processes two at a time. If both holders hang, an item waits until another process polls, which each does every 3 to
7 s.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from zkcoord import (
    AcquireCancelledError,
    AcquireTimeoutError,
    AsyncZkSemaphore,
    ConnectionLostError,
    ZkCoordError,
)
from zkcoord._runtime.log import as_event
from zkcoord._runtime.tasks import ASYNC, current
from zkcoord._stores.work_async import hide_from_telemetry
from zkcoord.errors import explain
from zkcoord.recipes._work_queue.layout_async import AsyncQueueLayout
from zkcoord.znodes import AsyncEvent, Deadline

log: logging.Logger = logging.getLogger("zkcoord.recipes.work_queue")

#: With two, one pool watches while the other passes its permit on, or hangs.
PERMITS = 2

#: The longest time to hold a permit, to wait for one, or to watch without one after a refusal, in seconds. To
#: monitoring that does not know this semaphore, a long hold or wait would look like a lock that is stuck.
MAX_PERMIT_S = 60.0

#: Seconds until the semaphore is tried again after an outage.
RETRY_S = 1.0


class AsyncIdlePoolQueue:
    """
    Acquires and releases the semaphore for one pool, as its workers become idle and busy.

    Args:
        layout: has the work queue's path and client.
        name: shown to operators among the semaphore's holders and waiters.
        on_turn: called when the pool begins to watch.

    Attributes:
        is_watching: whether the pool should search for an item after each change of the work queue.
    """

    def __init__(self, layout: AsyncQueueLayout, name: str | None, on_turn: Callable[[], None]) -> None:
        self.is_watching = False
        self._path = layout.path
        # The semaphore is below the work queue's child `consumers`. Directly below a deleted work queue, it would
        # make that path look as if it belonged to something other than a work queue.
        self._semaphore = AsyncZkSemaphore(
            f"{layout.path}/consumers/idle", permits=PERMITS, client=layout.client, label=name
        )
        self._on_watch_start = on_turn
        self._idle_workers: set[object] = set()  # the workers that have found nothing
        # Set when a condition of `_wait_for` may have changed.
        self._changed = AsyncEvent()
        # Whether a worker has claimed an item since the permit was acquired.
        self._has_item = False
        self._has_warned = False
        self._is_stopped = False
        if ASYNC:  # ASYNC is False in the copy for threads, which is generated from this file
            self._acquiring: Any = None  # the task, while it waits for a permit

    def on_worker_idle(self, worker: object) -> None:
        """Record that a worker has found no item."""
        if worker not in self._idle_workers:
            self._idle_workers.add(worker)
            self._changed.set()

    def on_worker_busy(self, worker: object) -> None:
        """
        Record that a worker has claimed an item.

        The pool then releases its permit, which spreads the items over all pools.
        """
        self._idle_workers.discard(worker)
        self._has_item = True
        if self.is_watching:
            self._changed.set()

    def stop(self) -> None:
        """Make `queue_while_idle` release its permit and return. Safe from any thread; does not wait."""
        self._is_stopped = True
        self._changed.set()

    def cancel(self) -> None:
        """
        Cancel a wait for a permit, after `stop`.

        Call this repeatedly until `queue_while_idle` has ended, since the wait may not have begun yet.
        """
        if ASYNC:
            acquiring, self._acquiring = self._acquiring, None
            if acquiring is not None:
                acquiring.cancel()
        else:
            self._semaphore.cancel()

    async def queue_while_idle(self) -> None:
        """Wait for a permit and watch, whenever a worker is idle, until `stop`. After an error, watch without one."""
        hide_from_telemetry(self._semaphore.path)  # having nothing to do would look like contention
        while not self._is_stopped:
            if not self._idle_workers:
                await self._wait_for(lambda: bool(self._idle_workers), None)
                continue
            try:
                with suppress(AcquireTimeoutError):
                    await self._watch_with_permit()
                self._has_warned = False
            except ZkCoordError as error:
                if self._is_refusal(error):
                    self._warn(error)
                    await self._watch(lambda: False, MAX_PERMIT_S)
                else:
                    await self._watch(lambda: False, RETRY_S)

    async def _watch_with_permit(self) -> None:
        """
        Acquire a permit, and watch until a worker claims an item, none is idle, or the time for a permit is up.

        Raises:
            AcquireTimeoutError: no permit became free in time.
        """
        if ASYNC:
            self._acquiring = current()
            try:
                grant = await self._semaphore.acquire(timeout=MAX_PERMIT_S)
            finally:
                self._acquiring = None
        else:
            grant = self._semaphore.acquire(timeout=MAX_PERMIT_S)
        try:
            self._has_item = False
            await self._watch(lambda: self._has_item or not self._idle_workers, MAX_PERMIT_S)
        finally:
            await grant.release()

    async def _watch(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        """Let the pool watch until `is_done` returns True, `timeout_s` has passed, or `stop` is called."""
        self.is_watching = True
        try:
            self._on_watch_start()
            await self._wait_for(is_done, timeout_s)
        finally:
            self.is_watching = False

    async def _wait_for(self, condition: Callable[[], bool], timeout_s: float | None) -> None:
        """Wait until `condition` returns True, `timeout_s` has passed, or `stop` is called. None means no timeout."""
        deadline = Deadline(timeout_s)
        while True:
            # An event stays set, so each pass needs a new one. Make it before the check, so that no change is
            # missed. `wait` returns False at the deadline.
            self._changed = AsyncEvent()
            if self._is_stopped or condition() or not await self._changed.wait(deadline):
                return

    @staticmethod
    def _is_refusal(error: ZkCoordError) -> bool:
        """
        Return whether an error may concern only the semaphore, and so needs a warning.

        An outage or a closed client does not, since the workers get that error, too.
        """
        # `is_passing_refusal` means that the server answers, but refuses requests for now, as for a quota. Such an
        # error can be a `ConnectionLostError`, too.
        return error.is_passing_refusal or not isinstance(error, ConnectionLostError | AcquireCancelledError)

    def _warn(self, error: ZkCoordError) -> None:
        """Log that the semaphore cannot be used, once until it works again."""
        if not self._has_warned:
            reason = explain(error)
            self._has_warned = True
            event = as_event("queue.line_refused", path=self._path, error=reason)
            log.warning(
                "queue.line_refused: %s: each item wakes this process: %s", self._path, reason, extra=event
            )
