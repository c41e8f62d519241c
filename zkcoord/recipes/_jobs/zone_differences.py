"""
Runs each time of a schedule once on hosts that read one time zone differently. No I/O.

A *job* is work that only one of several hosts should do each time. A *slot* is the run of a job at one planned time,
its `due`. Its `asked` is when this host started the job. The job's stored *plan* names the newest slot that any host
has reached, and its *history* has the last few runs. A *forced* start repeats a slot on purpose. A plan has the `due`
and `asked` of its slot, and in `next_at` the time of the next run. ``slot.plan`` is the plan that the job would have
once it has reached that slot. A *timetable* is a parsed schedule, which gives the planned times in a zone, or at a
fixed `offset_s` from UTC.

A zone's name has several *readings*, that is, offsets from UTC, if /etc/localtime is mounted, which in most
images replaces the file of Etc/UTC, or if the hosts' tzdata differ. To refuse such a host could stop a whole
fleet. So the job's plan has the offset from UTC of the host that made it. The host whose clock is ahead
reaches each time first, and the others find it taken.

If the next run of that plan is missed, the next host to start takes over, even with a time that has run: else an hourly
job would stand still for as many hours as the readings differ. When the host that is ahead returns, the others still
run the times between the two clocks, as far as the job's short history shows that they were left out.

A slot is named by its moment, and a name runs once. So the readings give one time on the wall clock two
names, and `equivalent_slot` must give a start the name under which the plan's host runs that time. That
host's clock is `ahead_s` ahead of ours, which may be negative, so our time fell there on the moment
``slot.due - ahead_s``. The first case that applies decides:

1. The plan's run has not begun, ours has, or the readings agree: there is nothing to translate.
2. The plan's next run is due, and nobody has begun it, or the plan would be newer. We take over under our own name.
3. Both readings plan our moment. They give it the same name.
4. The moment ``slot.due - ahead_s`` lies between the oldest run of the history and the plan, and the start
   is not forced. We take that moment's name, so its record decides: the time is done, or it was left out and
   runs now, once for all hosts. The plan stays, since this run is older.
5. The plan's host has reached our time, or the start is forced. The plan's slot replaces ours. That slot has
   begun, so no run is added, and a forced start repeats the newest run.
6. We are the first to reach this time. It runs under our name, and the plan gets our offset.

So a time can run twice only by case 2, and be left out by case 5 only if it is older than the history.
"""

from contextlib import suppress
from dataclasses import replace

from zkcoord import ConfigError
from zkcoord.recipes._jobs.slots import JobHistory, SchedulePlan, Slot
from zkcoord.recipes._jobs.timetable import MAX_EARLY_START_S, Timetable, parse_schedule
from zkcoord.recipes._jobs.zones import is_mounted_as, is_same_zone, offset_at

#: Time zones differ by at most this many seconds. A plan that is further ahead comes from a wrong clock.
_MAX_ZONE_DIFFERENCE_S = 26 * 3_600.0


def equivalent_slot(slot: Slot, history: JobHistory) -> Slot | None:
    """
    Return the slot to use in place of `slot`, if a host with another reading has reached its time first.

    Return None if `slot` keeps its own name. The cases are those at the top of this file. A job asks this when it is
    started, and again before it begins the run, since another host may have changed the plan meanwhile.
    """
    plan = history.plan
    begun_slot_names = {run.slot for run in history.runs}
    if (
        plan is None
        or plan.slot not in begun_slot_names
        or slot.name in begun_slot_names
        or plan.due > slot.asked + _MAX_ZONE_DIFFERENCE_S
    ):
        return None  # case 1, or a plan from a wrong clock
    if (other_reading := _other_reading(slot, history)) is None:
        return None  # case 1
    other_timetable, ahead_s = other_reading
    # A start may come up to `MAX_EARLY_START_S` before its time. So a start that is late for its own slot by more than
    # that may be an early one for the plan's next run. `meant_for` is the latest time that the start may be meant for.
    meant_for = slot.asked + MAX_EARLY_START_S if slot.asked > slot.due + MAX_EARLY_START_S else slot.due
    if meant_for >= plan.next_at:
        return None  # case 2
    if _is_planned(other_timetable, slot.due):
        return None  # case 3: a moment that both readings plan is one slot
    due_there = slot.due - ahead_s
    # The plan's host has reached our time if its slot is not before ours on the wall clock. It also has if it asked for
    # its slot after our moment, or so shortly before it that this was an early start.
    is_reached = slot.due <= max(plan.due + ahead_s, plan.asked + MAX_EARLY_START_S)
    if (
        min(run.asked for run in history.runs) < due_there < plan.due
        and not slot.is_forced
        and _is_planned(other_timetable, due_there)
    ):
        # Case 4: the record under the other host's name decides. Here and in case 5, `due` is no longer the time for
        # which this start was planned, so `is_exact` is False.
        return replace(
            slot, name=other_timetable.slot_name(due_there), due=due_there, plan=plan, is_exact=False
        )
    if is_reached or slot.is_forced:
        return replace(slot, name=plan.slot, due=plan.due, plan=plan, is_exact=False)  # case 5
    return None  # case 6


def plan_of_run(slot: Slot, history: JobHistory) -> SchedulePlan | None:
    """
    Return the plan to store with a run of a slot. That is the slot's own plan, with two corrections:

    - A moment that both readings plan counts for the clock that is ahead, whichever host runs it. So if the stored
      plan's host is ahead, the new plan keeps its offset, and expects the next run by its reading. Otherwise the host
      that is behind would add the end of its own window to a schedule such as "*/10 8-18 * * *".
    - The stored name of the zone stays if other hosts would misread ours.
    """
    plan = slot.plan
    if plan is None or history.plan is None or plan.slot != slot.name:
        return plan  # it may be the job's own plan, which `equivalent_slot` has kept
    other_timetable, ahead_s = _other_reading(slot, history) or (None, 0.0)
    if other_timetable is not None and ahead_s > 0:
        last, following = other_timetable.planned_times_around(slot.due)
        if last == slot.due:
            # `gap_s` is the time from `due` to our next slot. `overdue_at`, when the next run counts as missed, moves
            # with that run.
            shift_s = following - (slot.due + slot.gap_s)
            next_at = plan.next_at + shift_s
            overdue_at = plan.overdue_at + shift_s
            plan = replace(plan, next_at=next_at, overdue_at=overdue_at, offset_s=other_timetable.offset_s)
    # Our zone has a name of UTC, but a mount has given it the offsets of the stored zone. Hosts without the mount would
    # take our name for UTC.
    if is_mounted_as(history.plan.zone, plan.zone):
        plan = replace(plan, zone=history.plan.zone)
    return plan


def _other_reading(slot: Slot, history: JobHistory) -> tuple[Timetable, float] | None:
    """
    Return the schedule as the host of the job's plan reads it, and by how many seconds that host's clock is ahead.

    Return None if the readings agree, cannot be compared, or make no difference to the slot's name. They can be
    compared only if both plans name the same zone, and both offsets are known. An old plan has none stored; its offset
    is then inferred from its `due`, which works only if it was made by the same schedule.
    """
    own_plan = slot.plan
    plan = history.plan
    if not (own_plan and plan and own_plan.offset_s is not None and is_same_zone(own_plan.zone, plan.zone)):
        return None
    timetable = parse_schedule(slot.schedule or "")
    # `parse_schedule` returns None for a slot that has no schedule. Slots that are named by their date have the same
    # names in all zones.
    if timetable is None or timetable.is_named_by_date or plan.slot == slot.name:
        return None
    timetable = replace(timetable, zone=own_plan.zone)
    with suppress(ConfigError):  # A wrong clock has left a time outside the schedule's years.
        own_offset_s = offset_at(own_plan.zone, plan.due)
        other_offset_s = plan.offset_s
        if other_offset_s is None and slot.schedule == history.schedule:
            other_offset_s = _likely_offset(timetable, plan, own_offset_s)
        if other_offset_s is not None and other_offset_s != own_offset_s:
            return replace(timetable, offset_s=other_offset_s), other_offset_s - own_offset_s
    return None


def _likely_offset(timetable: Timetable, plan: SchedulePlan, own_offset_s: float) -> float | None:
    """
    Return the likely offset from UTC of a plan that a release before 2.0 has stored without one.

    That is an offset under which the plan's `due` is a planned time of the schedule; None if none is found.
    """
    last, following = timetable.planned_times_around(plan.due)
    if last == plan.due:
        return own_offset_s
    # Try two offsets. The first is that of the plan's zone by its file, since those releases read Etc/UTC from its
    # file, even in CRON_TZ. The second moves our nearest planned time onto the plan's `due`.
    nearest = min(last, following, key=lambda time: abs(time - plan.due))
    for offset_s in (offset_at(plan.zone, plan.due), own_offset_s + nearest - plan.due):
        if abs(offset_s) < 86_400 and _is_planned(replace(timetable, offset_s=offset_s), plan.due):
            return offset_s
    return None


def _is_planned(timetable: Timetable, moment: float) -> bool:
    """Return whether `moment` is exactly one of the planned times."""
    # `planned_times_around` returns the last planned time up to a moment, and the first after it.
    return timetable.planned_times_around(moment)[0] == moment
