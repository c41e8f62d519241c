"""A Redis that may delete held locks grants no others."""

import asyncio
import uuid
from contextlib import ExitStack

import pytest

import zkcoord
from tests.support.servers.databases import Redis, Sentinel
from tests.support.servers.redis_cluster import start_cluster
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, ConnectionLostError, RedisLock
from zkcoord._stores.redis import eviction
from zkcoord._stores.redis.cluster import slot_of
from zkcoord.recipes import once
from zkcoord.recipes._reservation.records import ReservationRecords

pytestmark = pytest.mark.system

EVICTION = "zkcoord._stores.redis.eviction"
REMEDY = "noeviction.*ZKCOORD_ALLOW_EVICTION=1"


class Cache:
    """A server with the policy of most hosted ones. Each `url` is that of a client which it has not served yet."""

    def __init__(self, server):
        self.port, self.admin = server.port, server.client()
        self.admin.flushall()
        self.admin.config_set("maxmemory-policy", "volatile-lru")
        self.empty()

    def url(self, user=""):
        return f"redis://{user}127.0.0.1:{self.port}?client_name={uuid.uuid4()}"

    def empty(self):
        self.admin.config_set("maxmemory", "1gb")

    def fill(self):
        self.admin.setrange("large", 20_000_000, "x")  # so that buffers do not matter
        self.admin.config_set("maxmemory", int(self.admin.info("memory")["used_memory"] / 0.95))

    def evict(self):
        self.admin.config_set("maxmemory", 1)
        wait_until(lambda: not self.admin.keys("zkcoord:/*"))
        self.empty()

    def count(self, name):
        return self.admin.info("stats")[name]


@pytest.fixture(scope="module")
def servers(started):
    return [started(Redis, "--appendonly", "no") for _ in range(3)]


@pytest.fixture
def caches(servers, monkeypatch):
    monkeypatch.setattr(f"{EVICTION}._SHORT_CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(f"{EVICTION}._LONG_CHECK_INTERVAL_S", 0.0)
    with ExitStack() as stack:
        caches = [Cache(server) for server in servers]
        for cache in caches:
            stack.enter_context(cache.admin)
        yield caches


@pytest.fixture
def cache(caches):
    return caches[0]


async def in_a_task(client, timeout):
    return await (await zkcoord.AsyncRedisLock("/a", client=client).acquire(timeout=timeout)).release()


def taking(make):
    return lambda client, timeout: make(client).acquire(timeout=timeout).release()


KINDS = {
    "lock": taking(lambda client: RedisLock("/a", client=client)),
    "task": lambda client, timeout: asyncio.run(in_a_task(client, timeout)),
    "semaphore": taking(lambda client: zkcoord.RedisSemaphore("/a", permits=2, client=client)),
    "reader": taking(lambda client: zkcoord.RedisReadWriteLock("/a", client=client).read),
    "writer": taking(lambda client: zkcoord.RedisReadWriteLock("/a", client=client).write),
    "job": lambda client, timeout: once(f"/{uuid.uuid4()}", slot="day", client=client, timeout=timeout)(
        lambda: True
    )(),
}
each_kind = pytest.mark.parametrize("take", KINDS.values(), ids=KINDS)


@each_kind
def test_new_client_of_a_full_cache_is_refused_unless_it_accepts_the_risk(cache, take, monkeypatch):
    cache.fill()
    with pytest.raises(ConfigError, match=REMEDY):
        take(cache.url(), None)
    monkeypatch.setenv("ZKCOORD_ALLOW_EVICTION", "1")
    assert take(cache.url(), PATIENCE_S)


@each_kind
def test_client_that_was_served_waits_on_its_connections_until_there_is_room(cache, take, caplog):
    url = cache.url()
    assert take(url, PATIENCE_S)
    cache.fill()
    logins, looks = cache.count("total_connections_received"), lambda: cache.admin.info("commandstats")
    before = looks()["cmdstat_evalsha"]["calls"]
    waiter = in_thread(lambda: take(url, 4 * PATIENCE_S))
    wait_until(lambda: waiter.done() or looks()["cmdstat_evalsha"]["calls"] > before + 10)
    assert not waiter.done()
    assert cache.count("total_connections_received") <= logins + 2
    cache.empty()
    assert waiter.result(PATIENCE_S)
    wait_until(lambda: "noeviction" in caplog.text)


def test_evicted_lock_gets_no_second_holder_until_the_eviction_is_old(cache, monkeypatch):
    monkeypatch.setattr(f"{EVICTION}._RECENT_EVICTION_S", 600.0)
    second = RedisLock("/a", client=cache.url())
    assert second.acquire(timeout=PATIENCE_S).release()
    first = RedisLock("/a", client=cache.url(), lease=600).acquire(timeout=PATIENCE_S)
    cache.evict()
    with pytest.raises(ConnectionLostError):  # not None, which would say that another client has it
        second.acquire(timeout=1)
    monkeypatch.setattr(f"{EVICTION}._RECENT_EVICTION_S", 0.0)
    assert second.acquire(timeout=PATIENCE_S).release()
    assert not first.release()


@pytest.mark.timing
def test_held_lock_is_renewed_and_released(cache):
    with RedisLock("/a", client=cache.url(), lease=6, timeout=PATIENCE_S) as grant:
        cache.fill()
        began_at = grant._lease.lease_began_at
        wait_until(lambda: grant._lease.lease_began_at > began_at)
    assert not cache.admin.exists("zkcoord:/a")


@pytest.mark.parametrize("state", ["old evictions", "no limit", "noeviction", "no right to INFO"])
def test_harmless_or_unknown_state_costs_no_request(cache, state):
    if state == "old evictions":
        cache.admin.set("zkcoord:/page", "x", ex=600)
        cache.evict()
    elif state == "no limit":
        cache.admin.config_set("maxmemory", 0)
    elif state == "noeviction":
        cache.admin.config_set("maxmemory-policy", "noeviction")
        cache.fill()
    cache.admin.execute_command("ACL SETUSER app on nopass ~* +@all -@dangerous")
    url = cache.url("app:x@" * ("INFO" in state))
    lock = RedisLock("/a", client=url, timeout=PATIENCE_S, lease=600)
    assert lock.acquire().release()
    cache.admin.acl_log_reset()
    with cache.admin.monitor() as monitor:
        assert lock.acquire().release()
        cache.admin.echo("end")
        seen = iter(monitor.next_command, None)
        # The clients of earlier tests may still be cleaning up.
        own = [one["addr"] for one in cache.admin.client_list() if one["name"] == url.rpartition("=")[2]]
        sent = []
        while (one := next(seen))["command"] != "ECHO end":
            if f"{one['client_address']}:{one['client_port']}" in own:
                sent.append(one["command"].split()[0])
    assert (["EVALSHA"] * 2, []) == (sent[:2], cache.admin.acl_log())
    assert 2 == sent.count("EVALSHA")


def test_wrong_value_of_the_variable_is_named(cache, monkeypatch):
    monkeypatch.setenv("ZKCOORD_ALLOW_EVICTION", "maybe")
    with pytest.raises(ConfigError, match="ZKCOORD_ALLOW_EVICTION must be"):
        KINDS["lock"](cache.url(), PATIENCE_S)


def test_each_node_of_a_cluster_counts_by_itself(started):
    def is_granted(path):
        try:
            return RedisLock(path, client=url).acquire(timeout=PATIENCE_S).release()
        except ConfigError:
            return False

    nodes = start_cluster(started)
    full, url = Cache(nodes[2]), f"redis://127.0.0.1:{nodes[0].port}"
    paths = [f"/{number}" for number in range(10)]
    is_there = [slot_of(f"{{{path}}}") >= 2 * 5462 for path in paths]
    with full.admin:
        full.admin.setrange(f"{{{paths[is_there.index(True)]}}}", 20_000_000, "x")
        full.admin.config_set("maxmemory", int(full.admin.info("memory")["used_memory"] / 0.95))
    assert [not one for one in is_there] == [is_granted(path) for path in paths]


def test_redlock_needs_a_majority_with_room(caches):
    caches[0].fill()
    assert KINDS["lock"]([cache.url() for cache in caches], PATIENCE_S)
    caches[1].fill()
    with pytest.raises(ConfigError, match=REMEDY):
        KINDS["lock"]([cache.url() for cache in caches], PATIENCE_S)


def test_client_that_was_served_also_waits_for_the_next_master(caches, started):
    old, new = caches[:2]
    sentinel = started(Sentinel, f"sentinel monitor main 127.0.0.1 {old.port} 1")
    lock = RedisLock("/a", client=f"redis+sentinel://127.0.0.1:{sentinel.port}/main")
    assert lock.acquire(timeout=PATIENCE_S).release()
    new.fill()
    with sentinel.client() as admin:
        admin.sentinel_remove("main")
        admin.sentinel_monitor("main", "127.0.0.1", new.port, 1)
    old.admin.client_kill_filter(_type="normal", skipme=True)
    new.admin.config_resetstat()
    waiter = in_thread(lambda: lock.acquire(timeout=4 * PATIENCE_S).release())
    calls = lambda: new.admin.info("commandstats").get("cmdstat_evalsha", {}).get("calls", 0)  # noqa: E731
    wait_until(lambda: waiter.done() or calls() > 5)
    new.empty()
    assert waiter.result(PATIENCE_S)
    assert calls() > 5


def test_a_policy_that_evicts_is_reported_once_for_each_server_long_before_a_refusal(caches, caplog):
    eviction._warn_once.cache_clear()
    caches[2].admin.config_set("maxmemory-policy", "noeviction")

    def reported():
        return [text for text in caplog.messages if "lease.may_be_evicted" in text]

    for cache in caches[2], caches[0], caches[0], caches[1]:
        for take in KINDS.values():
            assert take(cache.url(), PATIENCE_S)
    wait_until(lambda: any(str(caches[1].port) in text for text in reported()))
    first, second = reported()
    assert (True, True) == (str(caches[0].port) in first, "noeviction" in second)


def test_first_place_of_a_unique_task_is_not_added_to_a_full_cache(cache):
    assert ReservationRecords(cache.url(), "/a").add_first_place("a", 600, PATIENCE_S)[1]
    cache.fill()

    assert ([], None) == ReservationRecords(cache.url(), "/b").add_first_place("b", 600, PATIENCE_S)
