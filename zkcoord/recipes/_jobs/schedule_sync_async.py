"""
Makes a timer's schedule that of its job, or stands by while other hosts have another. `disputes` has the rules.

During a dispute, each host makes a read and a write for the job every 1 to 25 s. A run that was due before a change
happens only within ``catch_up``, and in three cases.

First, the newest time of the new schedule is caught up if it was missed, and the former schedule planned it too.
``zkcoord reschedule`` catches nothing up.

Second, the current run of the former schedule is retried if it has failed or died and has attempts left. ``zkcoord
cron`` does this only if all lines of the job have the same command.

Third, a run that this timer left to other hosts is caught up when it takes over, if they had already stopped or the
period would otherwise have no run.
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

#: Most seconds until a timer tries again to replace the schedule of a job that is running.
_BUSY_S = 5.0


@dataclass(frozen=True, slots=True)
class PollResult:
    """The result of a poll."""

    has_own_schedule: bool  # whether the job has this timer's schedule
    history: JobHistory
    next_poll_s: float | None = None  # the seconds until the next poll; None = no poll is needed
    former_schedule: ConflictingSchedule | None = (
        None  # what this timer saw of the former schedule, if the job has just got its own
    )
    unfinished_slot: Slot | None = None  # a slot of the former schedule that may need a retry
    replaced_history: JobHistory | None = None  # the job before the change, if this timer has made that


class AsyncScheduleSync:
    """One timer's part in the schedule of one job. Only one `poll` runs at a time."""

    def __init__(self, job: AsyncJob, schedule: str, table: Timetable, warn: Callable[..., None]) -> None:
        self._job = job
        self._schedule = schedule
        self._table = table
        self._warn = warn
        self._record = Record(f"{job.path}/{disputes.RECORD_NAME}", RECIPE)
        self._is_starting = True
        self._rival: ConflictingSchedule | None = None  # It is set while the job has another schedule.
        self._warned_of: str | None = None
        self._slots: tuple[Slot, Slot] | None = None

    async def poll(self, known_since: float) -> PollResult:
        """Read the job's schedule, and act on it. A new job gets the first planned time after `known_since`."""
        job = self._job
        deadline = Deadline(DEFAULT_TIMEOUT_S)
        paths = [job.path, self._record.path, f"{job.path}/{pauses.RECORD_NAME}"]
        record, found, paused = await job.store.read(paths, deadline, is_fresh=True)
        history = history_of(Record(job.path, RECIPE).decode(record.data) if record else None)
        if history.plan is None:
            history = await job.register_schedule(self._slots_around(known_since)[0], timeout=deadline)
        dispute = dispute_of(self._record.decode(found.data) if found else None)
        now = clock.wall()
        last, upcoming = self._slots_around(now)
        own = schedule_text(last.schedule, last.plan)
        stored = schedule_text(history.schedule, history.plan)
        gap_s = upcoming.asked - last.asked

        if has_schedule_of(last, history):
            again_s = await self._send_heartbeat(found, dispute, stored, gap_s, deadline)
            return self._own(history, again_s)

        rival = self._rival or ConflictingSchedule(is_starting=self._is_starting)
        self._rival = rival
        self._is_starting = False
        expected = pauses.pauses_of(self._record.decode(paused.data) if paused else None).next_run_times(
            history
        )
        if rival.may_replace(own, stored, dispute, expected, now):
            next_at = max(now, expected[0] if expected else 0.0)
            stored_gap_s = history.plan.next_at - history.plan.asked if history.plan else gap_s
            dispute = replace(dispute.with_conflicting_schedule(stored, next_at, stored_gap_s), rival=stored)
            dispute = dispute.with_heartbeat(own, gap_s, now)
            standing = await self._replace(found, dispute, last, upcoming, deadline)
            return standing or PollResult(False, history, min(_BUSY_S, dispute.beat_s))

        if (noted := dispute.with_conflicting_schedule(own, upcoming.asked, gap_s)) != dispute:
            # If a heartbeat overtakes this write, the next poll records the rival schedule.
            await self._put(found, noted, deadline)
        if self._warned_of != stored:
            self._warned_of = stored
            self._warn(
                "scheduler.schedule_disputed",
                f"the job keeps the schedule {stored} of other hosts, but this host has {own}: it does not run the job"
                " until those hosts are gone. Unless a deployment is under way, give all hosts the same schedule and"
                " time zone",
                schedule=stored,
                own_schedule=own,
            )
        return PollResult(
            False, history, dispute.beat_s if dispute.holder == stored else heartbeat_interval_s(gap_s)
        )

    async def _send_heartbeat(
        self, found: StoredRecord | None, dispute: Dispute, stored: str, gap_s: float, deadline: Deadline
    ) -> float | None:
        """Return the seconds until the next heartbeat; None if there is no dispute, or it has ended now."""
        if found is None:
            return None
        if dispute.is_expired(clock.wall()):
            await self._job.store.delete(self._record.path, found, deadline)
            return None
        dispute = dispute.with_heartbeat(stored, gap_s, clock.wall())
        await self._put(found, dispute, deadline)  # A rare conflict costs one of several heartbeats.
        return dispute.beat_s

    async def _replace(
        self, found: StoredRecord | None, dispute: Dispute, last: Slot, upcoming: Slot, deadline: Deadline
    ) -> PollResult | None:
        """Store this timer's schedule. Return None if the job is running, or the dispute has changed meanwhile."""
        try:
            async with self._job.lock(label="reschedule", timeout=0) as grant:
                # The heartbeat comes first, so that no other timer finds the new schedule without one.
                if not await self._put(found, dispute, deadline):
                    return None
                before = await self._job.read_history(deadline)
                earlier = None
                if disputes.has_missed_shared_time(before, self._table, clock.wall()):
                    earlier = planned_slot(self._schedule, planned_time_before(self._table, last.asked))
                after, done = disputes.with_changed_schedule(before, last, upcoming, earlier)
                await self._job.set_schedule(grant, after, done, deadline)
        except AcquireTimeoutError, GrantLostError:
            return None
        run = disputes.unfinished_attempt(before, clock.wall())
        slot = (
            None
            if run is None
            else replace(last, name=run.slot, due=run.due, asked=run.asked, legacy_names=())
        )
        return replace(self._own(after, dispute.beat_s), unfinished_slot=slot, replaced_history=before)

    def _own(self, history: JobHistory, again_s: float | None) -> PollResult:
        """Return the standing of a timer whose schedule the job has, and log it if that is new."""
        former, self._rival = self._rival, None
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
        return PollResult(True, history, again_s, former)

    async def _put(self, found: StoredRecord | None, dispute: Dispute, deadline: Deadline) -> bool:
        data = self._record.encode(**dispute.fields())
        return await self._job.store.put(self._record.path, found, data, deadline)

    def _slots_around(self, moment: float) -> tuple[Slot, Slot]:
        """Return the slots of the last planned time and the next. They are kept, since they cost more than a poll."""
        if self._slots is None or not self._slots[0].asked <= moment < self._slots[1].asked:
            planned, following = self._table.planned_times_around(moment)
            self._slots = planned_slot(self._schedule, planned), planned_slot(self._schedule, following)
        return self._slots
