"""The event loop reads what its tasks wait for; while it is blocked, somebody else does."""

import asyncio
import gc
import os
import threading
import time

import pytest
from kazoo.client import KazooClient

from tests.support.faults.sessions import add_member
from tests.support.front_ends.loops import Run, until
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncZkLock, Coordinator, ZkLock
from zkcoord._stores.zookeeper.session.reader import OwnedSession

pytestmark = [
    pytest.mark.servers("embedded"),
    pytest.mark.skipif(not hasattr(os, "eventfd"), reason="needs eventfd"),
]


def test_replies_are_read_by_the_loop(
    run: Run, coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers: set[int] = set()
    route = OwnedSession._route
    monkeypatch.setattr(OwnedSession, "_route", lambda one: (readers.add(threading.get_ident()), route(one)))

    async def main() -> None:
        async with asyncio.timeout(PATIENCE_S):
            while threading.get_ident() not in readers:  # a loop that is late is not waited for
                async with AsyncZkLock(path, client=coordinator):
                    pass

    run(main())


@pytest.mark.slow
def test_blocked_loop_keeps_no_thread_waiting_and_loses_no_grant(
    run: Run, coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    zk.ensure_path(f"{path}/thread")
    ahead = add_member(zk, f"{path}/thread")
    waiting = in_thread(ZkLock(f"{path}/thread", client=coordinator).acquire)
    wait_until(lambda: len(zk.get_children(f"{path}/thread")) == 2)

    async def main() -> None:
        async with AsyncZkLock(f"{path}/task", client=coordinator) as grant:
            zk.delete(ahead)  # from here on, the loop is blocked
            waiting.result(PATIENCE_S).release()
            proven_until = coordinator.session().session_deadline.deadline
            wait_until(lambda: coordinator.session().session_deadline.deadline > proven_until)
            grant.check()
            assert 1 == coordinator.session().connection_count

    run(main())


def test_closed_coordinator_leaves_the_loop_as_it_was(run: Run, hosts: str, path: str) -> None:
    def files() -> int:
        gc.collect()
        return len(os.listdir("/proc/self/fd"))

    async def main() -> None:
        async def use() -> None:
            async with Coordinator(hosts) as coordinator, AsyncZkLock(path, client=coordinator):
                pass

        await use()
        before = files()
        for _ in range(3):
            await use()
        await until(lambda: files() <= before)

    run(main())


def test_next_loop_reads_once_the_first_is_closed(coordinator: Coordinator, path: str) -> None:
    async def use() -> asyncio.AbstractEventLoop:
        async with AsyncZkLock(path, client=coordinator):
            return asyncio.get_running_loop()

    session = coordinator.session()
    assert isinstance(session, OwnedSession)
    for _ in range(2):
        assert asyncio.run(use()) is session._loop


def test_connection_that_breaks_while_the_loop_reads_is_made_again(
    run: Run, coordinator: Coordinator, path: str
) -> None:
    async def main() -> None:
        began = time.monotonic()
        for number in range(20):
            async with AsyncZkLock(path, client=coordinator, timeout=PATIENCE_S):
                if number % 4 == 0:
                    coordinator.client._connection._socket.shutdown(2)
        assert time.monotonic() - began < PATIENCE_S
        assert coordinator.session().connection_count > 1

    run(main())
