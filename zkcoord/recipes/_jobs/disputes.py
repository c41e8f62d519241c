"""
The rules by which timers with different schedules for one job agree on one of them. No I/O and no clock.

A *job* is work that only one of several hosts should do each time. A *timer* is `Scheduler` or ``zkcoord cron`` on one
host. A *slot* is the run that belongs to one planned time, and its `asked` is that time. A *gap* is the time between
two planned times, and to *catch up* a slot is to run it late. A `JobHistory` is the content of the job's *record* in
the store: its schedule, its last attempts, and its *plan*. The plan says which slot the job has reached, when its next
run is *expected*, and when that run is *overdue*, so that monitoring reports it as missing.

The job's record has one schedule, and only hosts with that schedule run the job. A timer with a conflicting schedule, a
*rival*, may replace it once those hosts are gone. Idle timers send no requests, so a rival cannot simply ask them:

1. A timer that has just started assumes a deployment, and replaces a schedule for which no host sends heartbeats.
2. That opens a *dispute*, in which the replaced schedule is the rival. While it lasts, the hosts with the stored
   schedule write *heartbeats* to the dispute's record, and rivals *poll* both records. A rival replaces the schedule
   only after the heartbeats have stopped. So neither an old host that restarts during a deployment nor a host with
   another time zone takes the job back.
3. The dispute ends an hour after the rival's next planned time. A rival that is still running has woken up and noticed
   the change by then, and prolongs the dispute.
4. A running timer may find a schedule without heartbeats: an operator has set it, or its hosts send none, as with
   ``zkcoord run``. The timer replaces that schedule only after the job has missed a run.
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

        The record has room for one rival, but must serve all. So it keeps the latest planned time and the shortest
        interval of heartbeats, and no rival shortens the dispute. If neither changes, the stored rival stays, so that
        several rivals do not keep overwriting each other. The exception is a stored rival that has since become the
        `holder`, and so is no rival any more.
        """
        beat_s = min(self.rival_beat_s, heartbeat_interval_s(gap_s))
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

    The timer keeps this object from the poll that finds the conflict until the job has the timer's schedule. It calls
    `may_replace` at each poll, and `should_catch_up` at the end. `is_starting` says that the conflict was there at the
    timer's very first poll, which suggests a deployment.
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

        After True, the timer tries to store `own_schedule` in place of `stored`. After False, it polls again.
        `expected` is when the job's next run is expected, and when that run is overdue; None if that is unknown, which
        counts as long ago. There are three cases:

        - The last heartbeat was for the stored schedule. Its hosts are gone after `MAX_MISSED_HEARTBEATS` intervals of
          silence.
        - It has no heartbeats, and this timer is part of a deployment: True at once. It is not if it has seen such a
          heartbeat before. Nor is it if the dispute already has its schedule as the rival: it is then an old host that
          has restarted.
        - Otherwise, only a missed run shows that the hosts are gone. The timer waits until halfway between the two
          times, which gives those hosts time to start, and itself time to act before the run is overdue.
        """
        next_at, overdue_at = expected or (0.0, 0.0)
        self.stored_schedule = stored
        self._expected_at = next_at
        if dispute.holder == stored:
            self._is_starting = False
            return self._update_silence_s(dispute, now) >= MAX_MISSED_HEARTBEATS * dispute.beat_s
        self._last_heartbeat_at = 0.0
        if dispute.rival == own_schedule and not dispute.is_expired(now):
            self._is_starting = False
        return self._is_starting or now > (next_at + overdue_at) / 2

    def _update_silence_s(self, dispute: Dispute, now: float) -> float:
        """
        Update and return the seconds for which the hosts with the stored schedule have sent no heartbeat.

        The first poll has only the heartbeat's own time to go by. Later polls avoid comparing the clocks of two hosts:
        they reset the silence if that time has changed, and otherwise add the time since the last poll. They add at
        most one interval, since an outage or a suspend between two polls does not show that those hosts are gone.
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

        It is caught up only before the `following` planned time, and in two cases:

        - Those hosts were already gone at `planned`, and this timer had only not noticed yet: their last heartbeat was
          before it, and no more time has passed since than it takes to notice a silence.
        - They have left before their own run, which was expected before `following`, and the job's last attempt was
          more than half a gap before `planned`. Without a catch-up, neither schedule would have a run in this gap.
        """
        if not planned <= now < following:
            return False
        gap_s = following - planned
        time_to_notice_silence_s = (MAX_MISSED_HEARTBEATS + 1) * heartbeat_interval_s(gap_s)
        if self._last_heartbeat_at < planned and now - planned <= time_to_notice_silence_s:
            return True
        # `counted_attempts` leaves out trials: attempts at slots whose names do not fit the schedule, such as ``v42``.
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
    """
    Return whether the job has missed a time that both its stored schedule and `table` plan.

    The timer asks this when it replaces the stored schedule by `table`. Such a run is owed under either schedule, so
    the change must not drop it. False also if the search gives up after `_MAX_COMPARED_TIMES` steps.
    """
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

    The new plan says that the job has reached one of three slots of the new schedule. Hosts run only later slots:

    - Usually `last`, the slot of the last planned time, so that the change itself starts no run.
    - `upcoming`, the next slot, if the former schedule has already done it, under the same name or for the same moment.
      So it does not run twice.
    - `earlier`, the slot before `last`, unless `last` or `upcoming` is done. The caller passes it if the job has missed
      a time that both schedules plan. The hosts then catch up `last`, as they would without the change.

    If the chosen slot is done, its name is returned, so that the caller also stores that in the slot's own record.

    Until its first run, the job is overdue no earlier than under the former schedule: a deployment that fails may leave
    only the old hosts, which are idle, and take the job back at their next planned time.
    """

    def is_done(slot: Slot) -> bool:
        done_runs = (run for run in history.counted_attempts() if run.state is SlotState.DONE)
        return any(run.slot == slot.name or run.asked == slot.asked for run in done_runs)

    slot = upcoming if is_done(upcoming) else last
    if earlier is not None and not is_done(slot):
        slot = earlier
    assert slot.plan is not None, "a timer has a schedule"
    overdue_at = max(slot.plan.overdue_at, history.overdue_at() or 0.0)
    plan = replace(slot.plan, overdue_at=overdue_at)
    # The caller has the job's lock, so an attempt that is still recorded as running has died.
    new_history = replace(history.with_running_as_died(), schedule=slot.schedule, plan=plan)
    return new_history, slot.name if is_done(slot) else None


def unfinished_attempt(history: JobHistory, now: float) -> JobAttempt | None:
    """
    Return the last attempt at the job's current slot if it has failed or died; else None.

    The timer asks this after it has replaced the schedule, to retry that slot in place of the hosts that are gone.
    """
    # The attempt that decides the job's state is the last of `counted_attempts`.
    last = next(reversed(history.with_running_as_died().counted_attempts()), None)
    # The slot is current until the job's next run is expected.
    is_current = now < (history.next_at() or 0.0)
    return last if last and is_current and last.state in (SlotState.FAILED, SlotState.DIED) else None
