"""What one-off keys leave behind, what a call costs, and which rights it needs."""

import re
import signal
from contextlib import ExitStack

import psycopg
import pytest
import redis
from kazoo.security import make_acl, make_digest_acl

from tests.recipes.reservation.conftest import names, on, take
from tests.support.faults.distant import Distant
from tests.support.servers.databases import Redis
from tests.support.servers.redis_cluster import start_cluster
from tests.support.waiting import wait_until
from zkcoord import ConfigError, Coordinator, znodes
from zkcoord._core.paths import parent
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord._stores.redis.errors import COMMANDS
from zkcoord._stores.zookeeper.locks import reservation_store
from zkcoord.recipes import Reservation
from zkcoord.recipes._reservation import acquire


def records(path):
    """Also the expired ones."""
    return len(reservation_store_for(None, path).read_records("give back", Deadline(None)).records)


@pytest.fixture
def sweeping(monkeypatch):
    monkeypatch.setattr(acquire, "_SWEEP_EVERY", 1)


@on(
    *("zookeeper", "redis", "postgres", "sqlite"),
    *(pytest.param(kind, marks=pytest.mark.system) for kind in ("mariadb", "cluster")),
)
def test_other_calls_sweep_abandoned_keys(store, path, sweeping):
    lost = [f"{path}-{number}" for number in range(12)]
    take(Reservation(f"{path}-kept"), "a", None)
    take(Reservation(f"{path}-long"), "a")
    for one in lost:
        take(Reservation(one), "a", 0.05)

    wait_until(lambda: take(Reservation(path), "a") and not any(map(records, lost)))
    assert [["a"], ["a"]] == [names(Reservation(f"{path}-{name}")) for name in ("kept", "long")]


@on("zookeeper")
def test_a_sweep_lists_no_large_directory(store, path, sweeping, monkeypatch):
    monkeypatch.setattr(reservation_store, "_MAX_LISTED", 3)
    for number in range(4):
        znodes.create(f"{path}/{number}")
    kazoo, listed = type(Coordinator.of().client), []
    children = kazoo.get_children_async
    monkeypatch.setattr(
        kazoo, "get_children_async", lambda *given: listed.append(given[1]) or children(*given)
    )

    take(Reservation(f"{path}/key"), "a")
    take(Reservation(f"{path}-beside"), "a")
    assert parent(path) in listed
    assert path not in listed


@on("postgres")
@pytest.mark.slow
def test_a_sweep_reads_few_rows_of_many(store, path):
    take(Reservation(path), "a")
    with psycopg.connect(store, autocommit=True) as connection:
        connection.execute(
            "INSERT INTO zkcoord_records SELECT replace(lock_name, '/key', '/key-' || n), name, lock_path,"
            " replace(path, '/key', '/key-' || n), data, version, changed"
            " FROM zkcoord_records, generate_series(1, 5000) AS n WHERE lock_name = %s",
            [f"{path}/%line"],
        )
        try:
            assert (
                0
                < len(reservation_store_for(None, f"{path}-25").sample_nearby_records(Deadline(None)).records)
                <= 64
            )
        finally:
            connection.execute("DELETE FROM zkcoord_records WHERE lock_path = %s", [f"{path}/%line"])


@on("redis")
def test_on_redis_the_key_has_no_expiry_and_needs_no_new_command(store, path, sweeping):
    name = f"zkcoord:places:{path}/%line"
    with redis.Redis.from_url(store) as admin:
        admin.execute_command(
            "ACL",
            "SETUSER",
            "least",
            "on",
            ">a",
            "~zkcoord:*",
            "&zkcoord:*",
            *(f"+{one}" for one in COMMANDS),
        )
        key = Reservation(path, places=3, client=store.replace("://", "://least:a@"))
        take(key, "a", 100)
        assert -1 == admin.ttl(name)
        admin.expire(name, 1000)  # as a write of 2.0.0 does
        take(key, "b", 1000)
        assert (-1, ["a", "b"]) == (admin.ttl(name), names(key))
        assert key.renew("a", ttl=10)
        assert [True, True, False] == [key.release(one) for one in "abc"]
        assert not admin.exists(name)


@on("redis")
def test_a_user_with_a_part_of_the_keys_sweeps_its_own(store, path, sweeping):
    take(Reservation(f"/other{path}"), "a")
    keys = f"~zkcoord:*:{parent(path)}/*", f"~zkcoord:{parent(path)}/*"
    with redis.Redis.from_url(store) as admin:
        admin.execute_command("ACL", "SETUSER", "part", "reset", "on", ">a", "+@all", "&*", *keys)
    url = store.replace("://", "://part:a@")
    take(Reservation(f"{path}-lost", client=url), "a", 0.05)

    wait_until(lambda: take(Reservation(path, client=url), "a") and not records(f"{path}-lost"))


@pytest.mark.system
def test_a_sweep_does_not_wait_for_a_node_that_is_down(hosts_of, sweeping):
    path = "/deploy"  # the last node has neither its line nor the keys of a lock or job there, which each call reads
    hosts_of("redis")  # skips without the program
    with ExitStack() as stack:
        nodes = start_cluster(lambda kind, *words: stack.enter_context(kind(*words)))
        key = Reservation(path, client=f"redis://127.0.0.1:{nodes[0].port}")
        token = take(key, "a")
        nodes[-1].signal(signal.SIGSTOP)
        stack.callback(nodes[-1].signal, signal.SIGCONT)
        assert {token} == {take(key, "a") for _ in range(5)}


@pytest.mark.system
def test_a_full_redis_evicts_no_place_and_renews_it(hosts_of):
    hosts_of("redis")  # skips without the program
    with Redis("--maxmemory-policy", "volatile-lru") as server, server.client() as admin:
        key = Reservation("/deploy", client=f"redis://127.0.0.1:{server.port}")
        take(key, "a")
        admin.set("page", "cached", ex=600)
        admin.config_set("maxmemory", 1)
        wait_until(lambda: not admin.exists("page"))

        assert key.renew("a", ttl=7200) is True
        assert [True] == [one.remaining > 7000 for one in key.holders()]


@on("redis")
@pytest.mark.timing
def test_taking_and_giving_back_are_six_requests_on_redis(store, path, monkeypatch):
    monkeypatch.setattr(acquire, "_SWEEP_EVERY", 2**60)
    with Distant(int(re.search(r":(\d+)$", store)[1]), 0.001) as proxy:
        counts = []
        for number in range(5):
            key, before = (
                Reservation(f"{path}-{number}", client=f"redis://127.0.0.1:{proxy.port}"),
                proxy.counts(),
            )
            take(key, "a")
            key.release("a")
            counts.append(proxy.counts().packets - before.packets)
    assert {6} == set(counts[1:])


@on("zookeeper")
def test_zookeeper_needs_no_admin_and_a_reader_only_read(store, path, sweeping, caplog):
    acl = [make_digest_acl("app", "a", read=True, write=True, create=True, delete=True)]
    znodes.create(parent(path))
    with (
        Coordinator(store, auth=[("digest", "app:a")], acl=acl) as secret,
        Coordinator(
            store, auth=[("digest", "app:a")], acl=[*acl, make_acl("world", "anyone", read=True)]
        ) as app,
    ):
        take(Reservation(f"{path}-secret", client=secret), "a")
        key = Reservation(path, places=2, client=app)
        assert take(key, "a") == take(key, "a")

        assert ["a"] == names(Reservation(path))
        for call in (lambda: take(Reservation(path, places=2), "b"), lambda: Reservation(path).release("a")):
            with pytest.raises(ConfigError, match="credentials"):
                call()
        take(Reservation(f"{path}-open"), "a")
        assert key.release("a")
    assert "unreadable" not in caplog.text
