"""
A job of a timer, and this host's part in one of its slots.

A *job* is work that only one of several hosts should do each time. A *timer* is `Scheduler` or ``zkcoord cron``, which
start jobs at the planned times of their schedules. A *slot* belongs to one planned time, and only one host does its
work. On each host, a *loop* (`SlotLoop`) waits for the job's lock, and makes *attempts* at the work until the slot has
ended. ``max_hold`` is the longest time for which an attempt may keep that lock. An attempt is *hung* if it is still
running well after ``max_hold``, and cannot be stopped.
"""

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

#: Seconds until the next request to a store that has not replied, or the next start of a job that has got no thread.
RETRY_PAUSE_S = 1.0

#: The minimum time in seconds after ``max_hold`` in which a function can notice the loss of its lock, and return.
_MIN_HUNG_GRACE_S = 1.0


class BusyWithoutWait(Exception):
    """`TimerJob.run_slot` has found the job's lock taken, and is not to wait for it."""


class AsyncTimerJob:
    """
    One job of a timer. A subclass says how the job is run, and where messages go.

    Args:
        job: the job's records and lock.
        schedule: the text of its schedule, already checked.
        table: the planned times of that schedule.
        catch_up_s: how late its first attempt at a slot may begin; None = until the next slot is due.
    """

    #: The ``max_hold`` of work that nothing can stop, which the timer then leaves behind. `Scheduler` sets it for a
    #: plain function. With infinity, no attempt counts as hung.
    unstoppable_after_s: float = math.inf

    #: Whether its work does not depend on the planned time, so that it can retry a slot of a former schedule.
    can_run_any_slot = True

    def __init__(self, job: AsyncJob, schedule: str, table: Timetable, catch_up_s: float | None) -> None:
        self.job = job
        self.schedule = schedule
        self.timetable = table
        self.catch_up_s = catch_up_s

    async def run_slot(self, slot: Slot, admit: Callable[[AsyncSlotLoop], None]) -> None:
        """
        Make the job's loop for `slot`, pass it to `admit`, which configures it, and then run it.
        `SlotParticipation.run_slot` calls this, and handles its errors.
        """
        raise NotImplementedError

    def log_event(
        self, level: int, event: str, text: str, cause: BaseException | None = None, **fields: object
    ) -> None:
        """Report an event of this job. `cause` is an error whose traceback may help."""
        raise NotImplementedError

    def warn(self, event: str, text: str, **fields: object) -> None:
        self.log_event(logging.WARNING, event, text, None, **fields)

    def log_error(self, event: str, text: str, error: BaseException, **fields: object) -> None:
        """
        Log that `text` has happened because of `error`: with the text of an error of zkcoord, else with the traceback.
        """
        if isinstance(error, ZkCoordError):
            self.log_event(
                logging.ERROR, event, f"{text}: {explain(error)}", None, error=type(error).__name__, **fields
            )
        else:
            self.log_event(logging.ERROR, event, text, error, error=type(error).__name__, **fields)

    def warn_too_late(self, slot: Slot) -> None:
        """Warn that a missed slot is not run, because it is too late for that."""
        self.warn(
            "scheduler.too_late", f"{slot.name} is not caught up: it is too late for that", slot=slot.name
        )

    def warn_times_left_out(self, table: Timetable, first: float, newest: float, reason: str) -> None:
        """
        Log one line for the planned times that get no run, from `first` up to, but without, `newest`, if there are any.
        """
        if first < newest:
            since, until = (
                f"{datetime.fromtimestamp(moment, UTC):%Y-%m-%d %H:%M:%SZ}"
                for moment in (first, planned_time_before(table, newest))
            )
            times = f"run at {since} is" if since == until else f"runs from {since} to {until} are"
            self.warn(
                "scheduler.times_left_out",
                f"the {times} left out: {reason}",
                first=since,
                last=until,
                reason=reason,
            )

    def warn_skipped(self, slot: Slot, reason: str) -> None:
        self.warn("scheduler.run_skipped", f"{slot.name} is skipped: {reason}", slot=slot.name, reason=reason)


class AsyncSlotParticipation:
    """
    This host's part in one slot.

    Args:
        timer_job: the job.
        pending_run: the slot, and the next planned time.
        stopped: set once the timer is to begin no more work.
        on_progress: called with this object after the store's first reply, and whenever an attempt sets `hung_at`.
    """

    def __init__(
        self,
        timer_job: AsyncTimerJob,
        pending_run: PendingRun,
        stopped: OneShotEvent,
        on_progress: Callable[[AsyncSlotParticipation], None],
    ) -> None:
        self.timer_job = timer_job
        self.pending_run = pending_run
        self.worker: Any = None  # the task or thread that calls `run_slot`
        self.loop: AsyncSlotLoop | None = None
        self.has_first_reply = False  # whether the store has replied to a read of the slot
        self.has_other_schedule = False  # whether the slot was refused, since the job has another schedule
        self.hung_at = math.inf  # when the timer counts the current attempt as hung; infinity = never
        self._stopped = stopped
        self._on_progress = on_progress

    @property
    def is_working(self) -> bool:
        """Whether the work of an attempt is running now, hung or not."""
        loop = self.loop
        return loop is not None and loop.is_working

    @property
    def is_hung(self) -> bool:
        return self.is_working and clock.now() >= self.hung_at

    @property
    def is_busy(self) -> bool:
        """Whether an attempt is working or recording its end, and is not hung, so that it is worth waiting for."""
        loop = self.loop
        return loop is not None and loop.is_busy and not self.is_hung

    def cancel(self) -> None:
        """Make the loop begin no further attempt. Work that has begun continues."""
        if (loop := self.loop) is not None:
            loop.cancel()

    async def run_slot(self) -> None:
        """
        Run the job's loop, and return once the slot has ended, or this host has given up. Errors are logged.

        What follows from an exception of the loop:

        * `cancel` has ended it before its next attempt: nothing.
        * No host has begun the slot by `latest_start`, when it gets too late to catch up on it; at the latest, that
          is the next planned time: a warning.
        * The store has another schedule for the job: `has_other_schedule` makes the timer check that schedule before it
          starts another run.
        * The job's own time limit, which may be 0, has ended its wait for another host or for the store, before any
          work: a warning if the run of another slot is in the way.
        * The store is unavailable before any work, and it is not too late for the slot: a new loop is started after
          a pause, unless the timer stops.
        * Anything else is logged as this host's failure.
        """
        timer_job = self.timer_job
        slot = self.pending_run.slot
        while True:
            try:
                # Decorators around the job's function may use SQLAlchemy sessions outside the loop. `SessionChanges`
                # tracks the transactions that are used in this block.
                with SessionChanges(timer_job.job.path) as decorator_changes:
                    try:
                        return await timer_job.run_slot(
                            slot, partial(self._configure_loop, decorator_changes)
                        )
                    finally:
                        # After a failed attempt, roll back the changes that the decorators have left uncommitted.
                        if self.loop and self.loop.has_failed:
                            await roll_back_async(decorator_changes, timer_job.job.path)
            except CallCancelled:
                return
            except StartTooLate:
                timer_job.warn_too_late(slot)
                return
            except (Exception, SystemExit) as error:
                # Under gevent, this passes an exception of a signal handler on to the main greenlet.
                signals.forward_to_main_greenlet(error)
                if is_schedule_mismatch(error, timer_job.job.path):
                    self.has_other_schedule = True
                    return
                has_only_waited = not (self.loop and self.loop.has_worked)
                if isinstance(error, BusyWithoutWait) or (
                    has_only_waited and isinstance(error, AcquireTimeoutError)
                ):
                    return await self._warn_if_blocked()
                is_in_time = clock.wall() < latest_start(self.pending_run, timer_job.catch_up_s)
                if not (has_only_waited and is_outage(error) and is_in_time):
                    timer_job.log_error(
                        "scheduler.run_failed", f"{slot.name} has failed on this host", error, slot=slot.name
                    )
                    return
            finally:
                self.loop = None
            if await self._stopped.wait_until(clock.now() + RETRY_PAUSE_S):
                return

    def _configure_loop(self, decorator_changes: SessionChanges, loop: AsyncSlotLoop) -> None:
        """
        Configure a new loop for running under a timer, and remember it. Cancel it if the timer has stopped.

        This is called inside the decorators of the job's function. If one of them has opened a transaction by now,
        it might commit the changes of a failed attempt. The loop then treats it like code that has called the job
        directly, and `decorator_changes` goes on tracking, for the rollback in `run_slot`. Otherwise the loop rolls
        back a failed attempt itself, so the tracking ends here.
        """
        loop.is_in_transaction = decorator_changes.is_in_transaction()
        if not loop.is_in_transaction:
            decorator_changes.close()
        loop.latest_start = latest_start(self.pending_run, self.timer_job.catch_up_s)
        # Under a timer, no caller sees what the job raises.
        loop.has_caller = False
        loop.on_reply = self._on_reply
        loop.on_work = self._on_work
        self.loop = loop
        if self._stopped.is_set():
            loop.cancel()

    def _on_reply(self) -> None:
        """Handle a read of the slot by the loop: clear `hung_at`, and notify the timer of the first reply."""
        # Each attempt follows a read, and must not inherit the time limit of the previous attempt.
        self.hung_at = math.inf
        if not self.has_first_reply:
            self.has_first_reply = True
            self._on_progress(self)

    def _on_work(self) -> None:
        """
        Set `hung_at` for an attempt that begins now, if its work cannot be stopped. The loop calls this.

        From `hung_at` on, the timer goes on without the attempt, and retries the slot. So that is the time at which
        the attempt would be retried, had ``max_hold`` ended it.
        """
        max_hold_s = self.timer_job.unstoppable_after_s
        if self.loop is not None and max_hold_s < math.inf:
            # `until_next_s` is the time from the end of ``max_hold`` to the next planned time, and the delay is at most
            # half of it. `is_own` asks for the pause after a failure of this loop's own attempt.
            until_next_s = self.pending_run.next_planned_at - clock.wall() - max_hold_s
            delay_s = min(self.loop.next_attempt_delay_s(is_own=True), until_next_s / 2)
            self.hung_at = clock.now() + max_hold_s + max(_MIN_HUNG_GRACE_S, delay_s)
            self._on_progress(self)

    async def _warn_if_blocked(self) -> None:
        """
        Report a slot for which this host has stopped waiting, if the lock is held for another slot.

        If it is held for this slot, another host does the work, and nothing is skipped.
        """
        name = self.pending_run.slot.name
        with suppress(ZkCoordError):
            runs = (await self.timer_job.job.read_history(Deadline(MIN_REQUEST_TIMEOUT_S))).runs
            # The newest run is still going on, and no host has a run of this slot.
            if runs and runs[-1].state is SlotState.RUNNING and all(run.slot != name for run in runs):
                reason = f"the run of {runs[-1].slot} is still going on, on {runs[-1].host}"
                self.timer_job.warn_skipped(self.pending_run.slot, reason)


def is_outage(error: BaseException) -> bool:
    """Return whether `error` says that the store cannot be reached, or refuses requests for now."""
    return isinstance(error, ZkCoordError) and (
        isinstance(error, ConnectionLostError) or error.is_passing_refusal
    )
