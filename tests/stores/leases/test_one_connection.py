"""While a server refuses further connections, a process goes on with the one that it has."""

import asyncio
import re
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import pytest

from tests.support.checks.guest import ask, new_user
from tests.support.faults.distant import Distant
from tests.support.servers.databases import MariaDb, Postgres, Redis
from tests.support.servers.sites import async_lock_at, lock_at
from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, MemoryLock, memory_lock
from tests.support.virtual_time.memory_wire import add_wires
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConnectionLostError, close_connections
from zkcoord._stores.leases.backend import WorkerGroup
from zkcoord._stores.leases.pool import MAX_CALLER_THREADS
from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord.errors import explain

pytestmark = pytest.mark.slow

PATHS = (f"/orders/{number}" for number in count())


class Limit:
    """The store's limit of connections, for the client with the plain URL."""

    def __init__(self):
        self.most, self.logins, self.accepted = 1, 0, []

    def open(self):
        return [connection for connection in self.accepted if not connection.is_broken]


@pytest.fixture
def limit(memory, monkeypatch):
    def connect(store, real=MemoryBackend.connect):
        connection = real(store)
        if not connection.client:
            limit.logins += 1
            if len(limit.open()) >= limit.most:
                raise ConnectionError("too many clients")
            limit.accepted.append(connection)
        return connection

    limit, memory.latency_s = Limit(), 0.01
    monkeypatch.setattr(MemoryBackend, "connect", connect)
    return limit


def busy_threads(virtual, memory, seconds, kind="plain"):
    def work():
        while virtual.now < end:
            assert memory_lock(kind, next(PATHS), client=memory.url).try_acquire().release()

    end = virtual.now + seconds
    for running in [virtual.host.run(work) for _ in range(8)]:
        running.result()


def busy_tasks(virtual, memory, seconds, kind="plain"):
    async def work():
        while virtual.now < end:
            grant = await memory_lock(kind, next(PATHS), client=memory.url, is_async=True).try_acquire()
            assert await grant.release()

    async def main():
        await asyncio.gather(*(work() for _ in range(8)))

    end = virtual.now + seconds
    asyncio.run(main())


@pytest.mark.parametrize("kind", EXCLUSIVE_KINDS)
@pytest.mark.parametrize("keep_busy", [busy_threads, busy_tasks])
def test_busy_process_keeps_its_lock_and_rarely_logs_in(virtual, memory, limit, monkeypatch, keep_busy, kind):
    add_wires(monkeypatch)
    with MemoryLock("/held", client=memory.url, lease=3) as grant:
        keep_busy(virtual, memory, 6, kind)
        grant.check()

    assert limit.logins <= 12


def test_renewal_passes_the_steps_that_wait(virtual, memory, limit):
    def start(name, lane):
        pool.start_operation(
            lambda _: (order.append(name), virtual.sleep(0.2)), virtual.now + 2, worker_group=lane
        )
        virtual.sleep(0.03)

    pool, order = MemoryLock("/a", client=memory.url)._renewer().pool, []
    for name in ("first", "second", "third"):
        start(name, WorkerGroup.CALLERS)
    start("renewal", WorkerGroup.RENEWALS)
    virtual.sleep(1)

    assert ["first", "renewal", "second", "third"] == order


def test_wait_for_a_turn_is_not_taken_for_the_servers_silence(virtual, memory, limit):
    MemoryLock("/first", client=memory.url).acquire().release()
    memory.latency_s = 0.2
    with MemoryLock("/held", client=memory.url):
        busy_threads(virtual, memory, 5)


def test_process_connects_again_when_there_is_room(virtual, memory, limit):
    busy_threads(virtual, memory, 1)
    limit.most = 100
    busy_threads(virtual, memory, 2.5)

    assert len(limit.open()) >= MAX_CALLER_THREADS


def test_request_does_not_wait_long_beside_a_connection_that_hangs(virtual, memory, limit):
    busy_threads(virtual, memory, 0.2)
    memory.desert()
    hanging = virtual.host.run(lambda: MemoryLock("/hangs", client=memory.url).acquire().release())
    virtual.sleep(0.01)
    limit.most = 100

    assert MemoryLock("/a", client=memory.url).acquire(timeout=0.5).release()
    assert hanging.result()


def test_restart_is_reported_with_the_error_of_the_connect(virtual, memory, limit):
    pool, answers = MemoryLock("/a", client=memory.url)._renewer().pool, []
    limit.most = 100
    for _ in range(MAX_CALLER_THREADS):
        pool.start_operation(lambda _: virtual.sleep(0.1), virtual.now + 2)
        virtual.sleep(0.03)
    virtual.sleep(0.2)
    assert len(pool.connections.idle) > 1
    limit.most = 0
    for connection in limit.open():
        connection.is_broken = True

    def write(connection):
        with memory.atomic_operation(connection, "take"):
            pass

    pool.start_operation(write, virtual.now + 2, answers.append)
    virtual.sleep(1)

    assert ["too many clients"] == list(map(str, answers))


def test_one_failed_connect_hardly_delays_a_request(virtual, memory, limit):
    lock = MemoryLock("/a", client=memory.url)
    lock._renewer().pool.start_operation(lambda _: virtual.sleep(1), virtual.now + 2)
    virtual.sleep(0.1)
    running = virtual.host.run(lambda: lock.acquire().release())
    while limit.logins < 2:
        virtual.sleep(0.005)
    limit.most, failed_at = 100, virtual.now

    assert running.result()
    assert virtual.now < failed_at + 0.2


def test_timeout_quotes_the_refusal(virtual, memory, limit):
    lock = MemoryLock("/a", client=memory.url)
    lock.acquire().release()
    lock._renewer().pool.start_operation(lambda _: virtual.sleep(3), virtual.now + 5)
    virtual.sleep(1)
    with pytest.raises(ConnectionLostError) as caught:
        lock.acquire(timeout=1)

    assert "too many clients" in explain(caught.value)


def test_waiter_rarely_asks_for_a_connection_to_listen_on(virtual, memory, limit):
    with MemoryLock("/a", client=f"{memory.url}/other"):
        waiting = virtual.host.run(lambda: MemoryLock("/a", client=memory.url).acquire().release())
        virtual.sleep(14)

    assert waiting.result()
    assert limit.logins <= 4


def test_listener_gives_up_the_last_connection(virtual, memory, limit):
    limit.most = 2
    with (
        MemoryLock("/a", client=f"{memory.url}/other"),
        MemoryLock("/held", client=memory.url, lease=3) as grant,
    ):
        waiting = virtual.host.run(lambda: MemoryLock("/a", client=memory.url).acquire().release())
        virtual.sleep(0.5)
        (for_requests,) = set(limit.open()) - set(memory.listeners.values())
        limit.most, for_requests.is_broken = 1, True
        virtual.sleep(5)
        grant.check()

    assert waiting.result()


@pytest.fixture(scope="module", params=[Redis, Postgres, MariaDb])
def full_server(request, started):
    """The URL of a server that is 20 ms away and allows one connection, and a pattern for its refusal."""
    server = started(request.param)
    with Distant(server.port, 0.02) as far:
        if request.param is Redis:
            with closing(server.client()) as admin:
                admin.config_set("maxclients", 1)
            yield f"redis://127.0.0.1:{far.port}?client_name=", "max number|ConnectionError"
        elif request.param is Postgres:
            ask(server, f"ALTER ROLE {(user := new_user(server))} CONNECTION LIMIT 1")
            yield (
                f"postgresql://{user}@127.0.0.1:{far.port}/postgres?application_name=",
                "too many connections",
            )
        else:
            ask(server, f"ALTER USER {(user := new_user(server))} WITH MAX_USER_CONNECTIONS 1")
            yield (
                f"mysql://{user}@127.0.0.1:{far.port}/shop?ssl_disabled=true&init_command=DO+0x",
                "max_user_connections",
            )


@pytest.mark.timing
@pytest.mark.parametrize("is_async", [False, True])
def test_real_server_with_one_connection(full_server, caplog, monkeypatch, is_async):
    # On a slow machine, the tasks would never fill the loop's pipeline, so nobody would try a second connection.
    monkeypatch.setattr("zkcoord._stores.leases.pipeline.MAX_UNANSWERED", 1)

    def cycle(path):
        return lock_at(url, path, client=url).try_acquire().release()

    async def cycle_async(path):
        return await (await async_lock_at(url, path, client=url).try_acquire()).release()

    async def tasks():
        return await asyncio.gather(*map(cycle_async, paths))

    start, refusal = full_server
    url, paths = start + uuid.uuid4().hex[:8], [next(PATHS) for _ in range(80 if is_async else 24)]
    try:
        with lock_at(url, "/held", client=url, timeout=PATIENCE_S), ThreadPoolExecutor(8) as threads:
            assert all(asyncio.run(tasks()) if is_async else threads.map(cycle, paths))
    finally:
        close_connections(PATIENCE_S)

    wait_until(lambda: re.search(refusal, caplog.text))
