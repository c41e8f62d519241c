"""A job of a timer, and its part in one slot."""

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any

from zkcoord import AcquireTimeoutError, ConnectionLostError, ZkCoordError
from zkcoord._runtime import clock, signals
from zkcoord._runtime.tasks import OneShotEvent
from zkcoord._stores.work_async import SessionChanges, roll_back_async
from zkcoord.errors import explain
from zkcoord.recipes._jobs.agenda import PendingRun, latest_start, planned_time_before
from zkcoord.recipes._jobs.jobs_async import MIN_REQUEST_TIMEOUT_S, AsyncJob
from zkcoord.recipes._jobs.loop_async import AsyncSlotLoop, CallCancelled, StartTooLate
from zkcoord.recipes._jobs.slots import Slot, SlotState, is_schedule_mismatch
from zkcoord.recipes._jobs.timetable import Timetable
from zkcoord.znodes import Deadline

#: Seconds until a store is asked again that has not answered, and until a job that has got no thread gets another try.
RETRY_PAUSE_S = 1.0

#: Least seconds after ``max_hold`` in which a function can notice the loss of its lock, and return.
_NOTICE_S = 1.0


class BusyWithoutWait(Exception):
    """`TimerJob.run_slot` has found the job's lock taken, and is not to wait for it."""


class AsyncTimerJob:
    """
    One job of a timer. A subclass says how it is run, and where messages go.

    Args:
        job: its records.
        schedule: the checked text of its slot.
        table: its planned times.
        catch_up_s: how late its first attempt at a slot may begin; None = until the next slot is due.
    """

    #: The ``max_hold`` of work that nothing can stop, which the timer then leaves behind.
    unstoppable_after_s: float = math.inf

    #: Whether its work does not depend on the planned time, so that it can retry a slot of a former schedule.
    can_run_any_slot = True

    def __init__(self, job: AsyncJob, schedule: str, table: Timetable, catch_up_s: float | None) -> None:
        self.job = job
        self.schedule = schedule
        self.timetable = table
        self.catch_up_s = catch_up_s

    async def run_slot(self, slot: Slot, admit: Callable[[AsyncSlotLoop], None]) -> None:
        """Run the job's loop for a slot. Give the loop to `admit` first."""
        raise NotImplementedError

    def log_event(
        self, level: int, event: str, text: str, cause: BaseException | None = None, **fields: object
    ) -> None:
        """Report an event of this job. `cause` is an error whose traceback may help."""
        raise NotImplementedError

    def warn(self, event: str, text: str, **fields: object) -> None:
        self.log_event(logging.WARNING, event, text, None, **fields)

    def log_error(self, event: str, what: str, error: BaseException, **fields: object) -> None:
        if isinstance(error, ZkCoordError):
            self.log_event(
                logging.ERROR, event, f"{what}: {explain(error)}", None, error=type(error).__name__, **fields
            )
        else:
            self.log_event(logging.ERROR, event, what, error, error=type(error).__name__, **fields)

    def warn_too_late(self, slot: Slot) -> None:
        self.warn(
            "scheduler.too_late", f"{slot.name} is not caught up: it is too late for that", slot=slot.name
        )

    def warn_times_left_out(self, table: Timetable, first: float, newest: float, why: str) -> None:
        """Log one line for the planned times of a schedule from `first` up to, but without, `newest`."""
        if first < newest:
            since, until = (
                f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%SZ}"
                for at in (first, planned_time_before(table, newest))
            )
            times = f"run at {since} is" if since == until else f"runs from {since} to {until} are"
            self.warn(
                "scheduler.times_left_out",
                f"the {times} left out: {why}",
                first=since,
                last=until,
                reason=why,
            )

    def warn_skipped(self, slot: Slot, why: str) -> None:
        self.warn("scheduler.run_skipped", f"{slot.name} is skipped: {why}", slot=slot.name, reason=why)


class AsyncSlotParticipation:
    """
    This host's part in one slot.

    Args:
        entry, due: the job and the slot.
        stopped: set once the timer is to begin no more work.
        on_progress: called with this run after the store's first answer, and whenever `hung_at` is set.
    """

    def __init__(
        self,
        entry: AsyncTimerJob,
        due: PendingRun,
        stopped: OneShotEvent,
        on_progress: Callable[[AsyncSlotParticipation], None],
    ) -> None:
        self.timer_job = entry
        self.pending_run = due
        self.worker: Any = None  # the task that calls `run_slot`
        self.loop: AsyncSlotLoop | None = None
        self.has_first_reply = False
        self.has_other_schedule = False  # the job has refused the slot for that reason
        self.hung_at = math.inf  # when the current attempt counts as hung
        self._stopped = stopped
        self._on_progress = on_progress

    @property
    def is_working(self) -> bool:
        loop = self.loop
        return loop is not None and loop.is_working

    @property
    def is_hung(self) -> bool:
        return self.is_working and clock.now() >= self.hung_at

    @property
    def is_busy(self) -> bool:
        """Whether it is working or recording its end, and worth waiting for."""
        loop = self.loop
        return loop is not None and loop.is_busy and not self.is_hung

    def cancel(self) -> None:
        if (loop := self.loop) is not None:
            loop.cancel()

    async def run_slot(self) -> None:
        """Return once the slot has ended, or this host has given up. Errors are reported."""
        entry = self.timer_job
        slot = self.pending_run.slot
        while True:
            try:
                with SessionChanges(entry.job.path) as of_decorators:
                    try:
                        return await entry.run_slot(slot, partial(self._admit, of_decorators))
                    finally:
                        if self.loop and self.loop.has_failed:  # unless the decorators have cleaned up
                            await roll_back_async(of_decorators, entry.job.path)
            except CallCancelled:
                return
            except StartTooLate:
                entry.warn_too_late(slot)
                return
            except (Exception, SystemExit) as error:
                signals.forward_to_main_greenlet(error)
                if is_schedule_mismatch(error, entry.job.path):
                    self.has_other_schedule = True
                    return
                # The job's own time limit may have ended its wait, for another host or for the store.
                has_only_waited = not (self.loop and self.loop.has_worked)
                if isinstance(error, BusyWithoutWait) or (
                    has_only_waited and isinstance(error, AcquireTimeoutError)
                ):
                    return await self._tell_if_blocked()
                is_in_time = clock.wall() < latest_start(self.pending_run, entry.catch_up_s)
                if not (has_only_waited and is_outage(error) and is_in_time):
                    entry.log_error(
                        "scheduler.run_failed", f"{slot.name} has failed on this host", error, slot=slot.name
                    )
                    return
            finally:
                self.loop = None
            if await self._stopped.wait_until(clock.now() + RETRY_PAUSE_S):
                return

    def _admit(self, of_decorators: SessionChanges, loop: AsyncSlotLoop) -> None:
        loop.is_in_transaction = of_decorators.is_in_transaction()
        if not loop.is_in_transaction:
            of_decorators.close()
        loop.latest_start = latest_start(self.pending_run, self.timer_job.catch_up_s)
        loop.has_caller = False
        loop.on_reply = self._on_answer
        loop.on_work = self._on_work
        self.loop = loop
        if self._stopped.is_set():
            loop.cancel()

    def _on_answer(self) -> None:
        # Each attempt follows a read, and must not inherit the time limit of the previous attempt.
        self.hung_at = math.inf
        if not self.has_first_reply:
            self.has_first_reply = True
            self._on_progress(self)

    def _on_work(self) -> None:
        """An attempt counts as hung at the time at which it would be retried, had ``max_hold`` ended it."""
        limit_s = self.timer_job.unstoppable_after_s
        if self.loop is not None and limit_s < math.inf:
            until_next_s = self.pending_run.next_planned_at - clock.wall() - limit_s
            delay_s = min(self.loop.next_attempt_delay_s(is_own=True), until_next_s / 2)
            self.hung_at = clock.now() + limit_s + max(_NOTICE_S, delay_s)
            self._on_progress(self)

    async def _tell_if_blocked(self) -> None:
        """Report a slot for which this host has stopped waiting, if the lock is held for another slot."""
        name = self.pending_run.slot.name
        with suppress(ZkCoordError):
            runs = (await self.timer_job.job.read_history(Deadline(MIN_REQUEST_TIMEOUT_S))).runs
            if runs and runs[-1].state is SlotState.RUNNING and all(run.slot != name for run in runs):
                why = f"the run of {runs[-1].slot} is still going on, on {runs[-1].host}"
                self.timer_job.warn_skipped(self.pending_run.slot, why)


def is_outage(error: BaseException) -> bool:
    return isinstance(error, ZkCoordError) and (
        isinstance(error, ConnectionLostError) or error.is_passing_refusal
    )
