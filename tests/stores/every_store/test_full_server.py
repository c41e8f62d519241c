"""A server that is out of memory or disk space has an outage: each caller waits, and goes on when there is room."""

import os
import re
import sqlite3
import sys
import threading
from contextlib import ExitStack, closing
from functools import partial

import pytest

from tests.support.checks.guest import ask
from tests.support.servers.databases import MariaDb, Postgres, Redis
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConnectionLostError, RedisLock, RedisReadWriteLock, RedisSemaphore, SqlLock, SqlSemaphore
from zkcoord._stores.leases import error_kinds
from zkcoord._stores.redis.client import RedisConnector
from zkcoord._stores.sql.client import SqlConnector
from zkcoord.errors import explain
from zkcoord.recipes import LeaderElection, RunOnce

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def servers(started):
    return {kind: started(kind) for kind in (Redis, Postgres, MariaDb)}


def redis_without_memory(servers, stack, tmp_path):
    admin = servers[Redis].client()
    admin.config_set("maxmemory", 1)
    return f"redis://127.0.0.1:{servers[Redis].port}", partial(admin.config_set, "maxmemory", 0)


def redis_that_cannot_save(servers, stack, tmp_path):
    server = servers[Redis]
    admin = server.client()
    obstacle = server.folder / admin.config_get("dbfilename")["dbfilename"]
    obstacle.mkdir(exist_ok=True)
    admin.config_set("save", "3600 1000000")
    admin.bgsave()
    wait_until(lambda: admin.info()["rdb_last_bgsave_status"] == "err")
    return f"redis://127.0.0.1:{server.port}", partial(admin.config_set, "save", "")


def postgres_without_space(servers, stack, tmp_path):
    server = servers[Postgres]
    url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
    SqlLock("/tables", client=url + "?application_name=admin").acquire(timeout=PATIENCE_S).release()
    ask(
        server,
        "CREATE OR REPLACE FUNCTION fail() RETURNS trigger AS 'BEGIN RAISE disk_full; END' LANGUAGE plpgsql",
        "CREATE TRIGGER no_space BEFORE INSERT ON zkcoord_locks EXECUTE FUNCTION fail()",
    )
    return url, partial(ask, server, "DROP TRIGGER IF EXISTS no_space ON zkcoord_locks")


def mariadb_without_space(servers, stack, tmp_path):
    server = servers[MariaDb]
    url = f"mysql://root@127.0.0.1:{server.port}/shop"
    SqlLock("/tables", client=url + "?charset=utf8mb4").acquire(timeout=PATIENCE_S).release()
    ask(
        server,
        "CREATE TRIGGER no_space BEFORE INSERT ON zkcoord_locks FOR EACH ROW"
        " SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'The table is full'",
    )
    return url, partial(ask, server, "DROP TRIGGER IF EXISTS no_space")


def sqlite_without_space(servers, stack, tmp_path):
    is_full, connect = [True], sqlite3.connect

    class Limited(sqlite3.Connection):
        def __init__(self, *given, **named):
            super().__init__(*given, **named)
            if is_full:
                self.execute("PRAGMA max_page_count = 1")

    def limited(*given, factory=sqlite3.Connection, **named):
        bases = (Limited,) if factory is sqlite3.Connection else (factory, Limited)
        return connect(*given, factory=type("Limited", bases, {}), **named)

    with closing(connect(tmp_path / "full.db")) as admin:
        admin.execute("CREATE TABLE orders (n)")
    stack.enter_context(pytest.MonkeyPatch.context()).setattr(sqlite3, "connect", limited)
    return f"sqlite:///{tmp_path}/full.db", is_full.clear


@pytest.fixture(
    params=[
        redis_without_memory,
        redis_that_cannot_save,
        postgres_without_space,
        mariadb_without_space,
        sqlite_without_space,
    ]
)
def full(request, servers, tmp_path, monkeypatch):
    """A store's URL, and a function that makes room. Unknown errors would become refusals at their third time."""
    monkeypatch.setattr(error_kinds, "_MIN_REPEAT_SPAN_S", 0.0)
    with ExitStack() as stack:
        url, make_room = request.param(servers, stack, tmp_path)
        stack.callback(make_room)
        # No earlier success of this process counts for a client with other settings.
        option = {"re": "client_name=", "po": "application_name=", "my": "init_command=DO+0x"}.get(url[:2])
        yield f"{url}?{option}{os.urandom(4).hex()}" if option else url, make_room


@pytest.fixture
def refused(monkeypatch):
    """Set once the servers have refused five requests."""
    errors, often = [], threading.Event()
    for kind in (RedisConnector, SqlConnector):

        def classify(self, error, real=kind.classify):
            errors.append(error)
            if len(errors) >= 5:
                often.set()
            return real(self, error)

        monkeypatch.setattr(kind, "classify", classify)
    return often


def lock(url, path):
    return (RedisLock if url.startswith("redis") else SqlLock)(path, client=url).acquire().release()


def semaphore(url, path):
    kind = RedisSemaphore if url.startswith("redis") else SqlSemaphore
    return kind(path, permits=2, client=url).acquire().release()


def job(url, path):
    return RunOnce(path, client=url, timeout=PATIENCE_S).run(id, slot="day").ran


def election(url, path):
    candidate, terms = LeaderElection(path, client=url), []
    candidate.run(lambda term: (terms.append(term), candidate.stop()))
    return terms


@pytest.mark.parametrize("caller", [lock, semaphore, job, election])
def test_caller_waits_until_there_is_room(full, refused, path, caller):
    url, make_room = full
    waiting = in_thread(caller, url, path)
    wait_until(lambda: refused.is_set() or waiting.done())
    make_room()

    assert waiting.result(PATIENCE_S)
    assert refused.is_set()


@pytest.mark.parametrize("kind", ["plain", "permit", "read", "write"])
def test_holder_keeps_its_lock_while_redis_is_full(servers, path, kind):
    options = {"client": f"redis://127.0.0.1:{servers[Redis].port}", "lease": 600}
    sides = RedisReadWriteLock(path, **options)
    locks = {"plain": RedisLock(path, **options), "permit": RedisSemaphore(path, permits=2, **options)}
    grant = {**locks, "read": sides.read, "write": sides.write}[kind].acquire()
    store, lease = grant._renewer.store, grant._lease
    with ExitStack() as stack:
        stack.callback(store.close, connection := store.connect())
        stack.callback(redis_without_memory(servers, stack, None)[1])
        assert lease.store.renew(connection, path, lease.id, 1200.0)
        assert servers[Redis].client().ttl(f"zkcoord:{path}") > 600
        assert grant.release()
        assert not servers[Redis].client().exists(f"zkcoord:{path}")


@pytest.mark.skipif(os.name != "posix", reason="POSIX")
@pytest.mark.parametrize("full", [redis_without_memory], indirect=True)
@pytest.mark.parametrize("command", ["run", "run --slot day", "elect"])
def test_command_waits_until_there_is_room(full, servers, spawn, path, command):
    url, make_room = full
    admin = servers[Redis].client()
    admin.config_resetstat()
    code = "import sys, zkcoord.cli, zkcoord._stores.leases.error_kinds as r; r._MIN_REPEAT_SPAN_S = 0;"
    code += " sys.exit(zkcoord.cli.main())"
    words = *command.split(), "--timeout", str(PATIENCE_S), path, "--", "echo", "ran"
    process = spawn(url, *words, program=[sys.executable, "-c", code])

    def refusals_so_far():
        found = admin.info("errorstats").get("errorstat_OOM", 0)  # "count=5" or a dict, by redis-py's version
        return int(re.search(r"\d+", str(found))[0])

    wait_until(lambda: refusals_so_far() >= 5 or process.poll() is not None)
    make_room()

    assert "ran\n" == process.stdout.readline()


@pytest.mark.timing
@pytest.mark.parametrize("count", [1, 3], ids=["one", "Redlock"])
def test_timeout_quotes_the_server(started, monkeypatch, count):
    monkeypatch.setattr(error_kinds, "_MIN_REPEAT_SPAN_S", 0.0)
    urls = [f"redis://127.0.0.1:{started(Redis, '--maxmemory', '1').port}" for _ in range(count)]
    with pytest.raises(ConnectionLostError) as caught:
        RedisLock("/a", client=urls if count > 1 else urls[0]).acquire(timeout=1.5)

    assert "maxmemory" in explain(caught.value)
