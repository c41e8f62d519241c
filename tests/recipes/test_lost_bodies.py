"""A body that has passed its deadline keeps its place, does not wait for itself, and its work counts once."""

import asyncio
import sqlite3
import threading
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import UTC, datetime

import pytest

from tests.support.front_ends.recipe_helpers import lapse
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AsyncZkLock,
    Coordinator,
    GrantLostError,
    ZkLock,
    ZkReadWriteLock,
    ZkSemaphore,
    hold_until_commit,
    locked,
)
from zkcoord._stores.zookeeper.session import lost_holds
from zkcoord.cli.common.views import queue_view
from zkcoord.recipes import (
    AsyncLeaderElection,
    AsyncRunOnce,
    AsyncWorkQueue,
    LeaderElection,
    Outcome,
    Partitioner,
    RunOnce,
    WorkerId,
    WorkQueue,
    once,
)

pytestmark = pytest.mark.servers("embedded", "real")


@pytest.fixture
def me(make_coordinator):
    return make_coordinator()


@pytest.fixture
def other(make_coordinator):
    return make_coordinator()


@contextmanager
def losing(manager):
    """Enter a ``with`` whose body runs to its end, and which then reports the loss."""
    ended = []
    with pytest.raises(GrantLostError), manager as entered:
        ended.append((yield entered))
    assert ended


def is_free(path, client):
    def attempt():
        grant = ZkLock(path, client=client, owner="rival").try_acquire()
        return grant is not None and grant.release()

    return in_thread(attempt).result(PATIENCE_S)


BODIES = "with grant linger locked commit leader async async-leader"


@pytest.mark.parametrize("kind", BODIES.split())
def test_the_lock_is_free_when_the_body_ends_and_not_before(me, other, path, kind):
    seen = []

    def work():
        lapse(me)
        seen.extend([is_free(path, other), is_free(path, me)])

    def under(manager):
        with manager:
            work()

    async def under_async(manager):
        async with manager:
            work()

    lock = ZkLock(path, client=me)
    with closing(sqlite3.connect(":memory:")) as database, pytest.raises(GrantLostError):
        {
            "with": lambda: under(lock),
            "grant": lambda: under(lock.acquire()),
            "linger": lambda: under(ZkLock(path, client=me, linger=60)),
            "locked": locked(path, client=me)(work),
            "commit": lambda: under(hold_until_commit(lock, database)),
            "leader": lambda: under(LeaderElection(path, client=me).lead()),
            "async": lambda: asyncio.run(under_async(AsyncZkLock(path, client=me))),
            "async-leader": lambda: asyncio.run(under_async(AsyncLeaderElection(path, client=me).lead())),
        }[kind]()

    assert [False, False] == seen
    assert is_free(path, other)
    wait_until(lambda: not me._session.service.retained_holds and me._session.service.is_clean())


def test_a_shard_stays_until_its_function_returns(me, other, path):
    began, go_on = threading.Event(), threading.Event()
    member = Partitioner(path, 1, client=me)
    run = in_thread(member.run, lambda shard: (began.set(), go_on.wait(PATIENCE_S)))
    assert began.wait(PATIENCE_S)
    lapse(me)
    member.stop(0)
    assert not is_free(f"{path}/shard-00000", other)
    go_on.set()
    run.result(PATIENCE_S)
    assert is_free(f"{path}/shard-00000", other)


def test_a_bare_grant_does_not_stay(me, other, path):
    lock = ZkLock(path, client=me)
    grant = lock.acquire()
    with lock:
        pass
    lapse(me)
    assert is_free(path, other)
    assert not grant.release()


@pytest.mark.parametrize("how", ["max_hold", "break", "close", "release"])
def test_what_frees_the_lock_of_a_lost_body(make_client, other, path, how):
    with (
        Coordinator.of(make_client()) as me,
        losing(ZkLock(path, client=me, max_hold=0.5 if how == "max_hold" else None)) as grant,
    ):
        lapse(me)
        if how == "break":
            ZkLock(path, client=other).revoke(wait=0, then_break=True)
        elif how != "max_hold":
            (me.close if how == "close" else grant.release)()
        wait_until(lambda: is_free(path, other) and not me._session.service.retained_holds)


def test_operators_see_the_lost_holder_and_asking_does_not_remove_it(me, other, path):
    lock = ZkLock(path, client=other)
    with losing(ZkLock(path, client=me)):
        assert lock.queue()[0].lost_since is None
        lapse(me)
        wait_until(lambda: lock.queue()[0].lost_since)
        lock.revoke(wait=0.1)
        (entry,) = queue_view(lock.queue(), path, datetime.now(UTC)).rows
        assert "lost" == entry.cells["STATE"]
        assert entry.data["lost_since"]


@pytest.mark.parametrize("timeout", [0, PATIENCE_S])
@pytest.mark.parametrize("kind", ["same", "client", "permit", "write", "read", "number"])
def test_a_lost_body_does_not_wait_for_itself(me, other, path, kind, timeout):
    options = {"client": me, "timeout": timeout}
    lock, both = ZkLock(path, **options), ZkReadWriteLock(path, **options)
    first, second = {
        "same": (lock, lock),
        "client": (lock, ZkLock(path, client=other, timeout=timeout)),
        "permit": [ZkSemaphore(path, permits=1, **options)] * 2,
        "write": (both.read, both.write),
        "read": (both.write, both.read),
        "number": [WorkerId(path, count=1, **options)] * 2,
    }[kind]
    with losing(first):
        lapse(me)
        if kind in ("same", "write", "read"):  # these would nest
            with pytest.raises(GrantLostError, match="first leave"):
                second.acquire()
        else:
            assert second.acquire().release()


def test_a_free_permit_does_not_cost_the_lost_one(me, path):
    permits = ZkSemaphore(path, permits=2, client=me)
    with losing(permits):
        lapse(me)
        with permits:
            assert 2 == len(permits.queue())


def test_a_callback_acquires_while_the_body_waits_for_it(me, other, path, monkeypatch):
    monkeypatch.setattr(lost_holds, "RETENTION_GRACE_S", 3600)
    again, got = ZkLock(path, client=other, timeout=PATIENCE_S), []
    with losing(ZkLock(path, client=me)) as grant:
        grant.on_lost(lambda *_: got.append(again.acquire().release()))
        lapse(me)
        assert [True] == wait_until(lambda: got)


def test_a_task_acquires_for_the_body(me, path, monkeypatch):
    monkeypatch.setattr(lost_holds, "RETENTION_GRACE_S", 3600)
    lock = AsyncZkLock(path, client=me, on_lost="signal", timeout=PATIENCE_S)

    async def main():
        async with lock as grant:
            lapse(me)
            assert grant.lost
            assert await (await asyncio.create_task(lock.acquire())).release()

    with pytest.raises(GrantLostError):
        asyncio.run(main())


@pytest.mark.timing
def test_another_thread_gets_the_lock_only_if_the_body_may_wait_for_it(me, path, monkeypatch):
    monkeypatch.setattr(lost_holds, "RETENTION_GRACE_S", 0.0)
    lock = ZkLock(path, client=me)
    with losing(lock) as grant:
        lapse(me)
        assert in_thread(lambda: lock.try_acquire(timeout=ANSWER_S)).result(PATIENCE_S) is None
        assert grant.lost
        assert in_thread(lambda: lock.acquire().release()).result(PATIENCE_S)


def run_job(is_async, path, client, work):
    async def work_async(grant):
        return work(grant)

    if is_async:
        return asyncio.run(AsyncRunOnce(path, client=client).run(work_async, slot="batch-1"))
    return RunOnce(path, client=client).run(work, slot="batch-1")


@pytest.mark.parametrize("is_async", [False, True])
def test_a_finished_job_is_recorded(me, other, path, is_async):
    run = run_job(is_async, path, me, lambda grant: lapse(me) or repr(grant))
    assert run.ran
    assert "lost" in run.value.lower()
    assert Outcome.DONE is run_job(False, path, other, repr).outcome


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_taken_over", [False, True])
def test_a_finished_job_that_was_broken_is_recorded_unless_it_is_taken_over(
    me, other, path, is_async, is_taken_over
):
    def work(grant):
        lapse(me)
        other.client.delete(f"{grant.path}/{grant.name}")
        if is_taken_over:
            assert in_thread(run_job, False, path, other, repr).result(PATIENCE_S).ran

    assert is_free(f"{path}-connected", other)
    with pytest.raises(GrantLostError) if is_taken_over else nullcontext():
        assert run_job(is_async, path, me, work).ran
    assert Outcome.DONE is run_job(False, path, other, repr).outcome


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("how", ["lost", "remaining"])
def test_a_job_that_may_be_unfinished_is_not_recorded(me, other, path, is_async, how):
    def work(grant):
        lapse(me)
        assert grant.lost if how == "lost" else not grant.remaining()

    assert is_free(f"{path}-connected", other)
    with pytest.raises(GrantLostError):
        run_job(is_async, path, me, work)
    assert run_job(False, path, other, repr).ran


@pytest.mark.parametrize("is_async", [False, True])
def test_once_is_not_repeated_by_a_waiting_host(me, other, path, is_async):
    second = []

    def work():
        second.append(in_thread(once(path, slot="batch-1", client=other)(lambda: "again")))
        lock = ZkLock(f"{path}/lock", client=other)
        wait_until(lambda: len(lock.queue()) == 2)
        lapse(me)
        return len(lock.queue())

    async def work_async():
        return work()

    decorate = once(path, slot="batch-1", client=me)
    assert 2 == (asyncio.run(decorate(work_async)()) if is_async else decorate(work)())
    assert second[0].result(PATIENCE_S) is None


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("how", ["returns", "acks", "looks", "is told"])
def test_an_item_stays_and_is_done_unless_its_body_saw_the_loss(me, other, path, is_async, how):
    def work(item):
        lapse(me)
        assert how != "looks" or item.lost
        assert in_thread(rival.try_claim).result(PATIENCE_S) is None

    def consume():
        with WorkQueue(path, client=me) as queue, queue.claim() as item:
            work(item)
            if how == "acks":
                item.ack()
            elif how == "is told":
                with suppress(GrantLostError):
                    item.check()

    async def consume_async():
        async with AsyncWorkQueue(path, client=me) as queue, await queue.claim() as item:
            work(item)
            if how == "acks":
                await item.ack()
            elif how == "is told":
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(PATIENCE_S)
                assert in_thread(rival.try_claim).result(PATIENCE_S) is None

    run = (lambda: asyncio.run(consume_async())) if is_async else consume
    with WorkQueue(path, client=other) as rival:
        rival.put(b"work")
        if how in ("returns", "acks"):
            run()
        else:
            with pytest.raises(GrantLostError):
                run()
            rival.claim(timeout=PATIENCE_S).ack()
        assert 0 == rival.size()
    wait_until(me._session.service.is_clean)


def test_claiming_more_does_not_cost_a_lost_item(me, path):
    with WorkQueue(path, client=me) as queue:
        queue.put(b"first")
        queue.put(b"second")
        with queue.claim():
            lapse(me)
            with queue.claim(timeout=PATIENCE_S) as item:
                assert b"second" == item.data
        assert 0 == queue.size()


@pytest.mark.parametrize("how", ["claims", "broken"])
def test_what_frees_the_item_of_a_lost_body(me, other, path, how):
    with WorkQueue(path, client=me) as queue:
        queue.put(b"work")
        with losing(queue.claim()) as item:
            lapse(me)
            if how == "broken":
                ZkReadWriteLock(f"{path}/consumers", client=other).read.revoke(wait=0, then_break=True)
            else:
                assert item.lost
            queue.claim(timeout=PATIENCE_S).ack()
        assert 0 == queue.size()
