"""
``zkcoord cron --run``: an operator runs one job of a crontab, as ``zkcoord run --slot`` would.

A *slot* is one planned time of the job, and its `plan` has the time zone. The store remembers the job's schedule, and
refuses a slot of another schedule.

`run --slot` expects to be started by a scheduler on every host. An operator starts at any time, perhaps with another
time zone or an outdated file, and waits for an answer. `_RunByHand` adapts it to that.
"""

import os
from contextlib import suppress
from dataclasses import replace

from zkcoord._lock.members import printable
from zkcoord._runtime import clock
from zkcoord.cli.cron.crontab import CronJob
from zkcoord.cli.cron.run_arguments import RunArguments
from zkcoord.cli.run.command import prepare_slot_run
from zkcoord.cli.run.slots import SlotRun
from zkcoord.errors import ConfigError, shell_word
from zkcoord.recipes._jobs.agenda import planned_slot
from zkcoord.recipes._jobs.outcomes import CallResult
from zkcoord.recipes._jobs.progress import SlotProgress
from zkcoord.recipes._jobs.reruns import how_to_rerun
from zkcoord.recipes._jobs.slots import JobHistory, Slot, has_schedule_of, is_schedule_mismatch, schedule_text
from zkcoord.recipes._jobs.timetable import parse_schedule, timetable_of
from zkcoord.recipes._jobs.zones import is_same_zone
from zkcoord.znodes import Deadline


def run_by_hand(job: CronJob, arguments_by_line: dict[int, RunArguments], *, again: bool) -> int:
    """
    Run a job for its last planned time, and return the exit code.

    `arguments_by_line` says how to run each line of the job, by its line number. With `again`, make one attempt even if
    that slot has ended.
    """
    slot = replace(_last_due(job.schedule), is_forced=again)
    arguments = arguments_by_line[job.line_at(slot.due).number]
    options = replace(arguments.options, attempts=1) if again else arguments.options
    lock_options = replace(arguments.lock_options, quiet=False)  # --quiet would hide why nothing has run
    with open(os.devnull, "rb") as empty:  # the stdin of each line of a crontab
        os.dup2(empty.fileno(), 0)
    with prepare_slot_run(arguments.settings, lock_options, options) as (lock_holder, supervisor, output):
        run = _RunByHand(lock_holder, supervisor, arguments.argv, slot, options, output)
        run.variables = arguments.variables
        return run.exit_code()


def _last_due(schedule: str) -> Slot:
    """
    Return the slot of the last planned time, even if the next one is near.

    For a start by a scheduler, in contrast, a moment shortly before a planned time counts as that time.
    """
    table = timetable_of(schedule)
    now = clock.wall()
    assert table is not None, "the crontab was checked"
    # `planned_times_around` returns the last planned time and the next. `asked` is when this host asks for the slot.
    return replace(planned_slot(schedule, table.planned_times_around(now)[0]), asked=now)


class _RunByHand(SlotRun):
    """
    A run of a slot that leaves the job's stored schedule as it is, and says if the slot has ended or the job is paused.

    `SlotRun` waits for the job's lock, and runs the command unless another host has done so. It calls the methods that
    are overridden here.
    """

    def exit_code(self) -> int:
        """Run the slot, and return the exit code. Raises `ConfigError` if the job is stored with another schedule."""
        try:
            return super().exit_code()
        except ConfigError as error:
            # The usual hint of this error recommends a command that would change the job's schedule for all hosts.
            if is_schedule_mismatch(error, self.job.path):
                raise self._schedule_mismatch_error(self._retry_until_reply(self._read_history)) from None
            raise

    def request_slot(self, again: bool) -> SlotProgress:
        """Record that the slot is due, and return its progress. The first call adopts the stored schedule's text."""
        # This `again` is not the option ``--again``. It is True for each request of this run after the first.
        if not again:
            self._use_stored_spelling(self._retry_until_reply(self._read_history))
        return super().request_slot(again)

    def report_not_run(self, text: str, result: CallResult) -> None:
        """Print why the job was not run, if it is paused. The other reason, a late start, concerns schedulers."""
        if result.pause:
            super().report_not_run(text, result)

    def _say_already_ended(self, text: str) -> None:
        """
        Say that the slot had already ended, which `SlotRun` does only if it reports progress.

        `has_worked` says whether this run has made an attempt of its own before.
        """
        self.output.say(f"{'no further attempt' if self.has_worked else 'not run'} here: {text}")

    def _say_failed(self, text: str) -> None:
        """Report that the slot has failed, with ``--again`` in place of the general hint on how to rerun it."""
        general_hint = how_to_rerun(self.job.path, self.slot)
        super()._say_failed(text.replace(general_hint, "to run it again, add --again"))

    def _read_history(self, timeout: float) -> JobHistory:
        """Read the job's stored schedule and attempts. The result is empty for a new job."""
        with suppress(ConfigError):  # The job is new; `request_slot` raises any other error again.
            return self.job.read_history(Deadline(timeout))
        return JobHistory()

    def _use_stored_spelling(self, history: JobHistory) -> None:
        """
        If the slot's schedule is equivalent to the stored one, give the slot the stored text and zone.

        A run stores its schedule, and would otherwise replace, say, Europe/Berlin by Europe/Paris.
        """
        if history.plan and self.slot.plan and has_schedule_of(self.slot, history):
            plan = self.slot.plan
            if not is_same_zone(plan.zone, history.plan.zone):
                # `offset_s` is the offset from UTC of the zone that is replaced here, so it is dropped.
                plan = replace(plan, zone=history.plan.zone, offset_s=None)
            self.slot = replace(self.slot, schedule=history.schedule, plan=plan)

    def _schedule_mismatch_error(self, history: JobHistory) -> ConfigError:
        """Return the error for a job whose stored schedule, in `history`, differs from the one in this crontab."""
        table = parse_schedule(self.slot.text)
        zone = history.plan and history.plan.zone
        hint = "use the crontab and the time zone that the job's hosts have"
        # The schedule has the stored text, and its times depend on this host's zone. So only the zone differs.
        if zone and table and table.is_local and table.text == history.schedule:
            hint = f"its line has no CRON_TZ, so run this command with TZ={shell_word(zone)}"
        stored_schedule = printable(schedule_text(history.schedule, history.plan))
        local_schedule = schedule_text(self.slot.schedule, self.slot.plan)
        return ConfigError(
            f"not run: {self.job.path} has the schedule {stored_schedule}, but here it is {local_schedule}: {hint}"
        )
