"""A batch of acquires in a busy process skips no free lock, blames no server, and still ends."""

import asyncio
import time
from collections import Counter
from contextlib import closing

import pytest

import zkcoord
from tests.support.faults.proxy import FaultProxy, Op
from tests.support.front_ends.loops import until
from tests.support.servers.zookeeper import first_address
from tests.support.virtual_time.faulty_store import memory_lock
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread
from zkcoord import AcquireTimeoutError, AsyncZkLock, AsyncZkReadWriteLock, ConnectionLostError
from zkcoord._runtime.callbacks import wait_logged
from zkcoord._stores.leases.backend import BusyReply
from zkcoord._stores.leases.lease import Lease
from zkcoord._stores.zookeeper.session.join_limit import MAX_JOINING_TASKS
from zkcoord.server import EmbeddedServer
from zkcoord.znodes import Deadline

KINDS = ("plain", "permit", "read", "write")
TOO_BUSY = "this process was too busy"

each_kind = pytest.mark.parametrize("kind", KINDS)


def overload_warnings(caplog):
    return [one for one in caplog.records if getattr(one, "zkcoord_event", "") == "acquire.overloaded"]


async def batch(locks, work, timeout=0):
    """Return for each lock whether it was held to its release, or the error."""

    async def handle(lock):
        grant = await lock.acquire(timeout=timeout)
        work()
        return await grant.release()

    return await asyncio.gather(*map(handle, locks), return_exceptions=True)


# --- on every store


def async_lock(place, kind, number):
    path, options = f"{place.path}-{number}", {"client": place.client}
    if place.cls != "ZkLock":
        options["lease"] = 3.0
    if place.kind == "memory":
        return memory_lock(kind, path, is_async=True, **options)
    store = f"Async{place.cls.removesuffix('Lock')}"
    if kind == "plain" or place.kind == "redlock":
        return getattr(zkcoord, f"{store}Lock")(path, **options)
    if kind == "permit":
        return getattr(zkcoord, f"{store}Semaphore")(path, permits=1, **options)
    return getattr(getattr(zkcoord, f"{store}ReadWriteLock")(path, **options), kind)


@pytest.mark.timing
@pytest.mark.fronts("threads")  # of `place.lock`
def test_tries_of_each_kind_outlast_a_blocked_loop(place):
    place.lock().acquire().release()  # connects

    async def main():
        locks = [async_lock(place, kind, number) for number, kind in enumerate(2 * KINDS)]
        tries = asyncio.gather(*(lock.try_acquire() for lock in locks))
        while not all(lock._waiting for lock in locks) and not tries.done():
            await asyncio.sleep(0)
        time.sleep(2.5)
        return [grant and await grant.release() for grant in await tries]

    assert [True] * 8 == asyncio.run(main())


# --- leases, in virtual time


@pytest.fixture
def orders(memory):
    def make(kind, count):
        return [memory_lock(kind, f"/{number}", is_async=True, client=memory.url) for number in range(count)]

    return make


@each_kind
def test_batch_that_outlasts_a_lease_handles_each_order(virtual, orders, kind, caplog):
    assert [True] * 20 == asyncio.run(batch(orders(kind, 20), lambda: virtual.sleep(1.0)))
    assert [] == overload_warnings(caplog)


@each_kind
def test_try_whose_grants_keep_coming_late_names_the_process(virtual, orders, kind):
    async def main():
        call = asyncio.create_task(orders(kind, 1)[0].try_acquire())
        while not call.done():
            virtual.sleep(7.0)
            await asyncio.sleep(0)
        with pytest.raises(ConnectionLostError, match=TOO_BUSY):
            await call
        await asyncio.sleep(1.0)
        assert () == await orders(kind, 1)[0].queue()

    asyncio.run(main())


@each_kind
@pytest.mark.parametrize("meanwhile", ["outage", "rival"])
def test_try_after_a_late_grant_reports_what_it_finds(virtual, memory, orders, kind, meanwhile):
    def rival():
        with memory_lock(kind.replace("read", "write"), "/0", client=memory.url_of()):
            virtual.sleep(10.0)

    async def main():
        call = asyncio.create_task(orders(kind, 1)[0].acquire(timeout=0))
        await asyncio.sleep(0)
        virtual.sleep(11.0)
        memory.go_down(20.0) if meanwhile == "outage" else virtual.new_host().run(rival)
        virtual.sleep(1.0)
        return await asyncio.gather(call, return_exceptions=True)

    (error,) = asyncio.run(main())
    virtual.sleep(10.0)

    assert TOO_BUSY not in str(error)
    assert isinstance(error, ConnectionLostError) if meanwhile == "outage" else error.holder


@each_kind
def test_timeout_on_a_free_lease_names_the_process_and_warns_once(virtual, orders, kind, caplog):
    results = asyncio.run(batch(orders(kind, 12), lambda: virtual.sleep(1.0), timeout=5.0))
    virtual.sleep(1.0)
    errors = [one for one in results if one is not True]

    assert len(errors) > 1
    assert {(ConnectionLostError, True)} == {(type(one), TOO_BUSY in str(one)) for one in errors}
    assert 1 == len(overload_warnings(caplog))
    assert [True] * 12 == asyncio.run(batch(orders(kind, 12), lambda: None))


@pytest.mark.parametrize("kind", ["plain", "permit", "write"])
def test_crowd_at_one_lease_finds_it_busy(virtual, memory, orders, kind):
    locks = [orders(kind, 1)[0] for _ in range(30)]
    memory.latency_s = 0.05

    assert {bool, AcquireTimeoutError} == set(map(type, asyncio.run(batch(locks, lambda: None, timeout=1.0))))


@pytest.mark.parametrize("way", ["try_acquire", "skip"])
def test_free_lease_is_not_skipped_in_silence(virtual, memory, orders, way):
    @zkcoord.locked("/{number}", client=memory.url, timeout=5.0, on_busy="skip")
    async def skip(number):
        virtual.sleep(1.0)
        return True

    async def try_acquire(number):
        if grant := await orders("plain", 12)[number].try_acquire(timeout=5.0):
            virtual.sleep(1.0)
            return await grant.release()

    async def main():
        calls = map(skip if way == "skip" else try_acquire, range(12))
        return await asyncio.gather(*calls, return_exceptions=True)

    assert {bool, ConnectionLostError} == set(map(type, asyncio.run(main())))


@pytest.mark.parametrize(
    ("cause", "is_granted"), [("new table", True), ("own writes", True), ("transaction", False)]
)
def test_answer_without_a_holder_is_busy_only_if_another_has_caused_it(
    virtual, memory, monkeypatch, cause, is_granted
):
    lock, other = (memory_lock("plain", path, client=memory.url) for path in ("/a", "/b"))
    store, ends = lock._renewer().store, virtual.now + 1.5
    take = store.acquire

    def refusing(connection, name, *arguments, **named):
        if name == "/a" and virtual.now < ends:
            virtual.sleep(0.2)
            return BusyReply(0.0 if cause == "new table" else 0.05)
        return take(connection, name, *arguments, **named)

    monkeypatch.setattr(store, "acquire", refusing)
    monkeypatch.setattr(store, "locks_rows", False)
    call = in_thread(lock.try_acquire)
    virtual.sleep(0.5)
    if cause == "own writes":
        other.acquire().release()
    grant = call.result(PATIENCE_S)

    assert is_granted == bool(grant and grant.release())


@pytest.mark.parametrize("is_free", [True, False])
def test_timeout_behind_requests_names_the_process_if_those_took_locks(virtual, memory, orders, is_free):
    def rival():
        return [memory_lock("plain", f"/{number}", client=memory.url_of()).acquire() for number in range(30)]

    grants = [] if is_free else virtual.new_host().run(rival).result()
    memory.latency_s = 0.05
    last = asyncio.run(batch(orders("plain", 30), lambda: None, timeout=0.35))[-1]

    expected = ConnectionLostError if is_free else AcquireTimeoutError
    assert (expected, is_free) == (type(last), TOO_BUSY in str(last))
    assert all([grant.release() for grant in grants])


def test_pending_acquires_cost_a_tick_and_a_release_nothing(virtual, memory, orders, monkeypatch):
    class Unlisted(dict):
        def values(self):
            pytest.fail("all waiters were listed")

    tended, tend = Counter(), Lease.maintain
    monkeypatch.setattr(Lease, "maintain", lambda lease, now: tended.update([lease.path]) or tend(lease, now))
    mine = memory_lock("plain", "/mine", client=memory.url)
    mine._renewer().waiters.by_id = Unlisted()

    async def main():
        pending = asyncio.create_task(batch(orders("plain", 10), lambda: None, timeout=None))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        with mine:
            virtual.sleep(5.0)
        assert {"/mine"} == set(tended)
        assert [True] * 10 == await pending

    asyncio.run(main())


def test_lease_is_urgent_only_once_it_has_its_hold(memory):
    """Otherwise a tick in between would pass over it, and a short `max_hold` would go unnoticed until the next scan."""
    lock, has_hold = memory_lock("plain", "/a", client=memory.url), []
    renewer = lock._renewer()

    class Urgent(set):
        def add(self, owner):
            has_hold.append(renewer.leases[owner].hold is not None)

    renewer.urgent_lease_ids = Urgent()
    with lock:
        assert [True] == has_hold


# --- ZooKeeper, which virtual time cannot wait for


@pytest.mark.timing
class TestZooKeeper:
    CROWD = 2 * MAX_JOINING_TASKS

    @pytest.fixture
    def server(self):
        with EmbeddedServer() as server:
            yield server

    @pytest.fixture
    def proxy(self, server):
        with FaultProxy(*first_address(server.hosts)) as proxy:
            yield proxy

    @pytest.fixture
    def client(self, proxy):
        with zkcoord.Coordinator(proxy.hosts, session_timeout=30.0) as client:
            zkcoord.ZkLock("/warm", client=client).acquire().release()
            yield client

    @pytest.fixture
    def locks(self, client):
        return lambda count: [AsyncZkLock(f"/{number}", client=client) for number in range(count)]

    def test_time_in_the_turnstile_does_not_count(self, locks):
        assert [True] * self.CROWD == asyncio.run(batch(locks(self.CROWD), lambda: time.sleep(0.012)))

    def test_batch_may_be_the_first_use_of_its_client(self, proxy):
        async def main(client):
            locks = [AsyncZkLock(f"/{number}", client=client) for number in range(self.CROWD)]
            limit_s, results = client.try_s, asyncio.create_task(batch(locks, lambda: None))
            await until(lambda: all(lock._waiting for lock in locks))
            proxy.delay()
            time.sleep(limit_s)
            return await results

        proxy.delay(to_client=0.5)
        with closing(zkcoord.Coordinator(proxy.hosts)) as client:
            assert [True] * self.CROWD == asyncio.run(main(client))

    def test_crowd_of_threads_outlasts_its_second(self, client, proxy):
        proxy.delay(to_client=0.3)
        calls = [in_thread(zkcoord.ZkReadWriteLock("/a", client=client).read.try_acquire) for _ in range(80)]
        grants = [call.result(PATIENCE_S) for call in calls]
        proxy.delay()

        assert all([grant.release() for grant in grants])

    def test_timeout_names_the_process_and_warns_once(self, locks, caplog):
        crowd = locks(3 * MAX_JOINING_TASKS)  # the second third may still get through
        results = asyncio.run(batch(crowd, lambda: time.sleep(0.012), timeout=1.0))
        wait_logged(PATIENCE_S)

        assert {(ConnectionLostError, True)} == {
            (type(one), TOO_BUSY in str(one)) for one in results[MAX_JOINING_TASKS:] if one is not True
        }
        assert 1 == len(overload_warnings(caplog))

    def test_timeout_that_is_merely_short_does_not_blame_the_process(self, client, proxy, monkeypatch):
        monkeypatch.setattr("zkcoord._stores.zookeeper.session.acquire._STALLED_S", ROOM_S)
        proxy.delay(to_client=0.3)
        pairs = [
            zkcoord.AsyncZkMultiLock([f"/a{number}", f"/b{number}"], client=client) for number in range(3)
        ]
        errors = asyncio.run(batch(pairs, lambda: None, timeout=0.5))
        proxy.delay()

        assert {(ConnectionLostError, False)} == {(type(one), TOO_BUSY in str(one)) for one in errors}

    def test_lone_try_keeps_its_limit(self, client, proxy):
        proxy.delay(to_client=0.6)  # a writer's try takes two round trips
        (error,) = asyncio.run(batch([AsyncZkReadWriteLock("/a", client=client).write], lambda: None))
        proxy.delay()

        assert (ConnectionLostError, False) == (type(error), TOO_BUSY in str(error))

    def test_outage_ends_the_crowd_and_late_tries_send_nothing(self, locks, proxy, client):
        async def main():
            with proxy.hold_reply(Op.CREATE2):
                tries = asyncio.gather(
                    *(lock.try_acquire() for lock in locks(self.CROWD)), return_exceptions=True
                )
                await asyncio.sleep(0)
                time.sleep(1.2)
                return await tries

        proxy.reset_counts()
        errors = asyncio.run(main())

        assert {(ConnectionLostError, False)} == {(type(one), TOO_BUSY in str(one)) for one in errors}
        assert proxy.requests[Op.CREATE2] <= MAX_JOINING_TASKS

    def test_limit_of_a_recipe_is_kept(self, client, proxy):
        writers = [AsyncZkReadWriteLock(f"/{number}", client=client).write for number in range(20)]

        async def main():
            for lock in writers:
                lock._answer_by = Deadline(1.0)  # as a recipe's store sets it
            return await asyncio.gather(*(lock.try_acquire() for lock in writers), return_exceptions=True)

        proxy.delay(to_client=0.6)
        errors = asyncio.run(main())
        proxy.delay()

        assert {ConnectionLostError} == set(map(type, errors))

    @pytest.mark.parametrize("obstacle", ["its owner", "throttling"])
    def test_wait_that_may_never_end_is_not_extended(self, locks, client, server, obstacle):
        async def keep_busy(lock):
            while True:
                async with lock:
                    pass

        async def main():
            lock = AsyncZkLock("/a", client=client, owner="me")
            async with AsyncZkLock("/a", client=client):
                others = [asyncio.create_task(keep_busy(one)) for one in locks(40)]
                if obstacle == "its owner":
                    others.append(asyncio.create_task(lock.acquire()))
                    await until(lambda: lock._waiting)
                else:
                    server.faults.fail(path="/a")
                with pytest.raises(zkcoord.ZkCoordError) as raised:
                    await asyncio.wait_for(lock.acquire(timeout=0), 2.0 + ROOM_S)
                for task in others:
                    task.cancel()
                await asyncio.wait(others)
            return raised.value

        assert TOO_BUSY not in str(asyncio.run(main()))
