"""What only asyncio has: tasks as owners, callbacks on the loop, `locked`, loops that are closed."""

import asyncio
import gc
import threading
import time
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient

from tests.support.checks.section import Section
from tests.support.faults.sessions import members
from tests.support.front_ends.loops import Run, lose, session_is_clean, until
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import (
    AlreadyHeldError,
    AsyncGrant,
    AsyncSqlLock,
    AsyncZkLock,
    AsyncZkReadWriteLock,
    AsyncZkSemaphore,
    ConfigError,
    Coordinator,
    NotHeldError,
    SqlLock,
    Status,
    ZkLock,
    ZkReadWriteLock,
    ZkSemaphore,
    locked,
)

pytestmark = pytest.mark.servers("embedded")


# --- owners


def test_tasks_exclude_each_other_and_threads(
    run: Run, coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    section = Section()

    def thread() -> None:
        for _ in range(10):
            with ZkLock(path, client=coordinator):
                section.visit()

    async def task() -> None:
        for _ in range(10):
            async with AsyncZkLock(path, client=coordinator):
                await section.visit_async()

    async def main() -> None:
        await asyncio.gather(*(task() for _ in range(4)))

    threads = [in_thread(thread) for _ in range(2)]
    run(main())
    for each in threads:
        each.result(PATIENCE_S)
    section.check(visits=60)
    assert [] == members(zk, path)


def test_a_task_re_enters_and_its_children_do_not(run: Run, coordinator: Coordinator, path: str) -> None:
    async def main() -> None:
        lock = AsyncZkLock(path, client=coordinator)
        async with lock as outer, lock as inner, AsyncZkLock(path, client=coordinator) as other:
            assert {outer.token} == {inner.token, other.token}
            assert None is await asyncio.create_task(lock.try_acquire())
            with pytest.raises(AlreadyHeldError):
                await AsyncZkLock(path, client=coordinator, reentrant=False).acquire()
        assert Status.RELEASED is outer.status

    run(main())


@pytest.mark.parametrize("linger", [None, 60.0])
def test_tasks_with_a_lock_for_threads_do_not_share_it(
    run: Run, coordinator: Coordinator, path: str, linger: float | None
) -> None:
    """Its owner is the thread, which all tasks of a loop have in common."""
    lock = ZkLock(path, client=coordinator, linger=linger)

    async def other() -> None:
        with pytest.raises(AlreadyHeldError, match=r"use the lock for asyncio"):
            lock.acquire()

    async def one() -> None:
        with lock, lock:
            await asyncio.create_task(other())

    async def plain() -> None:
        with ZkLock(path, client=coordinator):
            pass

    async def main() -> None:
        await one()
        await asyncio.create_task(one())  # free for this one, although the first task still runs
        await one()
        await asyncio.create_task(plain())

    run(main())


def test_lock_for_threads_does_not_wait_for_a_task_that_it_blocks(
    run: Run, coordinator: Coordinator, path: str
) -> None:
    """Without a timeout, the event loop would never go on."""

    async def main() -> None:
        async with AsyncZkLock(path, client=coordinator):
            with pytest.raises(AlreadyHeldError, match=r"use the lock for asyncio"):
                ZkLock(path, client=coordinator).acquire(timeout=PATIENCE_S)
            assert None is ZkLock(path, client=coordinator).try_acquire()
            waiting = in_thread(ZkLock(path, client=coordinator).acquire)  # this one can
            await asyncio.sleep(0)
        grant = await asyncio.wrap_future(waiting)
        grant.release()

    run(main())


@pytest.mark.parametrize("ahead", ["readers", "waiter"])
def test_lock_for_threads_does_not_wait_behind_several_tasks_that_it_blocks(
    run: Run, coordinator: Coordinator, path: str, ahead: str
) -> None:
    async def main() -> None:
        lock = AsyncZkReadWriteLock(path, client=coordinator)

        async def hold(side: Any) -> None:
            async with side:
                await go_on.wait()

        go_on = asyncio.Event()
        tasks = [asyncio.create_task(hold(lock.read))]
        tasks.append(asyncio.create_task(hold(lock.read if ahead == "readers" else lock.write)))
        while len(await lock.read.queue()) < 2:
            await asyncio.sleep(0.005)
        with pytest.raises(AlreadyHeldError, match=r"use the lock for asyncio"):
            ZkReadWriteLock(path, client=coordinator).write.acquire(timeout=PATIENCE_S)
        go_on.set()
        await asyncio.gather(*tasks)

    run(main())


def test_semaphore_for_threads_waits_for_others_than_the_tasks_that_it_blocks(
    run: Run, coordinator: Coordinator, path: str
) -> None:
    async def main() -> None:
        pool = ZkSemaphore(path, permits=2, client=coordinator, timeout=PATIENCE_S)
        with pool:
            other = await asyncio.to_thread(pool.acquire)
            threading.Timer(0.1, other.release).start()
            await asyncio.create_task(both(pool))

    async def both(pool: ZkSemaphore) -> None:
        with pool, pytest.raises(AlreadyHeldError, match=r"use the lock for asyncio"):
            pool.acquire()

    run(main())


def test_lock_on_a_store_does_not_wait_for_a_task_that_it_blocks(run: Run, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/locks.db"

    async def main() -> None:
        async with AsyncSqlLock("/a", client=url):
            with pytest.raises(AlreadyHeldError, match=r"use the lock for asyncio"):
                SqlLock("/a", client=url).acquire(timeout=PATIENCE_S)

    run(main())


def test_a_later_task_does_not_inherit(run: Run, coordinator: Coordinator, path: str) -> None:
    async def main() -> None:
        lock = AsyncZkLock(path, client=coordinator)
        grant = await asyncio.create_task(lock.acquire())
        for _ in range(20):
            assert None is await asyncio.create_task(lock.try_acquire())
        assert await grant.release()

    run(main())


def test_a_named_owner_goes_from_thread_to_task_and_on(run: Run, coordinator: Coordinator, path: str) -> None:
    first = ZkLock(path, client=coordinator, owner="job").acquire()

    async def main() -> AsyncGrant:
        grant = await AsyncZkLock(path, client=coordinator, owner="job").acquire(timeout=0)
        assert first.token == grant.token
        assert first.release()
        again = await asyncio.create_task(
            AsyncZkLock(path, client=coordinator, owner="job").acquire(timeout=0)
        )
        assert await grant.release()
        assert Status.HELD is again.status
        await again.release()
        return grant

    grant = run(main())
    assert Status.RELEASED is grant.status


def test_semaphores_of_one_named_owner_never_share(run: Run, coordinator: Coordinator, path: str) -> None:
    async def main() -> None:
        pool = AsyncZkSemaphore(path, permits=3, client=coordinator, owner="job")
        async with pool as one, pool as two:
            assert one.token != two.token
            assert 1 == await pool.available()

    run(main())


def test_the_task_is_shown_to_operators(run: Run, coordinator: Coordinator, path: str) -> None:
    async def main() -> None:
        asyncio.current_task().set_name("night shift")  # type: ignore[union-attr]
        async with AsyncZkLock(path, client=coordinator, label="x") as grant:
            (member,) = await AsyncZkLock(path, client=coordinator).queue()
            assert ("night shift", "x", grant.token) == (member.task, member.label, member.token)

    run(main())


def test_without_a_task_it_says_so(coordinator: Coordinator, path: str) -> None:
    acquiring = AsyncZkLock(path, client=coordinator).acquire()
    with pytest.raises((ConfigError, RuntimeError)):
        acquiring.send(None)


def test_leaving_in_another_task_names_owner(run: Run, coordinator: Coordinator, path: str) -> None:
    async def main() -> None:
        pool = AsyncZkSemaphore(path, permits=2, client=coordinator)
        one, two = await pool.__aenter__(), await pool.__aenter__()
        with pytest.raises(NotHeldError, match="owner="):
            await asyncio.create_task(pool.__aexit__(None, None, None))
        await pool.__aexit__(None, None, None)
        await asyncio.create_task(pool.__aexit__(None, None, None))
        assert [Status.RELEASED] * 2 == [one.status, two.status]

    run(main())


# --- callbacks and operators


def test_callbacks_run_on_the_loop_and_may_not_be_coroutines(
    run: Run, coordinator: Coordinator, path: str
) -> None:
    async def main() -> None:
        thread = threading.get_ident()
        told: list[bool] = []
        grant = await AsyncZkLock(path, client=coordinator).acquire()
        with pytest.raises(ConfigError, match="plain function"):
            grant.on_lost(lose)  # type: ignore[arg-type]
        grant.on_revoke(lambda grant: told.append(threading.get_ident() == thread))
        revoking = AsyncZkLock(path, client=coordinator)
        await asyncio.sleep(0.06)
        assert not await revoking.revoke(token=grant.token, wait=0.05)
        await until(lambda: [True] == told)
        assert await revoking.break_holder(grant.token)
        assert await grant.lost.wait(PATIENCE_S)
        assert not await revoking.break_holder(grant.token)
        assert "revoked" == grant.loss_reason

    run(main())


def test_waiting_for_the_loss_ends_with_the_release(run: Run, coordinator: Coordinator, path: str) -> None:
    async def main() -> None:
        grant = await AsyncZkLock(path, client=coordinator).acquire()
        waiting = asyncio.create_task(grant.lost.wait())
        await asyncio.sleep(0.01)
        assert not await grant.lost.wait(0.01)
        await grant.release()
        assert not await waiting

    run(main())


# --- `locked`


def test_locked_coroutines(run: Run, coordinator: Coordinator, path: str) -> None:
    @locked(f"{path}/{{number}}", client=coordinator, timeout=0, on_busy="skip", grant="grant")
    async def work(number: int, *, grant: AsyncGrant) -> int:
        await grant.verify()
        assert None is await asyncio.create_task(work(number))
        return number

    async def main() -> None:
        assert [1, 2] == await asyncio.gather(work(1), work(2))

    run(main())


# --- loops that are closed


@pytest.mark.timing
def test_lost_grant_that_is_dropped_leaves_nothing_in_memory(
    run: Run, coordinator: Coordinator, path: str
) -> None:
    async def main() -> None:
        grant = await AsyncZkLock(path, client=coordinator, max_hold=0.1).acquire()
        assert await grant.lost.wait(PATIENCE_S)
        del grant
        gc.collect()
        await until(lambda: not coordinator.session().service.finalizers)

    run(main())


@pytest.mark.timing
def test_a_closed_loops_grants_and_waits_end_within_a_heartbeat(
    make_coordinator: Callable[..., Coordinator], zk: KazooClient, path: str
) -> None:
    coordinator = make_coordinator(session_timeout=4.0)
    heartbeat_s = 0.5
    kept = ZkLock(path, client=coordinator, owner="job").acquire(timeout=PATIENCE_S)
    loop = asyncio.new_event_loop()
    other, waited = f"{path}-other", f"{path}-waited"
    holder = ZkLock(waited, client=coordinator).acquire()

    async def main() -> tuple[AsyncGrant, AsyncGrant, Any]:
        shared = await AsyncZkLock(path, client=coordinator, owner="job").acquire()
        own = await AsyncZkLock(other, client=coordinator).acquire()
        waiting = AsyncZkLock(waited, client=coordinator).acquire()
        task = asyncio.ensure_future(waiting)
        while len(await asyncio.to_thread(members, zk, waited)) < 2:
            await asyncio.sleep(0.005)
        return shared, own, task

    shared, own, task = loop.run_until_complete(main())
    task._log_destroy_pending = False
    loop.run_until_complete(loop.shutdown_default_executor())
    loop.close()
    began = time.monotonic()
    wait_until(lambda: not members(zk, other) and len(members(zk, waited)) == 1)
    assert time.monotonic() - began < heartbeat_s + ROOM_S
    assert (Status.RELEASED, Status.RELEASED, Status.HELD) == (shared.status, own.status, kept.status)
    kept.release()
    holder.release()
    wait_until(lambda: session_is_clean(coordinator))
    del task
    gc.collect()
    assert session_is_clean(coordinator)


def test_generators_leave_their_own_blocks_in_any_order(
    run: Run, coordinator: Coordinator, path: str
) -> None:
    async def main() -> None:
        lock = AsyncZkLock(path, client=coordinator)

        async def hold() -> AsyncGenerator[AsyncGrant]:
            async with lock as grant:
                yield grant

        first, second = hold(), hold()
        await anext(first)
        grant = await anext(second)
        await first.aclose()
        grant.check()
        await second.aclose()
        assert grant.is_released

    run(main())


def test_fixtures_leave_their_blocks_in_other_tasks(run: Run, coordinator: Coordinator, path: str) -> None:
    """As pytest-asyncio runs them. With two of them, neither gave its permit back."""

    async def main() -> None:
        pool = AsyncZkSemaphore(path, permits=2, client=coordinator)

        async def fixture() -> AsyncGenerator[AsyncGrant]:
            async with pool as grant:
                yield grant

        async def step(fixture: AsyncGenerator[AsyncGrant]) -> AsyncGrant | None:
            return await anext(fixture, None)

        first, second = fixture(), fixture()
        await asyncio.create_task(step(first))
        grant = await asyncio.create_task(step(second))
        assert grant is not None
        await asyncio.create_task(step(first))
        grant.check()
        await asyncio.create_task(step(second))
        assert 2 == await pool.available()

    run(main())


@pytest.mark.timing
@pytest.mark.parametrize("user", ["thread", "task"])
def test_what_lingers_from_a_closed_loop_is_not_taken_from_its_next_user(
    run: Run, make_coordinator: Callable[..., Coordinator], zk: KazooClient, path: str, user: str
) -> None:
    """The next user of a named owner got the closed loop's own grant, and lost the lock unnoticed with that."""
    coordinator = make_coordinator(session_timeout=4.0)
    options: Any = {"client": coordinator, "owner": "job", "linger": 300.0, "timeout": PATIENCE_S}
    service = coordinator.session().service

    def is_swept() -> bool:
        return not any(is_closed() for is_closed in list(service.finalizers.values()))

    async def use() -> None:
        async with AsyncZkLock(path, **options):
            pass

    async def use_again() -> None:
        async with AsyncZkLock(path, **options) as grant:
            await until(is_swept)
            await asyncio.to_thread(coordinator.session().wait_for_service_thread)
            assert (Status.HELD, [grant.name]) == (grant.status, await asyncio.to_thread(members, zk, path))

    run(use())
    options["linger"] = 0.1  # where the closed loop was swept already, this use lingers itself
    if user == "task":
        run(use_again())
    else:
        with ZkLock(path, **options) as grant:
            wait_until(is_swept)
            coordinator.session().wait_for_service_thread()
            assert (Status.HELD, [grant.name]) == (grant.status, members(zk, path))
    wait_until(lambda: [] == members(zk, path))


def test_release_that_need_not_wait_gives_no_warning(
    run: Run, make_coordinator: MakeCoordinator, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    """There was one for each release."""
    coordinator = make_coordinator(release_timeout=0)

    async def main() -> None:
        async with AsyncZkLock(path, client=coordinator):
            pass

    run(main())
    coordinator.close()
    assert "release.unconfirmed" not in caplog.text


@pytest.mark.parametrize("is_closed", [False, True], ids=["open loop", "closed loop"])
def test_a_coroutine_that_is_thrown_away_gives_back(
    coordinator: Coordinator, zk: KazooClient, path: str, is_closed: bool
) -> None:
    """Nobody can wait in it any more, nor is its task the running one."""
    loop = asyncio.new_event_loop()
    # Somebody else's grant of the same object, which must not be taken for the one to be given back.
    pool = AsyncZkSemaphore(path, permits=2, client=coordinator, on_lost="signal")

    async def hold(entered: asyncio.Event) -> None:
        async with pool:
            entered.set()
            await loop.create_future()

    async def main() -> tuple[AsyncGrant, Any]:
        kept = await pool.__aenter__()
        entered = asyncio.Event()
        task = asyncio.ensure_future(hold(entered))
        await entered.wait()
        return kept, task

    async def throw_away() -> None:
        nonlocal task
        task = None
        gc.collect()

    kept, task = loop.run_until_complete(main())
    task._log_destroy_pending = False
    if is_closed:
        loop.close()
        task = None
        gc.collect()
        wait_until(lambda: [] == members(zk, path))
    else:
        loop.run_until_complete(throw_away())
        wait_until(lambda: [kept.name] == members(zk, path))
        assert Status.HELD is kept.status
        loop.run_until_complete(kept.release())
        loop.close()
    wait_until(lambda: session_is_clean(coordinator))
    assert [kept] == list(pool._entered)
