"""
The rules by which timers with different schedules for one job agree on one of them. No I/O and no clock.

A *timer* is `Scheduler` or ``zkcoord cron`` on one host. A *slot* is the run that belongs to one planned time, and its
`asked` is that time. A job's stored *plan* says which slot the job has reached, and when its next run is expected.
A `JobHistory` is the content of the job's *record* in the store: its schedule, its plan and its last attempts.

The job's record has one schedule, and only hosts with that schedule run the job. A timer with a conflicting schedule, a
*rival*, may replace it once those hosts are gone. Idle timers send no requests, so a rival cannot simply ask them:

1. A timer that has just started assumes a deployment, and replaces a schedule for which no host sends heartbeats.
2. That opens a *dispute*. While it lasts, the hosts with the stored schedule send heartbeats, and rivals poll
   them. A rival replaces the schedule only after the heartbeats have stopped. So neither an old host that
   restarts during a deployment nor a host with another time zone takes the job back.
3. The dispute ends an hour after the rival's next planned time. A rival that is still running has noticed the
   change by then, and prolongs the dispute.
4. A running timer may find a schedule without heartbeats: an operator has set it, or its hosts send none, as
   those of 0.3.0 and ``zkcoord run``. The timer replaces that schedule only after the job has missed a run.

The dispute has a record of its own, since earlier releases drop the fields of the job's record that they do not know.
"""

from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from zkcoord import ConfigError
from zkcoord.recipes._jobs.agenda import first_missed_time
from zkcoord.recipes._jobs.slots import SLOT_PREFIX, JobAttempt, JobHistory, Slot, SlotState
from zkcoord.recipes._jobs.timetable import Timetable, parse_schedule, timetable_of
from zkcoord.recipes._jobs.zones import zone_named

#: The last segment of the path of the dispute's record. As with the records of a job's pauses, no slot has this name,
#: and each release leaves the record alone.
RECORD_NAME = f"{SLOT_PREFIX}%dispute"

#: The hosts of a schedule count as gone once they have missed this many heartbeats.
MAX_MISSED_HEARTBEATS = 3

#: Limits of the seconds between two heartbeats. Silence must be noticed before a run is overdue, after two minutes.
_MIN_HEARTBEAT_INTERVAL_S = 1.0
MAX_HEARTBEAT_INTERVAL_S = 25.0

#: A dispute outlasts the rival's next planned time by this many seconds, which covers a slow deployment.
_LINGER_S = 3_600.0

#: How many planned times are compared in the search for one that two schedules share.
_MAX_COMPARED_TIMES = 100


def heartbeat_interval_s(gap_s: float) -> float:
    """Return the seconds between two heartbeats for a schedule whose runs are `gap_s` apart."""
    return min(MAX_HEARTBEAT_INTERVAL_S, max(_MIN_HEARTBEAT_INTERVAL_S, gap_s / MAX_MISSED_HEARTBEATS))


@dataclass(frozen=True, slots=True)
class Dispute:
    """The record of a dispute. Schedules are texts that include their zone, and times are in seconds since 1970."""

    holder: str = ""  # the schedule whose hosts have sent the last heartbeat
    beat_at: float = 0.0  # when that heartbeat was sent
    beat_s: float = MAX_HEARTBEAT_INTERVAL_S  # the seconds until the next heartbeat
    rival: str = ""  # the conflicting schedule
    rival_at: float = 0.0  # the next planned time of the rival
    rival_beat_s: float = MAX_HEARTBEAT_INTERVAL_S  # the seconds between the heartbeats of the rival schedule

    def is_expired(self, now: float) -> bool:
        return now > self.rival_at + _LINGER_S

    def with_heartbeat(self, holder: str, gap_s: float, now: float) -> Dispute:
        """
        Return a copy with a heartbeat at `now` for the schedule `holder`, whose runs are `gap_s` apart.

        Heartbeats come as often as the more frequent of the two schedules needs them.
        """
        return replace(
            self, holder=holder, beat_at=now, beat_s=min(self.rival_beat_s, heartbeat_interval_s(gap_s))
        )

    def with_conflicting_schedule(self, rival: str, next_at: float, gap_s: float) -> Dispute:
        """
        Return the dispute with the schedule `rival`, whose next run is at `next_at`, and whose runs are `gap_s` apart.

        The dispute is unchanged if the rival that it has already lasts as long and needs heartbeats as often.
        So several rivals do not keep overwriting each other, and none shortens the dispute.
        """
        beat_s = min(self.rival_beat_s, heartbeat_interval_s(gap_s))
        # A rival that has become the `holder` is no rival any more, and so is always replaced.
        if next_at <= self.rival_at and beat_s == self.rival_beat_s and self.rival != self.holder:
            return self
        return replace(self, rival=rival, rival_at=max(next_at, self.rival_at), rival_beat_s=beat_s)

    def fields(self) -> dict[str, Any]:
        """Return the fields to store as JSON. ``outcome`` tells commands that this record is no job."""
        return {"outcome": "disputed", **asdict(self)}


def dispute_of(fields: dict[str, Any] | None) -> Dispute:
    """Return the dispute that `Dispute.fields` has stored. Without valid fields, return one that has long expired."""
    dispute = Dispute(**{name: value for name, value in (fields or {}).items() if name in Dispute.__slots__})
    intervals_s: tuple[Any, ...] = dispute.beat_s, dispute.rival_beat_s
    if not all(
        isinstance(number, int | float) for number in (dispute.beat_at, dispute.rival_at, *intervals_s)
    ):
        return Dispute()
    return (
        dispute
        if _MIN_HEARTBEAT_INTERVAL_S <= min(intervals_s) <= max(intervals_s) <= MAX_HEARTBEAT_INTERVAL_S
        else Dispute()
    )


class ConflictingSchedule:
    """
    What one timer has seen of a stored schedule that is not its own.

    `is_starting` says that the timer has found that schedule at its first poll, which suggests a deployment.
    """

    def __init__(self, *, is_starting: bool) -> None:
        self.stored_schedule = ""  # the job's schedule at the last poll
        self._is_starting = is_starting
        self._last_heartbeat_at = 0.0  # the time of the last heartbeat that this timer has seen
        self._polled_at = 0.0
        self._silent_s = 0.0  # for how long no new heartbeat has been seen
        self._expected_at = 0.0  # when the stored schedule has its next run

    def may_replace(
        self,
        own_schedule: str,
        stored: str,
        dispute: Dispute,
        expected: tuple[float, float] | None,
        now: float,
    ) -> bool:
        """
        Record what a poll has read, and return whether the hosts with the stored schedule count as gone.

        `own_schedule` is this timer's schedule, and `stored` is the job's. `expected` is when the job's next run is
        expected, and when that run is overdue. Without heartbeats, a running timer waits until halfway
        between those times.
        """
        next_at, overdue_at = expected or (0.0, 0.0)
        self.stored_schedule = stored
        self._expected_at = next_at
        if dispute.holder == stored:
            self._is_starting = False
            return self._update_silence_s(dispute, now) >= MAX_MISSED_HEARTBEATS * dispute.beat_s
        self._last_heartbeat_at = 0.0
        if dispute.rival == own_schedule and not dispute.is_expired(now):
            # The dispute already has this timer's schedule, so this is a restart, not a deployment.
            self._is_starting = False
        return self._is_starting or now > (next_at + overdue_at) / 2

    def _update_silence_s(self, dispute: Dispute, now: float) -> float:
        """
        Update and return the seconds for which the hosts with the stored schedule have sent no heartbeat.

        Only the first poll compares the clocks of two hosts. An outage or a suspend between two polls counts
        as one missed heartbeat.
        """
        if not self._last_heartbeat_at:
            self._silent_s = max(0.0, now - dispute.beat_at)
        elif dispute.beat_at != self._last_heartbeat_at:
            self._silent_s = 0.0
        else:
            self._silent_s += min(dispute.beat_s, abs(now - self._polled_at))
        self._last_heartbeat_at = dispute.beat_at
        self._polled_at = now
        return self._silent_s

    def should_catch_up(self, planned: float, following: float, history: JobHistory, now: float) -> bool:
        """
        Return whether to catch up the time `planned`, which this timer has left to the hosts with the former schedule.

        It is caught up only before the `following` planned time, and in two cases. Either those hosts were already gone
        at that time. Or they left before their own run of the same period, so that the period would have no run at all.
        """
        if not planned <= now < following:
            return False
        gap_s = following - planned
        time_to_notice_silence_s = (MAX_MISSED_HEARTBEATS + 1) * heartbeat_interval_s(gap_s)
        # The first case: the last heartbeat came before `planned`, and no more time has passed since `planned` than it
        # takes to notice that.
        if self._last_heartbeat_at < planned and now - planned <= time_to_notice_silence_s:
            return True
        # The second case: those hosts would have run before `following`, and the job's last attempt was more than half
        # a gap before `planned`. `counted_attempts` leaves out trials, whose slot names are of another form than the
        # schedule gives.
        last_at = max((run.asked for run in history.counted_attempts()), default=0.0)
        return self._expected_at < following and last_at < planned - gap_s / 2


def stored_timetable(history: JobHistory) -> Timetable | None:
    """Return the times of the job's schedule; None if it has none that this host can read."""
    if history.schedule and history.plan:
        # For "day", the plan has the zone's offsets from UTC, not its name. `timetable_of` uses this host's zone where
        # the schedule needs one and names none.
        zone = None if history.schedule == "day" else history.plan.zone
        with suppress(ConfigError):
            if zone is None:
                return timetable_of(history.schedule)
            # This raises if the zone is unknown here.
            zone_named(zone)
            return (timetable := parse_schedule(history.schedule)) and replace(timetable, zone=zone)
    return None


def has_missed_shared_time(history: JobHistory, table: Timetable, now: float) -> bool:
    """Return whether the job has missed a time that both its stored schedule and `table` plan."""
    stored = stored_timetable(history)
    if stored is None or now < (history.next_at() or 0.0):
        return False
    moment = now
    # The stored schedule's first planned time after the one that the job has reached.
    first_missed = first_missed_time(stored, history)
    # Step back from `now`, each time to the earlier of the two schedules' last times, until they are the same.
    for _ in range(_MAX_COMPARED_TIMES):
        # `planned_times_around` returns the last planned time up to a moment, and the first after it.
        moment, later = sorted(
            (stored.planned_times_around(moment)[0], table.planned_times_around(moment)[0])
        )
        if moment < first_missed or moment == later:
            return moment >= first_missed
    return False


def with_changed_schedule(
    history: JobHistory, last: Slot, upcoming: Slot, earlier: Slot | None = None
) -> tuple[JobHistory, str | None]:
    """
    Return the job's history with a new schedule, and the name of a slot to mark as done, or None.

    `last` and `upcoming` are the slots of the new schedule's last and next planned time. The new times count
    from now, so the change starts no run. If the former schedule has already done the next slot, under the
    same name or for the same moment, the job's next run is the one after that.

    `earlier` is the slot before `last`, if the job has missed a time that both schedules plan. The times then
    count from that slot, so that each host catches up `last`, as it would without the change.

    Until its first run, the job is overdue no earlier than under the former schedule: a deployment that fails
    may leave only the old hosts, which are idle, and take the job back at their next planned time.
    """

    def is_done(slot: Slot) -> bool:
        done_runs = (run for run in history.counted_attempts() if run.state is SlotState.DONE)
        return any(run.slot == slot.name or run.asked == slot.asked for run in done_runs)

    slot = upcoming if is_done(upcoming) else last
    if earlier is not None and not is_done(slot):
        slot = earlier
    assert slot.plan is not None, "a timer has a schedule"
    overdue_at = max(slot.plan.overdue_at, history.overdue_at() or 0.0)
    # `is_fixed` says that the schedule was changed on purpose.
    plan = replace(slot.plan, overdue_at=overdue_at, is_fixed=True)
    # The caller has the job's lock, so an attempt that is still recorded as running has died.
    new_history = replace(history.with_running_as_died(), schedule=slot.schedule, plan=plan)
    return new_history, slot.name if is_done(slot) else None


def unfinished_attempt(history: JobHistory, now: float) -> JobAttempt | None:
    """Return the last attempt at the job's current slot if it has failed or died, so that it may need a retry."""
    # The attempt that decides the job's state is the last of `counted_attempts`.
    last = next(reversed(history.with_running_as_died().counted_attempts()), None)
    # The slot is current until the job's next run is expected.
    is_current = now < (history.next_at() or 0.0)
    return last if last and is_current and last.state in (SlotState.FAILED, SlotState.DIED) else None
