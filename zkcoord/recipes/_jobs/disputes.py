"""
The rules by which timers with different schedules for one job agree on one of them. No I/O and no clock.

The job's record has one schedule, and only hosts with that schedule run the job. A timer with another one, a *rival*,
may replace it once those hosts are gone. Idle timers send no requests, so a rival cannot simply ask:

1. A timer that has just started assumes a deployment, and replaces a schedule for which no host sends heartbeats.
2. That opens a *dispute*. While it lasts, the hosts with the stored schedule send heartbeats, and rivals poll them. A
   rival replaces the schedule only after the heartbeats have stopped. So neither an old host that restarts during a
   deployment nor a host with another time zone takes the job back.
3. The dispute ends an hour after the rival's next planned time. A rival that is still running has noticed the change
   by then, and prolongs the dispute.
4. A running timer may find a schedule without heartbeats: an operator has set it, or its hosts send none, as those of
   0.3.0 and ``zkcoord run``. The timer replaces that schedule only after it has missed a run.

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

#: The last segment of the record's path. As with the pauses, no slot has this name, and each release leaves it alone.
RECORD_NAME = f"{SLOT_PREFIX}%dispute"

#: The hosts of a schedule are gone once they have missed so many heartbeats.
MISSED_BEATS = 3

#: Limits of the seconds between two heartbeats. Silence must be noticed before a run is overdue, after two minutes.
_SHORTEST_BEAT_S = 1.0
LONGEST_BEAT_S = 25.0

#: A dispute outlasts the rival's next planned time by this many seconds, which covers a slow deployment.
_LINGER_S = 3_600.0

#: How many planned times are compared in the search for one that two schedules share.
_MOST_STEPS = 100


def heartbeat_interval_s(gap_s: float) -> float:
    """Return the seconds between two heartbeats for a schedule whose runs are `gap_s` apart."""
    return min(LONGEST_BEAT_S, max(_SHORTEST_BEAT_S, gap_s / MISSED_BEATS))


@dataclass(frozen=True, slots=True)
class Dispute:
    """The record of a dispute. Schedules are as `schedule_text` gives them, and times in seconds since 1970."""

    holder: str = ""  # the schedule whose hosts have sent the last heartbeat
    beat_at: float = 0.0
    beat_s: float = LONGEST_BEAT_S  # the seconds until the next heartbeat
    rival: str = ""
    rival_at: float = 0.0  # the next planned time of the rival
    rival_beat_s: float = LONGEST_BEAT_S  # the seconds between the heartbeats of the rival schedule

    def is_expired(self, now: float) -> bool:
        return now > self.rival_at + _LINGER_S

    def with_heartbeat(self, holder: str, gap_s: float, now: float) -> Dispute:
        return replace(
            self, holder=holder, beat_at=now, beat_s=min(self.rival_beat_s, heartbeat_interval_s(gap_s))
        )

    def with_conflicting_schedule(self, rival: str, next_at: float, gap_s: float) -> Dispute:
        """Note a rival. Several rivals do not overwrite each other in turn, and none shortens the dispute."""
        beat_s = min(self.rival_beat_s, heartbeat_interval_s(gap_s))
        if next_at <= self.rival_at and beat_s == self.rival_beat_s and self.rival != self.holder:
            return self
        return replace(self, rival=rival, rival_at=max(next_at, self.rival_at), rival_beat_s=beat_s)

    def fields(self) -> dict[str, Any]:
        """Return the fields to store as JSON. ``outcome`` tells commands that this record is no job."""
        return {"outcome": "disputed", **asdict(self)}


def dispute_of(fields: dict[str, Any] | None) -> Dispute:
    """Return a dispute from its `Dispute.fields`. Without readable ones, it is one that is long over."""
    dispute = Dispute(**{name: value for name, value in (fields or {}).items() if name in Dispute.__slots__})
    beats: tuple[Any, ...] = dispute.beat_s, dispute.rival_beat_s
    if not all(isinstance(number, int | float) for number in (dispute.beat_at, dispute.rival_at, *beats)):
        return Dispute()
    return dispute if _SHORTEST_BEAT_S <= min(beats) <= max(beats) <= LONGEST_BEAT_S else Dispute()


class ConflictingSchedule:
    """What one timer has seen of a schedule that is not its own."""

    def __init__(self, *, is_starting: bool) -> None:
        self.stored_schedule = ""  # the job's schedule at the last poll
        self._is_starting = is_starting
        self._beat_at = 0.0  # the time of the last heartbeat that this timer has seen
        self._polled_at = 0.0
        self._silent_s = 0.0
        self._expected_at = 0.0  # when the stored schedule has its next run

    def may_replace(
        self, own: str, stored: str, dispute: Dispute, expected: tuple[float, float] | None, now: float
    ) -> bool:
        """
        Take note of a poll, and return whether the hosts with the stored schedule count as gone.

        `expected` is when the job's next run is expected, and when that run is overdue.
        """
        next_at, overdue_at = expected or (0.0, 0.0)
        self.stored_schedule = stored
        self._expected_at = next_at
        if dispute.holder == stored:
            self._is_starting = False
            return self._silence_s(dispute, now) >= MISSED_BEATS * dispute.beat_s
        self._beat_at = 0.0
        if dispute.rival == own and not dispute.is_expired(now):  # This is a restart, not a deployment.
            self._is_starting = False
        return self._is_starting or now > (next_at + overdue_at) / 2

    def _silence_s(self, dispute: Dispute, now: float) -> float:
        """Only the first poll compares the clocks of two hosts. An outage or a suspend counts as one missed beat."""
        if not self._beat_at:
            self._silent_s = max(0.0, now - dispute.beat_at)
        elif dispute.beat_at != self._beat_at:
            self._silent_s = 0.0
        else:
            self._silent_s += min(dispute.beat_s, abs(now - self._polled_at))
        self._beat_at = dispute.beat_at
        self._polled_at = now
        return self._silent_s

    def should_catch_up(self, planned: float, following: float, history: JobHistory, now: float) -> bool:
        """
        Return whether to catch up a planned time that this timer has left to the hosts with the former schedule.

        Either those hosts were already gone at that time. Or they left before their own run of the same period, so
        that the period would have no run at all.
        """
        if not planned <= now < following:
            return False
        if self._beat_at < planned and now - planned <= (MISSED_BEATS + 1) * heartbeat_interval_s(
            following - planned
        ):
            return True
        last_at = max((run.asked for run in history.counted_attempts()), default=0.0)
        return self._expected_at < following and last_at < planned - (following - planned) / 2


def stored_timetable(history: JobHistory) -> Timetable | None:
    """Return the times of the job's schedule; None if it has none that this host can read."""
    if history.schedule and history.plan:
        zone = None if history.schedule == "day" else history.plan.zone
        with suppress(ConfigError):
            if zone is None:
                return timetable_of(history.schedule)
            zone_named(zone)
            return (table := parse_schedule(history.schedule)) and replace(table, zone=zone)
    return None


def has_missed_shared_time(history: JobHistory, table: Timetable, now: float) -> bool:
    """Return whether the job has missed a time that both its stored schedule and `table` plan."""
    stored = stored_timetable(history)
    if stored is None or now < (history.next_at() or 0.0):
        return False
    moment = now
    first = first_missed_time(stored, history)
    for _ in range(_MOST_STEPS):
        moment, later = sorted(
            (stored.planned_times_around(moment)[0], table.planned_times_around(moment)[0])
        )
        if moment < first or moment == later:
            return moment >= first
    return False


def with_changed_schedule(
    history: JobHistory, last: Slot, upcoming: Slot, before: Slot | None = None
) -> tuple[JobHistory, str | None]:
    """
    Return a job with the schedule of two slots, the last planned one and the next, and the name of one that is done.

    The new times count from now, so the change starts no run. If the former schedule has already done the next slot,
    under the same name or for the same moment, the job's next run is the one after that.

    `before` is the slot before `last`, if the job has missed a time that both schedules plan. The times then count from
    that slot, so that each host catches up `last`, as it would without the change.

    Until its first run, the job is overdue no earlier than under the former schedule: a deployment that fails may
    leave only the old hosts, which are idle, and take the job back at their next planned time.
    """

    def is_done(slot: Slot) -> bool:
        done = (run for run in history.counted_attempts() if run.state is SlotState.DONE)
        return any(run.slot == slot.name or run.asked == slot.asked for run in done)

    slot = upcoming if is_done(upcoming) else last
    if before is not None and not is_done(slot):
        slot = before
    assert slot.plan is not None, "a timer has a schedule"
    overdue_at = max(slot.plan.overdue_at, history.overdue_at() or 0.0)
    plan = replace(slot.plan, overdue_at=overdue_at, is_fixed=True)
    after = replace(history.with_running_as_died(), schedule=slot.schedule, plan=plan)
    return after, slot.name if is_done(slot) else None


def unfinished_attempt(history: JobHistory, now: float) -> JobAttempt | None:
    """Return the last attempt at the job's current slot if it has failed or died, so that it may need a retry."""
    last = next(reversed(history.with_running_as_died().counted_attempts()), None)
    is_current = now < (history.next_at() or 0.0)
    return last if last and is_current and last.state in (SlotState.FAILED, SlotState.DIED) else None
