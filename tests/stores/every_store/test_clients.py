"""One ``client=``: what a store's lock takes also serves jobs, elections, `locked` and `configure`."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing
from functools import partial

import psycopg
import pytest
import redis
import redis.asyncio
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    AsyncRedisLock,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    Prefixed,
    RedisLock,
    SqlLock,
    ZkLock,
    configure,
    configure_from_env,
    locked,
)
from zkcoord._stores.drivers import driver_for, drivers
from zkcoord._stores.sql.url import engine_of
from zkcoord.coordinator import redirected
from zkcoord.recipes import (
    AsyncGroup,
    AsyncLeaderElection,
    AsyncPartitioner,
    AsyncWorkerId,
    Group,
    LeaderElection,
    Partitioner,
    RunOnce,
    WorkerId,
    once,
)

#: The kind of server, and what makes a client of its URL.
CLIENTS = {
    "url": ("redis", str),
    "redis-py": ("redis", redis.Redis.from_url),
    "redis-py for asyncio": ("redis", redis.asyncio.Redis.from_url),
    "pool": ("redis", redis.ConnectionPool.from_url),
    "prefixed": ("redis", lambda url: Prefixed(redis.Redis.from_url(url), "shop")),
    "engine": ("postgres", engine_of),
    "async engine": (
        "postgres",
        lambda url: create_async_engine(url.replace("postgres:", "postgresql+asyncpg:")),
    ),
    "URL object": ("sqlite", sqlalchemy.make_url),
    "function": ("sqlite", lambda url: lambda: sqlite3.connect(url.removeprefix("sqlite:///"))),
    "partial": ("postgres", lambda url: partial(psycopg.connect, url)),
}


@pytest.fixture(params=CLIENTS)
def client(request, hosts_of):
    kind, make = CLIENTS[request.param]
    return make(hosts_of(kind))


def lock_class(client):
    return {"redis": RedisLock, "sql": SqlLock}[driver_for(client).name]


def test_groups_shards_and_worker_ids_take_the_client(client, path):
    member, seen = Partitioner(f"{path}/shards", 1, "a", client=client), []

    def work(shard):
        seen.extend(Group(f"{path}/shards/members", client=client).members())
        member.stop()

    async def main():
        other = AsyncPartitioner(f"{path}/more", 1, "b", client=client)

        async def work(shard):
            seen.extend(await AsyncGroup(f"{path}/more/members", client=client).members())
            await other.stop()

        async with AsyncWorkerId(f"{path}/ids", count=2, client=client) as second:
            seen.append(second.number)
            await other.run(work)

    with WorkerId(f"{path}/ids", count=2, client=client) as first:
        seen.append(first.number)
        member.run(work)
        asyncio.run(main())

    assert [0, "a", 1, "b"] == seen


@pytest.mark.parametrize("is_default", [False, True])
def test_everything_takes_the_client(client, path, is_default):
    given = {} if is_default else {"client": client}

    def holders(where):
        return len(lock_class(client)(where, client=client).queue())

    # All of these exist before `configure`, as at the top of a module.
    job = once(f"{path}/once", slot="batch-1", timeout=PATIENCE_S, **given)(
        lambda: holders(f"{path}/once/lock")
    )
    call = locked(f"{path}/locked", timeout=PATIENCE_S, **given)(lambda: holders(f"{path}/locked"))
    run_once, election = RunOnce(f"{path}/run", **given), LeaderElection(f"{path}/leader", **given)
    lock = lock_class(client)(f"{path}/lock", timeout=PATIENCE_S, **given)
    if is_default:
        configure(client=client)

    assert [1, None, 1] == [job(), job(), call()]
    assert [True, False] == [run_once.run(lambda run: None, slot="batch-1").ran for _ in range(2)]
    with election.lead(timeout=PATIENCE_S), lock:
        assert [1, 1] == [holders(election.path), holders(lock.path)]


def test_asyncio_takes_the_client(hosts_of, path):
    client = redis.asyncio.Redis.from_url(hosts_of("redis"))
    configure(client)

    @once(f"{path}/once", slot="batch-1", client=client, timeout=PATIENCE_S)
    async def job():
        async with AsyncLeaderElection(f"{path}/leader").lead(timeout=PATIENCE_S) as term:
            return [term.token] == [one.token for one in await AsyncRedisLock(term.path).queue()]

    assert asyncio.run(job())


@pytest.mark.system
def test_djangos_connection_serves_jobs(tmp_path):
    program = f"""
from django.conf import settings
database = dict(ENGINE="django.db.backends.sqlite3", NAME={str(tmp_path / "a.db")!r})
settings.configure(DATABASES=dict(default=database))
from django.db import connection
import zkcoord, zkcoord.recipes
zkcoord.configure(client=connection)
for client in (None, connection):
    job = zkcoord.recipes.once("/job", slot="batch-1", client=client)
    print(job(lambda: len(zkcoord.SqlLock("/job/lock").queue()))())
"""
    assert "1\nNone\n" == subprocess.check_output([sys.executable, "-c", program], text=True)


@pytest.mark.system
@pytest.mark.parametrize("how", ["client=url", "configure(url)", "configure_from_env()", "pass"])
def test_a_job_on_sqlite_loads_no_kazoo(tmp_path, use, how):
    url = f"sqlite:///{tmp_path}/jobs.db"
    use("" if "url" in how else url)
    program = f"""
import asyncio, sys
from zkcoord import configure, configure_from_env, locked
from zkcoord.recipes import LeaderElection, RunOnce, once
url, client = {url!r}, None
{how}
async def work(): return True
assert once("/a", slot="day", client=client)(lambda: True)()
assert asyncio.run(once("/b", slot="day", client=client)(work)())
assert RunOnce("/c", client=client).run(lambda run: None, slot="batch-1").ran
assert locked("/d", client=client)(lambda: True)()
with LeaderElection("/e", client=client).lead(): pass
print([name for name in sys.modules if name.startswith(("kazoo", "redis", "zkcoord._stores.zookeeper.session"))])
"""
    assert "[]\n" == subprocess.check_output([sys.executable, "-c", program], text=True)


@pytest.mark.system
def test_the_command_loads_no_kazoo_on_sqlite(tmp_path):
    words = "--hosts", f"sqlite:///{tmp_path}/jobs.db", "run", "--slot", "day", "/a", "--", "echo", "ran"
    done = subprocess.run(
        [sys.executable, "-X", "importtime", "-m", "zkcoord", *words],
        capture_output=True,
        text=True,
        check=True,
    )
    loaded = [line.rpartition("|")[2].strip() for line in done.stderr.splitlines()]
    assert ("ran\n", True, False) == (done.stdout, "sqlite3" in loaded, "kazoo" in loaded)


def test_locks_use_the_variable(url, path):
    with lock_class(url)(path, timeout=PATIENCE_S) as grant:
        assert [grant.token] == [one.token for one in lock_class(url)(path, client=url).queue()]
    with pytest.raises(ConfigError, match="before the first use"):
        configure("zk1.invalid:2181")


@pytest.mark.parametrize(
    ("kind", "hosts"),
    [
        (RedisLock, ""),
        (RedisLock, "sqlite:///a.db"),
        (SqlLock, "redis://localhost"),
        (SqlLock, "zk1.invalid:2181"),
    ],
)
def test_a_lock_refuses_a_default_of_another_kind(use, kind, hosts):
    use(hosts)
    with pytest.raises(ConfigError, match=f"{kind.__name__} has no client=.*configure"):
        kind("/a").acquire(timeout=0)


def test_a_test_never_reaches_the_programs_own_store(hosts_of, path):
    configure(client=redis.Redis.from_url(hosts_of("redis")))
    lock = RedisLock(path)
    lock.queue()
    with redirected(hosts_of("zookeeper")), pytest.raises(ConfigError, match="of another kind"):
        lock.queue()


def test_what_needs_zookeeper_names_the_way_out(client):
    way_out = lock_class(client).__name__
    with pytest.raises(ConfigError, match=way_out):
        ZkLock("/a", client=client).acquire(timeout=0)
    configure(client=client)
    with pytest.raises(ConfigError, match=way_out):
        ZkLock("/a").acquire(timeout=0)


def test_a_list_of_servers_locks_but_keeps_no_job():
    servers = [f"redis://127.0.0.1:{port}" for port in (1, 2, 3)]
    locked("/a", client=servers)(print)
    for make in (partial(RunOnce, "/a"), partial(LeaderElection, "/a")):
        with pytest.raises(ConfigError, match="serves only RedisLock and @locked"):
            make(client=servers)


def test_an_open_connection_is_refused_as_by_the_lock():
    with (
        closing(sqlite3.connect(":memory:")) as connection,
        pytest.raises(ConfigError, match="a function that"),
    ):
        RunOnce("/a", client=connection)


def test_configure_takes_one_client(use):
    with pytest.raises(ConfigError, match="only one of"):
        configure("zk1.invalid:2181", client="redis://localhost")
    with pytest.raises(ConfigError, match="tls= needs ZooKeeper"):
        configure(client=redis.Redis(), tls=True)
    with (
        Coordinator("zk1.invalid:2181") as coordinator,
        pytest.raises(ConfigError, match="arguments of Coordinator"),
    ):
        configure(client=coordinator)
    use("zk1.invalid:2181")
    configure_from_env(client=redis.Redis())  # the argument wins over the variable
    with pytest.raises(ConfigError, match="RedisLock"):
        Coordinator.of()


@pytest.mark.timing
def test_an_outage_names_the_server_but_no_password():
    host, port = "127.0.0.1", free_port()
    refused_hosts = f"{host}:{port}"
    for client in (
        redis.Redis(host, port, password="secret"),
        sqlalchemy.create_engine(f"postgresql+psycopg://me:secret@{refused_hosts}/shop"),
    ):
        with pytest.raises(ConnectionLostError) as raised:
            LeaderElection("/a", client=client).leader(timeout=0.1)
        assert refused_hosts in raised.value.hosts
        assert "secret" not in f"{raised.value.hosts} {raised.value.__notes__}"


def test_drivers_have_names_of_their_own():
    assert len(drivers()) == len({driver.name for driver in drivers()})
