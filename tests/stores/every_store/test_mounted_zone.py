"""A container with ``-v /etc/localtime:/etc/localtime`` beside a host in UTC: each time runs once, on each store."""

import os
import sys

import pytest

from tests.stores.every_store.test_starts import PROGRAM as AT
from tests.support.samples.zone_files import mounted
from tests.support.subprocesses import cli
from tests.support.waiting import wait_until
from zkcoord._runtime.deadline import Deadline
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import SlotState

pytestmark = pytest.mark.skipif(os.name != "posix", reason="TZ is a variable of POSIX")

HEAD = """
import asyncio, sys
from zkcoord.recipes import *
path = sys.argv[1]
async def task(*_):
    pass
yearly = once(path, slot="@yearly", retry_delay=0)
plain_job, async_job = yearly(lambda: None), yearly(task)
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


@pytest.mark.parametrize("caller", CALLERS)
def test_host_in_utc_takes_the_run_of_a_container_for_its_own(anywhere, path, spawn, tmp_path, caller):
    """That run has failed once, so each caller shows by its retry which slot it means."""
    hosts, job = os.environ["ZKCOORD_HOSTS"], Job(path)
    first = ["run", "--slot", "@yearly", "--attempts", "1", path, "false"]
    assert 1 == cli.finish(spawn(hosts, *first, env=mounted(tmp_path / "a", "Europe/Berlin")))[0]
    (crontab := tmp_path / "crontab").write_text(f"# job: {path} --quiet --retry-delay 0\n@yearly true\n")
    words = {
        "run": ["run", "--quiet", "--retry-delay", "0", "--slot", "@yearly", path, "true"],
        "cron": ["cron", str(crontab)],
        "cron --run": ["cron", str(crontab), "--run", path],
    }.get(caller, [path])
    program = [sys.executable, "-c", HEAD + IN_PYTHON[caller]] if caller in IN_PYTHON else cli.PROGRAM
    process = spawn(hosts, *words, program=program, env=mounted(tmp_path / "b", "UTC"))

    def runs():
        return [(run.slot[5:], run.number, run.state) for run in job.read_history(Deadline(30)).runs]

    if caller == "cron" or "Scheduler" in caller:
        wait_until(lambda: process.poll() is not None or runs()[-1][2] is SlotState.DONE, timeout=cli.END_S)
        process.terminate()
    _, _, err = cli.finish(process)

    assert [("12-31T23:00Z", 1, SlotState.FAILED), ("12-31T23:00Z", 2, SlotState.DONE)] == runs(), err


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
