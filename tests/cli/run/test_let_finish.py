"""``zkcoord run --let-finish``. `tests/cli/cron/test_cron.py` has the same for `cron`."""

import json
import os
import sys
import time
from contextlib import ExitStack

import pytest

from tests.support.subprocesses import cli
from zkcoord.cli.common import exit_codes

pytestmark = [pytest.mark.system, pytest.mark.skipif(os.name != "posix", reason="the command needs POSIX")]

SLOT = "--slot-name", "night", "--attempts", "1"
KINDS = pytest.mark.parametrize("options", [(), SLOT], ids=["lock", "job"])


@pytest.fixture
def start(tmp_path):
    def begin(*words, **more):
        process = cli.start(f"sqlite:///{tmp_path}/locks.db", *words, **more)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield begin


@pytest.fixture
def waits(tmp_path):
    return f"echo begun; until [ -e {tmp_path}/go ]; do sleep 0.05; done"


def first_term(process):
    assert "begun\n" == process.stdout.readline()
    process.terminate()
    assert "got TERM: letting the command finish" in process.stderr.readline()


@KINDS
def test_command_gets_no_signal_and_its_exit_code_counts(start, waits, tmp_path, options):
    process = start("run", "--let-finish", "--shell", *options, "/a", f"{waits}; echo finished; exit 3")
    first_term(process)
    (tmp_path / "go").touch()
    assert (3, "finished\n") == cli.finish(process)[:2]


@pytest.mark.parametrize(("trap", "code"), [(":", 143), ("trap 'exit 5' TERM", 5), ("trap '' TERM", 137)])
def test_second_term_ends_the_command(start, waits, trap, code):
    grace = "0.1" if code == 137 else "5"
    process = start("run", "--let-finish", "--grace", grace, "/a", "sh", "-c", f"{trap}; {waits}")
    first_term(process)
    time.sleep(0.3)  # two signals at once count as one
    process.terminate()
    assert code == cli.finish(process)[0]


@pytest.mark.timing
def test_max_hold_still_ends_the_command(start, waits):
    process = start("run", "--let-finish", "--max-hold", "3", "/a", "sh", "-c", waits)
    first_term(process)
    assert exit_codes.LOST == cli.finish(process)[0]


@pytest.mark.servers("embedded")
def test_lost_lock_still_ends_the_command(start, waits, hosts, zk, path):
    process = start("run", "--let-finish", "--hosts", hosts, path, "sh", "-c", waits)
    first_term(process)
    zk.delete(f"{path}/{zk.get_children(path)[0]}")
    assert exit_codes.LOST == cli.finish(process)[0]


def test_signal_ends_the_wait_for_the_lock(start, waits):
    assert "begun\n" == start("run", "/a", "sh", "-c", waits).stdout.readline()
    waiter = start("run", "--let-finish", "/a", "echo", "ran")
    assert waiter.stderr.readline()  # It says who holds the lock.
    waiter.terminate()
    assert (143, "") == cli.finish(waiter)[:2]


def test_first_term_spares_the_hook(start, waits, tmp_path):
    process = start("run", "--let-finish", *SLOT, "--on-end", f"{waits}; echo sent", "/a", "true")
    first_term(process)
    (tmp_path / "go").touch()
    assert (0, "sent\n") == cli.finish(process)[:2]


TERM_DURING_BEGIN = """\
import os, sys, time, zkcoord.cli
from zkcoord.recipes._jobs.jobs import Job
begin = Job.begin_attempt
Job.begin_attempt = lambda *args, **kwargs: os.kill(os.getpid(), 15) or time.sleep(0.1) or begin(*args, **kwargs)
sys.exit(zkcoord.cli.main())
"""


def test_attempt_that_is_being_recorded_still_runs(start):
    """Otherwise, the job's only attempt would be used up without any work."""
    program = [sys.executable, "-c", TERM_DURING_BEGIN]
    process = start("run", "--let-finish", *SLOT, "/a", "echo", "ran", program=program)
    assert (0, "ran\n") == cli.finish(process)[:2]
    assert ["done"] == [run["state"] for run in json.loads(cli.finish(start("jobs", "--json", "/a"))[1])]
