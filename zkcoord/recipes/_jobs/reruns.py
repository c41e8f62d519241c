"""
Supports running a job's function again by hand: builds the command for that, and tracks which call is the rerun.

A *slot* is one scheduled time or named run of a job, which normally runs only once. ``zkcoord run --again`` holds the
job's lock, begins another attempt at a slot, and starts the user's program. A `Rerun` describes that attempt.

In that program, the first call of ``once`` or ``RunOnce.run`` with the command's path gets its slot, attempt
number and fencing token, and runs its ``on_end`` hook. Later calls find the slot done. A call on another
store raises ``ConfigError``.

A function with another path is not run again. If its slot has ended, it logs a warning with the right
command, unless the command's function was called first.
"""

import os

from zkcoord._stores.rerun_async import Rerun, job_run_again
from zkcoord.errors import shell_command
from zkcoord.recipes._jobs.slots import Slot
from zkcoord.recipes._jobs.zones import intended_zone

#: For the surrounding ``zkcoord run --again``: the id of the call in this process that does its work.
claiming_call_ids: dict[Rerun, str] = {}
#: The reruns whose work that call has done.
completed: set[Rerun] = set()


def wrong_job_warning(path: str, slot: Slot) -> str | None:
    """
    Return the warning for a call that was skipped under a ``zkcoord run --again`` for another job.

    That command would report success, although nothing ran. Return None if there is no such command, it is
    for the job at `path`, or a call has already begun its work.
    """
    # This is the job's path that a surrounding ``zkcoord run --again`` was given; None if there is no such command.
    rerun_path = job_run_again()
    if rerun_path in (None, path) or claiming_call_ids:
        return None
    return (
        f"not run: slot {slot.name} of {path} is already recorded, and the `zkcoord run --again` around this process is"
        f" for {rerun_path}: {how_to_rerun(path, slot)}"
    )


def how_to_rerun(path: str, slot: Slot) -> str:
    """
    Return the hint that says how to run a slot again. Its command has the time zone, since a shell may have another.
    """
    # A slot without a schedule is a named run.
    if slot.schedule is None:
        # Do not suggest `run --again` here. The program may be a server that runs a migration at its start, and the
        # command would keep the job's lock for as long as that server runs.
        command = shell_command(["zkcoord", "forget", path, "--slot-name", slot.name])
        return (
            f"to run it again, use `{command}` with the job's store in ZKCOORD_HOSTS, and then start the job"
        )
    environment = []
    # `text` is the schedule as the user wrote it, and `schedule` is the same without its time zone. The job's `plan`
    # has the zone, or None if the zone does not matter.
    text = slot.text
    zone = slot.plan.zone if slot.plan else None
    if zone and slot.schedule != "day":
        text = f"CRON_TZ={zone} {slot.schedule}"
    # For the schedule "day", the plan has only the zone's offsets from UTC, so take the name from TZ. `intended_zone`
    # returns the zone that TZ is meant to name if the C library cannot read it, and otherwise None.
    elif zone and os.environ.get("TZ"):
        environment = [f"TZ={intended_zone() or os.environ['TZ']}"]
    command = shell_command(
        [*environment, "zkcoord", "run", "--slot", text, "--again", path, "--", "COMMAND"]
    )
    return f"to run it again, use `{command}` with the job's store in ZKCOORD_HOSTS; COMMAND is what starts the job"
