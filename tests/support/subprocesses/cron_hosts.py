"""Hosts that run `zkcoord cron`."""

import signal
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.subprocesses import cli
from tests.support.waiting import wait_until
from zkcoord._runtime.deadline import Deadline
from zkcoord.recipes._jobs.agenda import planned_slot
from zkcoord.recipes._jobs.jobs import Job


class Hosts:
    """Starts processes on one crontab. Their commands run in `folder`."""

    def __init__(self, hosts, client, path, folder, stack):
        self.hosts, self.client, self.path, self.folder, self._stack = hosts, client, path, folder, stack

    def write(self, *jobs, top=""):
        """Each job is a command, or a pair of options and a command. Their names are numbers."""
        text = f"CRON_TZ=UTC\n{top}\n"
        new_year_before_last = datetime(datetime.now(UTC).year - 1, 1, 1, tzinfo=UTC).timestamp()
        for number, job in enumerate(jobs):
            options, command = ("", job) if isinstance(job, str) else job
            text += f"# job: {self.path}/{number} {options}\n@yearly cd {self.folder}; {command}\n"
            self.job(number).register_schedule(planned_slot("CRON_TZ=UTC @yearly", new_year_before_last))
        (self.folder / "crontab").write_text(text, "utf-8")

    def start(self, *options, **more):
        process = cli.start(self.hosts, "cron", *options, str(self.folder / "crontab"), **more)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def job(self, number):
        return Job(f"{self.path}/{number}", self.client)

    def states(self, number=0):
        return [run.state for run in self.job(number).read_history(Deadline(30)).runs]

    def lines(self, name):
        file = self.folder / name
        return file.read_text().split() if file.exists() else []

    def end(self, process):
        status = Path(f"/proc/{process.pid}/status")  # it may still be starting
        wait_until(
            lambda: int(status.read_text().split("SigCgt:")[1].split()[0], 16) >> signal.SIGTERM - 1 & 1
        )
        process.terminate()
        code, out, err = cli.finish(process)
        return code, out.replace(self.path, ""), err.replace(self.path, "")


@pytest.fixture
def cron(hosts, coordinator, path, tmp_path):
    with ExitStack() as stack:
        yield Hosts(hosts, coordinator, path, tmp_path, stack)
