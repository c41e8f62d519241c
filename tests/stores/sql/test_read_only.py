"""A database that refuses writes gets few logins, and a name that moves to a new primary is still followed."""

import asyncio
import uuid
from contextlib import contextmanager
from functools import cache

import pytest

from tests.support.checks.guest import ask, new_user, url_of
from tests.support.servers.databases import MariaDb, Postgres
from tests.support.virtual_time.faulty_store import AsyncMemorySemaphore, MemoryLock, MemorySemaphore
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AsyncSqlLock,
    AsyncSqlSemaphore,
    ConnectionLostError,
    SqlLock,
    SqlSemaphore,
    close_connections,
)
from zkcoord._runtime import process
from zkcoord._stores.leases.backend import WorkerGroup
from zkcoord._stores.leases.read_only import ReadOnlyReconnectPolicy
from zkcoord._stores.leases.shared.stored_participants import StoredParticipants
from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord._stores.sql.client import SqlConnector

pytestmark = pytest.mark.slow


class Switchover:
    """Connections that were opened before `moves_at` refuse writes from `begin` on, and for good."""

    def __init__(self, virtual, memory):
        self._time, self._memory, self._step = virtual, memory, memory.atomic_operation
        self._old, self.moves_at = set(), float("-inf")

    def begin(self, seconds):
        self._old, self.moves_at = set(self._memory.connections), self._time.now + seconds

    @contextmanager
    def step(self, connection, kind):
        if kind == "connect" and self._time.now < self.moves_at:
            self._old.add(connection)
        if kind != "connect" and connection in self._old:
            self._time.sleep(2 * self._memory.latency_s)
            raise PermissionError("read-only")
        with self._step(connection, kind):
            yield


@pytest.fixture
def switchover(virtual, memory, monkeypatch):
    made = Switchover(virtual, memory)
    monkeypatch.setattr(memory, "atomic_operation", made.step)
    monkeypatch.setattr(MemoryBackend, "refuses_writes", lambda _, error: isinstance(error, PermissionError))
    return made


def test_waiting_threads_rarely_log_in_and_find_the_new_primary(virtual, memory, switchover):
    def cycle(number):
        return MemoryLock(f"/{number}", client=memory.url).acquire().release()

    switchover.begin(10)
    threads = [in_thread(cycle, number) for number in range(8)]
    for thread in threads:
        thread.result()

    assert virtual.now < switchover.moves_at + 1.5
    assert memory.steps["connect"] <= 30


@pytest.mark.parametrize(("lease_s", "outage_s"), [(1, 0.4), (3, 1.4), (10, 5)])
def test_holder_keeps_its_lock_in_a_switchover(virtual, memory, switchover, lease_s, outage_s):
    with MemoryLock("/held", client=memory.url, lease=lease_s) as grant:
        virtual.sleep(lease_s / 4)
        switchover.begin(outage_s)
        other = in_thread(lambda: MemoryLock("/other", client=memory.url).acquire().release())
        virtual.sleep(lease_s * 2)
        grant.check()
    other.result()


def move_after_a_refusal(virtual, memory, switchover):
    switchover.begin(60)
    with pytest.raises(ConnectionLostError):
        MemoryLock("/refused", client=memory.url).acquire(timeout=0.1)
    switchover.moves_at = virtual.now


@pytest.mark.parametrize("is_exit", [False, True])
def test_releases_just_after_a_switchover_free_their_locks(virtual, memory, switchover, monkeypatch, is_exit):
    grants = [MemoryLock(f"/{number}", client=memory.url).acquire() for number in range(10)]
    move_after_a_refusal(virtual, memory, switchover)
    if is_exit:
        monkeypatch.setattr(process, "is_exiting", lambda: True)
        grants[0]._renewer.close()
    else:
        assert all(grant.release() for grant in grants)

    for number in range(10):
        assert MemoryLock(f"/{number}", client=f"{memory.url}/other").try_acquire().release()


@pytest.mark.parametrize("has_moved", [True, False])
def test_exit_reconnects_even_after_many_refused_releases(
    virtual, memory, switchover, monkeypatch, has_moved
):
    grants = [MemoryLock(f"/{number}", client=memory.url).acquire() for number in range(100)]
    switchover.begin(60)
    for grant in grants[:4]:
        grant.release()
    if has_moved:
        switchover.moves_at = virtual.now
    monkeypatch.setattr(process, "is_exiting", lambda: True)
    grants[0]._renewer.close()

    assert memory.steps["connect"] <= 30
    switchover.moves_at = virtual.now
    others = [MemoryLock(f"/{number}", client=f"{memory.url}/other").try_acquire() for number in range(100)]
    assert [has_moved] * 100 == [bool(grant and grant.release()) for grant in others]


def test_many_releases_rarely_log_in(virtual, memory, switchover):
    grants = [MemoryLock(f"/{number}", client=memory.url).acquire() for number in range(100)]
    switchover.begin(5)
    for grant in grants:
        grant.release()
    virtual.sleep(8)

    assert memory.steps["connect"] <= 30


def resize(memory, is_async, timeout):
    if is_async:
        return asyncio.run(
            AsyncMemorySemaphore("/s", permits=1, client=memory.url).resize(2, timeout=timeout)
        )
    return MemorySemaphore("/s", permits=1, client=memory.url).resize(2, timeout=timeout)


@pytest.mark.parametrize("is_async", [False, True])
def test_resize_just_after_a_switchover_succeeds(virtual, memory, switchover, is_async):
    switchover.begin(60)
    with pytest.raises(ConnectionLostError, match="read-only"):
        resize(memory, is_async, 0.05)
    switchover.moves_at = virtual.now
    resize(memory, is_async, 10)

    assert 2 == MemorySemaphore("/s", permits=None, client=memory.url).available()


@pytest.mark.parametrize("is_async", [False, True])
def test_refused_resize_fails_at_once(virtual, memory, switchover, is_async):
    """At its deadline, `zkcoord resize` would replace the cause by the advice to wait longer."""
    switchover.begin(60)
    began = virtual.now
    with pytest.raises(ConnectionLostError, match="read-only"):
        resize(memory, is_async, 10)

    assert virtual.now < began + 1


def test_reads_follow_a_moved_name_after_a_refused_write(virtual, memory, switchover):
    def write(connection):
        with memory.atomic_operation(connection, "take"):
            pass

    pool, read_on = MemoryLock("/a", client=memory.url)._renewer().pool, []
    switchover.begin(0.1)
    for step in [write] + [read_on.append] * 8:
        pool.start_operation(step, virtual.now + 2)
        virtual.sleep(0.2)

    assert 8 == len(read_on)
    assert read_on[-1] not in switchover._old


def test_idle_connections_to_a_former_primary_are_replaced_too(virtual, memory, switchover):
    def read_side_by_side():
        used = set()
        for _ in range(3):
            lock._renewer().pool.start_operation(
                lambda one: (used.add(one), virtual.sleep(0.2)), virtual.now + 2
            )
            virtual.sleep(0.03)
        virtual.sleep(0.3)
        assert 3 == len(used)
        return used

    lock = MemoryLock("/a", client=memory.url)
    read_side_by_side()
    move_after_a_refusal(virtual, memory, switchover)
    virtual.sleep(1.5)

    assert not read_side_by_side() & switchover._old


def test_one_refused_write_on_a_full_server_spares_the_other_connections(virtual, memory, switchover):
    lock = MemoryLock("/a", client=memory.url, lease=4)
    for _ in range(3):
        lock._renewer().pool.start_operation(lambda _: virtual.sleep(0.2), virtual.now + 2)
        virtual.sleep(0.03)
    virtual.sleep(0.3)
    lock.acquire().release()  # after a quick answer, the calling thread sends by itself
    refusals = [PermissionError("disk full")]

    def before(step):
        if step == "connect":
            raise ConnectionError("too many clients")
        if refusals:
            raise refusals.pop()

    memory.before = before
    with lock.acquire(timeout=2) as grant:
        virtual.sleep(10)
        assert not grant.lost


@pytest.mark.parametrize(("left_s", "keeps"), [(2.0, True), (0.3, False)])
def test_request_with_little_time_reconnects_sooner(virtual, left_s, keeps):
    read_only = ReadOnlyReconnectPolicy()
    assert read_only.should_keep_connection(WorkerGroup.CALLERS, virtual.now + 2, is_new=True)
    virtual.sleep(0.1)

    assert keeps == read_only.should_keep_connection(WorkerGroup.CALLERS, virtual.now + left_s, is_new=False)


def test_all_requests_reconnect_until_a_new_connection_is_refused(virtual):
    read_only = ReadOnlyReconnectPolicy()

    assert not any(
        read_only.should_keep_connection(WorkerGroup.CALLERS, virtual.now + 2, is_new=False) for _ in range(3)
    )


#: The server and the module of each driver.
DRIVERS = {
    "psycopg": (Postgres, "psycopg"),
    "psycopg_async": (Postgres, "psycopg"),
    "psycopg2": (Postgres, "psycopg2"),
    "asyncpg": (Postgres, "asyncpg"),
    "pymysql": (MariaDb, "pymysql"),
    "mysqldb": (MariaDb, "MySQLdb"),
    "aiomysql": (MariaDb, "aiomysql"),
}


@pytest.fixture(scope="module")
def server_of(started):
    return cache(started)


def set_read_only(server, value):
    if isinstance(server, Postgres):
        change = f"ALTER SYSTEM SET default_transaction_read_only = {value}"
        ask(server, change, "SELECT pg_reload_conf()")
        wait_until(lambda: [(value,)] == ask(server, "SHOW default_transaction_read_only"))
    else:
        ask(server, f"SET GLOBAL read_only = {value}")


@pytest.mark.timing
@pytest.mark.parametrize("driver", DRIVERS)
def test_each_driver_keeps_its_connections(server_of, monkeypatch, driver):
    async def cycle():
        async with AsyncSqlLock(f"/{uuid.uuid4()}", client=url, timeout=PATIENCE_S):
            pass

    async def tasks():
        await asyncio.gather(*(cycle() for _ in range(30)))

    def calls_of(name):
        calls, real = [], getattr(SqlConnector, name)
        monkeypatch.setattr(SqlConnector, name, lambda *given: calls.append(None) or real(*given))
        return calls

    kind, module = DRIVERS[driver]
    pytest.importorskip(module)
    server = server_of(kind)
    url = url_of(server, driver, "postgres" if kind is Postgres else new_user(server))
    SqlLock("/table", client=url).acquire(timeout=PATIENCE_S).release()
    logins, steps = calls_of("connect"), calls_of("begin_operation")
    set_read_only(server, "on")
    try:
        running = in_thread(asyncio.run, tasks())
        wait_until(lambda: len(steps) >= 200 or running.done())
        assert not running.done()
    finally:
        set_read_only(server, "off")
    running.result(PATIENCE_S)
    close_connections(PATIENCE_S)

    assert len(logins) <= 40


@pytest.mark.timing
@pytest.mark.parametrize("is_async", [False, True])
def test_resize_does_not_trust_the_limit_on_a_former_primary(server_of, monkeypatch, is_async):
    """A resize that finds its limit writes nothing, so no refusal would reveal the old connection."""

    def set_limit(permits):
        if is_async:
            return asyncio.run(AsyncSqlSemaphore(path, permits=None, client=url).resize(permits))
        return SqlSemaphore(path, permits=None, client=url).resize(permits)

    server, path = server_of(Postgres), f"/{uuid.uuid4()}"
    url, used, read = url_of(server, "psycopg", "postgres"), [], StoredParticipants.read
    set_limit(2)
    monkeypatch.setattr(StoredParticipants, "read", lambda one, on: used.append(on) or read(one, on))
    set_read_only(server, "on")
    try:
        close_connections(PATIENCE_S)
        with pytest.raises(ConnectionLostError, match="read-only"):
            set_limit(4)
        refused = used[-1]
        set_limit(2)
    finally:
        set_read_only(server, "off")
        close_connections(PATIENCE_S)

    assert used[-1] is not refused
