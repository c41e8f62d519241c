"""
Which named slots a job keeps, and when it searches for those that it may forget. No I/O.

A *job* is work that several hosts are ready to do. A *slot* is one occasion on which it runs once, and has a record
that says so. Either a schedule names the slot by its time, or the caller gives a name, such as that of a migration:
that is a *named slot*. To *forget* a slot is to delete its record, after which it can run again.

By default, a job keeps its newest `KEPT_NAMES` named slots, and all that are younger than `REMEMBER_S`. Only
a *sweep*, which lists the slots and reads a limited number of them, can find out which those are. So the
job's record says when the next sweep can find something, as `JobHistory.sweep`: (runs to wait, earliest
time). Other runs of a named slot neither list nor read old slots.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from zkcoord.recipes._jobs.slots import JobHistory, Slot


class _DefaultSeconds(float):
    """
    The class of `REMEMBER_S`, by which the default is told from the same number given by the caller.

    Only with the default are the newest `KEPT_NAMES` named slots kept for longer than that time.
    """


#: Seconds until a slot is forgotten, unless the caller says otherwise.
REMEMBER_S: float = _DefaultSeconds(30 * 86_400.0)

#: By default, this many of a job's newest named slots are kept, however old they are.
KEPT_NAMES = 1_000

#: A sweep reads this many slots in one request, and deletes at most this many.
SWEEP_BATCH_SIZE = 250

#: The minimum and maximum number of runs from one sweep to the next, for a job that has `KEPT_NAMES` named slots.
MIN_RUNS_BETWEEN_SWEEPS = 16
_MAX_RUNS_BETWEEN_SWEEPS = SWEEP_BATCH_SIZE // 2

#: The names that schedules give to their slots.
_SCHEDULED_SLOT_NAME = re.compile(r"\d{4}-(W\d\d|\d\d(-\d\d(T[\d:]+Z)?)?)")

#: A date without a year that is older than this has come round again.
_LAST_YEAR_S = 270 * 86_400.0

_MONTH = "jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(tember)?|oct(ober)?|(nov|dec)(ember)?"
#: A quarter, a week of the year, or the name of a month.
_PART_OF_YEAR = rf"(?<![a-z])(q[1-4]|(w|week)[\W_]?\d\d?|{_MONTH})(?![a-z\d])"

#: Such as "12-01", "W07", "Q1", "Jan 15" and "invoices-may".
_DATE_WITHOUT_YEAR = re.compile(rf"\d\d-\d\d|(\d\d?[\W_]|\D*){_PART_OF_YEAR}([\W_]\d\d?)?", re.IGNORECASE)


def has_form_of_schedule(name: str) -> bool:
    """Return whether a schedule could have named this slot."""
    return _SCHEDULED_SLOT_NAME.fullmatch(name) is not None


def is_named_slot(name: str, fields: dict[str, Any], slot: Slot, history: JobHistory) -> bool:
    """
    Return whether the record with `name` and `fields` is that of a named slot. `slot` is what the job runs now.

    Records of 1.5.4 have no field that says so. A record without it belongs to a schedule only if the job has
    a schedule, and the name has such a form.
    """
    return bool(fields.get("named")) or not (
        (slot.schedule or history.schedule) and has_form_of_schedule(name)
    )


def is_sweep_due(history: JobHistory, now: float) -> bool:
    """Return whether a sweep may find enough to delete."""
    runs_left, earliest_at = history.sweep or (0, 0.0)
    # An earliest time that is too far ahead is ignored: a wrong clock must not end all sweeps.
    return runs_left <= 0 and not now < earliest_at <= now + 2 * REMEMBER_S


def sweep_after_run(sweep: tuple[int, float] | None) -> tuple[int, float] | None:
    """Return `JobHistory.sweep` after one more run: one run less to wait, and the same earliest time."""
    if sweep is None:
        return None
    runs_left, earliest_at = sweep
    return max(0, runs_left - 1), earliest_at


def plan_sweep(changed: Mapping[str, float], count: int, now: float) -> tuple[list[str], tuple[int, float]]:
    """
    Return the paths of the named slots that may be forgotten, and the next sweep as (runs to wait, earliest time).

    `changed` has the time of the last change, by path, of some or all of the job's named slots. If `KEPT_NAMES` of
    these are newer than a slot, that slot is not among the newest of all. `count` is the number of all the job's slots.
    """
    times = sorted(changed.values())
    # A slot may be forgotten only if it is older than both the newest `KEPT_NAMES` slots and `REMEMBER_S`.
    cutoff = min(times[-KEPT_NAMES], now - REMEMBER_S) if len(times) > KEPT_NAMES else 0.0
    old_paths = [path for path, changed_at in changed.items() if changed_at < cutoff]
    # How many slots beyond `KEPT_NAMES` remain after the old ones are deleted; negative if there are fewer.
    surplus = count - len(old_paths) - KEPT_NAMES
    kept_times = times[len(old_paths) :]
    # Wait until the job can have more slots than it keeps, and until enough of the oldest have expired.
    runs_until_full = max(0, -surplus)
    # The larger the surplus, the more runs lie between two sweeps, within the two limits.
    runs_between_sweeps = min(
        _MAX_RUNS_BETWEEN_SWEEPS, max(MIN_RUNS_BETWEEN_SWEEPS, surplus // MIN_RUNS_BETWEEN_SWEEPS)
    )
    # The next sweep is not before `MIN_RUNS_BETWEEN_SWEEPS` of the kept slots, or all of them, have expired.
    oldest_times = kept_times[:MIN_RUNS_BETWEEN_SWEEPS]
    earliest_at = oldest_times[-1] + REMEMBER_S if oldest_times else 0.0
    return old_paths, (runs_until_full + runs_between_sweeps, earliest_at)


def is_of_last_year(slot: Slot, ended: float, history: JobHistory) -> bool:
    """Return whether a slot's name is a date without a year, which has come round again since the time `ended`."""
    # `asked` is the time at which a host asked to run the slot: here, the present.
    if slot.schedule is not None or slot.asked < ended + _LAST_YEAR_S:
        return False
    if _DATE_WITHOUT_YEAR.fullmatch(slot.name):
        return True
    # "07" or "may-report" can be a migration. It is a date if the job's other names are, too. So take up to three other
    # names from the end of the job's history, each with its time, and require at least two.
    recent_slots = [*{run.slot: run.asked for run in history.runs if run.slot != slot.name}.items()][-3:]
    return len(recent_slots) > 1 and all(
        _may_be_date(*name_and_time) for name_and_time in [(slot.name, slot.asked), *recent_slots]
    )


def _may_be_date(name: str, moment: float) -> bool:
    """
    Return whether `name` has no year, and may be the date of `moment`.

    That is so if its digits are the month, the week, the day of the year, or the month and day in either order, of that
    time, give or take a day. It is also so if it names any month, week or quarter.
    """
    if re.search(r"20\d\d", name):
        return False
    days = [datetime.fromtimestamp(moment + day * 86_400, UTC) for day in (-1, 0, 1)]
    numbers = {f"{day:{form}}" for day in days for form in ("%m", "%V", "%U", "%W", "%j", "%m%d", "%d%m")}
    return re.sub(r"\D", "", name) in numbers or re.search(_PART_OF_YEAR, name, re.IGNORECASE) is not None
