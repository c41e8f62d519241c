"""
The timer under `Scheduler` and ``zkcoord cron``: starts the loop of each job at its planned times.

Every host has one, and none leads: the loop decides which host does the work. One task, the ticker, sleeps until the
next planned time of any job. It starts a worker for each run (`entries`), and for each poll of a job's schedule
(`schedule_sync`), at the pace that `pacing` allows. Only the ticker changes the state of the jobs; workers post their
results to it.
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

#: Longest sleep in seconds. A sleep neither counts a suspend nor notices a step of the time of day.
LOOK_S = 5.0

#: Seconds between two looks of `stop` at the jobs, and for how long it waits for those that are not working.
STOP_LOOK_S = 0.02
LEAVE_S = 1.0

#: A job with so many hung calls is not run on this host until one of them returns.
MOST_HUNG = 5

_STALLED = (
    "this host was suspended or stalled, or its clock has jumped, and it catches up only the newest run"
)


class _AsyncJobState:
    """What the timer knows of one job."""

    def __init__(self, entry: AsyncTimerJob) -> None:
        self.entry = entry
        self.keeper = AsyncScheduleSync(entry.job, entry.schedule, entry.timetable, entry.warn)
        self.is_known = False  # whether its first poll has ended
        self.may_run = False  # whether the job had this timer's schedule at the last poll
        self.is_in_outage = False
        self.due: PendingRun | None = None  # the newest planned time that waits
        self.retry: PendingRun | None = None  # an unfinished slot, which comes before `due`
        self.left_to_others: PendingRun | None = (
            None  # the last planned time at which the job had another schedule
        )
        self.run: AsyncSlotParticipation | None = None
        self.hung: list[AsyncSlotParticipation] = []
        self.poller: Any = None
        self.poll_at = math.inf
        # These say since when the limit on concurrent starts has delayed a run and a poll; None = not delayed.
        self.run_queued_at: float | None = None
        self.poll_queued_at: float | None = None


class _AsyncPendingStart:
    """A run or a poll of a job, for the `StartThrottle`."""

    def __init__(self, state: _AsyncJobState, *, is_poll: bool) -> None:
        self.state = state
        self.is_poll = is_poll


class AsyncJobTimer:
    """Runs from `start` until `stop`, once."""

    def __init__(self, entries: list[AsyncTimerJob]) -> None:
        self._states = [_AsyncJobState(entry) for entry in entries]
        self._stopped = OneShotEvent()
        self._wakeup = OneShotEvent()
        self._inbox: deque[Callable[[], None]] = deque()
        self._pace: StartThrottle[_AsyncPendingStart] = StartThrottle()
        self._polls: list[tuple[float, int, _AsyncJobState]] = []  # a heap, by `poll_at`
        self._poll_numbers = count()
        self._next_hung_at = math.inf
        self._no_threads_until = -math.inf
        self._began = clock.wall()
        self._ticker: Any = None
        #: Set when the user's ``stop(timeout=…)`` has given up. A wait without a limit then names its jobs, once.
        self.is_overdue = False
        self._has_warned = False

    def start(self) -> None:
        clients = [state.entry.job.client for state in self._states]
        for client in {id(client): client for client in clients}.values():
            with suppress(ZkCoordError):  # The job's first poll reports it.
                import_store_async(client)
        self._ticker = spawn(
            self._tick, Agenda([state.entry.timetable for state in self._states], self._began)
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
        """Whether a job is working or recording its end, other than the one that asks."""
        return bool(self._busy_runs())

    def _busy_runs(self) -> list[AsyncSlotParticipation]:
        return [run for run in self._runs() if run.is_busy and run.worker not in self._callers()]

    async def stop(self, timeout: float | None = None) -> bool:
        """Begin no more work, and wait for that which has begun and is not hung. Return whether all has ended."""
        until = clock.deadline_in(timeout)
        self.request_stop()
        if ASYNC:
            self.cancel(is_work_spared=True)
        while self.is_busy:
            if clock.now() >= until:
                return False
            if timeout is None and self.is_overdue and not self._has_warned:
                self._warn_overdue()
            await OneShotEvent().wait_until(clock.now() + STOP_LOOK_S)
        if ASYNC:
            self.cancel()
        # The others are leaving their queues. One that waits for a silent server is left behind; it begins no work.
        until = min(until, clock.now() + LEAVE_S)
        while self._others() and clock.now() < until:
            await OneShotEvent().wait_until(clock.now() + STOP_LOOK_S / 10)
        return not any(run.is_hung and run.worker not in self._callers() for run in self._runs())

    def _warn_overdue(self) -> None:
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
            """Cancel the tasks of the jobs."""
            runs = [run.worker for run in self._runs() if not (is_work_spared and run.is_busy)]
            for worker in (*runs, *(state.poller for state in self._states)):
                if worker not in (None, current()):
                    end_task(worker, "its scheduler was stopped")

    def _callers(self) -> list[Any]:
        """Return the workers that the caller cannot wait for: itself and, in a hook, the worker of its job."""
        waiting = hook_caller.get()
        return [current()] if waiting is None else [current(), waiting]

    def _runs(self) -> list[AsyncSlotParticipation]:
        return [run for state in self._states for run in (state.run, *state.hung) if run is not None]

    def _others(self) -> list[Any]:
        pollers = (state.poller for state in self._states)
        workers = [self._ticker, *pollers, *(run.worker for run in self._runs())]
        if ASYNC:
            return [one for one in workers if one not in (None, *self._callers()) and not one.done()]
        else:
            return [one for one in workers if one not in (None, *self._callers()) and one.is_alive()]

    # --- the workers

    @staticmethod
    def _name_worker(name: str) -> None:
        """Name the caller. Operators see that name in dumps and among the members of each lock that it takes."""
        worker: Any = current()
        if ASYNC:
            worker.set_name(name)
        else:
            worker.name = name

    def _post(self, action: Callable[..., None], *arguments: object) -> None:
        """Have the ticker call a method."""
        self._inbox.append(partial(action, *arguments))
        self._wakeup.set()

    async def _take_part(self, start: _AsyncPendingStart, run: AsyncSlotParticipation) -> None:
        self._name_worker(f"zkcoord-job {run.timer_job.job.path}")
        try:
            await run.run_slot()
        finally:
            self._post(self._on_run_ended, start, run)

    async def _poll(self, start: _AsyncPendingStart) -> None:
        state = start.state
        self._name_worker(f"zkcoord-schedule {state.entry.job.path}")
        try:
            standing = await state.keeper.poll(clock.wall() if state.is_known else self._began)
        except Exception as error:
            signals.forward_to_main_greenlet(error)
            self._post(self._on_poll_failed, start, error)
        else:
            self._post(self._on_polled, start, standing)

    # --- the ticker

    async def _tick(self, agenda: Agenda) -> None:
        self._name_worker("zkcoord-scheduler")
        try:
            await self._tick_until_stopped(agenda)
        except Exception as error:  # Nobody waits for the ticker's result.
            signals.forward_to_main_greenlet(error)
            for state in self._states:
                state.entry.log_error("scheduler.not_scheduled", "is no longer scheduled on this host", error)

    async def _tick_until_stopped(self, agenda: Agenda) -> None:
        for state in self._states:
            self._queue_poll(state)
        while True:
            wakeup = OneShotEvent()
            self._wakeup = wakeup
            while self._inbox and not self._stopped.is_set():
                self._inbox.popleft()()
            if self._stopped.is_set():
                return
            self._queue_due_runs(agenda)
            self._queue_due_polls()
            if clock.now() >= self._next_hung_at:
                self._leave_hung_runs()
            while clock.now() >= self._no_threads_until and (start := self._pace.admit(clock.now())):
                self._begin(start)
            if ASYNC:
                await wakeup.wait_until(self._next_tick_at(agenda), needs_threads=False)
            else:
                await wakeup.wait_until(self._next_tick_at(agenda))

    def _next_tick_at(self, agenda: Agenda) -> float:
        return min(
            clock.now() + min(LOOK_S, agenda.next_at - clock.wall()),
            self._polls[0][0] if self._polls else math.inf,
            self._next_hung_at,
            self._no_threads_until if clock.now() < self._no_threads_until else self._pace.next_at,
        )

    def _begin(self, start: _AsyncPendingStart) -> None:
        """Give a run or a poll its worker."""
        state = start.state
        try:
            self._begin_poll(start) if start.is_poll else self._begin_run(start)
        except RuntimeError as error:
            state.entry.warn("scheduler.start_delayed", f"cannot start yet: {error}", reason=str(error))
            self._no_threads_until = clock.now() + RETRY_PAUSE_S
            self._pace.mark_replied(start, clock.now())
            self._pace.add(start, is_poll=start.is_poll)

    # --- runs

    def _queue_due_runs(self, agenda: Agenda) -> None:
        # Compute each schedule's slot only once, because thousands of jobs may share the schedule.
        slots: dict[str, Slot] = {}
        for number, expected, planned, following in agenda.due(clock.wall()):
            state = self._states[number]
            state.entry.warn_times_left_out(state.entry.timetable, expected, planned, _STALLED)
            schedule = state.entry.schedule
            if schedule not in slots:
                slots[schedule] = planned_slot(schedule, planned)
            self._on_due(state, PendingRun(slots[schedule], following, clock.now()))

    def _on_due(self, state: _AsyncJobState, due: PendingRun) -> None:
        if state.due is not None and state.due.slot.name != due.slot.name:
            state.entry.warn_skipped(state.due.slot, self._obstacle(state))
        elif state.run is not None and state.run.is_working:
            name = due.slot.name
            why = self._obstacle(state)
            state.entry.warn("scheduler.run_delayed", f"{name} has to wait: {why}", slot=name, reason=why)
        state.due = due
        if state.may_run:
            self._queue_run(state)
        else:
            self._queue_poll(state)

    @staticmethod
    def _obstacle(state: _AsyncJobState) -> str:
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
        if state.may_run and (state.retry or state.due) and state.run is None and state.run_queued_at is None:
            state.run_queued_at = clock.now()
            self._pace.add(_AsyncPendingStart(state, is_poll=False), is_poll=False)

    def _begin_run(self, start: _AsyncPendingStart) -> None:
        state = start.state
        due = state.retry or state.due
        if due is None or not state.may_run:  # A poll has found another schedule meanwhile.
            state.run_queued_at = None
            self._pace.mark_replied(start, clock.now())
            return
        due.add_queue_delay(state.run_queued_at, clock.now())
        if len(state.hung) < MOST_HUNG:
            run = AsyncSlotParticipation(
                state.entry, due, self._stopped, partial(self._post, self._on_progress, start)
            )
            state.run = run  # Set this before the worker starts, so that `request_stop` finds the run.
            try:
                run.worker = spawn(self._take_part, start, run)
            except RuntimeError:
                state.run = None
                raise
        else:
            why = f"{MOST_HUNG} earlier calls still hang. Restart this process, and give the function's I/O timeouts"
            text = f"{due.slot.name} is skipped on this host: {why}"
            state.entry.log_event(
                logging.ERROR, "scheduler.run_skipped", text, slot=due.slot.name, reason=why
            )
            self._pace.mark_replied(start, clock.now())
        if due is state.retry:
            state.retry = None
        else:
            state.due = None
        state.run_queued_at = None
        self._queue_run(state)

    def _on_progress(self, start: _AsyncPendingStart, run: AsyncSlotParticipation) -> None:
        self._pace.mark_replied(start, clock.now())
        self._next_hung_at = min(self._next_hung_at, run.hung_at)

    def _on_run_ended(self, start: _AsyncPendingStart, run: AsyncSlotParticipation) -> None:
        state = start.state
        self._pace.mark_replied(start, clock.now())
        if run is not state.run:
            state.hung.remove(run)
            name = run.pending_run.slot.name
            state.entry.warn("scheduler.call_returned", f"the hung call for {name} has returned", slot=name)
            return
        state.run = None
        if run.has_other_schedule:
            state.may_run = False
            if state.due is None and not run.pending_run.is_retry:
                state.due = run.pending_run
            self._queue_poll(state)
        self._queue_run(state)

    def _leave_hung_runs(self) -> None:
        """Go on without the runs that ``max_hold`` could not stop, as another host would: first retry their slots."""
        self._next_hung_at = math.inf
        for state in self._states:
            run = state.run
            if run is None or not run.is_working:
                continue
            if not run.is_hung:
                self._next_hung_at = min(self._next_hung_at, run.hung_at)
                continue
            run.cancel()
            state.hung.append(run)
            state.run = None
            state.retry = PendingRun(
                run.pending_run.slot, run.pending_run.next_planned_at, clock.now(), is_retry=True
            )
            state.entry.log_event(
                logging.ERROR,
                "scheduler.call_hung",
                f"the call for {run.pending_run.slot.name} still runs after"
                f" max_hold={state.entry.unstoppable_after_s:g}, and cannot be stopped: the job goes on"
                f" without it (hung call {len(state.hung)} of at most {MOST_HUNG})",
                slot=run.pending_run.slot.name,
                hung=len(state.hung),
            )
            self._queue_run(state)

    # --- polls of the schedule

    def _queue_poll(self, state: _AsyncJobState) -> None:
        if state.poller is None and state.poll_queued_at is None:
            state.poll_at = math.inf
            state.poll_queued_at = clock.now()
            self._pace.add(_AsyncPendingStart(state, is_poll=True), is_poll=True)

    def _queue_due_polls(self) -> None:
        while self._polls and self._polls[0][0] <= clock.now():
            poll_at, _, state = heapq.heappop(self._polls)
            if poll_at == state.poll_at:  # Otherwise, a planned time has caused an earlier poll.
                self._queue_poll(state)

    def _begin_poll(self, start: _AsyncPendingStart) -> None:
        state = start.state
        state.poller = spawn(self._poll, start)
        if state.due is not None and not state.may_run:
            state.due.add_queue_delay(state.poll_queued_at, clock.now())
        state.poll_queued_at = None

    def _end_poll(self, start: _AsyncPendingStart, again_s: float | None) -> None:
        state = start.state
        state.poller = None
        self._pace.mark_replied(start, clock.now())
        if again_s is not None:
            state.poll_at = clock.now() + again_s
            heapq.heappush(self._polls, (state.poll_at, next(self._poll_numbers), state))

    def _on_poll_failed(self, start: _AsyncPendingStart, error: Exception) -> None:
        state = start.state
        if is_outage(error):
            if not state.is_in_outage:
                why = explain(error)
                state.entry.warn("scheduler.store_unavailable", f"waits for its store: {why}", reason=why)
            state.is_in_outage = True
            self._end_poll(start, RETRY_PAUSE_S)
            return
        # Another recipe may use the path, for example. Each planned time tries again, and reports its own error.
        state.entry.log_error("scheduler.not_scheduled", "cannot be scheduled", error)
        self._end_poll(start, None)
        if state.is_known and not state.may_run:
            state.due = None  # Its run would be refused again, and cause the same poll.
        state.is_known = True
        state.may_run = True
        self._queue_run(state)

    def _on_polled(self, start: _AsyncPendingStart, standing: PollResult) -> None:
        state = start.state
        self._end_poll(start, standing.next_poll_s)
        if not standing.has_own_schedule:
            self._leave_to_others(state, standing.history)
        elif standing.former_schedule is not None:
            self._catch_up_after_change(state, standing, standing.former_schedule)
        elif not state.is_known:
            self._catch_up(state, standing.history, self._began)
        state.is_known = True
        state.is_in_outage = False
        state.may_run = standing.has_own_schedule
        self._queue_run(state)

    @staticmethod
    def _leave_to_others(state: _AsyncJobState, history: JobHistory) -> None:
        if state.due is not None:
            why = f"the job has the schedule {schedule_text(history.schedule, history.plan)} of other hosts"
            name = state.due.slot.name
            state.entry.warn("scheduler.run_skipped", f"{name} is not run: {why}", slot=name, reason=why)
            state.left_to_others = state.due
        state.due = None
        state.retry = None

    def _catch_up_after_change(
        self, state: _AsyncJobState, standing: PollResult, former: ConflictingSchedule
    ) -> None:
        """Queue what the hosts with the former schedule have left undone."""
        entry = state.entry
        now = clock.wall()
        missed, state.left_to_others = state.left_to_others, None
        if missed and former.should_catch_up(
            missed.slot.asked, missed.next_planned_at, standing.history, now
        ):
            state.due = state.due or missed
        if state.due is None:
            self._catch_up(state, standing.history, now)
        if standing.replaced_history and (table := stored_timetable(standing.replaced_history)):
            newest, following = table.planned_times_around(now)
            is_kept = newest == entry.timetable.planned_times_around(now)[0]
            why = "the schedule has changed before any host has caught up"
            entry.warn_times_left_out(
                table,
                first_missed_time(table, standing.replaced_history),
                newest if is_kept else following,
                why,
            )
        slot = standing.unfinished_slot if entry.can_run_any_slot else None
        if slot and (entry.catch_up_s is None or now <= slot.asked + entry.catch_up_s):
            state.retry = PendingRun(
                slot, entry.timetable.planned_times_around(now)[1], clock.now(), is_retry=True
            )

    @staticmethod
    def _catch_up(state: _AsyncJobState, history: JobHistory, moment: float) -> None:
        """Queue the last planned time up to a moment, if it has been missed."""
        entry = state.entry
        planned, following = entry.timetable.planned_times_around(moment)
        slot = planned_slot(entry.schedule, planned)
        if not needs_catch_up(slot, history):
            return
        why = "no host has run the job then, and only the newest missed run is caught up"
        entry.warn_times_left_out(entry.timetable, first_missed_time(entry.timetable, history), planned, why)
        if entry.catch_up_s is not None and moment > planned + entry.catch_up_s:
            if not any(run.slot == slot.name for run in history.runs):
                entry.warn_too_late(slot)
            return
        state.due = state.due or PendingRun(slot, following, clock.now())
