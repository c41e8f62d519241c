"""Threads of one process that join one queue together, and floods of tasks."""

import asyncio
import threading

import pytest
from kazoo.client import KazooClient

from tests.support.faults.proxy import FaultProxy, Op
from tests.support.faults.sessions import Background, members
from tests.support.front_ends.loops import until
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import AsyncZkLock, Coordinator, ZkLock
from zkcoord._stores.zookeeper.session.join_limit import MAX_JOINING_TASKS

pytestmark = pytest.mark.timing

COUNT = 20


def test_they_share_a_list_and_pass_the_lock_on_without_another(
    proxied: Coordinator, proxy: FaultProxy, zk: KazooClient, root: str
) -> None:
    path = f"{root}/lock"
    held = ZkLock(path, client=proxied).acquire(timeout=10.0)
    service = proxied.session().service
    before = proxy.requests[Op.GET_CHILDREN]

    def lists() -> int:
        return proxy.requests[Op.GET_CHILDREN] - before

    def waiting() -> int:
        return sum(map(len, list(service._next_readers_by_reads.values())))

    held_back = proxy.hold_reply(Op.GET_CHILDREN)

    def use(number: int) -> int:
        with ZkLock(path, client=proxied) as grant:
            return grant.token

    joining = [Background(lambda number=number: use(number)) for number in range(COUNT)]
    wait_until(lambda: COUNT + 1 == len(members(zk, path)))
    # The first ones have asked for a list of their own; the others come too late for it, and share the next one.
    wait_until(lambda: COUNT == lists() + waiting())
    asked = lists()
    held_back.release()
    wait_until(lambda: all(one.position for one in tuple(proxied.session().state.acquires)))
    wait_until(lambda: proxied.session().oldest_sent() is None)
    held.release()

    assert COUNT == len({one.result() for one in joining})
    assert asked + 1 == lists() < COUNT / 2


def test_only_some_tasks_ask_for_their_places_at_once(
    proxied: Coordinator, proxy: FaultProxy, root: str
) -> None:
    session, before = proxied.session(), proxy.requests[Op.CREATE2]

    async def use(number: int, timeout: float | None = None) -> bool:
        async with AsyncZkLock(f"{root}/{number}", client=proxied, timeout=timeout):
            return True

    async def main() -> None:
        held_back = proxy.hold_reply(Op.CREATE2)
        flood = [asyncio.create_task(use(number)) for number in range(3 * MAX_JOINING_TASKS)]
        await until(lambda: MAX_JOINING_TASKS <= proxy.requests[Op.CREATE2] - before)
        with pytest.raises(TimeoutError):
            await use(-1, timeout=0.1)
        flood.pop().cancel()
        await until(
            lambda: 3 * MAX_JOINING_TASKS - 1 == sum(map(len, session.state.join_permits_by_loop.values()))
        )
        assert MAX_JOINING_TASKS == proxy.requests[Op.CREATE2] - before
        held_back.release()
        assert all(await asyncio.gather(*flood))

    asyncio.run(main())
    assert not any(session.state.join_permits_by_loop.values())


def test_a_blocked_event_loop_holds_up_no_other(proxied: Coordinator, root: str) -> None:
    async def use(number: int) -> None:
        async with AsyncZkLock(f"{root}/{number}", client=proxied, timeout=PATIENCE_S / 2):
            pass

    async def block() -> None:
        flood = [asyncio.create_task(use(number)) for number in range(2 * MAX_JOINING_TASKS)]
        await asyncio.sleep(0)
        is_blocked.set()
        go_on.wait(PATIENCE_S)
        await asyncio.gather(*flood)

    proxied.connect(PATIENCE_S)
    is_blocked, go_on = threading.Event(), threading.Event()
    blocked = Background(lambda: asyncio.run(block()))
    is_blocked.wait(PATIENCE_S)
    asyncio.run(use(-1))
    go_on.set()
    blocked.result()
