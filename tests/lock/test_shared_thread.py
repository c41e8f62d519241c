"""Separate callers that get into a lock together through one thread are reported; other re-entries are not."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context, copy_context

import pytest

from tests.support.subprocesses.doc_pages import SHARED_LOCK
from zkcoord import ZkLock, ZkMultiLock, ZkReadWriteLock, locked
from zkcoord._lock import shared_thread

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture
def warned(caplog):
    """``warned()`` returns the paths that were reported."""
    return lambda: [one.zkcoord_fields["path"] for one in caplog.records if SHARED_LOCK in one.getMessage()]


@pytest.fixture
def lock(coordinator, path):
    return ZkLock(path, client=coordinator, timeout=30)


def executor(*calls):
    """Make the calls in turn as separate callers on one thread, as do the following functions."""
    with ThreadPoolExecutor(1) as pool:
        return [pool.submit(call).result() for call in calls]


def in_tasks(hand_over, calls):
    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        return [await asyncio.ensure_future(hand_over(call)) for call in calls]

    # asgiref may have copied an earlier test's call into the current context.
    return Context().run(asyncio.run, main())


def to_thread(*calls):
    return in_tasks(asyncio.to_thread, calls)


def run_in_executor(*calls):
    return in_tasks(lambda call: asyncio.get_running_loop().run_in_executor(None, call), calls)


def anyio(*calls):
    return in_tasks(pytest.importorskip("anyio.to_thread").run_sync, calls)


def asgiref(*calls):
    sync = pytest.importorskip("asgiref.sync")
    return in_tasks(lambda call: sync.sync_to_async(call, thread_sensitive=False)(), calls)


def greenlets(*calls):
    return [pytest.importorskip("greenlet").greenlet(call).switch() for call in calls]


each_pool = pytest.mark.parametrize("run", [executor, to_thread, run_in_executor, anyio, asgiref, greenlets])


def use(lock, inside=lambda: None):
    with lock:
        inside()


def holding(lock):
    with lock:
        yield
        use(lock)
        yield


def overlap(run, *acquires):
    for grant in run(*acquires):
        grant.release()


@each_pool
def test_second_caller_is_reported_once_with_the_cure(run, lock, warned, caplog):
    for _ in range(2):
        overlap(run, lock.acquire, lock.acquire, lock.try_acquire)
    assert [lock.path] == warned()
    assert "owner=" in caplog.text
    assert ("patch_all" if run is greenlets else "Async") in caplog.text


@each_pool
def test_dependencies_that_yield_are_reported(run, lock, warned):
    first, second = holding(lock), holding(lock)
    run(first.__next__, second.__next__, first.close, second.close)
    assert [lock.path] == warned()


@each_pool
def test_exit_stacks_are_reported(run, lock, warned):
    with ExitStack() as stack:
        run(*[lambda: stack.enter_context(lock)] * 2)
    assert [lock.path] == warned()


@pytest.mark.fronts("threads")
@pytest.mark.parametrize("place", ["embedded", "memory"], indirect=True)
@pytest.mark.parametrize("kinds", ["plain plain", "write write", "write read", "read upgrade", "read read"])
def test_all_but_readers_are_reported(place, kinds, warned):
    sides = place.read_write()
    acquires = {
        "plain": place.lock().acquire,
        "write": sides.write.acquire,
        "read": sides.read.acquire,
        "upgrade": sides.try_upgrade,
    }
    overlap(executor, *map(acquires.get, kinds.split()))
    assert ([] if kinds == "read read" else [place.path]) == warned()


@pytest.mark.parametrize("second", ["read", "write"])
def test_multi_lock_is_reported_unless_it_only_reads(coordinator, path, second, warned):
    a, b = (ZkReadWriteLock(f"{path}/{name}", client=coordinator) for name in "ab")
    lock = ZkMultiLock([a.read, getattr(b, second)], client=coordinator)
    overlap(executor, lock.acquire, lock.acquire)
    assert ([] if second == "read" else [lock.path]) == warned()


@each_pool
def test_nesting_is_not_reported(run, lock, warned):
    async def in_task():
        use(lock)

    def nest():
        use(lock)
        copy_context().run(use, lock)
        asyncio.run(in_task())
        greenlets(lambda: use(lock))

    generator = holding(lock)
    run(
        lambda: use(lock, nest),
        lambda: use(lock.acquire(), nest),
        lambda: use(lock, lambda: Context().run(use, lock)),
        *[lambda: next(generator, None)] * 3,
    )
    assert [] == warned()


@each_pool
@pytest.mark.parametrize("option", [{"owner": "all"}, {"linger": 30}], ids=["owner", "linger"])
def test_named_and_lingering_owners_are_not_reported(run, option, coordinator, path, warned):
    lock = ZkLock(path, client=coordinator, **option)
    overlap(run, lock.acquire, lock.acquire)
    run(*[lambda: use(lock, lambda: use(lock))] * 2)
    assert [] == warned()


@each_pool
def test_locked_generators_are_not_reported(run, lock, coordinator, warned):
    @locked(lock.path, client=coordinator)
    def rows():
        for _ in range(2):
            yield use(lock)

    alone, inherited = rows(), rows()
    run(alone.__next__, lambda: [use(lock) for _ in alone])
    run(lambda: use(lock, inherited.__next__), lambda: list(inherited))
    assert [] == warned()


def test_cells_of_a_notebook_are_not_reported(lock, warned):
    async def cell(call):
        return call()

    overlap(lambda *calls: in_tasks(cell, calls), lock.acquire, lock.acquire)
    overlap(lambda *calls: [Context().run(call) for call in calls], lock.acquire, lock.acquire)
    assert [] == warned()


def test_middleware_and_view_of_one_request_are_not_reported(lock, warned):
    sync = pytest.importorskip("asgiref.sync")

    async def request():
        async with sync.ThreadSensitiveContext():
            with await sync.sync_to_async(lock.acquire)():
                await sync.sync_to_async(use)(lock)

    asyncio.run(request())
    assert [] == warned()


def test_only_the_first_paths_are_reported_and_remembered(coordinator, path, warned, monkeypatch):
    monkeypatch.setattr(shared_thread, "MOST_PATHS", 2)
    monkeypatch.setattr(shared_thread, "_warned", {})
    for name in "abcab":
        overlap(executor, *[ZkLock(f"{path}/{name}", client=coordinator).acquire] * 2)
    assert [f"{path}/a", f"{path}/b"] == warned() == list(shared_thread._warned)


def test_locks_work_without_the_private_name_of_executors(lock, monkeypatch):
    def job():
        monkeypatch.delattr("concurrent.futures.thread._WorkItem")
        with lock as outer, lock as inner:
            return outer.token == inner.token

    assert [True] == executor(job)


def test_generator_of_a_failed_job_releases_without_the_garbage_collector(lock):
    def job():
        generator = holding(lock)
        next(generator)
        raise ValueError

    gc.disable()
    try:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(job)
        assert () == lock.queue()
    finally:
        gc.enable()
