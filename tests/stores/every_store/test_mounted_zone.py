"""A container with ``-v /etc/localtime:/etc/localtime`` beside a host in UTC: each caller warns, on each store."""

import os
import sys
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.stores.every_store.test_starts import PROGRAM as AT
from tests.support.samples.zone_files import mounted
from tests.support.subprocesses import cli
from tests.support.waiting import wait_until
from zkcoord._runtime.deadline import Deadline
from zkcoord.recipes._jobs.agenda import planned_slot
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import State

pytestmark = pytest.mark.skipif(os.name != "posix", reason="TZ is a variable of POSIX")

WARNING = "may run twice"

HEAD = """
import asyncio, sys
from zkcoord.recipes import *
path = sys.argv[1]
async def task(*_):
    pass
plain_job, async_job = once(path, slot="@yearly")(lambda: None), once(path, slot="@yearly")(task)
"""

IN_PYTHON = {
    "once": "plain_job()",
    "async once": "asyncio.run(async_job())",
    "RunOnce": "RunOnce(path).run(id, slot='@yearly')",
    "AsyncRunOnce": "asyncio.run(AsyncRunOnce(path).run(task, slot='@yearly'))",
    "Scheduler": "Scheduler(plain_job).run()",
    "AsyncScheduler": "asyncio.run(AsyncScheduler(async_job).run())",
}
CALLERS = [*IN_PYTHON, "run", "cron", "cron --run"]


@pytest.fixture
def run_in(path, spawn, tmp_path):
    """``run_in(zone, caller)`` runs a job that a host in UTC has planned last. It returns the caller's stderr."""

    def call(zone, caller, **variables):
        job = Job(path)
        last = planned_slot("CRON_TZ=UTC @yearly", datetime(datetime.now(UTC).year - 2, 1, 2).timestamp())
        job.announce(replace(last, plan=replace(last.plan, zone="Etc/UTC")))
        (crontab := tmp_path / "crontab").write_text(f"# job: {path} --quiet\n@yearly true\n")
        words = {
            "run": ["run", "--quiet", "--slot", "@yearly", path, "true"],
            "cron": ["cron", str(crontab)],
            "cron --run": ["cron", str(crontab), "--run", path],
        }.get(caller, [path])
        program = [sys.executable, "-c", HEAD + IN_PYTHON[caller]] if caller in IN_PYTHON else cli.PROGRAM
        env = mounted(tmp_path, zone) | variables
        process = spawn(os.environ["ZKCOORD_HOSTS"], *words, program=program, env=env)

        def is_done():
            return [State.DONE] == [run.state for run in job.read(Deadline(30)).runs]

        if caller == "cron" or "Scheduler" in caller:
            wait_until(lambda: process.poll() is not None or is_done(), timeout=cli.END_S)
            process.terminate()
        _, _, err = cli.finish(process)
        assert is_done(), err
        assert "Etc/UTC" == job.read(Deadline(30)).plan.zone
        return err

    return call


@pytest.mark.parametrize("caller", CALLERS)
def test_container_warns_once_and_runs_the_job(anywhere, run_in, caller):
    assert 1 == run_in("Europe/Berlin", caller).count(WARNING)


@pytest.mark.parametrize("caller", CALLERS)
def test_job_also_runs_if_warnings_are_errors(hosts_of, use, run_in, caller):
    use(hosts_of("sqlite"))

    assert 1 == run_in("Europe/Berlin", caller, PYTHONWARNINGS="error::UserWarning").count(WARNING)


@pytest.mark.parametrize("caller", CALLERS)
def test_host_that_is_alike_runs_the_job_without_that_warning(hosts_of, use, run_in, caller):
    use(hosts_of("sqlite"))

    assert WARNING not in run_in("UTC", caller)


def test_advice_of_the_manual_works(hosts_of, path, spawn, tmp_path):
    """Set TZ. Without the mount, the job needs `reschedule`, unless it has run with both meanwhile."""
    with_mount, without = mounted(tmp_path / "a", "Europe/Berlin"), mounted(tmp_path / "b", "UTC")
    berlin = {"TZ": "Europe/Berlin", "TZDIR": with_mount["TZDIR"]}

    def zkcoord(day, env, *words):
        program = [sys.executable, "-c", AT, f"2027-01-0{day}T01:30+00:00"]
        return cli.finish(spawn(hosts_of("sqlite"), *words, program=program, env=env))

    def run(day, env, job):
        return zkcoord(day, env, "run", "--slot", "30 2 * * *", f"{path}/{job}", "echo", "ran")

    ran = 0, "ran\n", ""
    assert [ran, ran] == [run(5, with_mount, job) for job in "ab"]
    assert [ran, ran] == [run(6, with_mount | berlin, "a"), run(7, without | berlin, "a")]
    code, out, err = run(6, without | berlin, "b")
    assert (64, "", True) == (code, out, "zkcoord reschedule" in err)
    assert 0 == zkcoord(6, without | berlin, "reschedule", "--slot", "30 2 * * *", f"{path}/b")[0]
    assert ran == run(7, without | berlin, "b")
