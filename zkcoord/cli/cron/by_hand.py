"""
``zkcoord cron --run``: an operator runs one job of a crontab, as ``zkcoord run --slot`` would.

`run --slot` expects to be started by a scheduler on every host. An operator starts at any time, perhaps with another
time zone or an outdated file, and waits for an answer.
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


def run_by_hand(job: CronJob, orders: dict[int, RunArguments], *, again: bool) -> int:
    """Run the newest run of a job that was due, and return the exit code. `orders` are by the numbers of its lines."""
    slot = replace(_last_due(job.schedule), is_forced=again)
    order = orders[job.line_at(slot.due).number]
    options = replace(order.options, attempts=1) if again else order.options
    plan = replace(order.lock_options, quiet=False)  # --quiet would hide why nothing has run
    with open(os.devnull, "rb") as empty:  # the stdin of each line of a crontab
        os.dup2(empty.fileno(), 0)
    with prepare_slot_run(order.settings, plan, options) as (holding, supervisor, output):
        run = _RunByHand(holding, supervisor, order.argv, slot, options, output)
        run.variables = order.variables
        return run.exit_code()


def _last_due(schedule: str) -> Slot:
    """Return the slot of the last planned time. A scheduler's start shortly before the next would count as that one."""
    table = timetable_of(schedule)
    now = clock.wall()
    assert table is not None, "the crontab was checked"
    return replace(planned_slot(schedule, table.planned_times_around(now)[0]), asked=now)


class _RunByHand(SlotRun):
    """Leaves the job's schedule as it is, and always says why it has run nothing."""

    def exit_code(self) -> int:
        try:
            return super().exit_code()
        except ConfigError as error:
            if is_schedule_mismatch(error, self.job.path):  # Its advice would move the job for all hosts.
                raise self._other_schedule(self._retry_until_reply(self._history)) from None
            raise

    def request_slot(self, again: bool) -> SlotProgress:
        if not again:
            self._use_stored_spelling(self._retry_until_reply(self._history))
        return super().request_slot(again)

    def report_not_run(self, text: str, result: CallResult) -> None:
        if result.pause:  # The other message, about a late start, is for schedulers.
            super().report_not_run(text, result)

    def _say_already_ended(self, text: str) -> None:
        self.output.say(f"{'no further attempt' if self.has_worked else 'not run'} here: {text}")

    def _say_failed(self, text: str) -> None:
        advice = how_to_rerun(self.job.path, self.slot)
        super()._say_failed(text.replace(advice, "to run it again, add --again"))

    def _history(self, timeout: float) -> JobHistory:
        with suppress(ConfigError):  # The job is new; `request_slot` raises any other error again.
            return self.job.read_history(Deadline(timeout))
        return JobHistory()

    def _use_stored_spelling(self, history: JobHistory) -> None:
        """A run stores its schedule, and would replace an equivalent one, such as Europe/Berlin by Europe/Paris."""
        if history.plan and self.slot.plan and has_schedule_of(self.slot, history):
            plan = self.slot.plan
            if not is_same_zone(plan.zone, history.plan.zone):
                plan = replace(plan, zone=history.plan.zone, offset_s=None)
            self.slot = replace(self.slot, schedule=history.schedule, plan=plan)

    def _other_schedule(self, history: JobHistory) -> ConfigError:
        table = parse_schedule(self.slot.text)
        zone = history.plan and history.plan.zone
        advice = "use the crontab and the time zone that the job's hosts have"
        if zone and table and table.is_local and table.text == history.schedule:
            advice = f"its line has no CRON_TZ, so run this command with TZ={shell_word(zone)}"
        stored = printable(schedule_text(history.schedule, history.plan))
        own = schedule_text(self.slot.schedule, self.slot.plan)
        return ConfigError(
            f"not run: {self.job.path} has the schedule {stored}, but here it is {own}: {advice}"
        )
