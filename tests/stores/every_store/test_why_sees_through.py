"""`why` and `deadlocks` follow jobs, leaders, shards and named owners to the locks that their work waits for."""

import asyncio
import json
import threading
import uuid
from contextlib import ExitStack, contextmanager, suppress

import pytest

from tests.support.servers.sites import async_lock_at, lock_at, members
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError
from zkcoord.cli.commands import why as why_command
from zkcoord.recipes import AsyncLeaderElection, AsyncPartitioner, LeaderElection, Partitioner, once


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(why_command, "_MIN_CYCLE_AGE_S", 0.0)


def run_in_thread(kind, hosts, path, wanted):
    """Take `wanted` once, as the work of a job, leader, shard or named owner at `path`."""
    recipe = None

    def work(*_):
        with lock_at(hosts, wanted, timeout=PATIENCE_S):
            if recipe is not None:
                recipe.stop(0)

    if kind == "job":
        once(path, slot="day")(work)()
    elif kind == "owner":
        with lock_at(hosts, path, owner=str(uuid.uuid4())):
            work()
    else:
        recipe = LeaderElection(path) if kind == "leader" else Partitioner(path, shards=1)
        recipe.run(work)


async def run_in_task(kind, hosts, path, wanted):
    recipe = None

    async def work(*_):
        async with async_lock_at(hosts, wanted, timeout=PATIENCE_S):
            pass
        if recipe is not None:
            await recipe.stop(0)

    if kind == "job":
        await once(path, slot="day")(work)()
    elif kind == "owner":
        async with async_lock_at(hosts, path, owner=str(uuid.uuid4())):
            await work()
    else:
        recipe = AsyncLeaderElection(path) if kind == "leader" else AsyncPartitioner(path, shards=1)
        await recipe.run(work)


def steps(zkcoord, path, root):
    found = json.loads(zkcoord("why", path, "--root", root, "--json")[1])
    return [(step["holder"]["label"], step["waits_for"], step["possible"]) for step in found]


@pytest.mark.parametrize("front", ["threads", "asyncio"])
@pytest.mark.parametrize("kind", ["job", "leader", "shard", "owner"])
def test_why_reaches_the_blocker_and_deadlocks_finds_none(anywhere, path, zkcoord, kind, front):
    arguments = kind, anywhere, f"{path}/work", f"{path}/data"
    data = lock_at(anywhere, f"{path}/data", label="the blocker")
    with data:
        if front == "threads":
            worker = in_thread(run_in_thread, *arguments)
        else:
            worker = in_thread(asyncio.run, run_in_task(*arguments))
        wait_until(lambda: len(members(anywhere, data)) == 2)
        found = steps(zkcoord, f"{path}/work" + "/shard-00000" * (kind == "shard"), path)
        healthy = zkcoord("deadlocks", path)
    worker.result(PATIENCE_S)

    assert [([data.path], True), ([], False)] == [step[1:] for step in found]
    assert "the blocker" == found[-1][0]
    assert (0, "", f"no deadlock under {path}\n") == healthy


@contextmanager
def crossed(hosts, root, *pairs):
    """For each pair, a thread holds the first lock for an owner of its own, and then waits for the second."""
    wanted = [lock_at(hosts, f"{root}/{name}", owner=str(uuid.uuid4())) for _, name in pairs]
    together, grants = threading.Barrier(len(pairs)), []

    def work(held, lock):
        grants.append(lock_at(hosts, f"{root}/{held}", owner=str(uuid.uuid4())).acquire())
        together.wait(PATIENCE_S)
        with suppress(AcquireCancelledError):
            lock.acquire().release()

    workers = [in_thread(work, held, lock) for (held, _), lock in zip(pairs, wanted, strict=True)]
    try:
        wait_until(lambda: all(len(members(hosts, lock)) == 2 for lock in wanted))
        yield grants
    finally:
        for lock in wanted:
            lock.cancel()
        for worker in workers:
            worker.result(PATIENCE_S)
        for grant in grants:
            if not grant.is_released:
                grant.release()


def test_deadlock_of_named_owners_is_possible_and_never_certain(anywhere, path, zkcoord):
    with crossed(anywhere, path, "ab", "ba"):
        code, out, _ = zkcoord("deadlocks", path, "--json")
        certain = zkcoord("deadlocks", path, "--certain", "--json")
        why = zkcoord("why", f"{path}/a", "--root", path)[1]

    assert (1, [False, False]) == (code, [step["certain"] for step in json.loads(out)])
    assert (0, "[]\n") == certain[:2]
    assert [
        f"may wait for {path}/b",
        f"may wait for {path}/a",
        "is that of step 1: a possible deadlock",
    ] == [line.split("\t")[7] for line in why.splitlines()[1:]]


def test_cycle_that_another_thread_ends_meanwhile_is_no_deadlock(anywhere, path, zkcoord, monkeypatch):
    class Clock:
        """The worker that has got a grant releases it during the command's pause."""

        utc = staticmethod(why_command.clock.utc)

        def sleep(self, _):
            grants[0].release()

    monkeypatch.setattr(why_command, "clock", Clock())
    with crossed(anywhere, path, "ab", "ba") as grants:
        assert (0, "[]\n") == zkcoord("deadlocks", path, "--json")[:2]


def test_dispatcher_that_waits_for_its_next_worker_is_no_deadlock_and_is_not_blamed(anywhere, path, zkcoord):
    with crossed(anywhere, path, "aa"):
        code, out, err = zkcoord("deadlocks", path)
        found = steps(zkcoord, f"{path}/a", path)

    assert (0, "") == (code, out)
    assert err.startswith(f"no deadlock under {path} is known, but a thread or task waits for {path}/a,")
    assert [(None, [], True)] == found


def test_owner_whose_work_may_be_in_another_thread_is_not_blamed(anywhere, path, zkcoord):
    data = lock_at(anywhere, f"{path}/data")
    with ExitStack() as stack:
        stack.enter_context(lock_at(anywhere, f"{path}/work", owner="request 7"))
        stack.enter_context(data)
        helper = in_thread(lambda: data.acquire(timeout=PATIENCE_S).release())
        wait_until(lambda: len(members(anywhere, data)) == 2)
        out = zkcoord("why", f"{path}/work", "--root", path)[1]
    helper.result(PATIENCE_S)

    assert [f"cannot be followed: its process waits for {path}/data"] == [
        line.split("\t")[7] for line in out.splitlines()[1:]
    ]
