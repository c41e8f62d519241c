"""Waiters in a long queue of a semaphore or read/write lock decide by their session's copy of it."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from tests.support.checks.leftovers import in_use
from tests.support.faults.proxy import Op
from tests.support.faults.trips import ListingProxy
from tests.support.front_ends.loops import until
from tests.support.samples.seeds import SEED
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncZkReadWriteLock, AsyncZkSemaphore, GrantLostError, ZkReadWriteLock, ZkSemaphore
from zkcoord._stores.zookeeper.rules import semaphore_watches
from zkcoord._stores.zookeeper.session import queue_caches
from zkcoord._stores.zookeeper.session.connection import children_key
from zkcoord._stores.zookeeper.session.join_limit import LONG_QUEUE, MAX_JOINING_THREADS

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.slow]

CROWD = 3 * LONG_QUEUE


@pytest.fixture
def proxy(hosts):
    with ListingProxy(*first_address(hosts)) as proxy:
        yield proxy


@pytest.fixture
def client(proxy, make_coordinator):
    return make_coordinator(proxy.hosts, session_timeout=PATIENCE_S)


@pytest.fixture
def other(hosts, make_coordinator):
    return make_coordinator(hosts, session_timeout=PATIENCE_S)


@pytest.fixture
def no_lookout(monkeypatch):
    """It would hide a wake-up that is lost."""
    monkeypatch.setattr(semaphore_watches, "STALLED_CHECK_S", 1000)


def acquires(client):
    return list(client.session().state.acquires)


def waiting(client):
    return sum(bool(one.position) for one in acquires(client))


def is_quiet(client):
    """Whether each waiter has its list."""
    is_decided = all(one._contender._queues[0].decision for one in acquires(client))
    return is_decided and client.session().oldest_sent() is None


async def use(lock):
    async with await lock.acquire(timeout=PATIENCE_S):
        await asyncio.sleep(0)


@pytest.mark.usefixtures("no_lookout")
@pytest.mark.parametrize("kind", [2, 10, "beside a holder", "read/write"])
def test_a_turn_needs_no_list(kind, client, other, proxy, path):
    limit, staying = kind if isinstance(kind, int) else 4, []
    if kind == "read/write":
        both = AsyncZkReadWriteLock(path, client=client)
        locks, first = [both.write, both.read, both.read], ZkReadWriteLock(path, client=other).write.acquire()
    else:
        locks, theirs = (
            [AsyncZkSemaphore(path, permits=limit, client=client)],
            ZkSemaphore(path, permits=limit, client=other),
        )
        staying = [theirs.acquire()] if kind == "beside a holder" else []
        first = theirs.acquire(permits=limit - len(staying))

    async def main():
        crowd = [asyncio.create_task(use(locks[number % len(locks)])) for number in range(2 * CROWD)]
        await until(lambda: waiting(client) == len(crowd))
        before, listings = proxy.listings, []
        for task in crowd:
            task.add_done_callback(lambda _: listings.append(proxy.listings))
        first.release()
        await asyncio.gather(*crowd)
        return listings[CROWD] - before  # the last ones list, since the queue is short by then

    assert asyncio.run(main()) < CROWD / 4
    wait_until(lambda: not in_use(client))
    for grant in staying:
        grant.release()


@pytest.mark.usefixtures("no_lookout")
def test_threads_need_no_list_either(client, other, proxy, path):
    first = ZkSemaphore(path, permits=4, client=other).acquire(permits=4)
    lock = ZkSemaphore(path, permits=4, client=client, timeout=PATIENCE_S)
    crowd = [in_thread(lambda: lock.acquire().release() and proxy.listings) for _ in range(CROWD)]
    wait_until(lambda: waiting(client) == CROWD)
    before = proxy.listings

    first.release()

    assert sorted(one.result(PATIENCE_S) for one in crowd)[CROWD // 2] - before < CROWD / 4


@pytest.mark.usefixtures("no_lookout")
def test_a_new_limit_is_obeyed(client, other, path):
    theirs, held = ZkSemaphore(path, permits=None, client=other), []
    theirs.resize(6)

    async def main():
        lock = AsyncZkSemaphore(path, permits=None, client=client)
        crowd = [asyncio.create_task(lock.acquire(timeout=PATIENCE_S)) for _ in range(CROWD)]
        for task in crowd:
            task.add_done_callback(lambda done: done.cancelled() or held.append(done.result()))
        for limit in (6, 3, 8, 4):
            theirs.resize(limit)
            for _ in range(12):
                await until(lambda limit=limit: len(held) >= limit)
                await held.pop(0).release()
            await until(lambda limit=limit: len(held) >= limit)
            assert [grant.token for grant in held] == [one.token for one in theirs.queue() if one.holds]
        for task in crowd:
            task.cancel()
        await asyncio.gather(*crowd, return_exceptions=True)
        for grant in held:
            await grant.release()

    asyncio.run(main())


@pytest.mark.parametrize("child", [None, "order-0000000000"])
def test_a_writer_that_becomes_a_reader_keeps_the_next_writer_out(child, client, other, zk, path):
    if child:
        zk.create(f"{path}/{child}", makepath=True)
    theirs = ZkReadWriteLock(path, client=other)
    writing = theirs.write.acquire()

    async def main():
        lock = AsyncZkReadWriteLock(path, client=client).write
        early = [asyncio.create_task(use(lock)) for _ in range(CROWD)]
        await until(lambda: waiting(client) == CROWD)
        crowd = [asyncio.create_task(use(lock)) for _ in range(CROWD)]
        await until(lambda: waiting(client) == 2 * CROWD)
        for task in early:  # so the next ones watch the writer, through the copy
            task.cancel()
        await asyncio.gather(*early, return_exceptions=True)
        await until(lambda: f"{path}/{writing.name}" in client.session().watches)
        with theirs.read as reading:
            writing.release()
            await until(lambda: f"{path}/{reading.name}" in client.session().watches or crowd[0].done())
            assert not any(task.done() for task in crowd)
        await asyncio.gather(*crowd)

    asyncio.run(main())


def test_permits_are_never_exceeded_under_random_faults(client, other, proxy, zk, path):
    random, inside, sums, limit = Random(SEED), {}, [], 6
    operator = ZkSemaphore(path, permits=None, client=other)
    operator.resize(limit)

    async def work(lock, weight):
        with suppress(GrantLostError):
            async with await lock.acquire(permits=weight, timeout=2 * PATIENCE_S) as grant:
                inside[grant] = weight
                try:
                    sums.append(sum(inside.values()))
                    await asyncio.sleep(random.random() * 0.004)
                finally:
                    inside.pop(grant, None)

    async def main():
        locks = [AsyncZkSemaphore(path, permits=None, client=one) for one in (client, client, other)]
        crowd = []
        for _ in range(40):
            lock = random.choice(locks)
            crowd += [asyncio.create_task(work(lock, random.choice((1, 1, 2)))) for _ in range(20)]
            await until(lambda crowd=crowd: sum(not task.done() for task in crowd) < CROWD)
            match random.choice(("cancel", "cancel", "resize", "disconnect", "break")):
                case "cancel":
                    for task in random.sample(crowd, 10):
                        task.cancel()
                case "resize":
                    operator.resize(random.randint(2, limit))
                case "disconnect":
                    proxy.drop_connections()
                case "break" if inside:
                    inside.pop(grant := random.choice([*inside]))
                    zk.delete(f"{path}/{grant.name}")
        return await asyncio.gather(*crowd, return_exceptions=True)

    errors = [one for one in asyncio.run(main()) if isinstance(one, Exception)]

    assert [] == errors
    assert 2 < max(sums) <= limit
    wait_until(lambda: not (zk.get_children(path) or in_use(client) or in_use(other)))


@pytest.mark.usefixtures("no_lookout")
def test_an_event_during_the_first_waiters_list_costs_no_wake_up(client, other, proxy, zk, path, monkeypatch):
    monkeypatch.setattr(
        queue_caches, "_MISSES_BEFORE_BYPASS", 10**6
    )  # else most waiters would send their own list
    limit = LONG_QUEUE // 2  # too many to watch one by one
    holders = [ZkSemaphore(path, permits=limit, client=other).acquire() for _ in range(limit)]
    watches, key = client.session().watches, children_key(path)

    async def main():
        lock = AsyncZkSemaphore(path, permits=limit, client=client)
        crowd = [asyncio.create_task(lock.acquire(timeout=PATIENCE_S)) for _ in range(LONG_QUEUE)]
        await until(lambda: waiting(client) == len(crowd))
        for _ in range(MAX_JOINING_THREADS):  # they came before the crowd, and use no copy
            crowd.pop(0).cancel()
        await until(lambda: len(zk.get_children(path)) == limit + len(crowd))
        await until(lambda: min(one.position for one in acquires(client)) == limit and is_quiet(client))
        with proxy.hold(Op.GET_CHILDREN2, skip=1) as second_list:
            holders.pop(0).release()
            await until(second_list.is_set)
            zk.create(f"{path}/notes")  # fires the watch that the first waiter has left
            await until(lambda: key not in watches)
        await until(lambda: is_quiet(client))

        holders.pop(0).release()

        await until(lambda: sum(task.done() for task in crowd) >= 2)
        grants = [task.result() for task in crowd if task.done()]
        for task in crowd:
            task.cancel()
        await asyncio.gather(*crowd, return_exceptions=True)
        for grant in grants:
            await grant.release()

    asyncio.run(main())
    for grant in holders:
        grant.release()
