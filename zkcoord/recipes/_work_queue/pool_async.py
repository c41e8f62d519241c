"""
The *pool* of one call of a work queue's ``run``: its workers, how they get their items, and how they stop.

A worker *claims* an item, which reserves it for this consumer, and calls the user's function with it. An item that
is *handed back* returns to the queue without having failed, and so uses up none of its limited *attempts*. A
*claimer* is one worker's search for its next item. The *finder* does the searches, in *listings*: cached names of
the queue's items.

1. A free worker searches for an item at once, so a backlog needs no semaphore.
2. If there is no item, it stays among the pool's idle workers. Only the first of these searches again, and wakes
   the next one when it has picked an item.
3. While a worker is idle, the pool waits for a permit of a semaphore that all idle pools share, so that a new item
   does not wake them all. With a permit, the pool *watches*: each change of the queue wakes that first worker.
   Without one, the worker polls every few seconds.

An error that ends ``run`` lets the running items finish first. Only the work queue's ``stop`` and ``close`` are
permanent.
"""

import logging
import os
import random
import sys
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from zkcoord import ZkCoordError
from zkcoord._runtime import clock, signals
from zkcoord._runtime.retries import RetryPolicy, log_loop_failure
from zkcoord._runtime.tasks import ASYNC, call_isolated, name_current, spawn
from zkcoord.recipes._work_queue.claimed_item_async import AsyncItem
from zkcoord.recipes._work_queue.claims_async import AsyncClaimManager, ItemClaim
from zkcoord.recipes._work_queue.finder_async import AsyncItemFinder
from zkcoord.recipes._work_queue.idle_pools_async import AsyncIdlePoolQueue
from zkcoord.recipes._work_queue.layout_async import AsyncQueueLayout
from zkcoord.recipes._work_queue.shared_reads_async import AsyncClaimer, AsyncClaimerQueue
from zkcoord.recipes._work_queue.worker_async import AsyncPoolWorker
from zkcoord.znodes import DEFAULT_TIMEOUT_S, AsyncEvent, Deadline

log: logging.Logger = logging.getLogger("zkcoord.recipes.work_queue")

#: The range of seconds between two polls of a pool without a permit. It is random, so that pools do not poll together.
POLL_RANGE_S = 3.0, 7.0

#: Seconds between two checks whether the workers have ended.
STOP_POLL_S = 0.01
#: Seconds to wait for cancelled workers to hand their items back.
CANCEL_GRACE_S = 1.0

#: Within a call of the user's function: its worker, and the unique data of its item's claim.
_current_call: ContextVar[tuple[Any, bytes]] = ContextVar("zkcoord_queue_call", default=(None, b""))


def _calling_worker() -> Any:
    """Return the worker whose function is the caller. None in a task that has outlived the call that created it."""
    worker, claim_data = _current_call.get()
    claimed = worker and worker.claimed
    return worker if claimed and claimed.claim_data is claim_data else None


def _must_not_wait() -> bool:
    """
    Return whether the caller must skip its wait for the workers. Always False without gevent.

    True for gevent's hub, and for a signal handler outside the main greenlet: the workers may need that greenlet.
    """
    # `is_awaited` says that `run` waits for the workers, so that an exit after the handler cuts off no work.
    return signals.must_not_wait(is_awaited=True)


class AsyncConsumerPool:
    """
    The workers of one call of ``run``. A pool can be run only once.

    Args:
        item_of: returns the user's item for a claim.
        name: shown to operators among the holders and waiters of the idle pools' semaphore.

    Attributes:
        is_abandoned: whether `run` has ended without waiting for its workers.
    """

    def __init__(
        self,
        layout: AsyncQueueLayout,
        finder: AsyncItemFinder,
        claims: AsyncClaimManager,
        item_of: Callable[[ItemClaim], AsyncItem],
        name: str | None,
    ) -> None:
        self.is_abandoned = False
        self._path = layout.path
        self._finder = finder
        self._claims = claims
        self._item_of = item_of
        self._pid = os.getpid()
        self._stopped = AsyncEvent()
        self._errors: list[BaseException] = []  # `run` raises the first
        # The tasks of the workers, and the task that waits for a permit.
        self._spawned: list[Any] = []
        self._workers: set[AsyncPoolWorker] = set()
        self._idle_claimers = AsyncClaimerQueue()
        self._idle_pool_queue = AsyncIdlePoolQueue(layout, name, self._idle_claimers.wake)
        self._retries = RetryPolicy(log, "queue", layout.path)

    async def run(self, function: Callable[[AsyncItem], object], count: int) -> None:
        """
        Call `function` for each item, in `count` workers, until `request_stop`, an interruption or a lasting error.

        The first error that has stopped the pool is raised after the workers have ended.
        """
        # Where user code can cancel its caller, `call_isolated` shields the caller from that.
        await call_isolated(self._serve, function, count)
        if self._errors:
            raise self._errors[0]

    async def _serve(self, function: Callable[[AsyncItem], object], count: int) -> None:
        """Start the workers and the wait for a permit. Return when the pool is stopped, and all of them have ended."""
        try:
            self._finder.listeners.add(self._on_change)
            self._spawned.append(spawn(self._queue_while_idle))
            # The first entry is no worker, hence ``<=``.
            while len(self._spawned) <= count and not self._stopped.is_set():
                self._spawned.append(spawn(self._work, function))
            await self._stopped.wait()
            await self._join()
        except BaseException as error:
            self.request_stop()
            # A caller that is being closed may not wait.
            if not isinstance(error, GeneratorExit):
                await self._join_unless_interrupted()
            raise

    # --- stopping

    def request_stop(self) -> None:
        """Make the workers begin no more items. Safe from any thread; does not wait."""
        self._stopped.set()
        self._finder.listeners.discard(self._on_change)
        self._idle_claimers.wake_all()
        self._idle_pool_queue.stop()

    def _stop_with_error(self, error: BaseException) -> None:
        """
        Stop the pool because of an error. The first such error is raised by `run`, and logged if it is an `Exception`.
        """
        self._errors.append(error)
        self.request_stop()
        if isinstance(error, Exception) and error is self._errors[0]:
            log_loop_failure(log, "queue", self._path, error)

    async def wait(self, deadline: Deadline) -> bool:
        """
        Wait for the workers to end, after `request_stop`. Return whether their items have all ended.

        The work queue's ``stop`` and ``close`` call this, also from within a worker's function. The caller's own
        item then does not count, nor do those of other functions that wait here (`is_stopping`).

        Items that still run at the deadline stay claimed. But they are counted as handed back in advance, so that
        they use up no attempt if the process exits next.
        """
        if _must_not_wait():
            deadline = Deadline(0)  # already over, so the workers are only checked
        caller = _calling_worker()
        try:
            if caller is not None:
                caller.is_stopping = True
            while (other_workers := self._other_workers()) and not deadline.is_over:
                # Nobody sets this event, so this only sleeps.
                await AsyncEvent().wait(deadline.within(STOP_POLL_S))
            has_ended = not any(worker.claimed for worker in other_workers)
            if not has_ended:
                self._claims.mark_pooled_handed_back()
            return has_ended
        finally:
            if caller is not None:
                caller.is_stopping = False

    def _other_workers(self) -> list[AsyncPoolWorker]:
        """
        Return the workers that the caller can wait for.

        For a worker's function, that excludes its own worker and those that are in `wait`, which would deadlock.
        """
        caller = _calling_worker()
        return [
            worker
            for worker in list(self._workers)
            if caller is None or not (worker is caller or worker.is_stopping)
        ]

    if ASYNC:  # ASYNC is False in the copy for threads, which is generated from this file

        def cancel(self) -> None:
            """Cancel the running functions, apart from the caller's. From any thread."""
            for worker in self._other_workers():
                worker.cancel()

    async def _join(self, timeout_s: float | None = None) -> None:
        """Wait until the workers and the wait for a permit have ended, or `timeout_s` has passed."""
        deadline = Deadline(timeout_s)
        while self._is_alive() and not deadline.is_over:
            # This cancels the wait for a permit. It is repeated, since that wait may not have begun yet.
            self._idle_pool_queue.cancel()
            await AsyncEvent().wait(STOP_POLL_S)

    def _is_alive(self) -> bool:
        """Return whether a worker, or the wait for a permit, still runs."""
        if ASYNC:
            return not all(runner.done() for runner in self._spawned)
        else:  # Ctrl-C in `spawn` leaves a worker that is not among the spawned.
            return bool(self._workers) or any(runner.is_alive() for runner in self._spawned)

    async def _join_unless_interrupted(self) -> None:
        """
        Wait for the workers, after an interruption. A second interruption abandons them, and is raised.

        Their items are then counted as handed back, since the process may exit next.
        """
        try:
            await self._join()
        except BaseException:
            self.is_abandoned = True
            self._claims.mark_pooled_handed_back()
            if ASYNC and not isinstance(sys.exception(), GeneratorExit):
                self.cancel()
                await self._join(CANCEL_GRACE_S)
            raise

    # --- the idle pools' semaphore, and the workers

    def _on_change(self) -> None:
        """Wake the first idle worker after a change of the queue, if this pool is one of those that watch it."""
        if self._idle_pool_queue.is_watching:
            self._idle_claimers.wake()

    async def _queue_while_idle(self) -> None:
        """Wait for a permit of the idle pools' semaphore whenever a worker is idle, until the pool is stopped."""
        name_current(f"zkcoord-idle {self._path}")
        await self._idle_pool_queue.queue_while_idle()

    async def _work(self, function: Callable[[AsyncItem], object]) -> None:
        """Run one worker: claim and process items until the pool is stopped. An error stops the pool."""
        name_current(f"zkcoord-worker {self._path}")
        worker = AsyncPoolWorker(self._path, function, self._stopped, self._stop_with_error)
        try:
            self._workers.add(worker)
            is_new = True
            # A function may have forked, and returned in the child.
            while os.getpid() == self._pid and not self._stopped.is_set():
                try:
                    if claimed := await self._claim_next(is_new):
                        is_new = False
                        await self._process_claim(worker, claimed)
                except BaseException as error:
                    # Under gevent, a signal handler's exception may strike a worker. The call then passes it on to the
                    # main greenlet, and returns True.
                    if not signals.forward_to_main_greenlet(error):
                        self._stop_with_error(error)
        finally:
            self._workers.discard(worker)

    async def _process_claim(self, worker: AsyncPoolWorker, claimed: ItemClaim) -> None:
        """Let a worker process a claimed item. Hand the item back if its claim has not ended by then."""
        item = self._item_of(claimed)
        try:
            worker.claimed = claimed
            _current_call.set((worker, claimed.claim_data))
            await call_isolated(worker.process_item, item)
        finally:
            await self._claims.hand_back_if_open(claimed, Deadline(DEFAULT_TIMEOUT_S))
            worker.claimed = None

    async def _claim_next(self, is_new: bool) -> ItemClaim | None:
        """
        Wait for an item, and claim it. Return None once the pool is stopped. Errors that may pass are retried.

        The claimer is in the line of `_idle_claimers` from its first `join` until `leave`, which wakes the next
        one. Each `join` also clears `woken`. It comes before each search, so that a change during the search ends
        the sleep that follows.

        A worker that has had no item yet (`is_new`) does not search until it is the first in line, or is woken. So
        one worker connects and creates the queue for all.
        """
        claimer = AsyncClaimer(self._idle_claimers, self._stopped)
        began = clock.now()
        try:
            claimer.join()
            if is_new and not (self._idle_claimers.is_first(claimer) or self._stopped.is_set()):
                await claimer.woken.wait()
            while True:
                claimer.join()
                try:
                    if claimed := await self._claim_or_sleep(claimer, began):
                        # The pool then releases its permit, which spreads the items over all pools.
                        self._idle_pool_queue.on_worker_busy(claimer)
                        return claimed
                except ZkCoordError as error:
                    if self._stopped.is_set():
                        return None
                    # Once the pool has worked, `should_retry` accepts a rejected login, a denied permission, or a
                    # refusal that may pass. It logs the error, and lengthens `pause_s` until `record_success`.
                    if not self._retries.should_retry(error):
                        raise
                    await self._stopped.wait(self._retries.pause_s)
        finally:
            claimer.leave()

    async def _claim_or_sleep(self, claimer: AsyncClaimer, began: float) -> ItemClaim | None:
        """
        Claim a free item. If there is none, sleep until it is time to search again, and return None.

        The first search (0.0) accepts any listing that no watch has outdated, which saves round trips. If it finds
        nothing, the second accepts only listings from after `began`, when the worker became free. Both wait out
        outages, and raise once the pool is stopped.

        An idle worker sleeps until it is woken. The first in line also wakes by itself. If the pool watches, each
        change wakes it anyway, so it sleeps until a delayed item or the next listing is due. Otherwise it polls.
        """
        finder = self._finder
        searched_at = clock.wall()
        no_deadline = Deadline(None)
        claimed = await finder.claim_first_free(claimer, no_deadline, 0.0)
        if claimed is None:
            claimed = await finder.claim_first_free(claimer, no_deadline, began)
        if claimed is not None:
            self._retries.record_success()
            return claimed
        # This makes the pool wait for a permit.
        self._idle_pool_queue.on_worker_idle(claimer)
        wait_s = None
        if self._idle_claimers.is_first(claimer):
            # If the listings still show a free item, the server may be refusing its claim just now. That is no success.
            if not finder.may_have_item():
                self._retries.record_success()
            wait_s = (
                finder.next_check_in_s(searched_at)
                if self._idle_pool_queue.is_watching
                else random.SystemRandom().uniform(*POLL_RANGE_S)
            )
        await claimer.woken.wait(wait_s)
        return None
