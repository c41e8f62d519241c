"""
Recognizes a start of a job that its schedule does not explain.

An outside timer, such as cron, starts the job, and the schedule that zkcoord is given says which *slot*, or
planned time, the start belongs to. If the timer has other times than that schedule, a start can find its slot
already done, and a run is lost without an error.
"""

import os
from datetime import UTC, datetime

from zkcoord.recipes._jobs.slots import JobAttempt, Slot, schedule_text

#: Timers start within this many seconds of the planned time, by the clock of their own host.
_MAX_START_DELAY_S = 120.0

#: For a frequent job the limit is shorter, since a cron with another schedule is off by whole minutes.
_UNDER_A_MINUTE_S = 50.0


def late_start_warning(path: str, slot: Slot, allowed_s: float, last: JobAttempt | None) -> str | None:
    """
    Return the warning for a start that found its slot ended, and came long after the slot's planned time.

    Return None if the schedule has no exact times, or the start came in time or at most `allowed_s` later. No
    run is lost either if the start came together with the start that made the slot's `last` attempt.
    """
    punctual_s = min(_MAX_START_DELAY_S, max(slot.gap_s / 6, min(slot.gap_s / 2, _UNDER_A_MINUTE_S)))
    if not slot.is_exact or slot.asked - slot.due <= allowed_s + punctual_s:
        return None
    if last and abs(slot.asked - last.asked) <= punctual_s:
        return None
    schedule = schedule_text(slot.schedule, slot.plan)
    zone = os.environ.get("CRON_TZ")
    hint = "Does the timer use other times, another time zone, or other numbers for weekdays (here, 1 is Monday)?"
    if zone and slot.plan and zone != slot.plan.zone:
        hint = f"If the timer follows the variable CRON_TZ, begin the slot with CRON_TZ={zone}."
    return (
        f"not run: {path} was started at {datetime.fromtimestamp(slot.asked, UTC):%a %Y-%m-%d %H:%M:%SZ}, but the last"
        f" time of its schedule {schedule} was {slot.name}, and that slot has already ended. {hint} If starts are late"
        " on purpose, say by how much with --late or late="
    )
