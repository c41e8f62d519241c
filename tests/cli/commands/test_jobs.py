"""``zkcoord jobs`` on a server: what jobs leave behind, and how fast a thousand are read."""

import json
import os
import time
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.samples.members import tree
from zkcoord.cli.common import exit_codes
from zkcoord.recipes import RunOnce, once
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import MAX_HISTORY_LENGTH, slot_at

pytestmark = pytest.mark.servers("embedded")

#: `python -m tests.tools.full jobs` reads as many as the promise speaks of.
IS_FULL = "ZKCOORD_JOB_SLOTS" in os.environ
JOBS = 1_000 if IS_FULL else 50

#: What is promised of a thousand jobs.
WITHIN_S = 2.0


@pytest.fixture
def zkcoord(zkcoord):
    def call(*arguments, **options):
        code, out, err = zkcoord(*arguments, **options)
        assert (exit_codes.OK, "") == (code, err)
        return out

    return call


def test_did_the_backup_run_where_and_how_long(zkcoord, coordinator, zk, root):
    def fail(grant):
        raise ZeroDivisionError

    once(f"{root}/hourly", slot="hour", client=coordinator)(lambda: None)()
    backup = RunOnce(f"{root}/deep/below/backup", client=coordinator)
    with pytest.raises(ZeroDivisionError):
        backup.run(fail, slot="day")
    yesterday = datetime.now(UTC) - timedelta(hours=30)
    late = Job(f"{root}/late", coordinator)
    late.ensure_record()
    with late.lock().acquire() as grant:
        late.begin_attempt(grant, slot_at("day", yesterday))
        assert "running" == json.loads(zkcoord("jobs", f"{root}/late", "--json"))[0]["runs"][0]["state"]
    before = tree(zk, root)

    found = json.loads(zkcoord("jobs", root, "--json"))

    assert before == tree(zk, root)
    assert [("late", "missing"), ("backup", "failed"), ("hourly", "done")] == [
        (job["path"].rpartition("/")[2], job["state"]) for job in found
    ]
    assert ["died", "failed", "done"] == [job["runs"][0]["state"] for job in found]
    assert "ZeroDivisionError" == found[1]["runs"][0]["error"]
    backup.run(lambda grant: None, slot="day")
    lines = zkcoord("jobs", backup.path).splitlines()
    assert ["STATE", "done", "failed"] == [line.split("\t")[1] for line in lines]


@pytest.mark.timing
def test_many_jobs_are_read_in_batches(zkcoord, coordinator, zk, root, proxy):
    job = Job(f"{root}/one", coordinator)
    job.ensure_record()
    with job.lock().acquire() as grant:
        for number in range(MAX_HISTORY_LENGTH):
            turn = job.begin_attempt(grant, slot_at(str(number), datetime.now(UTC)))
            job.record_finish(grant, turn)
    data = zk.get(job.path)[0]
    made = [
        zk.create_async(f"{root}/{number:04}{below}", data)
        for below in ("", "/slot-1")
        for number in range(JOBS)
    ]
    for each in made:
        each.get(timeout=30)

    began = time.process_time()
    out = zkcoord("jobs", root, at=proxy.hosts)
    took_s = time.process_time() - began

    assert JOBS + 2 == len(out.splitlines())
    assert proxy.requests.total() < JOBS / 2
    assert not IS_FULL or took_s < WITHIN_S
    print(f"{JOBS:,} jobs read in {took_s:.2f} s of processor time, the server's included")
