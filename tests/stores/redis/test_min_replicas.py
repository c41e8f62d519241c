"""A master that lacks its replicas grants and renews nothing, also if its scripts ignore ``min-replicas-to-write``."""

import asyncio

import pytest

import zkcoord
from tests.support.servers.databases import Redis
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.system


@pytest.fixture
def master(started):
    master = started(Redis, "--repl-diskless-sync-delay", "0")
    started(Redis, "--replicaof", "127.0.0.1", str(master.port))
    return master


@pytest.fixture
def admin(master, monkeypatch):
    """Of a master with one replica. Whatever its version, it counts as one of the old ones."""
    with master.client() as admin:
        versions = {admin.info()["redis_version"]}
        monkeypatch.setattr("zkcoord._stores.redis.replicas.IGNORE_MIN_REPLICAS", versions)
        admin.config_set("min-replicas-to-write", 1)
        wait_until(lambda: admin.info()["min_slaves_good_slaves"])
        yield admin


def scripts(admin):
    return admin.info("commandstats").get("cmdstat_evalsha")


def refused(admin):
    """Return the commands that the server has refused. An old one would have allowed those of a script."""
    return {name for name, stat in admin.info("commandstats").items() if stat.get("rejected_calls")}


def lock_of(kind, url, **options):
    if kind == "semaphore":
        return zkcoord.RedisSemaphore("/permits", permits=2, client=url, **options)
    return zkcoord.RedisLock("/lock", client=url, **options)


@pytest.mark.parametrize("kind", ["lock", "semaphore", "task"])
def test_nothing_is_granted_or_even_asked_but_reads_go_on(master, admin, kind):
    async def in_a_task(timeout):
        return await (await zkcoord.AsyncRedisLock("/lock", client=url).acquire(timeout=timeout)).release()

    def take(timeout):
        if kind == "task":
            return asyncio.run(in_a_task(timeout))
        return lock_of(kind, url).acquire(timeout=timeout).release()

    url = f"redis://127.0.0.1:{master.port}?client_name={kind}"
    assert take(PATIENCE_S)
    admin.config_set("min-replicas-to-write", 2)
    before = scripts(admin)
    with pytest.raises(zkcoord.ConnectionLostError):
        take(1)
    if kind != "semaphore":  # its clean-up may read the roster
        assert before == scripts(admin)
    assert set() == refused(admin) - {"cmdstat_del"}
    assert not lock_of(kind, url).queue()
    admin.config_set("min-replicas-to-write", 1)
    assert take(PATIENCE_S)


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_nothing_is_renewed(master, admin, kind):
    grant = lock_of(kind, f"redis://127.0.0.1:{master.port}", lease=3).acquire(timeout=PATIENCE_S)
    admin.config_set("min-replicas-to-write", 2)
    wait_until(grant.lost.is_set)
    assert set() == refused(admin) - {"cmdstat_del"}
    admin.config_set("min-replicas-to-write", 1)
    grant.release()
