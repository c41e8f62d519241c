"""The fixture ``zk_fake_store``, as a program's tests use it. Nothing listens where the clients point."""

import asyncio
import os
import sqlite3
from contextlib import closing
from functools import partial

import pytest

import zkcoord
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, GrantLostError, NotHeldError, Status
from zkcoord.recipes import LeaderElection, once
from zkcoord.testing import EmbeddedServer, fake_store

REDIS = f"redis://127.0.0.1:{free_port()}"


def no_database():
    raise AssertionError("the program's own database was used")


#: Made before any test, as a module of a program does it.
LOCKS = {
    "RedisLock": zkcoord.RedisLock("/a", client=REDIS),
    "Redlock": zkcoord.RedisLock("/a", client=[f"redis://127.0.0.1:{free_port()}" for _ in range(3)]),
    "SqlLock": zkcoord.SqlLock("/a", client=no_database),
    "no client": zkcoord.SqlLock("/a"),
    "RedisSemaphore": zkcoord.RedisSemaphore("/a", permits=1, client=REDIS),
    "SqlSemaphore": zkcoord.SqlSemaphore("/a", permits=1),
    "writer": zkcoord.SqlReadWriteLock("/a", client=no_database).write,
}


@pytest.mark.parametrize("lock", LOCKS.values(), ids=LOCKS)
def test_lock_is_lost_on_demand_and_the_next_gets_it(zk_fake_store, lock):
    def work():
        with lock as grant:
            following.append(in_thread(lock.acquire))
            wait_until(lambda: [True, False] == [one.holds for one in zk_fake_store.queue("/a")])
            zk_fake_store.lose("/a")
            assert (Status.LOST, "deleted", True) == (grant.status, grant.loss_reason, grant.lost.wait(0))

    following = []
    with pytest.raises(GrantLostError):
        work()
    assert following[0].result(PATIENCE_S).release()
    with pytest.raises(NotHeldError, match="nobody holds it"):
        zk_fake_store.lose("/a")


def test_one_of_several_holders_can_lose(zk_fake_store):
    pool = zkcoord.RedisSemaphore("/a", permits=2, client=REDIS)
    first, second = pool.acquire(), pool.acquire()
    zk_fake_store.lose("/a", token=second.token)
    assert (1, True, False) == (pool.available(), first.release(), second.release())


def test_loss_cancels_the_body_of_a_task(zk_fake_store):
    async def main():
        async with zkcoord.AsyncRedisLock("/a", client=REDIS):
            zk_fake_store.lose("/a")
            await asyncio.sleep(PATIENCE_S)
            raise AssertionError("not cancelled")

    with pytest.raises(GrantLostError):
        asyncio.run(main())


@pytest.mark.parametrize("client", [None, REDIS, no_database], ids=["default", "redis", "sql"])
def test_jobs_and_elections_use_it_too(zk_fake_store, client):
    zkcoord.configure(client=REDIS)
    job = once("/job", slot="1000d", client=client)(lambda: len(zk_fake_store.queue("/job")))
    assert (1, None) == (job(), job())
    with pytest.raises(GrantLostError), LeaderElection("/leader", client=client).lead():
        zk_fake_store.lose("/leader")


def test_nothing_is_committed_after_a_loss(zk_fake_store):
    def sell(is_lost):
        with zkcoord.hold_until_commit(LOCKS["SqlLock"], stock):
            stock.execute("INSERT INTO sold VALUES (1)")
            if is_lost:
                zk_fake_store.lose("/a")

    with closing(sqlite3.connect(":memory:")) as stock:
        stock.execute("CREATE TABLE sold (n)")
        sell(False)
        with pytest.raises(GrantLostError):
            sell(True)
        assert (1,) == stock.execute("SELECT count(*) FROM sold").fetchone()


def test_what_the_real_store_refuses_is_still_refused(zk_fake_store):
    with pytest.raises(ConfigError, match="Redlock"):
        zkcoord.RedisSemaphore("/a", permits=1, client=LOCKS["Redlock"]._client)
    with pytest.raises(ConfigError, match="client"):
        zkcoord.SqlLock("/a", client=7)


def test_zookeeper_can_be_the_default_beside_it(zk_fake_store, zk_default):
    with zkcoord.ZkLock("/b"), LOCKS["no client"]:
        assert [0, 1] == [len(zk_fake_store.queue(path)) for path in ("/b", "/a")]


def test_afterwards_a_lock_has_its_own_store_again(tmp_path):
    lock = zkcoord.SqlLock("/a", client=f"sqlite:///{tmp_path}/locks.db")
    with fake_store():
        left = lock.acquire()
    assert (Status.LOST, []) == (left.status, [*tmp_path.iterdir()])
    with lock:
        assert (tmp_path / "locks.db").exists()


@pytest.mark.parametrize("hosts", [None, REDIS], ids=["unset", "set"])
def test_each_block_starts_empty_and_restores_the_environment(monkeypatch, hosts):
    monkeypatch.delenv("ZKCOORD_HOSTS", raising=False)
    if hosts:
        monkeypatch.setenv("ZKCOORD_HOSTS", hosts)
    job = once("/job", slot="1000d")(lambda: os.environ["ZKCOORD_HOSTS"])
    for _ in range(2):
        with fake_store() as store:
            assert store.url == job()
    assert hosts == os.environ.get("ZKCOORD_HOSTS")


@pytest.mark.parametrize("decorate", [zkcoord.locked, partial(once, slot="1000d")], ids=["locked", "once"])
@pytest.mark.parametrize("real", [no_database, REDIS], ids=["sql", "redis"])
def test_a_grant_of_the_default_store_has_a_fence_where_the_real_one_has(zk_fake_store, decorate, real):
    zkcoord.configure(client=real)
    assert (real is no_database) == decorate("/a", grant="grant")(lambda *, grant: hasattr(grant, "fence"))()


def test_a_fence_needs_a_transaction_as_on_a_database(zk_fake_store):
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as stock, LOCKS["SqlLock"] as grant:
        with pytest.raises(ConfigError, match="begin a transaction"):
            grant.fence(stock)
        stock.execute("BEGIN")
        grant.fence(stock)


def test_it_is_no_decorator_which_would_hide_a_test_class():
    with pytest.raises(TypeError, match="not callable"):
        fake_store()(object)


def test_a_lock_on_zookeeper_is_told_what_to_use_instead():
    with fake_store():
        with pytest.raises(ConfigError, match=r"fake store .* zk_default; .*EmbeddedServer"):
            zkcoord.ZkLock("/a").acquire()
        with EmbeddedServer() as server, zkcoord.Coordinator(server.hosts) as client:
            assert zkcoord.ZkLock("/a", client=client).acquire().release()
