"""An owner acquires a lock that it has lost and not released: on each store, for threads and tasks, for each kind."""

import asyncio
import gc
import pickle
import weakref
from contextlib import contextmanager, suppress
from functools import partial

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import zkcoord
from tests.support.virtual_time.faulty_store import MemoryLock
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, GrantLostError, ZkLock, hold_until_commit_async, locked
from zkcoord._core.status import LossReason
from zkcoord._lock import reentry
from zkcoord.recipes import WorkerId, WorkQueue
from zkcoord.testing import fake_store

on_both_fronts = pytest.mark.fronts("threads", "asyncio")


def lose(grant):
    """As the store's thread does when it finds the lock taken away. The program has not seen that yet."""
    grant._hold.lose(LossReason.REVOKED)


@pytest.fixture
def warned(caplog):
    """Returns the warnings so far."""
    return lambda: [one for one in caplog.messages if one.startswith("grant.reentered_after_loss")]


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


def is_refused(acquire):
    try:
        acquire().release()
    except GrantLostError as error:
        return "strict" in str(error)
    return False


# --- the table


@on_both_fronts
def test_strict_refuses_each_acquire_until_the_lost_grant_is_released(place, warned):
    for kind, (outer, inner) in pairs(place).items():
        for of_outer, of_inner in ("strict", True), (True, "strict"):
            again = inner(reentrant=of_inner)
            with lost_block(outer(reentrant=of_outer)):
                tries = again.acquire, again.try_acquire, again.acquire
                assert [True] * 3 == list(map(is_refused, tries)), (kind, of_outer, of_inner)
        assert not is_refused(inner(reentrant="strict").acquire), kind
    assert [] == warned()


def test_strict_refusal_names_a_stall(virtual, memory):
    lock = MemoryLock("/a", client=memory.url, lease=10.0, reentrant="strict")
    grant = lock.acquire()
    virtual.sleep(1.0)
    virtual.host.pause(20.0)

    with pytest.raises(GrantLostError, match=r'this process was stalled.*; with reentrant="strict"'):
        lock.acquire()
    grant.release()


@on_both_fronts
def test_default_gives_a_new_token_and_warns_once_for_each_loss(place, warned):
    for count, (kind, (outer, inner)) in enumerate(pairs(place).items(), 1):
        with lost_block(outer()) as lost:
            assert lost.lost.is_set()  # even a block that knows may go on with old data
            for _ in range(2):
                with inner() as grant:
                    assert lost.token != grant.token, kind
                    assert is_refused(inner(reentrant="strict").acquire), kind  # the new hold hides nothing
            assert is_refused(inner(reentrant="strict").acquire), kind
        assert count == len(warned()), kind
        assert f"token={lost.token}" in warned()[-1]
        assert "strict" in warned()[-1]


@on_both_fronts
def test_acquire_that_is_the_first_to_notice_the_loss_is_refused(place):
    for kind, (outer, inner) in pairs(place).items():
        grant = outer().acquire()
        grant._hold.until = 0.0  # as after a pause beyond max_hold, which the store's thread has not seen yet
        assert is_refused(inner(reentrant="strict").acquire), kind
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
    with lost_block(lock(reentrant="strict")) as grant, pytest.raises(GrantLostError) as caught:
        lock().acquire()
    assert ("/a", grant.token, "revoked") == (caught.value.path, caught.value.token, caught.value.reason)


def test_other_owners_and_paths_are_not_refused(store):
    with lost_block(lock(reentrant="strict")):
        assert not in_thread(is_refused, lock(reentrant="strict").acquire).result(PATIENCE_S)
        assert not is_refused(lock(reentrant="strict", owner="other").acquire)
        assert not is_refused(zkcoord.SqlLock("/b", reentrant="strict").acquire)


def test_strict_helper_that_has_returned_leaves_the_default(store):
    grant = lock().acquire()
    with lock(reentrant="strict") as kept:
        pass
    lose(grant)
    assert kept.is_released
    assert not is_refused(lock().acquire)


@pytest.mark.parametrize("first", [0, 1])
def test_each_of_two_lost_holds_counts(store, first):
    grants = []
    for _ in range(2):
        grants.append(lock().acquire())
        lose(grants[-1])
    grants.pop(first).release()
    gc.collect()
    assert is_refused(lock(reentrant="strict").acquire)
    grants.pop().release()
    assert not is_refused(lock(reentrant="strict").acquire)


@pytest.mark.parametrize("is_seen", [False, True])
def test_grant_outside_a_block_needs_no_release_once_its_loss_was_seen(store, warned, is_seen):
    grant = lock().acquire()
    with lock():  # a helper's block, which has ended
        pass
    lose(grant)
    assert not is_seen or grant.lost
    assert lock().acquire().release()
    assert (0 if is_seen else 1) == len(warned())


def test_owner_that_has_left_its_lost_block_is_not_warned(store, warned):
    with lost_block(lock()) as kept:
        pass
    with lock() as grant:
        assert kept.token < grant.token
    assert [] == warned()


def test_lock_that_is_not_reentrant_is_refused_too(store):
    with lost_block(lock(reentrant="strict")):
        assert is_refused(lock(reentrant=False).acquire)


@pytest.mark.servers("embedded")
def test_lock_that_was_lost_while_it_lingered_is_free_to_take(coordinator, path, warned):
    strict = ZkLock(path, client=coordinator, reentrant="strict", linger=PATIENCE_S)
    with strict as grant:
        pass
    lose(grant)
    assert not is_refused(strict.acquire)
    assert [] == warned()


@pytest.mark.servers("embedded")
def test_try_without_a_server_is_refused_too(proxy, make_coordinator, path):
    client = make_coordinator(proxy.hosts)
    strict = ZkLock(path, client=client, reentrant="strict")
    with lost_block(strict):
        proxy.close()
        wait_until(lambda: not client._session.is_up)
        assert is_refused(strict.try_acquire)


# --- `locked`, transactions and recipes

STRICT_ONE = pytest.mark.parametrize(("of_outer", "of_inner"), [("strict", True), (True, "strict")])


@STRICT_ONE
@pytest.mark.parametrize("shape", ["function", "step", "loop", "inner generator"])
def test_locked_helper_is_refused(store, shape, of_outer, of_inner):
    outer, inner = (
        locked("/a", reentrant=of_outer, grant="grant"),
        locked("/a", reentrant=of_inner, timeout=PATIENCE_S, on_busy="skip"),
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
    with pytest.raises(GrantLostError, match="strict"):
        shapes[shape]()


@STRICT_ONE
def test_locked_coroutine_is_refused(store, of_outer, of_inner):
    @locked("/a", reentrant=of_inner)
    async def helper():
        pass

    @locked("/a", reentrant=of_outer, grant="grant", on_lost="signal")
    async def function(*, grant):
        lose(grant)
        await helper()

    with pytest.raises(GrantLostError, match="strict"):
        asyncio.run(function())


@STRICT_ONE
@pytest.mark.servers("embedded")
def test_async_transaction_is_refused(coordinator, path, of_outer, of_inner):
    def transaction(reentrant):
        lock = zkcoord.AsyncZkLock(path, client=coordinator, reentrant=reentrant, on_lost="signal")
        return hold_until_commit_async(lock, AsyncSession())

    async def main():
        async with transaction(of_outer) as grant:
            lose(grant)
            async with transaction(of_inner):
                pass

    with pytest.raises(GrantLostError, match="strict"):
        asyncio.run(main())


@pytest.mark.servers("embedded")
def test_nested_worker_id_is_not_told_of_an_option_that_it_lacks(coordinator, path, warned):
    with suppress(GrantLostError), WorkerId(path, count=2, client=coordinator) as worker:
        lose(worker.grant)
        wait_until(lambda: () == ZkLock(worker.grant.path, client=coordinator).queue())
        with WorkerId(path, count=2, client=coordinator):
            pass
    assert [False] == ["strict" in one for one in warned()]


@pytest.mark.servers("embedded")
def test_consumer_that_claims_inside_a_lost_item_is_not_warned(coordinator, path, warned):
    with WorkQueue(path, client=coordinator) as queue:
        queue.put(b"1")
        queue.put(b"2")
        with suppress(GrantLostError), queue.claim() as item:
            lose(item._claimed.grant)
            queue.claim(timeout=PATIENCE_S).ack()
    assert [] == warned()


# --- the argument, and memory


@pytest.mark.parametrize("value", ["Strict", b"strict", "", ["strict"]])
def test_other_text_is_refused(value):
    with pytest.raises(ConfigError, match="or 'strict'"):
        ZkLock("/a", reentrant=value)


def test_copy_stays_strict(store):
    with lost_block(lock()):
        assert is_refused(pickle.loads(pickle.dumps(lock(reentrant="strict"))).acquire)


@pytest.mark.parametrize("is_released", [True, False])
def test_nothing_is_kept_of_a_lost_hold(store, is_released):
    tables = reentry.strict_grants, reentry.block_grants, reentry._sets_of, reentry._warned
    first = lock(reentrant="strict" if is_released else True).acquire()
    hold, lost = weakref.ref(first._hold), first._guard.lost
    if is_released:
        with lost_block(first):
            pass
    else:
        lose(first)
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

    assert 1 == sum(len(holds()) for holds in grants[0]._guard.lost.values())
