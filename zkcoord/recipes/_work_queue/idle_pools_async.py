"""
The line of idle pools: a semaphore whose holders watch the queue, so that an item does not wake every process.

The line only saves work. A pool without a permit looks for itself every few seconds, and one that cannot use the line
watches without a permit. A pool stands in line on a thread or task of its own, so no worker ever waits for it.

The line has a price. Among only a few processes, an item takes more requests. A burst reaches the idle processes two
at a time. If both holders hang, an item waits until another process polls, which each does every 3 to 7 s.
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

#: Longest time to hold a permit, to wait for one, or to do without the line, in seconds. To monitoring that does not
#: know the line, a long hold or wait would look like a lock that is stuck.
TURN_S = 60.0

#: Seconds until the line is tried again after an outage.
AGAIN_S = 1.0


class AsyncIdlePoolQueue:
    """
    One pool's place in the line.

    Args:
        name: shown to operators.
        on_turn: called when the pool begins to watch.

    Attributes:
        is_watching: whether the pool should look at the queue after each change.
    """

    def __init__(self, layout: AsyncQueueLayout, name: str | None, on_turn: Callable[[], None]) -> None:
        self.is_watching = False
        self._path = layout.path
        # Below `consumers`: directly below a deleted queue, it would make that path look like another recipe's.
        self._semaphore = AsyncZkSemaphore(
            f"{layout.path}/consumers/idle", permits=PERMITS, client=layout.client, label=name
        )
        self._on_turn = on_turn
        self._idle: set[object] = set()  # the workers that have found nothing
        self._news = AsyncEvent()
        self._has_item = False
        self._has_warned = False
        self._is_stopped = False
        if ASYNC:
            self._acquiring: Any = None  # the task, while it waits for a permit

    def on_worker_idle(self, worker: object) -> None:
        """Note that a worker has found no item."""
        if worker not in self._idle:
            self._idle.add(worker)
            self._news.set()

    def on_worker_busy(self, worker: object) -> None:
        """Note that a worker has got an item. That ends the pool's turn, which spreads the items over all pools."""
        self._idle.discard(worker)
        self._has_item = True
        if self.is_watching:
            self._news.set()

    def stop(self) -> None:
        """Give the permit up, and take no other. From any thread; does not wait."""
        self._is_stopped = True
        self._news.set()

    def cancel(self) -> None:
        """End the wait for a permit, after `stop`. Call it until `queue_while_idle` has ended: that wait may not have
        begun."""
        if ASYNC:
            acquiring, self._acquiring = self._acquiring, None
            if acquiring is not None:
                acquiring.cancel()
        else:
            self._semaphore.cancel()

    async def queue_while_idle(self) -> None:
        """Stand in line whenever a worker is idle, until `stop`."""
        hide_from_telemetry(self._semaphore.path)  # having nothing to do would look like contention
        while not self._is_stopped:
            if not self._idle:
                await self._wait_for(lambda: bool(self._idle), None)
                continue
            try:
                with suppress(AcquireTimeoutError):
                    await self._take_turn()
                self._has_warned = False
            except ZkCoordError as error:
                if self._is_refusal(error):
                    self._warn(error)
                    await self._watch(lambda: False, TURN_S)
                else:
                    await self._watch(lambda: False, AGAIN_S)

    async def _take_turn(self) -> None:
        if ASYNC:
            self._acquiring = current()
            try:
                grant = await self._semaphore.acquire(timeout=TURN_S)
            finally:
                self._acquiring = None
        else:
            grant = self._semaphore.acquire(timeout=TURN_S)
        try:
            self._has_item = False
            await self._watch(lambda: self._has_item or not self._idle, TURN_S)
        finally:
            await grant.release()

    async def _watch(self, is_over: Callable[[], bool], limit_s: float) -> None:
        self.is_watching = True
        try:
            self._on_turn()
            await self._wait_for(is_over, limit_s)
        finally:
            self.is_watching = False

    async def _wait_for(self, condition: Callable[[], bool], limit_s: float | None) -> None:
        deadline = Deadline(limit_s)
        while True:
            self._news = AsyncEvent()
            if self._is_stopped or condition() or not await self._news.wait(deadline):
                return

    @staticmethod
    def _is_refusal(error: ZkCoordError) -> bool:
        """Return whether an error may concern only the line. The workers meet an outage or a closed client, too."""
        return error.is_passing_refusal or not isinstance(error, ConnectionLostError | AcquireCancelledError)

    def _warn(self, error: ZkCoordError) -> None:
        if not self._has_warned:
            why = explain(error)
            self._has_warned = True
            event = as_event("queue.line_refused", path=self._path, error=why)
            log.warning(
                "queue.line_refused: %s: each item wakes this process: %s", self._path, why, extra=event
            )
