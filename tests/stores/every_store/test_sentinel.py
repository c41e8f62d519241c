"""Redis behind Sentinel: its URLs, and a failover under a running job."""

import asyncio
import json
import threading
from contextlib import ExitStack

import pytest
import redis

from tests.support.faults.link import Link
from tests.support.servers.databases import Redis, Sentinel
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import ConfigError, ConnectionLostError, RedisLock, RedisReadWriteLock, RedisSemaphore, Status
from zkcoord._runtime.urls import without_password
from zkcoord._stores.redis.settings import settings_of
from zkcoord.recipes import once


@pytest.fixture(scope="module")
def guarded(hosts_of):
    """A master and a sentinel, with a password each."""
    hosts_of("redis")  # skips without the program
    with Redis() as master:
        watch = f"sentinel monitor shop 127.0.0.1 {master.port} 1", "sentinel auth-pass shop of/master"
        master.client().config_set("requirepass", "of/master")
        with Sentinel(*watch) as sentinel:
            with sentinel.client() as admin:
                admin.execute_command("ACL", "SETUSER", "default", "resetpass", ">of-sentinel")
            yield master, sentinel


@pytest.mark.parametrize(
    "form",
    [
        "redis+sentinel://:{password}@{dead},{alive}/shop/3?{login}",
        "sentinel://:{password}@{dead}/3;sentinel://:{password}@{alive}/3?master_name=shop&{login}",
        "redis-sentinel://{password}@{alive}/3?{login}#shop",
        "redis-sentinel://default:{password}@{alive}?db=3&sentinelMasterId=shop&{login}",
    ],
)
@pytest.mark.system
def test_each_spelling_leads_to_the_master(guarded, form, path, use, zkcoord):
    master, sentinel = guarded
    dead, alive = f"127.0.0.1:{free_port()}", f"127.0.0.1:{sentinel.port}"
    url = use(
        form.format(password="of%2Fmaster", dead=dead, alive=alive, login="sentinel_password=of-sentinel")
    )
    with RedisLock(path, timeout=PATIENCE_S) as grant, master.client(password="of/master", db=3) as direct:
        assert direct.exists(f"zkcoord:{path}")
        assert grant.token == json.loads(zkcoord("holders", path, "--json")[1])[0]["token"]
        with RedisLock(
            path, client=url, timeout=PATIENCE_S
        ) as again:  # although the sentinels have changed places
            assert grant.token == again.token
    left = without_password(url)
    assert alive in left
    assert "of%2Fmaster" not in left
    assert "of-sentinel" not in left


@pytest.mark.parametrize(
    ("password", "options"),
    [
        ("s3cret", "?sentinel_password=of-sentinel"),
        ("of%2Fmaster", "?sentinel_password=s3cret"),
        ("s3cret", ""),
    ],
)
@pytest.mark.system
def test_a_wrong_password_is_no_outage(guarded, password, options):
    url = f"redis+sentinel://:{password}@127.0.0.1:{guarded[1].port}/shop{options}"
    with pytest.raises(ConfigError) as raised:
        RedisLock("/a", client=url).acquire(timeout=PATIENCE_S)
    assert "s3cret" not in f"{raised.value} {raised.value.__cause__}"


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("sentinel://:s3cret@a:26379/0;sentinel://:s3cret@b:26379/0", "master_name="),
        ("redis+sentinel://a/one?master_name=two", "one master, not 2"),
        ("sentinel://a/0;sentinel://b/1?master_name=shop", "different passwords or databases"),
        ("redis+sentinel://:s3cret/x@a/shop", "%2F"),
        ("redis+sentinel://:s3cret@a:port/shop", "host or port"),
        ("redis+sentinel://a,/shop", "host or port"),
        ("redis+sentinel://a/shop,redis://b", "one URL"),
    ],
)
def test_a_doubtful_url_is_refused(url, words):
    with pytest.raises(ConfigError, match=words) as raised:
        RedisLock("/a", client=url)
    assert "s3cret" not in str(raised.value)


def test_tls_is_for_the_sentinels_too():
    settings = settings_of("rediss+sentinel://[::1],b:1/shop?ssl_ca_certs=ca.pem")
    pools = [one.connection_pool for one in settings.options["connection_pool"].sentinel_manager.sentinels]
    assert (redis.SentinelManagedSSLConnection, "ca.pem") == (
        settings.connection_class,
        settings.options["ssl_ca_certs"],
    )
    assert {(redis.SSLConnection, "ca.pem")} == {
        (pool.connection_class, pool.connection_kwargs["ssl_ca_certs"]) for pool in pools
    }
    assert "redis+sentinel://::1:26379,b:1/shop/0" == settings.address


@pytest.mark.system
@pytest.mark.timing
def test_a_misspelt_master_is_named_with_those_there_are(guarded):
    url = f"redis+sentinel://127.0.0.1:{guarded[1].port}/shpo?sentinel_password=of-sentinel"
    with pytest.raises(ConnectionLostError) as raised:
        RedisLock("/a", client=url).acquire(timeout=2.0)
    assert "watches only shop" in " ".join(raised.value.__notes__)


def test_the_sentinels_themselves_are_no_client():
    with pytest.raises(ConfigError, match="master_for"):
        once("/a", slot="day", client=redis.Sentinel([]))(print)


@pytest.mark.system
def test_running_jobs_survive_a_failover(hosts_of, spawn, zkcoord, use, tmp_path):
    """The command, a thread and a task each run a job while the master is killed. Each slot is done once."""
    hosts_of("redis")
    with ExitStack() as stack:
        master = stack.enter_context(Redis("--repl-diskless-sync-delay", "0"))
        replica = stack.enter_context(Redis("--replicaof", "127.0.0.1", str(master.port)))
        direct = stack.enter_context(replica.client())
        wait_until(lambda: direct.info("replication")["master_link_status"] == "up")
        watch = (
            f"sentinel monitor shop 127.0.0.1 {master.port} 1",
            "sentinel down-after-milliseconds shop 1000",
        )
        sentinel = stack.enter_context(Sentinel(*watch))
        asked = stack.enter_context(sentinel.client())
        wait_until(
            lambda: [one for one in asked.sentinel_slaves("shop") if one["master-link-status"] == "ok"]
        )
        url = use(f"redis+sentinel://127.0.0.1:{sentinel.port}/shop")
        may_end, ran = threading.Event(), []
        stack.callback(may_end.set)
        own = redis.Sentinel([("127.0.0.1", sentinel.port)]).master_for("shop")

        @once("/thread", slot="batch-1", client=own)
        def in_a_thread():
            ran.append("thread")
            return may_end.wait()

        @once("/task", slot="batch-1", client=url)
        async def in_a_task():
            ran.append("task")
            return await asyncio.to_thread(may_end.wait)

        words = url, "run", "--slot-name", "batch-1", "/command", "--", "sh", "-c"
        words += (f"echo ran >> {tmp_path}/log; until [ -e {tmp_path}/end ]; do sleep 0.05; done",)
        command, calls = spawn(*words), [in_thread(in_a_thread), in_thread(lambda: asyncio.run(in_a_task()))]
        wait_until(lambda: len(ran) == 2 and (tmp_path / "log").exists())
        keys = [f"zkcoord:/{name}/lock" for name in ("command", "thread", "task")]
        wait_until(lambda: direct.exists(*keys) == 3)
        rival = spawn(*words)
        wait_until(lambda: direct.exists("zkcoord:line:/command/lock"))

        master.kill()
        ends = [direct.pexpiretime(key) for key in keys]
        wait_until(lambda: direct.role()[0] == b"master", timeout=60)
        wait_until(
            lambda: all(direct.pexpiretime(key) > end for key, end in zip(keys, ends, strict=True)),
            timeout=60,
        )
        may_end.set()
        (tmp_path / "end").touch()

        assert [True, True] == [call.result(PATIENCE_S) for call in calls]
        assert [0, 0] == [command.wait(PATIENCE_S), rival.wait(PATIENCE_S)]
        assert [None, None] == [in_a_thread(), asyncio.run(in_a_task())]
        assert ("ran\n", 2) == ((tmp_path / "log").read_text(), len(ran))
        assert ["done"] * 3 == [job["state"] for job in json.loads(zkcoord("jobs", "--json")[1])]


@pytest.mark.system
def test_the_plain_url_of_a_sentinel_is_told_how_to_name_the_master(guarded):
    with pytest.raises(ConfigError, match=r"is a Sentinel.*redis\+sentinel://"):
        RedisLock("/a", client=f"redis://:of-sentinel@127.0.0.1:{guarded[1].port}").acquire(
            timeout=PATIENCE_S
        )


@pytest.fixture
def watched(hosts_of):
    """A master and its sentinel, with Redis' default settings."""
    hosts_of("redis")
    with Redis() as master, Sentinel(f"sentinel monitor shop 127.0.0.1 {master.port} 1") as sentinel:
        yield master, sentinel


@pytest.mark.timing
@pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")
def test_planned_failover_ends_stale_holders_within_a_third_of_the_lease(watched):
    """The old master still takes writes. The new one has none of the locks, as if they were not replicated yet."""
    _, sentinel = watched
    options = {"client": f"redis+sentinel://127.0.0.1:{sentinel.port}/shop", "lease": 6}
    with Redis() as new_master, sentinel.client() as admin:
        grants = [
            RedisLock("/plain", **options).acquire(),
            RedisSemaphore("/permit", permits=1, **options).acquire(),
            RedisReadWriteLock("/write", **options).write.acquire(),
        ]
        admin.execute_command("SENTINEL", "REMOVE", "shop")
        admin.execute_command("SENTINEL", "MONITOR", "shop", "127.0.0.1", new_master.port, 1)
        wait_until(lambda: all(grant.status is Status.LOST for grant in grants), timeout=6 / 3 + ROOM_S)
        with RedisLock("/later", **options), new_master.client() as direct:
            assert direct.exists("zkcoord:/later")


@pytest.mark.timing
def test_locks_are_renewed_while_the_sentinels_are_silent(watched):
    _, sentinel = watched
    with Link(sentinel.port) as link:
        url = f"redis+sentinel://127.0.0.1:{link.port}/shop"
        with RedisLock("/a", client=url, lease=2) as grant, link.black_holed():
            began = grant._lease.lease_began_at
            wait_until(lambda: grant._lease.lease_began_at > began + 2.5 or grant.status is Status.LOST)
            grant.check()
