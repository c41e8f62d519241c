"""Connections outlive lock objects, but neither for long nor in great numbers. One client has one pool."""

import sys
import threading
import weakref
from functools import partial

import pytest
import redis

from tests.support.servers.databases import Postgres
from tests.support.subprocesses import programs
from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, MemoryLock, memory_lock
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import RedisLock, SqlLock, close_connections
from zkcoord._stores import redis as redis_store
from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord._stores.sql import url as sql_url
from zkcoord._stores.sql.client import SqlConnector


def open_connections(memory):
    return sum(not connection.is_broken for connection in memory.connections)


@pytest.mark.parametrize("kind", EXCLUSIVE_KINDS)
def test_lock_object_for_each_request_logs_in_once(virtual, memory, kind):
    for number in range(5):
        memory_lock(kind, f"/{number}", client=memory.url).acquire().release()
        virtual.sleep(50)
    assert 1 == memory.steps["connect"]


@pytest.mark.parametrize("keeps_lock", [False, True])
def test_connections_close_after_a_minute_without_use(virtual, memory, keeps_lock):
    locks = [MemoryLock("/a", client=memory.url)]
    renewer = weakref.ref(locks[0]._renewer())
    locks[0].acquire().release()
    del locks[keeps_lock:]

    virtual.sleep(59)
    assert 1 == open_connections(memory)
    virtual.sleep(2)
    assert 0 == open_connections(memory)
    assert keeps_lock == (renewer() is not None)  # which keeps the user's client alive
    assert MemoryLock("/a", client=memory.url).acquire().release()


@pytest.mark.parametrize("keeps_lock", [False, True])
def test_connections_to_a_database_close_soon_after_the_last_lock_object(
    virtual, memory, keeps_lock, monkeypatch
):
    monkeypatch.setattr(MemoryBackend, "keep_alive_s", SqlConnector.keep_alive_s)
    for _ in range(5):
        locks = [MemoryLock("/a", client=memory.url)]
        locks[0].acquire().release()
        del locks[keeps_lock:]
        virtual.sleep(2.5)
    assert (1, 1) == (memory.steps["connect"], open_connections(memory))

    virtual.sleep(1.5)
    assert keeps_lock == open_connections(memory)
    locks.clear()
    virtual.sleep(0.1)
    assert 0 == open_connections(memory)


def test_connection_that_is_opened_after_a_pause_closes_soon_too(virtual, memory, monkeypatch):
    monkeypatch.setattr(MemoryBackend, "keep_alive_s", SqlConnector.keep_alive_s)
    with MemoryLock("/outer", client=memory.url, lease=60):
        virtual.sleep(5)
        memory.latency_s = 0.02
        calls = [
            in_thread(lambda path: MemoryLock(path, client=memory.url).acquire().release(), f"/{number}")
            for number in range(3)
        ]
        assert all(call.result(5) for call in calls)
        assert open_connections(memory) > 1
    virtual.sleep(4.5)
    assert 0 == open_connections(memory)


def test_close_connections_closes_those_of_lock_objects_that_are_gone(virtual, memory, monkeypatch):
    # The pools of earlier tests may still be busy with servers that are gone.
    monkeypatch.setattr("zkcoord._stores.leases.pool._pools", weakref.WeakValueDictionary())
    MemoryLock("/a", client=memory.url).acquire().release()
    virtual.sleep(1)
    assert 1 == open_connections(memory)
    assert close_connections()
    assert 0 == open_connections(memory)


def test_new_client_for_each_request_does_not_pile_up_connections(virtual, memory, monkeypatch):
    """As with a new engine each time, which cannot be told to lead to the same database."""
    monkeypatch.setattr("zkcoord._stores.memory.DRIVER.address", lambda _: "one server")
    for _ in range(20):
        MemoryLock("/a", client=memory.url_of(virtual.new_host())).acquire().release()
        virtual.sleep(1)
    assert 3 == open_connections(memory)


def test_threads_that_first_use_a_url_together_get_one_client(monkeypatch):
    all_make_one, make = threading.Barrier(4), sql_url._new_engine

    def make_together(url):
        all_make_one.wait(PATIENCE_S)
        return make(url)

    monkeypatch.setattr(sql_url, "_new_engine", make_together)
    monkeypatch.setattr(sql_url, "_engines", {})
    calls = [in_thread(partial(SqlLock, "/a", client="postgresql://127.0.0.1:1/first")) for _ in range(4)]
    assert 1 == len({call.result(PATIENCE_S)._renewer() for call in calls})


def test_url_is_read_once(monkeypatch):
    first = RedisLock("/a", client="redis://127.0.0.1:1/7")
    monkeypatch.setattr(redis_store.DRIVER, "backend", None)
    assert first._renewer() is RedisLock("/b", client="redis://127.0.0.1:1/7")._renewer()


def test_client_is_not_read_for_each_lock_object(monkeypatch):
    client = redis.Redis("127.0.0.1", 1)
    first, _ = (RedisLock("/a", client=client) for _ in range(2))
    monkeypatch.setattr(redis_store.DRIVER, "backend", None)
    assert first._renewer() is RedisLock("/b", client=client)._renewer()


@pytest.mark.parametrize("change", [{"db": 5}, {"zkcoord_prefix": "shop"}, {"zkcoord_prefix": "blog"}])
def test_client_whose_settings_are_changed_leads_to_the_new_place(change):
    client = redis.Redis.from_url("redis://127.0.0.1:1" + "?zkcoord_prefix=old" * ("blog" in change.values()))
    before = [RedisLock("/a", client=client) for _ in range(2)]
    client.connection_pool.connection_kwargs.update(change)
    assert before[0]._renewer() is not RedisLock("/a", client=client)._renewer()


@pytest.fixture(scope="module")
def postgres(started):
    return started(Postgres)


@pytest.mark.system
def test_listener_does_not_keep_a_former_waiter_alive(postgres, monkeypatch):
    """That would keep all connections open for longer than DROP DATABASE waits."""
    monkeypatch.setattr("zkcoord._stores.leases.waiters._LISTENER_IDLE_TIMEOUT_S", 10 * PATIENCE_S)
    lock = SqlLock("/a", client=partial(postgres.connect), lease=600)
    with lock:
        call = in_thread(lambda: lock.acquire().release())
        wait_until(lambda: lock._renewer().waiters.are_notified)
    assert call.result(PATIENCE_S)
    renewer = weakref.ref(lock._renewer())
    lock = call = None
    wait_until(lambda: renewer() is None)


SUITE = """
import psycopg, pytest
from zkcoord import SqlLock

SERVER = "postgresql://postgres@127.0.0.1:{port}"

def database(name):
    with psycopg.connect(SERVER, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {{name}}")
        yield f"{{SERVER}}/{{name}}"
        SqlLock("/clean-up", client=f"{{SERVER}}/{{name}}").acquire().release()
        admin.execute(f"DROP DATABASE {{name}}")

@pytest.fixture
def own():
    yield from database("own")

@pytest.fixture(scope="session")
def shared():
    yield from database("shared")

@pytest.mark.parametrize("number", range(2))
def test_lock(own, shared, number):
    for url in (own, shared):
        assert SqlLock("/a", client=url).acquire().release()
"""


@pytest.mark.timing
@pytest.mark.system
def test_fixtures_of_pytest_can_drop_their_databases(postgres, tmp_path):
    (tmp_path / "test_shop.py").write_text(SUITE.format(port=postgres.port))
    done = programs.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path)
    assert 0 == done.returncode, done.stdout


FORK = """
import gc, os, sys, psycopg
from tests.support.subprocesses.processes import fork_without_hooks
from tests.support.waiting import wait_until
from zkcoord import SqlLock
from zkcoord._stores.leases.registry import kept
from zkcoord._stores.sql.client import SqlConnector

SqlConnector.keep_alive_s = 600  # on a busy machine, the children can take longer than a connection is kept
url = "postgresql://postgres@127.0.0.1:{port}/postgres?application_name=parent"

def sessions_after_a_lock():
    SqlLock("/a", client=url).acquire().release()
    with psycopg.connect(url, application_name="admin") as admin:
        return admin.execute("SELECT pid FROM pg_stat_activity WHERE application_name = 'parent'").fetchall()

before = sessions_after_a_lock()
# A thread that still works for the lock would keep the connection alive in the child, too.
wait_until(lambda: not any(one._clock_thread.is_busy or one.pool.is_running for one in kept._servers))
for fork in (os.fork, fork_without_hooks):
    if not (child := fork()):
        gc.collect()
        sys.exit()
    os.waitpid(child, 0)
print(len(before), before == sessions_after_a_lock())
"""


@pytest.mark.system
@pytest.mark.skipif(sys.platform == "win32", reason="it cannot fork")
def test_forked_child_leaves_a_kept_connection_to_its_parent(postgres):
    done = programs.run([sys.executable, "-c", FORK.format(port=postgres.port)])
    assert "1 True" == done.stdout.strip(), done.stderr


IDLE = """
from tests.support.waiting import wait_until
from zkcoord import SqlLock
from zkcoord._stores.leases.registry import kept
from zkcoord._stores.sql.client import SqlConnector

SqlConnector.keep_alive_s = 0.1
lock = SqlLock("/idle", client="postgresql+psycopg://postgres@127.0.0.1:{port}/postgres")
lock.acquire().release()
wait_until(lambda: not kept._servers)
"""


@pytest.mark.system
def test_idle_connection_is_closed_at_exit(postgres):
    done = programs.run([sys.executable, "-Wdefault::ResourceWarning", "-c", IDLE.format(port=postgres.port)])
    assert (0, "") == (done.returncode, done.stderr)
