"""
Running a job's function again by hand: the command that does it, and which call has been that attempt.

Under ``zkcoord run --again``, the first call of ``once`` or ``RunOnce.run`` with the command's path gets its slot,
attempt number and fencing token, and runs its ``on_end`` hook. Later calls find the slot done. A call on another
store raises ``ConfigError``.

A function with another path is not run again. If its slot has ended, it logs a warning with the right command, unless
the command's function was called first.
"""

import os

from zkcoord._stores.rerun_async import Rerun, job_run_again
from zkcoord.errors import shell_command
from zkcoord.recipes._jobs.slots import Slot
from zkcoord.recipes._jobs.zones import intended_zone

#: The id of the call that is the attempt of the surrounding ``zkcoord run --again``, and whether it has done the work.
claiming_call_ids: dict[Rerun, str] = {}
completed: set[Rerun] = set()


def wrong_job_warning(path: str, slot: Slot) -> str | None:
    """Return the warning for a skipped call under ``zkcoord run --again`` with another path, which reports success."""
    job = job_run_again()
    if job in (None, path) or claiming_call_ids:
        return None
    return (
        f"not run: slot {slot.name} of {path} is already recorded, and the `zkcoord run --again` around this process is"
        f" for {job}: {how_to_rerun(path, slot)}"
    )


def how_to_rerun(path: str, slot: Slot) -> str:
    """Return the advice for a slot that has failed for good. It has the zone, since a shell may have another one."""
    if (
        slot.schedule is None
    ):  # Under `run --again`, a server that migrates at its start would keep the job's lock.
        command = shell_command(["zkcoord", "forget", path, "--slot-name", slot.name])
        return (
            f"to run it again, use `{command}` with the job's store in ZKCOORD_HOSTS, and then start the job"
        )
    before = []
    text = slot.text
    zone = slot.plan.zone if slot.plan else None
    if zone and slot.schedule != "day":
        text = f"CRON_TZ={zone} {slot.schedule}"
    elif zone and os.environ.get("TZ"):  # The plan of a daily slot has only the offsets of its zone.
        before = [f"TZ={intended_zone() or os.environ['TZ']}"]
    command = shell_command([*before, "zkcoord", "run", "--slot", text, "--again", path, "--", "COMMAND"])
    return f"to run it again, use `{command}` with the job's store in ZKCOORD_HOSTS; COMMAND is what starts the job"
