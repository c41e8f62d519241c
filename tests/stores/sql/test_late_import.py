"""An ORM that is first imported under a lock or in a failed call. Each program is a process, and checks itself."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import PATIENCE_S

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]


@pytest.fixture
def run(hosts, root, tmp_path):
    def run(*words):
        command = [
            sys.executable,
            Path(__file__).with_name("late_import") / "programs.py",
            tmp_path,
            root,
            *words,
        ]
        environment = os.environ | {"ZKCOORD_HOSTS": hosts}
        done = subprocess.run(
            command, capture_output=True, text=True, env=environment, timeout=3 * PATIENCE_S
        )
        assert "right" == done.stdout.strip(), done.stderr

    return run


@pytest.mark.parametrize(
    "program",
    [
        "change,write",
        "change,add",
        "change,write,sqlalchemy",
        "in_a_coroutine",
        "during_the_import",
        "two_threads",
        "seen_change,at the release",
        "seen_change,later",
        "loss,before the release",
        "loss,after it",
    ],
)
def test_a_session_keeps_the_lock(run, program):
    run(*program.split(","))


@pytest.mark.parametrize(
    "program",
    [
        "committed_inside",
        "committed_by_a_framework",
        "reader",
        "error_after_a_change",
        "job",
        "older_sqlalchemy",
    ],
)
def test_the_lock_does_not_stay_held(run, program):
    run(program)


@pytest.mark.parametrize("front", ["", "Async"])
@pytest.mark.parametrize("loop", ["queue", "scheduler", "leader", "shard"])
def test_only_a_loop_on_threads_rolls_its_first_call_back(run, loop, front):
    run("failed_call", loop, front)


@pytest.mark.parametrize(
    "program",
    [
        "failed_call,queue,,sqlalchemy",
        "failed_call,slots",
        "next_call_only_commits",
        "session_of_another_thread",
        "finished_item,before the failed call",
        "finished_item,in it",
        "workers_side_by_side",
        "task_beside_a_job",
        "loop_in_a_job,item",
        "loop_in_a_job,job",
        "direct_call",
    ],
)
def test_a_failed_call_loses_and_doubles_nothing(run, program):
    run(*program.split(","))
