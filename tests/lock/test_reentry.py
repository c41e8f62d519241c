"""An owner acquires a lock that it has lost and not released: on each store, for threads and tasks, for each kind."""

import asyncio
import gc
import pickle
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import zkcoord
from tests.support.virtual_time.faulty_store import MemoryLock
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, GrantLostError, ZkLock, hold_until_commit_async, locked
from zkcoord._core.status import LossReason
from zkcoord._lock import reentry
from zkcoord.recipes import RunOnce, WorkerId, WorkQueue
from zkcoord.testing import fake_store

REFUSED = "must first leave its outermost block"

on_both_fronts = pytest.mark.fronts("threads", "asyncio")


def lose(grant):
    """As the store's thread does when it finds the lock taken away. The program has not seen that yet."""
    grant._hold.lose(LossReason.REVOKED)


def pairs(place):
    """Return what makes the outer and the inner lock of each kind, each pair on a path of its own."""

    def plain(path, **options):
        return place.lock(path, **options)

    def read(path, **options):
        return place.read_write(path=path, **options).read

    def write(path, **options):
        return place.read_write(path=path, **options).write

    def multi(path, **options):
        return place.locks["ZkMultiLock"]([f"{path}-other", path], client=place.client, **options)

    named, lingering = partial(plain, owner="me"), partial(plain, linger=PATIENCE_S)
    kinds = {"plain": (plain, plain), "named": (named, named)}
    if place.kind != "redlock":
        kinds |= {
            "write": (write, write),
            "read": (read, read),
            "downgrade": (write, read),
            "upgrade": (read, write),
        }
    if place.cls == "ZkLock":
        kinds |= {"multi": (multi, multi), "part": (multi, plain), "whole": (plain, multi)}
        kinds |= {"linger": (lingering, lingering)}
    return {kind: [partial(make, f"{place.path}-{kind}") for make in pair] for kind, pair in kinds.items()}


@contextmanager
def lost_block(lock):
    with pytest.raises(GrantLostError, match="operator"), lock as grant:  # noqa: PT012
        lose(grant)
        yield grant


def enter(lock):
    with lock as grant:
        return grant


def is_refused(acquire):
    try:
        acquire().release()
    except GrantLostError as error:
        return REFUSED in str(error)
    return False


# --- the table


@on_both_fronts
@pytest.mark.parametrize("is_seen", [False, True])
def test_each_acquire_inside_a_lost_block_is_refused(place, is_seen):
    for kind, (outer, inner) in pairs(place).items():
        again = inner()
        with lost_block(outer()) as lost:
            assert not is_seen or lost.lost.is_set()  # even a block that knows may go on with old data
            tries = again.acquire, again.try_acquire, again.acquire, partial(enter, again)
            assert [True] * 4 == list(map(is_refused, tries)), kind
        assert not is_refused(again.acquire), kind


@on_both_fronts
def test_plain_grant_refuses_until_its_loss_is_seen_and_a_refusal_does_not_count(place):
    for kind, (outer, inner) in pairs(place).items():
        grant, again = outer().acquire(), inner()
        lose(grant)
        assert [True] * 3 == list(map(is_refused, [again.acquire, again.acquire, partial(enter, again)])), (
            kind
        )
        grant.release()
        assert not is_refused(again.acquire), kind


@on_both_fronts
def test_strict_refuses_after_the_loss_was_seen(place):
    for kind, (outer, inner) in pairs(place).items():
        for of_outer, of_inner in ("strict", True), (True, "strict"):
            grant, again = outer(reentrant=of_outer).acquire(), inner(reentrant=of_inner)
            lose(grant)
            assert grant.lost.is_set()
            assert [True] * 2 == list(map(is_refused, [again.acquire, again.try_acquire])), (kind, of_outer)
            grant.release()
        assert not is_refused(inner(reentrant="strict").acquire), kind


def test_refusal_names_a_stall(virtual, memory):
    lock = MemoryLock("/a", client=memory.url, lease=10.0)
    grant = lock.acquire()
    virtual.sleep(1.0)
    virtual.host.pause(20.0)

    with pytest.raises(GrantLostError, match=f"this process was stalled.*; this owner {REFUSED}"):
        lock.acquire()
    grant.release()


@on_both_fronts
def test_acquire_that_is_the_first_to_notice_the_loss_is_refused(place):
    for kind, (outer, inner) in pairs(place).items():
        grant = outer().acquire()
        grant._hold.limit_at = (
            0.0  # as after a pause beyond max_hold, which the store's thread has not seen yet
        )
        assert is_refused(inner().acquire), kind
        grant.release()


# --- whose loss counts


@pytest.fixture
def store():
    with fake_store() as store:
        yield store


def lock(**options):
    return zkcoord.SqlLock("/a", **options)


def test_strict_lock_that_is_held_is_re_entered(store):
    with lock(reentrant="strict") as outer, lock(reentrant="strict") as inner:
        assert outer.token == inner.token


def test_error_names_the_lost_grant(store):
    with lost_block(lock()) as grant, pytest.raises(GrantLostError) as caught:
        lock().acquire()
    assert ("/a", grant.token, "revoked") == (caught.value.path, caught.value.token, caught.value.reason)


def test_other_owners_and_paths_are_not_refused(store):
    with lost_block(lock()):
        assert not in_thread(is_refused, lock(reentrant="strict").acquire).result(PATIENCE_S)
        assert not is_refused(lock(reentrant="strict", owner="other").acquire)
        assert not is_refused(zkcoord.SqlLock("/b", reentrant="strict").acquire)


def test_strict_helper_that_has_returned_leaves_the_default(store):
    grant = lock().acquire()
    with lock(reentrant="strict") as kept:
        pass
    lose(grant)
    assert kept.is_released
    assert grant.lost
    assert not is_refused(lock().acquire)


@pytest.mark.parametrize("first", [0, 1])
def test_each_of_two_lost_holds_counts(store, first):
    grants = []
    for _ in range(2):
        grants.append(lock().acquire())
        lose(grants[-1])
        assert grants[-1].lost
    grants.pop(first).release()
    gc.collect()
    assert is_refused(lock(reentrant="strict").acquire)
    grants.pop().release()
    assert not is_refused(lock(reentrant="strict").acquire)


def test_thread_that_has_seen_the_loss_of_a_plain_grant_need_not_release_it(store):
    grant = lock().acquire()
    helpers = enter(lock())  # a block that has ended
    lose(grant)
    assert grant.lost
    assert helpers.token < enter(lock()).token


def by_callback(grant):
    is_told = threading.Event()
    grant.on_lost(lambda *_: is_told.set())
    assert is_told.wait(PATIENCE_S)


def by_thread(grant):
    assert in_thread(grant.lost.wait).result(PATIENCE_S)


@pytest.mark.parametrize("tell", [by_callback, by_thread])
@pytest.mark.parametrize("call", ["acquire", "try_acquire"])
@pytest.mark.parametrize("kind", ["SqlLock", "Lock"])
def test_loop_that_is_told_by_others_acquires_again_but_its_helpers_do_not(store, tell, call, kind):
    kept = []
    for _ in range(3):
        kept.append(getattr(getattr(zkcoord, kind)("/a"), call)(timeout=PATIENCE_S))
        assert kept[-1].token == enter(lock()).token  # earlier turns are not in the way
        lose(kept[-1])
        tell(kept[-1])
        assert is_refused(partial(enter, lock()))


def test_task_that_is_told_by_another_acquires_again_but_its_helpers_do_not(store):
    async def main():
        lock = zkcoord.AsyncSqlLock("/a")
        grant = await lock.acquire()
        lose(grant)
        assert await asyncio.create_task(grant.lost.wait())
        for block in lock, hold_until_commit_async(lock, AsyncSession()):
            with pytest.raises(GrantLostError, match=REFUSED):
                async with block:
                    pass
        assert await (await lock.acquire()).release()

    asyncio.run(main())


@pytest.mark.parametrize("max_hold", [None, PATIENCE_S])
def test_retry_through_the_function_that_got_the_lost_grant_stays_refused(store, max_hold):
    def take():
        return lock(max_hold=max_hold).acquire()

    lose(outer := take())
    assert [True] * 3 == [is_refused(take) for _ in range(3)]
    outer.release()
    assert not is_refused(take)


@pytest.mark.parametrize("refusals", [0, 1])
def test_grant_that_was_dropped_in_a_cycle_is_not_in_the_way(store, refusals):
    cycle = [lock().acquire()]
    cycle.append(cycle)
    lose(cycle[0])
    gc.disable()
    try:
        assert all(is_refused(lock().acquire) for _ in range(refusals))
        del cycle
        assert not is_refused(partial(enter, lock()))
    finally:
        gc.enable()


def test_endless_retry_seldom_collects_garbage_and_a_block_never(store, monkeypatch):
    collections = []
    monkeypatch.setattr(gc, "collect", lambda: collections.append(1))
    with lost_block(lock()):
        assert is_refused(lock().acquire)
    assert [] == collections
    grant = lock().acquire()
    lose(grant)
    assert all(is_refused(lock().acquire) for _ in range(100))
    assert len(collections) < 10


def test_only_the_call_of_a_pool_that_has_the_lost_block_is_refused(store):
    def stream():
        with suppress(GrantLostError), lock() as grant:
            lose(grant)
            yield
            yield is_refused(lock().acquire)

    with ThreadPoolExecutor(1) as pool, closing(stream()) as first:
        calls = first.__next__, lambda: is_refused(lock().acquire), first.__next__, lambda: list(first)
        assert [None, False, True, []] == [pool.submit(call).result(PATIENCE_S) for call in calls]


@pytest.mark.parametrize("of_outer", [True, False])
def test_lock_that_is_not_reentrant_is_refused_too(store, of_outer):
    with lost_block(lock(reentrant=of_outer)):
        assert is_refused(lock(reentrant=False).acquire)


@pytest.mark.servers("embedded")
def test_lock_that_was_lost_while_it_lingered_is_free_to_take(coordinator, path):
    strict = ZkLock(path, client=coordinator, reentrant="strict", linger=PATIENCE_S)
    with strict as grant:
        pass
    lose(grant)
    assert not is_refused(strict.acquire)


@pytest.mark.servers("embedded")
def test_lingering_hold_hides_no_lost_one(coordinator, path):
    lingering = partial(ZkLock, path, client=coordinator, linger=PATIENCE_S, owner="me")
    grant = lingering().acquire()
    lose(grant)
    assert grant.lost
    enter(lingering())
    assert is_refused(lingering(reentrant="strict").acquire)
    assert in_thread(is_refused, partial(enter, lingering())).result(PATIENCE_S)


@pytest.mark.servers("embedded")
def test_try_without_a_server_is_refused_too(proxy, make_coordinator, path):
    client = make_coordinator(proxy.hosts)
    lock = ZkLock(path, client=client)
    with lost_block(lock):
        proxy.close()
        wait_until(lambda: not client._session.is_connected)
        assert is_refused(lock.try_acquire)


# --- `locked`, transactions and recipes


@pytest.mark.parametrize("shape", ["function", "step", "loop", "inner generator"])
def test_locked_helper_is_refused(store, shape):
    outer, inner = (
        locked("/a", grant="grant"),
        locked("/a", timeout=PATIENCE_S, on_busy="skip"),
    )
    helper = inner(lambda: None)

    @outer
    def function(then, *, grant):
        lose(grant)
        then()

    @outer
    def values(then, *, grant):
        lose(grant)
        yield then()

    shapes = {
        "function": lambda: function(helper),
        "step": lambda: list(values(helper)),
        "loop": lambda: [helper() for _ in values(int)],
        "inner generator": lambda: function(lambda: list(inner(lambda: (yield))())),
    }
    with pytest.raises(GrantLostError, match=REFUSED):
        shapes[shape]()


def test_locked_coroutine_is_refused(store):
    @locked("/a")
    async def helper():
        pass

    @locked("/a", grant="grant", on_lost="signal")
    async def function(*, grant):
        lose(grant)
        await helper()

    with pytest.raises(GrantLostError, match=REFUSED):
        asyncio.run(function())


@pytest.mark.servers("embedded")
def test_async_transaction_is_refused(coordinator, path):
    def transaction():
        lock = zkcoord.AsyncZkLock(path, client=coordinator, on_lost="signal")
        return hold_until_commit_async(lock, AsyncSession())

    async def main():
        async with transaction() as grant:
            lose(grant)
            async with transaction():
                pass

    with pytest.raises(GrantLostError, match=REFUSED):
        asyncio.run(main())


@pytest.mark.servers("embedded")
def test_worker_id_refuses_nothing(coordinator, path):
    numbers = []
    with suppress(GrantLostError), WorkerId(path, count=2, client=coordinator) as worker:
        lose(worker.grant)
        wait_until(lambda: () == ZkLock(worker.grant.path, client=coordinator).queue())
        with WorkerId(path, count=2, client=coordinator) as again:
            numbers.append(again.grant.path)
    assert [worker.grant.path] == numbers


def test_job_refuses_nothing(store):
    job, runs = RunOnce("/a", retry_delay=0, busy="wait", timeout=PATIENCE_S), []

    def work(grant):
        lose(grant)
        runs.append(job.run(repr, slot="batch-1").ran)
        grant.check()

    with pytest.raises(GrantLostError, match="operator"):
        job.run(work, slot="batch-1")
    assert [True] == runs


@pytest.mark.servers("embedded")
def test_consumer_claims_inside_a_lost_item(coordinator, path):
    claimed = []
    with WorkQueue(path, client=coordinator) as queue:
        queue.put(b"1")
        queue.put(b"2")
        with suppress(GrantLostError), queue.claim() as item:
            lose(item._claimed.grant)
            claimed.append(queue.claim(timeout=PATIENCE_S))
            claimed[0].ack()
    assert claimed


# --- the argument, and memory


@pytest.mark.parametrize("value", ["Strict", b"strict", "", ["strict"]])
def test_other_text_is_refused(value):
    with pytest.raises(ConfigError, match="or 'strict'"):
        ZkLock("/a", reentrant=value)


def test_copy_stays_strict(store):
    grant = lock().acquire()
    lose(grant)
    assert grant.lost
    assert is_refused(pickle.loads(pickle.dumps(lock(reentrant="strict"))).acquire)


@pytest.mark.parametrize("is_released", [True, False])
def test_nothing_is_kept_of_a_lost_hold(store, is_released):
    tables = reentry.sets_by_lost_hold, reentry._runners_by_seen_loss
    first = lock(reentrant="strict" if is_released else True).acquire()
    hold, lost = weakref.ref(first._hold), first._background_worker.lost_holds
    if is_released:
        with lost_block(first):
            pass
    else:
        lose(first)
        assert first.lost
        lock().acquire().release()
    assert 1 == len(lost)
    del first

    def is_collected():
        lock().acquire().release()  # the store's thread may still refer to the last hold
        gc.collect()
        return hold() is None

    wait_until(is_collected)
    assert ({}, []) == (lost, [weak for table in tables for weak in list(table) if weak() is None])


def test_kept_refusal_does_not_keep_a_dropped_grant_lost(store):
    grant = lock(reentrant="strict").acquire()
    lose(grant)
    with pytest.raises(GrantLostError) as kept:
        lock(reentrant="strict").acquire()
    del grant

    def is_granted():
        gc.collect()
        return not is_refused(lock(reentrant="strict").acquire)

    wait_until(is_granted)
    assert kept.value.__traceback__


def test_released_grants_that_are_kept_are_looked_at_only_once(store):
    grants = []
    for _ in range(5):
        grants.append(lock().acquire())
        lose(grants[-1])
        grants[-1].release()

    assert 1 == sum(len(holds()) for holds in grants[0]._background_worker.lost_holds.values())
