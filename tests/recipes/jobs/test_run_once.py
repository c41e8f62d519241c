"""`RunOnce`: one run at a time, each slot done once, and the truth when the lock is lost."""

import asyncio
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.checks.section import Section
from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    ConfigError,
    Coordinator,
    GrantLostError,
    NotHeldError,
    QueueConflictError,
    ZkLock,
    hold_until_commit,
)
from zkcoord.recipes import AsyncRunOnce, Counter, Outcome, RunOnce

pytestmark = pytest.mark.servers("embedded", "real")


class Job:
    """Counts its runs; the first waits until it may go on."""

    def __init__(self):
        self.tokens = []
        self.go_on = threading.Event()
        self.go_on.set()

    def __call__(self, grant):
        self.tokens.append(grant.token)
        assert self.go_on.wait(PATIENCE_S)
        grant.check()
        return len(self.tokens)


@pytest.fixture
def job():
    return Job()


def test_each_slot_is_done_once_on_all_hosts(make_coordinator, path, job):
    def work(grant):
        section.visit()
        return job(grant)

    section = Section()
    hosts = [RunOnce(path, client=make_coordinator(), busy="wait") for _ in range(3)]
    runs = [in_thread(lambda host=host: host.run(work, slot="batch-1")) for host in hosts]

    outcomes = sorted(run.result(PATIENCE_S).outcome for run in runs)

    section.check()
    assert [Outcome.DONE, Outcome.DONE, Outcome.RAN] == outcomes
    assert 1 == len(job.tokens)
    again = hosts[0].run(job, slot="batch-2")
    assert (True, 2, job.tokens[1]) == (again.ran, again.value, again.token)
    assert not hosts[1].run(job, slot="batch-1").ran
    assert hosts[2].run(job).ran  # without a slot each call is a new one


@pytest.mark.timing
def test_busy_is_skipped_or_waited_for_or_taken_over(make_coordinator, path, job):
    job.go_on.clear()
    first = in_thread(lambda: RunOnce(path, client=make_coordinator()).run(job))
    wait_until(lambda: job.tokens)

    assert Outcome.BUSY == RunOnce(path, client=make_coordinator()).run(job).outcome
    waiter = RunOnce(path, client=make_coordinator(), busy="wait", timeout=1.0)
    assert Outcome.BUSY == waiter.run(job).outcome
    taker = RunOnce(path, client=make_coordinator(), busy="take over", timeout=0)
    took = in_thread(lambda: taker.run(job))
    wait_until(lambda: 2 == len(job.tokens))
    job.go_on.set()
    assert took.result(PATIENCE_S).ran
    with pytest.raises(GrantLostError):
        first.result(PATIENCE_S)
    assert job.tokens[0] < job.tokens[1]


def test_a_holder_that_gives_up_when_asked_is_not_broken(make_coordinator, path, job):
    job.go_on.clear()

    def yielding(grant):
        grant.on_revoke(lambda grant: job.go_on.set())
        return job(grant)

    first = in_thread(lambda: RunOnce(path, client=make_coordinator()).run(yielding))
    wait_until(lambda: job.tokens)
    taker = RunOnce(path, client=make_coordinator(), busy="take over", timeout=PATIENCE_S)
    assert taker.run(job).ran
    assert first.result(PATIENCE_S).ran


def test_who_may_wait_for_ever_breaks_nobody(make_coordinator, path, job):
    job.go_on.clear()
    first = in_thread(lambda: RunOnce(path, client=make_coordinator()).run(job))
    wait_until(lambda: job.tokens)
    taker = RunOnce(path, client=make_coordinator(), busy="take over", timeout=None)
    took = in_thread(lambda: taker.run(job))
    wait_until(lambda: 2 == len(ZkLock(f"{path}/lock", client=make_coordinator()).queue()))
    job.go_on.set()
    assert first.result(PATIENCE_S).ran
    assert took.result(PATIENCE_S).ran


def test_a_run_that_fails_or_is_lost_leaves_its_slot_undone(make_coordinator, hosts, path, job):
    coordinator = make_coordinator()
    once = RunOnce(path, client=coordinator)

    def fail(grant):
        raise ZeroDivisionError

    def lose(grant):
        end_session(coordinator.client, hosts)
        grant.lost.wait(PATIENCE_S)

    def lose_and_release(grant):
        lose(grant)
        grant.release()

    def commit(grant):
        with closing(sqlite3.connect(":memory:")) as connection, hold_until_commit(grant, connection):
            pass

    with pytest.raises(ZeroDivisionError):
        once.run(fail, slot="batch-1")
    with pytest.raises(GrantLostError):
        once.run(lose, slot="batch-1")
    with pytest.raises(GrantLostError):
        once.run(lose_and_release, slot="batch-1")
    with pytest.raises(NotHeldError, match="so the slot is still open"):
        once.run(commit, slot="batch-1")
    assert RunOnce(path, client=make_coordinator()).run(job, slot="batch-1").ran


def test_work_is_done_once_as_the_page_recommends_though_its_host_dies_before_the_slot_is_written(
    make_coordinator, hosts, path
):
    """A fencing token would not help: the second run has the larger one."""
    page = Path(__file__).resolve().parents[3] / "docs/howto/scheduler.md"
    section = page.read_text("utf-8").partition("## Work that must not happen twice")[2]
    recommended = section.partition("```python\n")[2].partition("billing = ")[0]
    names = {}
    exec(recommended, names)
    coordinator, tokens = make_coordinator(), []

    def work(grant):
        tokens.append(grant.token)
        names["bill"](grant)
        if len(tokens) == 1:
            end_session(coordinator.client, hosts)
            grant.lost.wait(PATIENCE_S)

    with pytest.raises(GrantLostError):
        RunOnce(path, client=coordinator).run(work, slot="2026-12")
    assert RunOnce(path, client=make_coordinator()).run(work, slot="2026-12").ran
    assert tokens[0] < tokens[1]
    assert [(1,)] == names["store"].execute("SELECT count(*) FROM invoice").fetchall()
    names["store"].close()


@pytest.mark.slow
def test_slots_survive_everybody_and_are_not_forgotten(make_coordinator, zk, path, job):
    first = make_coordinator()
    assert RunOnce(path, client=first).run(job, slot="0").ran
    first.close()
    once = RunOnce(path, client=make_coordinator())
    for number in range(1, 100):
        once.run(job, slot=str(number))
    for number in range(100):
        assert Outcome.DONE == once.run(job, slot=str(number)).outcome
    assert 100 == len(job.tokens)
    assert 0 == zk.exists(path).ephemeralOwner


def test_a_job_whose_znode_was_deleted_is_busy_for_others(make_coordinator, zk, path, job):
    """Its object creates only the lock again. Other hosts took that for something else."""
    host = RunOnce(path, client=make_coordinator())
    host.run(job)
    zk.delete(path, recursive=True)
    job.go_on.clear()
    running = in_thread(lambda: host.run(job))
    wait_until(lambda: 2 == len(job.tokens))
    assert Outcome.BUSY == RunOnce(path, client=make_coordinator()).run(job).outcome
    job.go_on.set()
    assert running.result(PATIENCE_S).ran


def test_slots_go_when_they_are_too_old(coordinator, zk, path, job):
    once = RunOnce(path, client=coordinator, remember=0.3)
    for number in range(8):
        once.run(job, slot=str(number))
    time.sleep(0.4)
    once.run(job, slot="/new")
    assert ["slot-%2Fnew"] == [name for name in zk.get_children(path) if name.startswith("slot-")]
    assert Outcome.DONE == once.run(job, slot="/new").outcome


def test_the_lock_is_kept_for_as_long_as_told(make_coordinator, path, job):
    first = in_thread(lambda: RunOnce(path, client=make_coordinator(), min_hold=PATIENCE_S).run(job))
    wait_until(lambda: job.tokens)
    assert Outcome.BUSY == RunOnce(path, client=make_coordinator()).run(job).outcome
    ZkLock(f"{path}/lock", client=make_coordinator()).break_holder(job.tokens[0])
    with pytest.raises(GrantLostError):
        first.result(PATIENCE_S)


def test_wrong_use(coordinator, path, job):
    async def coroutine(grant):
        pass

    def generator(grant):
        yield

    for arguments in ({"busy": "steal"}, {"min_hold": -1}, {"timeout": "1"}, {"remember": -1}):
        with pytest.raises(ConfigError):
            RunOnce(path, client=coordinator, **arguments)
    for slot in ("", "x" * 201, 17, "* * * *", "0m"):
        with pytest.raises(ConfigError):
            RunOnce(path, client=coordinator).run(job, slot=slot)
    for function in (coroutine, generator, None):
        with pytest.raises(ConfigError, match="plain function"):
            RunOnce(path, client=coordinator).run(function)
    with pytest.raises(ConfigError, match="returned a coroutine"):  # which begins when the slot is done
        RunOnce(path, client=coordinator).run(lambda _: coroutine(None), slot="batch-1")
    assert RunOnce(path, client=coordinator).run(lambda grant: None, slot="batch-1").ran
    with pytest.raises(ConfigError, match="coroutine function"):
        asyncio.run(AsyncRunOnce(path, client=coordinator).run(lambda grant: None))
    Counter(f"{path}-counter", client=coordinator).add()
    with pytest.raises(QueueConflictError):
        RunOnce(f"{path}-counter", client=coordinator).run(job)
    assert not job.tokens


def test_job_for_tasks(hosts, path):
    async def work():
        tokens = []

        async def job(grant):
            tokens.append(grant.token)
            await asyncio.sleep(0)
            return "done"

        async with Coordinator(hosts) as one, Coordinator(hosts) as other:
            jobs = [AsyncRunOnce(path, client=client, busy="wait") for client in (one, other)]
            runs = await asyncio.gather(*(each.run(job, slot="batch-1") for each in jobs))
            assert ["done", "ran"] == sorted(run.outcome for run in runs)
            assert "done" == next(run.value for run in runs if run.ran)
            assert not (await AsyncRunOnce(path, client=one).run(job, slot="batch-1")).ran
        return len(tokens)

    assert 1 == asyncio.run(work())
