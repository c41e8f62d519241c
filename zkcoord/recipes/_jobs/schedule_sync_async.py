"""
Makes a timer's schedule the stored schedule of its job, or stands by while other hosts have another.

A *job* is work that only one of several hosts should do each time. A *timer* is `Scheduler` or ``zkcoord cron`` on one
host. A job stores one schedule, and only timers with that schedule run it. When a timer with another schedule appears,
as in a deployment, it opens a *dispute*, which is a record below the job. The hosts with the stored schedule then write
*heartbeats* to that record, and the other timers may replace the schedule once the heartbeats stop. `disputes` has the
rules. A *slot* is the run that belongs to one planned time, and its `asked` is that time. The job's record is its
*history*: its schedule, its last attempts, and its *plan*, which says which slot it has reached and when the next run
is expected.

In a dispute, `holder` is the schedule that has sent the last heartbeat, `rival` is the conflicting schedule, and
`beat_s` is the time between two heartbeats. While it lasts, each host reads the job's records every 1 to 25 s, and
each host with the stored schedule also writes a heartbeat.

A run that was due before a change happens only within ``catch_up``, the job's limit for late runs, and in three cases.

First, the newest time of the new schedule is caught up if it was missed, and the former schedule planned it
too. ``zkcoord reschedule`` catches nothing up.

Second, the current run of the former schedule is retried if it has failed or died and has attempts left.
``zkcoord cron`` does this only if all lines of the job have the same command.

Third, a run that this timer left to other hosts is caught up when it takes over, if they had already stopped
or the period would otherwise have no run.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from zkcoord import AcquireTimeoutError, GrantLostError
from zkcoord._lock.records import StoredRecord
from zkcoord._runtime import clock
from zkcoord.recipes._jobs import disputes, pauses
from zkcoord.recipes._jobs.agenda import planned_slot, planned_time_before
from zkcoord.recipes._jobs.disputes import ConflictingSchedule, Dispute, dispute_of, heartbeat_interval_s
from zkcoord.recipes._jobs.jobs_async import AsyncJob
from zkcoord.recipes._jobs.slots import RECIPE, JobHistory, Slot, has_schedule_of, history_of, schedule_text
from zkcoord.recipes._jobs.timetable import Timetable
from zkcoord.znodes import DEFAULT_TIMEOUT_S, Deadline, Record

#: The maximum time in seconds until a timer tries again to replace the schedule of a job that is running.
_MAX_REPLACE_RETRY_S = 5.0


@dataclass(frozen=True, slots=True)
class PollResult:
    """What a timer has found, and changed, when it read the stored schedule of a job."""

    has_own_schedule: bool  # whether the job has this timer's schedule
    history: JobHistory
    next_poll_s: float | None = None  # the seconds until the next poll; None = no poll is needed
    # What this timer saw of the former schedule, if the job has just got this timer's schedule.
    former_schedule: ConflictingSchedule | None = None
    unfinished_slot: Slot | None = None  # a slot of the former schedule that may need a retry
    replaced_history: JobHistory | None = None  # the history before the change, if this timer made it


class AsyncScheduleSync:
    """
    Keeps one timer's schedule for one job in step with the stored schedule. Only one `poll` runs at a time.

    `schedule` is the text of the timer's schedule, and `table` has its planned times. `warn` is called with a
    log event's name, its text and its fields.
    """

    def __init__(self, job: AsyncJob, schedule: str, table: Timetable, warn: Callable[..., None]) -> None:
        self._job = job
        self._schedule = schedule
        self._timetable = table
        self._warn = warn
        # Encodes and decodes the dispute's JSON, which is marked as the data of a job by `RECIPE`.
        self._record = Record(f"{job.path}/{disputes.RECORD_NAME}", RECIPE)
        self._is_starting = True  # True until a poll has compared the two schedules
        self._conflict: ConflictingSchedule | None = None  # It is set while the job has another schedule.
        self._warned_of: str | None = None  # the stored schedule that this timer has warned of
        self._slots: tuple[Slot, Slot] | None = None  # the cache of `_slots_around`

    async def poll(self, known_since: float) -> PollResult:
        """
        Read the job's schedule, and act on it. The timer calls this at its start, and again as the result asks.

        The timer runs the job only while the result has `has_own_schedule`. A job without a plan first gets one,
        whose first run is the first planned time after `known_since`. Then it takes one of three branches:

        1. The job has this timer's schedule. During a dispute, send a heartbeat, so that no rival replaces it.
        2. It has another, whose hosts count as gone. Replace it, and make it the dispute's rival: should those
           hosts still exist, they then see this timer's heartbeats, and do not take the job back. If the
           replacement fails, as it does while the job is running, poll again soon.
        3. It has another, whose hosts may still be there. Record this timer's schedule as the rival, which keeps
           the dispute and so their heartbeats going. Warn once, and poll again when the next heartbeat is due.
        """
        job = self._job
        deadline = Deadline(DEFAULT_TIMEOUT_S)
        paths = [job.path, self._record.path, f"{job.path}/{pauses.RECORD_NAME}"]
        # With `is_fresh`, the read is not answered by a database's standby, which may be behind.
        job_record, dispute_record, pauses_record = await job.store.read(paths, deadline, is_fresh=True)
        history = history_of(Record(job.path, RECIPE).decode(job_record.data) if job_record else None)
        if history.plan is None:
            # Store this timer's schedule, unless the job has one or is running. The result always has a plan.
            history = await job.register_schedule(self._slots_around(known_since)[0], timeout=deadline)
        # Without a record, this is a dispute that has long expired.
        dispute = dispute_of(self._record.decode(dispute_record.data) if dispute_record else None)
        now = clock.wall()
        last_slot, next_slot = self._slots_around(now)
        own_schedule = schedule_text(last_slot.schedule, last_slot.plan)
        stored_schedule = schedule_text(history.schedule, history.plan)
        gap_s = next_slot.asked - last_slot.asked

        if has_schedule_of(last_slot, history):
            next_poll_s = await self._send_heartbeat(
                dispute_record, dispute, stored_schedule, gap_s, deadline
            )
            return self._result_with_own_schedule(history, next_poll_s)

        conflict = self._conflict or ConflictingSchedule(is_starting=self._is_starting)
        self._conflict = conflict
        self._is_starting = False
        job_pauses = pauses.pauses_of(self._record.decode(pauses_record.data) if pauses_record else None)
        # When the job's next run outside an operator's pauses is expected, and when it is overdue; None if unknown.
        expected = job_pauses.next_run_times(history)
        # `may_replace` returns whether the other hosts count as gone. It measures their silence from poll to poll,
        # which is why `conflict` is kept.
        if conflict.may_replace(own_schedule, stored_schedule, dispute, expected, now):
            # The dispute lasts until an hour after the rival's next planned time, when its idle hosts have woken
            # up.
            stored_next_at = max(now, expected[0] if expected else 0.0)
            stored_gap_s = history.plan.next_at - history.plan.asked if history.plan else gap_s
            # `with_conflicting_schedule` may keep an earlier `rival`, so set that explicitly.
            dispute = replace(
                dispute.with_conflicting_schedule(stored_schedule, stored_next_at, stored_gap_s),
                rival=stored_schedule,
            )
            dispute = dispute.with_heartbeat(own_schedule, gap_s, now)
            result = await self._replace_schedule(dispute_record, dispute, last_slot, next_slot, deadline)
            return result or PollResult(False, history, min(_MAX_REPLACE_RETRY_S, dispute.beat_s))

        # Nothing is written if the dispute already lasts long enough for this schedule, with heartbeats as
        # often as it needs them.
        updated_dispute = dispute.with_conflicting_schedule(own_schedule, next_slot.asked, gap_s)
        if updated_dispute != dispute:
            # If a heartbeat overtakes this write, the next poll records the conflicting schedule.
            await self._put_dispute(dispute_record, updated_dispute, deadline)
        if self._warned_of != stored_schedule:
            self._warned_of = stored_schedule
            self._warn(
                "scheduler.schedule_disputed",
                f"the job keeps the schedule {stored_schedule} of other hosts, but this host has"
                f" {own_schedule}: it does not run the job until those hosts are gone. Unless a deployment is in"
                " progress, give all hosts the same schedule and time zone",
                schedule=stored_schedule,
                own_schedule=own_schedule,
            )
        return PollResult(
            False,
            history,
            dispute.beat_s if dispute.holder == stored_schedule else heartbeat_interval_s(gap_s),
        )

    async def _send_heartbeat(
        self,
        dispute_record: StoredRecord | None,
        dispute: Dispute,
        stored_schedule: str,
        gap_s: float,
        deadline: Deadline,
    ) -> float | None:
        """
        Write a heartbeat to the dispute, and return the seconds until the next heartbeat.

        Return None if there is no dispute, or if it has expired, in which case its record is deleted. `gap_s`
        is the time between two runs.
        """
        if dispute_record is None:
            return None
        if dispute.is_expired(clock.wall()):
            await self._job.store.delete(self._record.path, dispute_record, deadline)
            return None
        dispute = dispute.with_heartbeat(stored_schedule, gap_s, clock.wall())
        await self._put_dispute(
            dispute_record, dispute, deadline
        )  # A rare conflict costs one of several heartbeats.
        return dispute.beat_s

    async def _replace_schedule(
        self,
        dispute_record: StoredRecord | None,
        dispute: Dispute,
        last_slot: Slot,
        next_slot: Slot,
        deadline: Deadline,
    ) -> PollResult | None:
        """
        Store `dispute` and this timer's schedule under the job's lock, and return the result of the poll.

        The two slots are those of this timer's last and next planned time. Return None if the job is running,
        the lock is lost, or the dispute has changed meanwhile.
        """
        try:
            async with self._job.lock(label="reschedule", timeout=0) as grant:
                # The heartbeat comes first, so that no other timer finds the new schedule without one.
                if not await self._put_dispute(dispute_record, dispute, deadline):
                    return None
                old_history = await self._job.read_history(deadline)
                earlier_slot = None
                # The first case of the module's docstring. The new plan then starts at the slot before the last, so
                # that the last counts as missed.
                if disputes.has_missed_shared_time(old_history, self._timetable, clock.wall()):
                    earlier_slot = planned_slot(
                        self._schedule, planned_time_before(self._timetable, last_slot.asked)
                    )
                # The former schedule may have done a slot of the new one already. `done_slot_name` then names it,
                # and `set_schedule` marks it as done, so that it does not run twice.
                new_history, done_slot_name = disputes.with_changed_schedule(
                    old_history, last_slot, next_slot, earlier_slot
                )
                await self._job.set_schedule(grant, new_history, done_slot_name, deadline)
        except AcquireTimeoutError, GrantLostError:
            return None
        # The second case of the module's docstring: the timer retries the current slot if its last attempt has
        # failed or died. The slot keeps its name and times, but gets the new schedule, since hosts run only the
        # stored one. `legacy_names` are other names of `last_slot`, and so do not apply.
        run = disputes.unfinished_attempt(old_history, clock.wall())
        unfinished_slot = (
            None
            if run is None
            else replace(last_slot, name=run.slot, due=run.due, asked=run.asked, legacy_names=())
        )
        return replace(
            self._result_with_own_schedule(new_history, dispute.beat_s),
            unfinished_slot=unfinished_slot,
            replaced_history=old_history,
        )

    def _result_with_own_schedule(self, history: JobHistory, next_poll_s: float | None) -> PollResult:
        """Return the result of a poll after which the job has this timer's schedule. Warn if it had another before."""
        former, self._conflict = self._conflict, None
        if former is not None:
            next_at = datetime.fromtimestamp(history.next_at() or 0.0, UTC)
            schedule = schedule_text(history.schedule, history.plan)
            change = f"from {former.stored_schedule} to {schedule}"
            text = f"the schedule has changed {change}; the next run is at {next_at:%Y-%m-%d %H:%M:%SZ}"
            self._warn(
                "scheduler.schedule_changed", text, schedule=schedule, former_schedule=former.stored_schedule
            )
        self._is_starting = False
        self._warned_of = None
        return PollResult(True, history, next_poll_s, former)

    async def _put_dispute(
        self, dispute_record: StoredRecord | None, dispute: Dispute, deadline: Deadline
    ) -> bool:
        """Store `dispute`. Return False, and store nothing, if its record has changed since it was read."""
        data = self._record.encode(**dispute.fields())
        return await self._job.store.put(self._record.path, dispute_record, data, deadline)

    def _slots_around(self, moment: float) -> tuple[Slot, Slot]:
        """Return the slots of the last planned time and the next. They are cached, since they cost more than a poll."""
        if self._slots is None or not self._slots[0].asked <= moment < self._slots[1].asked:
            planned, following = self._timetable.planned_times_around(moment)
            self._slots = planned_slot(self._schedule, planned), planned_slot(self._schedule, following)
        return self._slots
