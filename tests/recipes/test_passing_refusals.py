"""A full disk, a quota or throttling is like an outage: loops go on, and finished work is recorded afterwards."""

import asyncio
import subprocess
import sys

import pytest

from tests.support.front_ends.recipe_helpers import lapse
from tests.support.samples.recipe_uses import USES
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, ConnectionLostError, Coordinator, ZkCoordError, ZkLock, recipes, znodes
from zkcoord.server import engine, prepare

FULL, QUOTA, THROTTLED, NOT_ALLOWED = -1, -125, -127, -102


@pytest.fixture
def client(server):
    with Coordinator(server.hosts) as coordinator:
        yield coordinator


def elect(path, client):
    election, terms = recipes.LeaderElection(path, client=client), []

    def lead(term):
        term.proclaim("here")
        terms.append(term)
        election.stop()

    election.run(lead)
    assert 1 == len(terms)


def elect_task(path, client):
    election, terms = recipes.AsyncLeaderElection(path, client=client), []

    async def lead(term):
        terms.append(term)
        await election.stop()

    asyncio.run(election.run(lead))
    assert 1 == len(terms)


def partition(path, client):
    member = recipes.Partitioner(path, shards=1, client=client)
    member.run(lambda shard: member.stop())


def schedule(path, client):
    job = recipes.once(path, slot="batch-1", client=client)(lambda: "ran")
    assert ["ran", None] == [job(), job()]


LOOPS = {**USES, "LeaderElection": elect, "tasks": elect_task, "Partitioner": partition, "once": schedule}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOOPS)
def test_a_recipe_goes_on_whichever_request_is_refused(server, client, name):
    for skip in range(100):
        path = f"/it-{skip:02d}"
        with server.faults.fail((FULL, QUOTA)[skip % 2], path=f"{path}*", skip=skip, count=2) as refused:
            in_thread(LOOPS[name], path, client).result(PATIENCE_S)
        if not refused.hits:
            break
    assert skip > 0


@pytest.mark.parametrize("name", ["WorkQueue", "RunOnce", "once", "LeaderElection", "Group", "update_many"])
def test_a_quota_may_refuse_one_operation_of_a_transaction(client, monkeypatch, name):
    """ZooKeeper reports it among the results, not as the error of the request."""
    real, outcomes = prepare._prepare_multi, []

    def refuse_every_other(tree, request, link):
        change = real(tree, request, link)
        if not engine.needs_space(change):
            return change
        outcomes.append(len(outcomes) % 2)
        undone = [prepare.Failed(0)] * (len(request.operations) - 1)
        return change if outcomes[-1] else prepare.Multi((*undone, prepare.Failed(QUOTA)))

    monkeypatch.setattr(prepare, "_prepare_multi", refuse_every_other)
    in_thread(LOOPS[name], "/it", client).result(PATIENCE_S)
    assert [0, 1] == outcomes[:2]


def test_an_election_still_ends_if_it_is_not_allowed(server, client):
    with server.faults.fail(NOT_ALLOWED, path="/it*"), pytest.raises(ConfigError) as caught:
        elect("/it", client)
    assert not caught.value.is_passing_refusal


def test_a_lock_says_at_once_that_the_refusal_may_pass(server, client):
    with server.faults.fail(QUOTA, path="/it*"), pytest.raises(ZkCoordError, match="hard quota") as caught:
        ZkLock("/it", client=client).acquire()
    assert caught.value.is_passing_refusal


@pytest.mark.timing
def test_waits_end_in_time_and_name_the_cause(server, client, monkeypatch):
    by, within = {"client": client}, {"timeout": ANSWER_S}
    queue, job = recipes.WorkQueue("/queue", **by), recipes.RunOnce("/job", **by, **within)
    queue.put(b"work")
    job.run(lambda grant: None)
    monkeypatch.setattr(
        engine.ServerEngine, "_has_space_for", lambda _, change: not engine.needs_space(change)
    )
    calls = [
        lambda: znodes.create("/node", **by, **within),
        lambda: recipes.Counter("/counter", **by).add(**within),
        lambda: recipes.update("/value", lambda data: b"new", **by, **within),
        lambda: recipes.Group("/group", **by).join(**within),
        lambda: recipes.DoubleBarrier("/meeting", 1, **by).enter(**within),
        lambda: queue.put(b"more", **within),
        lambda: queue.claim(**within),
        lambda: job.run(lambda grant: None),
        lambda: job.run(lambda grant: None, slot="batch-1"),
        recipes.once("/job", slot="batch-2", **by, **within)(lambda: None),
    ]
    for call in [in_thread(call) for call in calls]:
        with pytest.raises(ConnectionLostError, match="may be full") as caught:
            call.result(PATIENCE_S)
        assert caught.value.is_passing_refusal


@pytest.mark.slow
@pytest.mark.parametrize("code", [FULL, THROTTLED])
def test_a_finished_job_is_recorded_after_a_refusal_that_is_logged(server, client, caplog, code):
    job, faults = recipes.RunOnce("/it", client=client), []
    refuse = lambda grant: faults.append(server.faults.fail(code, path="/it/slot-*"))  # noqa: E731
    running = in_thread(lambda: job.run(refuse, slot="batch-1"))
    wait_until(lambda: faults and faults[0].hits > 8)
    assert code == THROTTLED or "request.refused" in caplog.text
    faults[0].remove()
    assert running.result(PATIENCE_S).ran
    assert "done" == job.run(refuse, slot="batch-1").outcome


@pytest.mark.system
def test_the_command_of_a_slot_runs_once_through_refusals(server, client):
    words = [sys.executable, "-m", "zkcoord", "run", "--hosts", server.hosts, "--slot", "batch-1", "/it"]
    with (
        server.faults.fail(FULL, path="/it/lock*", count=4) as lock,
        server.faults.fail(FULL, operation="multi", path="/it/slot-*", skip=1, count=100),
        server.faults.fail(FULL, operation="setData", path="/it/slot-*", count=3) as late,
    ):
        done = subprocess.run([*words, "--", "echo", "ran"], capture_output=True, timeout=PATIENCE_S)
    assert (0, b"ran\n", 4, 3) == (done.returncode, done.stdout, lock.hits, late.hits)
    assert "done" == recipes.RunOnce("/it", client=client).run(lambda grant: None, slot="batch-1").outcome


@pytest.mark.parametrize("kind", ["job", "item"])
def test_work_that_ends_after_a_loss_is_recorded_after_a_refusal(client, monkeypatch, kind):
    real, codes = prepare._prepare_multi, []

    def refuse(tree, request, link):
        if not codes or len(request.operations) < 2:
            return real(tree, request, link)
        undone = [prepare.Failed(0)] * (len(request.operations) - 1)
        return prepare.Multi((*undone, prepare.Failed(codes.pop())))

    def work(grant):
        lapse(client)
        codes.extend([QUOTA] * 4)

    monkeypatch.setattr(prepare, "_prepare_multi", refuse)
    if kind == "job":
        job = recipes.RunOnce("/it", client=client)
        assert ["ran", "done"] == [job.run(work, slot="batch-1").outcome for _ in range(2)]
    else:
        with recipes.WorkQueue("/it", client=client) as queue:
            queue.put(b"work")
            with queue.claim() as item:
                work(item)
            assert 0 == queue.size()
    assert not codes
