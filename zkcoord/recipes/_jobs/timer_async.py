"""
The timer under `Scheduler` and ``zkcoord cron``: starts each job at the planned times of its schedule.

A *job* is work that only one of several hosts should do each time. Every host has a timer, and none leads: the job's
lock and records decide which host does the work. A *slot* belongs to one planned time, and a *run* here is this host's
part in a slot, in which it waits, works or retries. To *catch up* is to run a slot whose time was missed. A run is
*hung* if its function is still running well after ``max_hold``, the job's time limit, and cannot be stopped.

The store has one schedule for each job, and hosts may disagree on it, as during a deployment. The timer runs a job
only while the stored schedule is its own. A *poll* reads that schedule, and replaces it with this timer's if the
hosts that had it are gone. A job is polled at the start, after the store has refused a run because of its schedule,
at each planned time while it may not run, and whenever its last poll has asked for another.

One task or thread, the *ticker*, sleeps until the next planned time of any job. It starts a *worker* task or thread
for each run (`timer_jobs`) and each poll (`schedule_sync`). Only the ticker changes the state of the jobs. Workers
post their results to it.

Thousands of jobs may be due at once, so each *start* of a worker is first queued (``_queue_…``) in the *throttle*,
and begun (``_begin_…``) when that admits it. The throttle admits only a few starts that still wait for their
store's first reply. Its `mark_replied` makes room for the next, so it is also called for a start that has ended or
was dropped.
"""

import heapq
import logging
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from zkcoord import ZkCoordError
from zkcoord._runtime import clock, signals
from zkcoord._runtime.cancellation import end_task
from zkcoord._runtime.tasks import ASYNC, OneShotEvent, current, spawn
from zkcoord._runtime.user_code import hook_caller
from zkcoord._stores.choose_async import import_store_async
from zkcoord.errors import explain
from zkcoord.recipes._jobs.agenda import Agenda, PendingRun, first_missed_time, needs_catch_up, planned_slot
from zkcoord.recipes._jobs.disputes import ConflictingSchedule, stored_timetable
from zkcoord.recipes._jobs.pacing import StartThrottle
from zkcoord.recipes._jobs.schedule_sync_async import AsyncScheduleSync, PollResult
from zkcoord.recipes._jobs.slots import JobHistory, Slot, schedule_text
from zkcoord.recipes._jobs.timer_jobs_async import (
    RETRY_PAUSE_S,
    AsyncSlotParticipation,
    AsyncTimerJob,
    is_outage,
)

#: The ticker's longest sleep in seconds. A sleep neither counts a suspend nor notices that the wall clock is set.
MAX_SLEEP_S = 5.0

#: Seconds between two checks by `stop` of whether the jobs have ended.
STOP_POLL_S = 0.02
#: Seconds for which `stop` waits for the workers that are not doing a job's work.
IDLE_WORKERS_TIMEOUT_S = 1.0

#: A job with this many hung calls is not run on this host until one of them returns.
MAX_HUNG_CALLS = 5

_STALLED_REASON = (
    "this host was suspended or stalled, or its clock has jumped, and it catches up only the newest run"
)


class _AsyncJobState:
    """What the timer knows of one job."""

    def __init__(self, entry: AsyncTimerJob) -> None:
        self.timer_job = entry
        self.schedule_sync = AsyncScheduleSync(entry.job, entry.schedule, entry.timetable, entry.warn)
        self.was_polled = False  # whether its first poll has ended
        self.may_run = False  # whether the job had this timer's schedule at the last poll
        self.is_in_outage = False  # whether the last poll failed because the store was unavailable
        self.due: PendingRun | None = None  # the newest slot that waits for its run
        self.retry: PendingRun | None = None  # an unfinished slot, which runs first
        # The last slot that this timer did not run, because the job had the schedule of other hosts.
        self.left_to_others: PendingRun | None = None
        self.run: AsyncSlotParticipation | None = None  # the current run
        self.hung: list[AsyncSlotParticipation] = []  # hung runs that the job has gone on without
        self.poller: Any = None  # the worker of the current poll, if there is one
        self.poll_at = math.inf  # when the next poll is due, by the monotonic clock
        # These say since when the limit on concurrent starts has delayed a run and a poll; None = not delayed.
        self.run_queued_at: float | None = None
        self.poll_queued_at: float | None = None


class _AsyncPendingStart:
    """A run or a poll of a job that is to get a worker. The `StartThrottle` queues these objects."""

    def __init__(self, state: _AsyncJobState, *, is_poll: bool) -> None:
        self.state = state
        self.is_poll = is_poll


class AsyncJobTimer:
    """Runs the `timer_jobs` at their planned times, from `start` until `stop`. It cannot be started again."""

    def __init__(self, timer_jobs: list[AsyncTimerJob]) -> None:
        self._states = [_AsyncJobState(timer_job) for timer_job in timer_jobs]
        self._stopped = OneShotEvent()
        self._wakeup = OneShotEvent()
        self._inbox: deque[Callable[[], None]] = deque()  # calls that workers have posted to the ticker
        self._throttle: StartThrottle[_AsyncPendingStart] = StartThrottle()
        self._polls: list[tuple[float, int, _AsyncJobState]] = []  # a heap, by `poll_at`
        self._poll_numbers = count()  # breaks ties in that heap
        self._next_hung_at = math.inf  # the earliest time at which a run may count as hung
        self._no_threads_until = -math.inf  # no worker is started until then, after a start has failed
        self._started_at = clock.wall()
        self._ticker: Any = None
        #: Set when the user's ``stop(timeout=…)`` has given up. A later `stop` without a timeout then warns
        #: of the jobs that it waits for, once.
        self.is_overdue = False
        self._has_warned = False

    def start(self) -> None:
        """Import what the stores need, and start the ticker. A worker's import could stay locked in a forked child."""
        clients = [state.timer_job.job.client for state in self._states]
        for client in {id(client): client for client in clients}.values():
            with suppress(ZkCoordError):  # The job's first poll reports it.
                import_store_async(client)
        self._ticker = spawn(
            self._tick, Agenda([state.timer_job.timetable for state in self._states], self._started_at)
        )

    # --- stopping, from any thread

    def request_stop(self) -> None:
        """Begin no more work. Does not wait."""
        self._stopped.set()
        self._wakeup.set()
        for run in self._runs():
            run.cancel()

    @property
    def is_busy(self) -> bool:
        """Whether a job is working or recording its end. The job from which this is called does not count."""
        return bool(self._busy_runs())

    def _busy_runs(self) -> list[AsyncSlotParticipation]:
        return [run for run in self._runs() if run.is_busy and run.worker not in self._calling_workers()]

    async def stop(self, timeout: float | None = None) -> bool:
        """
        Begin no more work, and wait up to `timeout` seconds for the work that has begun and is not hung.

        Then wait briefly for the other workers, which are leaving the queues of their locks. One that waits for a
        silent server is left behind; it begins no work. Return whether all work has ended, so False after the
        timeout or if a call hangs.
        """
        deadline = clock.deadline_in(timeout)
        self.request_stop()
        if ASYNC:  # ASYNC is False in the copy for threads, which is generated from this file
            self.cancel(is_work_spared=True)
        while self.is_busy:
            if clock.now() >= deadline:
                return False
            if timeout is None and self.is_overdue and not self._has_warned:
                self._warn_overdue()
            await OneShotEvent().wait_until(clock.now() + STOP_POLL_S)
        if ASYNC:
            self.cancel()
        deadline = min(deadline, clock.now() + IDLE_WORKERS_TIMEOUT_S)
        while self._live_workers() and clock.now() < deadline:
            await OneShotEvent().wait_until(clock.now() + STOP_POLL_S / 10)
        return not any(run.is_hung and run.worker not in self._calling_workers() for run in self._runs())

    def _warn_overdue(self) -> None:
        """Warn of each run that `stop` now waits for without a timeout."""
        self._has_warned = True
        for run in self._busy_runs():
            name = run.pending_run.slot.name
            text = (
                f"{name} still runs after stop(timeout=…), and the scheduler now waits for it without a limit."
                " To exit without it, use start() and stop(timeout=…) instead of run() or `with`"
            )
            run.timer_job.warn("scheduler.stop_overdue", text, slot=name)

    if ASYNC:

        def cancel(self, *, is_work_spared: bool = False) -> None:
            """
            Cancel the tasks of the runs and polls. With `is_work_spared`, runs that are working or recording go on.
            """
            run_workers = [run.worker for run in self._runs() if not (is_work_spared and run.is_busy)]
            for worker in (*run_workers, *(state.poller for state in self._states)):
                if worker not in (None, current()):
                    end_task(worker, "its scheduler was stopped")

    def _calling_workers(self) -> list[Any]:
        """Return the workers that the caller cannot wait for: itself and, in a hook, the worker of its job."""
        # A hook is a user's callback of a job. If it has a thread of its own, this is the worker that waits for it.
        hook_worker = hook_caller.get()
        return [current()] if hook_worker is None else [current(), hook_worker]

    def _runs(self) -> list[AsyncSlotParticipation]:
        """Return the current and the hung runs of all jobs."""
        return [run for state in self._states for run in (state.run, *state.hung) if run is not None]

    def _live_workers(self) -> list[Any]:
        """Return the ticker and the workers that are still alive, without those that the caller cannot wait for."""
        pollers = (state.poller for state in self._states)
        workers = [self._ticker, *pollers, *(run.worker for run in self._runs())]
        if ASYNC:
            return [
                worker
                for worker in workers
                if worker not in (None, *self._calling_workers()) and not worker.done()
            ]
        else:
            return [
                worker
                for worker in workers
                if worker not in (None, *self._calling_workers()) and worker.is_alive()
            ]

    # --- the workers

    @staticmethod
    def _name_worker(name: str) -> None:
        """
        Name the running task or thread. Operators see that name in dumps, and in the queue of each lock that it
        acquires.
        """
        worker: Any = current()
        if ASYNC:
            worker.set_name(name)
        else:
            worker.name = name

    def _post(self, action: Callable[..., None], *arguments: object) -> None:
        """Have the ticker call `action` with the `arguments`. Safe from any worker."""
        self._inbox.append(partial(action, *arguments))
        self._wakeup.set()

    async def _run_slot(self, start: _AsyncPendingStart, run: AsyncSlotParticipation) -> None:
        """The worker of a run: run the slot, and notify the ticker of the end."""
        self._name_worker(f"zkcoord-job {run.timer_job.job.path}")
        try:
            await run.run_slot()
        finally:
            self._post(self._on_run_ended, start, run)

    async def _poll(self, start: _AsyncPendingStart) -> None:
        """The worker of a poll: read the job's schedule, and post the result or the error to the ticker."""
        state = start.state
        self._name_worker(f"zkcoord-schedule {state.timer_job.job.path}")
        try:
            # If the job is new, its first run is the first planned time after the moment that is passed here.
            result = await state.schedule_sync.poll(clock.wall() if state.was_polled else self._started_at)
        except Exception as error:
            # Under gevent, the error may be a signal handler's. This passes such an error on to the main greenlet.
            signals.forward_to_main_greenlet(error)
            self._post(self._on_poll_failed, start, error)
        else:
            self._post(self._on_polled, start, result)

    # --- the ticker

    async def _tick(self, agenda: Agenda) -> None:
        """The ticker: work until the timer stops. If an error ends the ticker, log it for each job."""
        self._name_worker("zkcoord-scheduler")
        try:
            await self._tick_until_stopped(agenda)
        except Exception as error:  # Nobody waits for the ticker's result.
            signals.forward_to_main_greenlet(error)
            for state in self._states:
                state.timer_job.log_error(
                    "scheduler.not_scheduled", "is no longer scheduled on this host", error
                )

    async def _tick_until_stopped(self, agenda: Agenda) -> None:
        """Poll each job. Then, until the timer stops, handle the workers' results, start what is due, and sleep."""
        for state in self._states:
            self._queue_poll(state)
        while True:
            # An event stays set, so each round needs a new one. It is in place before the inbox is read, so that no
            # post is missed.
            wakeup = OneShotEvent()
            self._wakeup = wakeup
            while self._inbox and not self._stopped.is_set():
                self._inbox.popleft()()
            if self._stopped.is_set():
                return
            self._queue_due_runs(agenda)
            self._queue_due_polls()
            if clock.now() >= self._next_hung_at:
                self._abandon_hung_runs()
            while clock.now() >= self._no_threads_until and (start := self._throttle.admit(clock.now())):
                self._start_worker(start)
            if ASYNC:
                # No thread works for this wait, so the event loop need not yield the GIL to one.
                await wakeup.wait_until(self._next_tick_at(agenda), needs_threads=False)
            else:
                await wakeup.wait_until(self._next_tick_at(agenda))

    def _next_tick_at(self, agenda: Agenda) -> float:
        """
        Return the monotonic time at which the ticker must wake: for a planned time, a poll, a hung run or a
        queued start.
        """
        return min(
            clock.now() + min(MAX_SLEEP_S, agenda.next_at - clock.wall()),
            self._polls[0][0] if self._polls else math.inf,
            self._next_hung_at,
            self._no_threads_until if clock.now() < self._no_threads_until else self._throttle.next_at,
        )

    def _start_worker(self, start: _AsyncPendingStart) -> None:
        """
        Start the worker of a run or a poll. If no worker can be started, queue the start again, and pause all starts.
        """
        state = start.state
        try:
            if start.is_poll:
                self._begin_poll(start)
            else:
                self._begin_run(start)
        except RuntimeError as error:
            state.timer_job.warn("scheduler.start_delayed", f"cannot start yet: {error}", reason=str(error))
            self._no_threads_until = clock.now() + RETRY_PAUSE_S
            self._throttle.mark_replied(start, clock.now())
            self._throttle.add(start, is_poll=start.is_poll)

    # --- runs

    def _queue_due_runs(self, agenda: Agenda) -> None:
        """Queue a run for each job whose planned time has come, and warn of the times that have passed unnoticed."""
        # Compute each schedule's slot only once, because thousands of jobs may share the schedule.
        slots: dict[str, Slot] = {}
        # `expected` is the time that the ticker has waited for, `planned` the newest time that has come, and
        # `following` the next one. If the first two differ, the times before `planned` get only a warning.
        for job_index, expected, planned, following in agenda.due(clock.wall()):
            state = self._states[job_index]
            state.timer_job.warn_times_left_out(state.timer_job.timetable, expected, planned, _STALLED_REASON)
            schedule = state.timer_job.schedule
            if schedule not in slots:
                slots[schedule] = planned_slot(schedule, planned)
            self._on_due(state, PendingRun(slots[schedule], following, clock.now()))

    def _on_due(self, state: _AsyncJobState, pending_run: PendingRun) -> None:
        """
        Make `pending_run` the job's next run, in place of an older slot that still waits, and queue it.

        If the job had another schedule at the last poll, or has not been polled yet, queue a poll instead.
        """
        if state.due is not None and state.due.slot.name != pending_run.slot.name:
            state.timer_job.warn_skipped(state.due.slot, self._delay_reason(state))
        elif state.run is not None and state.run.is_working:
            name = pending_run.slot.name
            reason = self._delay_reason(state)
            state.timer_job.warn(
                "scheduler.run_delayed", f"{name} has to wait: {reason}", slot=name, reason=reason
            )
        state.due = pending_run
        if state.may_run:
            self._queue_run(state)
        else:
            self._queue_poll(state)

    @staticmethod
    def _delay_reason(state: _AsyncJobState) -> str:
        """Return why a planned time of a job has not begun."""
        run = state.run
        if run is not None and run.is_working:
            return f"the run of {run.pending_run.slot.name} is still going on, on this host"
        if run is not None and run.has_first_reply:
            return f"this host is still waiting for the run of {run.pending_run.slot.name} to end"
        if run is not None or state.poller is not None or state.is_in_outage:
            return "the store has not answered"
        return "more jobs are due than this host can start"

    def _queue_run(self, state: _AsyncJobState) -> None:
        """Queue the start of a run, if the job may run, has a slot that waits, and has no current or queued run."""
        if state.may_run and (state.retry or state.due) and state.run is None and state.run_queued_at is None:
            state.run_queued_at = clock.now()
            self._throttle.add(_AsyncPendingStart(state, is_poll=False), is_poll=False)

    def _begin_run(self, start: _AsyncPendingStart) -> None:
        """
        Start the worker for the job's waiting slot, a retry first. The throttle has just admitted `start`.

        No worker starts in two cases. If a poll has found another schedule meanwhile, the start is dropped. With
        too many hung calls, the slot is skipped, and the job's other waiting slot, if any, is queued.

        Raises `RuntimeError` if the worker cannot be started. The slot then still waits.
        """
        state = start.state
        pending_run = state.retry or state.due
        if pending_run is None or not state.may_run:
            state.run_queued_at = None
            self._throttle.mark_replied(start, clock.now())
            return
        # The time in the throttle's queue does not make the slot late.
        pending_run.add_queue_delay(state.run_queued_at, clock.now())
        if len(state.hung) < MAX_HUNG_CALLS:
            run = AsyncSlotParticipation(
                state.timer_job, pending_run, self._stopped, partial(self._post, self._on_progress, start)
            )
            state.run = run  # Set this before the worker starts, so that `request_stop` finds the run.
            try:
                run.worker = spawn(self._run_slot, start, run)
            except RuntimeError:
                state.run = None
                raise
        else:
            reason = (
                f"{MAX_HUNG_CALLS} earlier calls still hang. Restart this process,"
                " and give the function's I/O timeouts"
            )
            text = f"{pending_run.slot.name} is skipped on this host: {reason}"
            state.timer_job.log_event(
                logging.ERROR, "scheduler.run_skipped", text, slot=pending_run.slot.name, reason=reason
            )
            self._throttle.mark_replied(start, clock.now())
        if pending_run is state.retry:
            state.retry = None
        else:
            state.due = None
        state.run_queued_at = None
        self._queue_run(state)

    def _on_progress(self, start: _AsyncPendingStart, run: AsyncSlotParticipation) -> None:
        """
        Handle a run's first reply from the store, which lets another job start, or a new time at which it
        counts as hung.
        """
        self._throttle.mark_replied(start, clock.now())
        self._next_hung_at = min(self._next_hung_at, run.hung_at)

    def _on_run_ended(self, start: _AsyncPendingStart, run: AsyncSlotParticipation) -> None:
        """
        Handle the end of a run's worker, and queue the job's next slot.

        If the run has found another schedule in the store, poll the job, and keep the slot for after that poll.
        """
        state = start.state
        self._throttle.mark_replied(start, clock.now())
        # This is a hung run that the job has gone on without.
        if run is not state.run:
            state.hung.remove(run)
            name = run.pending_run.slot.name
            state.timer_job.warn(
                "scheduler.call_returned", f"the hung call for {name} has returned", slot=name
            )
            return
        state.run = None
        if run.has_other_schedule:
            state.may_run = False
            # A newer slot that already waits replaces the refused one. A refused retry is dropped.
            if state.due is None and not run.pending_run.is_retry:
                state.due = run.pending_run
            self._queue_poll(state)
        self._queue_run(state)

    def _abandon_hung_runs(self) -> None:
        """
        Let each job go on without a run that ``max_hold`` could not stop, as another host would: first retry its slot.
        """
        self._next_hung_at = math.inf
        for state in self._states:
            run = state.run
            if run is None or not run.is_working:
                continue
            if not run.is_hung:
                self._next_hung_at = min(self._next_hung_at, run.hung_at)
                continue
            # The run begins no further attempt, but its call goes on.
            run.cancel()
            state.hung.append(run)
            state.run = None
            state.retry = PendingRun(
                run.pending_run.slot, run.pending_run.next_planned_at, clock.now(), is_retry=True
            )
            state.timer_job.log_event(
                logging.ERROR,
                "scheduler.call_hung",
                f"the call for {run.pending_run.slot.name} still runs after"
                f" max_hold={state.timer_job.unstoppable_after_s:g}, and cannot be stopped:"
                " the job continues without it"
                f" (hung call {len(state.hung)} of at most {MAX_HUNG_CALLS})",
                slot=run.pending_run.slot.name,
                hung=len(state.hung),
            )
            self._queue_run(state)

    # --- polls of the schedule

    def _queue_poll(self, state: _AsyncJobState) -> None:
        """Queue the start of a poll, unless the job has a current or queued poll."""
        if state.poller is None and state.poll_queued_at is None:
            state.poll_at = math.inf
            state.poll_queued_at = clock.now()
            self._throttle.add(_AsyncPendingStart(state, is_poll=True), is_poll=True)

    def _queue_due_polls(self) -> None:
        """Queue the polls whose time has come."""
        while self._polls and self._polls[0][0] <= clock.now():
            poll_at, _, state = heapq.heappop(self._polls)
            if poll_at == state.poll_at:  # Otherwise, a planned time has caused an earlier poll.
                self._queue_poll(state)

    def _begin_poll(self, start: _AsyncPendingStart) -> None:
        """Start the worker of a poll. The time that the poll was queued does not make a slot late that waits for it."""
        state = start.state
        state.poller = spawn(self._poll, start)
        if state.due is not None and not state.may_run:
            state.due.add_queue_delay(state.poll_queued_at, clock.now())
        state.poll_queued_at = None

    def _end_poll(self, start: _AsyncPendingStart, next_poll_s: float | None) -> None:
        """Mark a poll as ended, and plan the next one in `next_poll_s` seconds; None = plan none."""
        state = start.state
        state.poller = None
        self._throttle.mark_replied(start, clock.now())
        if next_poll_s is not None:
            state.poll_at = clock.now() + next_poll_s
            heapq.heappush(self._polls, (state.poll_at, next(self._poll_numbers), state))

    def _on_poll_failed(self, start: _AsyncPendingStart, error: Exception) -> None:
        """
        Handle a poll's error.

        - After an outage of the store, poll again soon. Only the first failure of an outage is a warning.
        - Any other error, as when the path belongs to something other than a job, is logged, and no poll is planned.
          The job may run instead, so that each planned time tries again, and reports its own error. But if the job is
          known to have another schedule, its due slot is dropped: that run would be refused again, and cause the same
          poll.
        """
        state = start.state
        if is_outage(error):
            if not state.is_in_outage:
                reason = explain(error)
                state.timer_job.warn(
                    "scheduler.store_unavailable", f"waits for its store: {reason}", reason=reason
                )
            state.is_in_outage = True
            self._end_poll(start, RETRY_PAUSE_S)
            return
        state.is_in_outage = False
        state.timer_job.log_error("scheduler.not_scheduled", "cannot be scheduled", error)
        self._end_poll(start, None)
        if state.was_polled and not state.may_run:
            state.due = None
        state.was_polled = True
        state.may_run = True
        self._queue_run(state)

    def _on_polled(self, start: _AsyncPendingStart, result: PollResult) -> None:
        """
        Handle a poll's result: let the job run only if it has this timer's schedule.

        Times can have been missed in two cases, and are then caught up: the job has just changed to this timer's
        schedule, or this is the first poll, before which no host may have been up.
        """
        state = start.state
        self._end_poll(start, result.next_poll_s)
        if not result.has_own_schedule:
            self._leave_to_others(state, result.history)
        elif result.former_schedule is not None:
            self._catch_up_after_change(state, result, result.former_schedule)
        elif not state.was_polled:
            self._catch_up(state, result.history, self._started_at)
        state.was_polled = True
        state.is_in_outage = False
        state.may_run = result.has_own_schedule
        self._queue_run(state)

    @staticmethod
    def _leave_to_others(state: _AsyncJobState, history: JobHistory) -> None:
        """
        Drop the job's waiting slots, since the job has the schedule of other hosts. Remember the newest for a catch-up.
        """
        if state.due is not None:
            reason = (
                f"the job has the schedule {schedule_text(history.schedule, history.plan)} of other hosts"
            )
            name = state.due.slot.name
            state.timer_job.warn(
                "scheduler.run_skipped", f"{name} is not run: {reason}", slot=name, reason=reason
            )
            state.left_to_others = state.due
        state.due = None
        state.retry = None

    def _catch_up_after_change(
        self, state: _AsyncJobState, result: PollResult, former: ConflictingSchedule
    ) -> None:
        """
        Make up for what the hosts with the `former` schedule have left undone, now that the job has this timer's.

        1. Catch up one time of this timer's schedule, unless a slot is due anyway. The first choice is the slot
           that this timer left to those hosts, if its successor is not due yet, and they were gone at its planned
           time (`asked`) or have left its period without a run. The second is the newest time, if it was missed.
        2. Warn of the former schedule's missed times, which are not caught up. Only the timer that has made the
           change does so, since only it gets `replaced_history`, the job's history before the change.
        3. Retry the former schedule's unfinished slot, if the job's work does not depend on the planned time, and
           the slot is at most `catch_up_s` late (None = no limit).
        """
        timer_job = state.timer_job
        now = clock.wall()
        left_to_others, state.left_to_others = state.left_to_others, None
        if left_to_others and former.should_catch_up(
            left_to_others.slot.asked, left_to_others.next_planned_at, result.history, now
        ):
            state.due = state.due or left_to_others
        if state.due is None:
            self._catch_up(state, result.history, now)
        if result.replaced_history and (former_timetable := stored_timetable(result.replaced_history)):
            newest, following = former_timetable.planned_times_around(now)
            is_shared_time = newest == timer_job.timetable.planned_times_around(now)[0]
            reason = "the schedule has changed before any host has caught up"
            # The warning ends before the time that is passed as its end. So it covers the former schedule's newest
            # time, unless this timer's schedule has that time too, in which case step 1 has handled it.
            timer_job.warn_times_left_out(
                former_timetable,
                first_missed_time(former_timetable, result.replaced_history),
                newest if is_shared_time else following,
                reason,
            )
        slot = result.unfinished_slot if timer_job.can_run_any_slot else None
        if slot and (timer_job.catch_up_s is None or now <= slot.asked + timer_job.catch_up_s):
            state.retry = PendingRun(
                slot, timer_job.timetable.planned_times_around(now)[1], clock.now(), is_retry=True
            )

    @staticmethod
    def _catch_up(state: _AsyncJobState, history: JobHistory, moment: float) -> None:
        """
        Make the last planned time up to `moment` the job's next run, if it was missed and it is not too late for it.

        Earlier missed times only get a warning.
        """
        timer_job = state.timer_job
        planned, following = timer_job.timetable.planned_times_around(moment)
        slot = planned_slot(timer_job.schedule, planned)
        # No run is needed if the slot is done or skipped, or its time had passed before the job was first stored.
        if not needs_catch_up(slot, history):
            return
        reason = "no host has run the job then, and only the newest missed run is caught up"
        timer_job.warn_times_left_out(
            timer_job.timetable, first_missed_time(timer_job.timetable, history), planned, reason
        )
        # `catch_up_s` limits how late a slot may begin. A slot that is too late is reported as not run, unless the
        # history shows an attempt at it.
        if timer_job.catch_up_s is not None and moment > planned + timer_job.catch_up_s:
            if not any(run.slot == slot.name for run in history.runs):
                timer_job.warn_too_late(slot)
            return
        state.due = state.due or PendingRun(slot, following, clock.now())
