"""
Which names a job keeps, and when it looks for those that it may forget. No I/O.

By default, a job keeps its newest `KEPT_NAMES` names, and all that are younger than `REMEMBER_S`. Only a *sweep*, which
lists the slots and reads a limited number of them, can tell which those are. So the job's record says when the next one
can find something, and other runs of a name neither list nor read old slots.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from zkcoord.recipes._jobs.slots import JobHistory, Slot


class _DefaultSeconds(float):
    """Can be told from the same number given by the caller, which keeps no name for longer."""


#: Seconds until a slot is forgotten, unless the caller says otherwise.
REMEMBER_S: float = _DefaultSeconds(30 * 86_400.0)

KEPT_NAMES = 1_000

#: A sweep reads so many slots in one request, and deletes at most so many.
SWEEP_BATCH_SIZE = 250

#: Least and most runs from one sweep to the next.
MIN_RUNS_BETWEEN_SWEEPS = 16
_LATEST = SWEEP_BATCH_SIZE // 2

#: The names that schedules give to their slots.
_OF_SCHEDULE = re.compile(r"\d{4}-(W\d\d|\d\d(-\d\d(T[\d:]+Z)?)?)")

#: A date without a year that is older than this has come round again.
_LAST_YEAR_S = 270 * 86_400.0

_MONTH = "jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(tember)?|oct(ober)?|(nov|dec)(ember)?"
_SEASON = rf"(?<![a-z])(q[1-4]|(w|week)[\W_]?\d\d?|{_MONTH})(?![a-z\d])"

#: Such as "12-01", "W07", "Q1", "Jan 15" and "invoices-may".
_YEARLESS = re.compile(rf"\d\d-\d\d|(\d\d?[\W_]|\D*){_SEASON}([\W_]\d\d?)?", re.IGNORECASE)


def has_form_of_schedule(name: str) -> bool:
    """Return whether a schedule could have named this slot."""
    return _OF_SCHEDULE.fullmatch(name) is not None


def is_named_slot(name: str, fields: dict[str, Any], slot: Slot, history: JobHistory) -> bool:
    """Return whether a record of the job that runs `slot` is that of a name. Records of 1.5.4 do not say so."""
    return bool(fields.get("named")) or not (
        (slot.schedule or history.schedule) and has_form_of_schedule(name)
    )


def is_sweep_due(history: JobHistory, now: float) -> bool:
    """Return whether a sweep may find enough to delete."""
    runs, at = history.sweep or (0, 0.0)
    return runs <= 0 and not now < at <= now + 2 * REMEMBER_S  # A wrong clock must not end all sweeps.


def sweep_after_run(sweep: tuple[int, float] | None) -> tuple[int, float] | None:
    """Return `JobHistory.sweep` after one more run."""
    return sweep and (max(0, sweep[0] - 1), sweep[1])


def plan_sweep(changed: Mapping[str, float], count: int, now: float) -> tuple[list[str], tuple[int, float]]:
    """
    Return the names that may be forgotten, and `JobHistory.sweep` after that.

    `changed` has the times of some or all of the job's `count` names. If enough of these are newer than a name, it is
    not among the newest of all.
    """
    times = sorted(changed.values())
    limit = min(times[-KEPT_NAMES], now - REMEMBER_S) if len(times) > KEPT_NAMES else 0.0
    old = [path for path, at in changed.items() if at < limit]
    surplus = count - len(old) - KEPT_NAMES
    left = times[len(old) :]
    runs = max(0, -surplus) + min(_LATEST, max(MIN_RUNS_BETWEEN_SWEEPS, surplus // MIN_RUNS_BETWEEN_SWEEPS))
    return old, (runs, left[:MIN_RUNS_BETWEEN_SWEEPS][-1] + REMEMBER_S if left else 0.0)


def is_of_last_year(slot: Slot, ended: float, history: JobHistory) -> bool:
    """Return whether a name is a date without a year, which has come round again since its slot has ended."""
    if slot.schedule is not None or slot.asked < ended + _LAST_YEAR_S:
        return False
    if _YEARLESS.fullmatch(slot.name):
        return True
    # "07" or "may-report" can be a migration. It is a date if the job's other names are, too.
    others = [*{run.slot: run.asked for run in history.runs if run.slot != slot.name}.items()][-3:]
    return len(others) > 1 and all(_may_be_date(*one) for one in [(slot.name, slot.asked), *others])


def _may_be_date(name: str, moment: float) -> bool:
    if re.search(r"20\d\d", name):
        return False
    days = [datetime.fromtimestamp(moment + day * 86_400, UTC) for day in (-1, 0, 1)]
    numbers = {f"{day:{form}}" for day in days for form in ("%m", "%V", "%U", "%W", "%j", "%m%d", "%d%m")}
    return re.sub(r"\D", "", name) in numbers or re.search(_SEASON, name, re.IGNORECASE) is not None
