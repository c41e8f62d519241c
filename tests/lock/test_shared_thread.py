"""Separate callers never get into a lock together through one thread; other re-entries work."""

import asyncio
import gc
import multiprocessing.pool
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context, copy_context
from multiprocessing.pool import ThreadPool

import pytest
from fastapi import Depends, FastAPI
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from tests.support.subprocesses.doc_pages import SHARED_LOCK
from tests.support.waiting import PATIENCE_S
from zkcoord import AlreadyHeldError, ZkLock, ZkMultiLock, ZkReadWriteLock, locked, release_after_commit
from zkcoord._runtime import private_names

pytestmark = pytest.mark.servers("embedded")


def refusal():
    return pytest.raises(AlreadyHeldError, match=SHARED_LOCK)


def is_refused(acquire):
    """Return a call that says whether `acquire` is refused."""

    def call():
        try:
            acquire().release()
        except AlreadyHeldError as error:
            return SHARED_LOCK in str(error)
        return False

    return call


def after(run, first, *acquires):
    """Return which acquires are refused after a call that has left the lock held."""
    grant, *refused = run(first, *map(is_refused, acquires))
    assert grant.release()
    return refused


@pytest.fixture
def lock(coordinator, path):
    return ZkLock(path, client=coordinator, timeout=30)


def executor(*calls):
    """Make the calls in turn as separate callers on one thread, as do the following functions."""
    with ThreadPoolExecutor(1) as pool:
        return [pool.submit(call).result() for call in calls]


def thread_pool(*calls):
    with ThreadPool(1) as pool:
        return [pool.apply(call) for call in calls]


def with_one_thread(function):
    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        return await function()

    # asgiref may have copied an earlier test's call into the current context.
    return Context().run(asyncio.run, main())


def in_tasks(hand_over, calls):
    async def main():
        return [await asyncio.ensure_future(hand_over(call)) for call in calls]

    return with_one_thread(main)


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


each_pool = pytest.mark.parametrize(
    "run", [executor, thread_pool, to_thread, run_in_executor, anyio, asgiref, greenlets]
)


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
@pytest.mark.parametrize("linger", [None, 30])
def test_second_caller_is_refused_until_the_release(run, coordinator, path, linger):
    lock = ZkLock(path, client=coordinator, linger=linger)
    grants = []
    steps = (
        lambda: grants.append(lock.acquire()),
        is_refused(lock.acquire),
        is_refused(lock.try_acquire),
        lambda: grants.pop().release(),
        is_refused(lock.acquire),
    )
    assert [None, True, True, True, False] * 2 == run(*steps * 2)


@each_pool
def test_error_has_the_remedy(run, lock):
    def second():
        with refusal() as caught:
            lock.acquire()
        return str(caught.value)

    grant, text = run(lock.acquire, second)
    grant.release()
    assert "owner=" in text
    assert ("patch_all" if run is greenlets else "Async") in text


@pytest.mark.filterwarnings("ignore:.* was dropped without release:ResourceWarning")
def test_dropped_grant_keeps_the_next_caller_out(make_coordinator, path):
    lock = ZkLock(path, client=make_coordinator())
    assert [True, True] == executor(lambda: bool(lock.acquire()), is_refused(lock.acquire))


@each_pool
def test_block_of_a_generator_or_an_exit_stack_keeps_others_out(run, lock, coordinator):
    @locked(lock.path, client=coordinator, timeout=0, on_busy="skip")
    def rows():
        yield

    first, stack = holding(lock), ExitStack()
    others = is_refused(lock.acquire), is_refused(holding(lock).__next__), is_refused(rows().__next__)
    assert [None, True, True, True, None] == run(first.__next__, *others, first.close)
    assert True is run(lambda: stack.enter_context(lock), is_refused(lock.acquire), stack.close)[1]


@pytest.mark.fronts("threads")
@pytest.mark.parametrize("place", ["embedded", "memory"], indirect=True)
@pytest.mark.parametrize("kinds", ["plain plain", "write write", "write read", "read upgrade", "read read"])
def test_all_but_readers_are_refused(place, kinds):
    sides = place.read_write()
    acquires = {
        "plain": place.lock().acquire,
        "write": sides.write.acquire,
        "read": sides.read.acquire,
        "upgrade": sides.try_upgrade,
    }
    assert [kinds != "read read"] == after(executor, *map(acquires.get, kinds.split()))


@pytest.mark.fronts("threads")
@pytest.mark.parametrize("place", ["embedded", "memory"], indirect=True)
def test_reader_and_writer_do_not_meet_through_a_shared_read_lock(place):
    sides, grants = place.read_write(), []

    def writer():
        grants.append(sides.write.acquire())
        return sides.read.acquire()

    def first_reader():
        with sides.read:
            yield
            yield is_refused(sides.try_upgrade)()
            grants.pop().release()
            yield is_refused(sides.try_upgrade)()

    assert [True] == after(executor, writer, sides.read.acquire)
    grants.pop().release()
    step = first_reader().__next__
    assert [True, False] == executor(step, lambda: grants.append(sides.read.acquire()), step, step)[2:]


@pytest.mark.parametrize("second", ["read", "write"])
def test_multi_lock_is_refused_unless_it_only_reads(coordinator, path, second):
    a, b = (ZkReadWriteLock(f"{path}/{name}", client=coordinator) for name in "ab")
    lock = ZkMultiLock([a.read, getattr(b, second)], client=coordinator)
    assert [second == "write"] == after(executor, lock.acquire, lock.acquire)


@each_pool
def test_nesting_works(run, lock):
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
    assert () == lock.queue()


@each_pool
def test_calls_with_one_owner_share_the_lock(run, coordinator, path):
    lock = ZkLock(path, client=coordinator, owner="all")
    assert [False] == after(run, lock.acquire, lock.acquire)


@each_pool
def test_locked_generators_re_enter(run, lock, coordinator):
    @locked(lock.path, client=coordinator)
    def rows():
        for _ in range(2):
            yield use(lock)

    alone, inherited = rows(), rows()
    run(alone.__next__, lambda: [use(lock) for _ in alone])
    run(lambda: use(lock, inherited.__next__), lambda: list(inherited))
    assert () == lock.queue()


def test_cells_of_a_notebook_re_enter(lock):
    async def cell(call):
        return call()

    overlap(lambda *calls: in_tasks(cell, calls), lock.acquire, lock.acquire)
    overlap(lambda *calls: [Context().run(call) for call in calls], lock.acquire, lock.acquire)
    assert () == lock.queue()


def by_anyio(call):
    return pytest.importorskip("anyio.to_thread").run_sync(call)


def by_asgiref(call):
    return pytest.importorskip("asgiref.sync").sync_to_async(call, thread_sensitive=False)()


@pytest.mark.parametrize("hand_over", [by_anyio, by_asgiref])
def test_calls_of_one_task_are_one_caller(lock, hand_over):
    async def request():
        with await hand_over(lock.acquire):
            return await hand_over(is_refused(lock.acquire))

    assert False is with_one_thread(request)


@pytest.mark.parametrize("hand_over", [by_anyio, by_asgiref])
def test_tasks_of_one_group_are_separate_even_if_their_parent_has_used_the_lock(lock, hand_over):
    results = []

    async def child(call, is_done):
        results.append(await hand_over(call))
        is_done.set()

    async def parent():
        await hand_over(lambda: use(lock))
        async with pytest.importorskip("anyio").create_task_group() as group:
            for call in lock.acquire, is_refused(lock.acquire):
                group.start_soon(child, call, is_done := asyncio.Event())
                await is_done.wait()

    with_one_thread(parent)
    assert (True, True) == (results[0].release(), results[1])


@pytest.mark.parametrize("name", ["AnyIO worker thread", "renamed"])
def test_host_of_a_task_group_re_enters_and_its_tasks_do_not(lock, name):
    anyio = pytest.importorskip("anyio")
    run, results = anyio.to_thread.run_sync, []

    async def child(is_done):
        results.append(await run(is_refused(lock.acquire)))
        is_done.set()

    async def host():
        anyio.to_thread.current_default_thread_limiter().total_tokens = 1
        await run(lambda: setattr(threading.current_thread(), "name", name))
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep_forever)
            grant = await run(lock.acquire)
            results.append(await run(is_refused(lock.acquire)))
            group.start_soon(child, is_done := asyncio.Event())
            await is_done.wait()
            group.cancel_scope.cancel()
        return grant

    assert (True, [False, True]) == (with_one_thread(host).release(), results)


def test_a_thread_pool_with_other_variables_is_reported(lock, monkeypatch, caplog):
    code = multiprocessing.pool.worker.__code__
    names = tuple("number" if name == "job" else name for name in code.co_varnames)
    monkeypatch.setattr(multiprocessing.pool.worker, "__code__", code.replace(co_varnames=names))
    monkeypatch.setattr(private_names, "_warned", set())
    thread_pool(lambda: use(lock))
    assert "job and i in pool.worker" in caplog.text


def test_other_calls_on_a_thread_that_asgiref_has_used_are_separate(lock):
    def hand_over(call):
        if call is first:
            return by_asgiref(call)
        return asyncio.get_running_loop().run_in_executor(None, call)

    def first():
        use(lock)

    assert [True] == after(
        lambda *calls: in_tasks(hand_over, (first, *calls))[1:], lock.acquire, lock.acquire
    )


def test_abandoned_call_re_enters(lock):
    to_thread = pytest.importorskip("anyio.to_thread")

    async def request():
        loop, is_held, result = asyncio.get_running_loop(), asyncio.Event(), asyncio.Future()

        def work():
            with lock.acquire():
                loop.call_soon_threadsafe(is_held.set)
                asyncio.run_coroutine_threadsafe(asyncio.wait([call]), loop).result(PATIENCE_S)
                loop.call_soon_threadsafe(result.set_result, is_refused(lock.acquire)())

        call = asyncio.create_task(to_thread.run_sync(work, abandon_on_cancel=True))
        await is_held.wait()
        call.cancel()
        return await result

    assert False is asyncio.run(asyncio.wait_for(request(), PATIENCE_S))


@pytest.mark.parametrize("kept_by", ["dependency", "release_after_commit"])
def test_requests_of_fastapi_are_never_inside_together(lock, kept_by):
    app, inside = FastAPI(), []
    engine = create_engine("sqlite://", poolclass=NullPool, connect_args={"check_same_thread": False})

    def keeping():
        if kept_by == "dependency":
            with lock:
                yield
        else:
            with Session(engine) as session, session.begin():
                release_after_commit(lock.acquire(), session, refresh=())
                yield

    @app.get("/", dependencies=[Depends(keeping)])
    def endpoint():
        use(lock, lambda: inside.append(1))

    def request(send):
        scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
        return app(scope, asyncio.Event().wait, send)

    async def meanwhile(message):
        with refusal():
            await asyncio.create_task(request(lambda message: asyncio.sleep(0)))

    asyncio.run(request(meanwhile))
    assert ([1], ()) == (inside, lock.queue())


@pytest.mark.parametrize(
    ("run", "name"),
    [(executor, "concurrent.futures.thread._WorkItem"), (anyio, "anyio._core._eventloop.threadlocals")],
)
def test_locks_work_without_a_private_name_of_the_pool(lock, monkeypatch, caplog, run, name):
    def job():
        with monkeypatch.context() as patch:
            patch.delattr(name)
            with lock as outer, lock as inner:
                return outer.token == inner.token

    monkeypatch.setattr(private_names, "_warned", set())
    assert [True] == run(job)
    assert "library.unsupported" in caplog.text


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
