"""What a crowd that gives up asks of the server. The benchmark's case ``giving-up`` has the times."""

import asyncio
import gc
import time
from functools import partial

import pytest
from kazoo.client import KazooClient

from tests.support.checks.leftovers import in_use
from tests.support.faults.proxy import Op
from tests.support.faults.trips import ListingProxy
from tests.support.front_ends.loops import until
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S
from zkcoord import AcquireTimeoutError, AsyncZkLock, AsyncZkReadWriteLock, AsyncZkSemaphore, ZkLock
from zkcoord._runtime.clock import now
from zkcoord._stores.zookeeper.session.connection import SessionConnection
from zkcoord._stores.zookeeper.session.join_limit import (
    LONG_QUEUE,
    MAX_JOINING_TASKS,
    MAX_JOINING_THREADS,
    LocalContenders,
)
from zkcoord._stores.zookeeper.session.stalled_waiters import StalledWaiterCheck
from zkcoord._stores.zookeeper.session.state import SessionState

pytestmark = pytest.mark.servers("embedded")

CROWD = 3 * LONG_QUEUE


@pytest.fixture
def proxy(hosts):
    with ListingProxy(*first_address(hosts)) as proxy:
        yield proxy


@pytest.fixture
def client(proxy, make_coordinator):
    return make_coordinator(proxy.hosts)


@pytest.fixture(params=["lock", "read-write", "semaphore"])
def acquire_of(request, client, path):
    """Return the acquire method for a contender's number. Number 0 keeps all others out."""
    both = AsyncZkReadWriteLock(path, client=client)
    permits = AsyncZkSemaphore(path, permits=4, client=client)
    return {
        "lock": lambda _: AsyncZkLock(path, client=client).acquire,
        "read-write": lambda number: (both.read if number % 3 else both.write).acquire,
        "semaphore": lambda number: partial(permits.acquire, permits=1 if number else 4),
    }[request.param]


def start(acquire_of, count, timeout=PATIENCE_S):
    async def use(number):
        async with await acquire_of(number)(timeout=timeout) as grant:
            return grant.token

    return [asyncio.create_task(use(number + 1)) for number in range(count)]


async def settled(client, waiters):
    session = client.session()
    await until(lambda: [bool(one.position) for one in list(session.state.acquires)] == [True] * waiters)
    await until(lambda: not session.clean_up.pending_deletes and session.oldest_sent() is None)


def test_cancelled_waiters_and_those_behind_them_share_their_listings(acquire_of, client, proxy, zk, path):
    async def main():
        async with await acquire_of(0)():
            crowd = start(acquire_of, CROWD)
            await settled(client, CROWD)
            proxy.most_unanswered = 0
            for task in crowd[::2]:
                task.cancel()
            await settled(client, CROWD // 2)

            assert proxy.most_unanswered <= MAX_JOINING_THREADS  # the first few came before there was a crowd
            assert proxy.requests.total() <= 7 * CROWD
            assert 1 + CROWD // 2 == len(zk.get_children(path))
        tokens = await asyncio.gather(*crowd[1::2])
        assert sorted(tokens) == tokens
        await until(lambda: not in_use(client))

    asyncio.run(main())


def test_members_of_unanswered_creates_are_sought_together(acquire_of, client, proxy, zk, path):
    async def main():
        async with await acquire_of(0)():
            before = proxy.listings
            with proxy.hold_reply(Op.CREATE2):
                crowd = start(acquire_of, MAX_JOINING_TASKS)
                await until(lambda: 1 + MAX_JOINING_TASKS == len(zk.get_children(path)))
                for task in crowd:
                    task.cancel()
                await until(lambda: not client.session().state.acquires)
            await settled(client, 0)

            assert proxy.listings - before <= 5  # three to join, two to clean up
            assert 1 == len(zk.get_children(path))

    asyncio.run(main())


@pytest.mark.timing
def test_waiters_whose_time_ends_before_their_turn_send_nothing_and_report_a_busy_lock(
    acquire_of, client, proxy
):
    async def main():
        async with await acquire_of(0)():
            before = proxy.requests[Op.CREATE2]
            crowd = start(acquire_of, CROWD, timeout=0.5)
            await asyncio.sleep(0)
            joined = len(client.session().state.pending_creates)
            time.sleep(0.5)  # an overloaded loop
            errors = await asyncio.gather(*crowd, return_exceptions=True)
            await settled(client, 0)

            assert joined == proxy.requests[Op.CREATE2] - before < CROWD
            assert {AcquireTimeoutError} == set(map(type, errors))

    asyncio.run(main())


def test_a_thread_does_not_wait_at_the_socket_for_a_shared_listing(client, path, monkeypatch):
    """The listing comes from the service thread, so each hand-over would last until the read times out."""
    session, expected = client.session(), []
    next_mail = session.next

    def noting(mailbox, until, count=1):
        expected.append(count)
        return next_mail(mailbox, until, count)

    def use():
        with ZkLock(path, client=client, timeout=PATIENCE_S):
            pass

    async def main():
        async with AsyncZkLock(path, client=client):
            crowd = start(lambda _: AsyncZkLock(path, client=client).acquire, 2 * LONG_QUEUE)
            await settled(client, len(crowd))
            monkeypatch.setattr(session, "next", noting)
            crowd.append(asyncio.create_task(asyncio.to_thread(use)))
            await until(lambda: expected)
            await settled(client, len(crowd))

            assert {0} == set(expected)
        await asyncio.gather(*crowd)

    asyncio.run(main())


def test_one_list_after_each_grant_goes_without_the_detour_of_sharing():
    crowd = LocalContenders()
    crowd.is_queue_long = crowd.has_moved = True

    assert [True, False, True] == [crowd.must_share_list(has_waited) for has_waited in (False, True, True)]


@pytest.mark.parametrize(("heard_s", "is_silent"), [(0, False), (200, True)])
def test_a_server_that_works_through_a_backlog_is_not_silent(heard_s, is_silent):
    class Backlogged(SessionConnection):
        def oldest_sent(self):
            return now() - 300

    session = Backlogged(KazooClient())
    session.is_connected, session.last_received_at = True, now() - heard_s

    assert is_silent == (session.silent_s(100) is not None)


def test_waiters_may_leave_while_the_lookout_reads_their_table():
    """On Python 3.11, a garbage collection lets other threads run in the middle of ``list(table.items())``."""
    tables = SessionState()
    tables.waiters_relying_on_predecessor = {number: ("/s", str(number), 4) for number in range(10_000)}
    lookout = StalledWaiterCheck(None, tables, None)
    gc.callbacks.append(leave := lambda *_: tables.waiters_relying_on_predecessor.popitem())
    try:
        lookout._on_children("/s", 4, 0, 0, bytes(4), 0)
    finally:
        gc.callbacks.remove(leave)

    assert "/s" in lookout._last_lists
