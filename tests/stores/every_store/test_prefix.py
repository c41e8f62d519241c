"""One server, several applications."""

import os
import pickle
import sqlite3
import threading
import uuid
from contextlib import closing

import pytest
import redis
import sqlalchemy

from tests.support.servers.databases import Redis
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import (
    ConfigError,
    Prefixed,
    RedisLock,
    RedisReadWriteLock,
    RedisSemaphore,
    SqlLock,
    SqlReadWriteLock,
    SqlSemaphore,
)
from zkcoord._stores.sql.url import engine_of
from zkcoord.recipes import once


def lock_at(url, path, client):
    return (RedisLock if url.startswith("redis") else SqlLock)(path, client=client, timeout=PATIENCE_S)


def test_applications_do_not_meet(url, path):
    shop, blog = f"{url}?zkcoord_prefix=shop", f"{url}?zkcoord_prefix=blog"
    with lock_at(url, path, shop) as one, lock_at(url, path, blog) as two, lock_at(url, path, url) as three:
        holders = [lock_at(url, path, client).queue()[0].token for client in (shop, blog, url)]
        assert [one.token, two.token, three.token] == holders
    ran = []
    for client in (shop, blog, url) * 2:
        once(path, slot="batch-1", client=client, timeout=PATIENCE_S)(lambda c=client: ran.append(c))()
    assert [shop, blog, url] == ran


def test_the_users_client_meets_the_url(url, path):
    own = redis.Redis.from_url(url) if url.startswith("redis") else engine_of(url)
    with lock_at(url, path, Prefixed(own, "shop")) as grant:
        assert grant.token == lock_at(url, path, f"{url}?zkcoord_prefix=shop").queue()[0].token
        assert () == lock_at(url, path, own).queue()


def test_commands_see_one_application(url, path, zkcoord, use):
    shop = use(f"{url}?zkcoord_prefix=shop")
    once(path, slot="batch-1", timeout=PATIENCE_S)(lambda: None)()
    with lock_at(url, f"{path}-lock", shop):
        assert path in zkcoord("jobs", "--json")[1]
        for words in (["locks"], ["top", "--once"], ["why", f"{path}-lock"]):
            assert f"{path}-lock" in zkcoord(*words, "--json")[1]
        use(url)
        assert path not in zkcoord("jobs", "--json")[1] + zkcoord("locks", "--json")[1]


@pytest.mark.parametrize("prefix", ["shop", "shop:"])
def test_a_redis_user_needs_no_right_outside_the_prefix(hosts_of, path, prefix, zkcoord):
    url, user = hosts_of("redis"), uuid.uuid4().hex
    own = f"{url.replace('://', f'://{user}:secret@')}?zkcoord_prefix={prefix}"
    with redis.Redis.from_url(url) as admin:
        admin.execute_command("ACL", "SETUSER", user, "on", ">secret", "~shop:*", "&shop:*", "+@all")
        admin.acl_log_reset()
        with RedisLock(path, client=own, timeout=PATIENCE_S):
            job = once(path[:-4], slot="batch-1", client=own, timeout=PATIENCE_S)
            assert job(lambda: admin.exists(f"shop:zkcoord:{path}"))()
            lock = RedisLock(path, client=own, timeout=PATIENCE_S)
            waiter = threading.Thread(target=lambda: lock.acquire().release())
            waiter.start()
            wait_until(lambda: admin.pubsub_channels("shop:zkcoord:wake:*"))
        waiter.join()
        with RedisSemaphore(f"{path}-pool", permits=2, client=own, timeout=PATIENCE_S):
            for words in ("jobs", "locks", "top --once", "elections", "doctor"):
                assert zkcoord("--hosts", own, *words.split())[0] in (0, 1)
        # Without that channel, listings scan again instead of being told of new keys.
        refused = {
            os.fsdecode(one["object"]) for one in admin.acl_log()
        }  # bytes in some releases of redis-py
        assert refused <= {"__redis__:invalidate"}


def test_tables_and_the_fence(tmp_path):
    file = tmp_path / "shop.db"
    client = sqlalchemy.make_url(f"sqlite:///{file}?zkcoord_prefix=shop_")
    once("/job", slot="batch-1", client=f"sqlite:///{file}?zkcoord_prefix=shop")(lambda: None)()
    with closing(sqlite3.connect(file)) as own, SqlLock("/a", client=client) as grant:
        own.execute("BEGIN")
        grant.fence(own)
        own.commit()
        tables = {name for (name,) in own.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    assert {"shop_zkcoord_locks", "shop_zkcoord_records"} <= tables
    assert all(name.startswith("shop_zkcoord_") for name in tables)


def test_a_client_from_a_url_keeps_the_prefix(hosts_of, path):
    url = f"{hosts_of('redis')}?zkcoord_prefix=shop"
    with RedisLock(path, client=redis.Redis.from_url(url), timeout=PATIENCE_S):
        assert RedisLock(path, client=url).queue()


def test_a_prefix_is_pickled_and_shows_no_password():
    client = pickle.loads(pickle.dumps(Prefixed("redis://:secret@localhost", "shop")))
    assert ("redis://:secret@localhost", "Prefixed(prefix='shop')") == (client.client, repr(client))


@pytest.mark.parametrize(
    ("kind", "client", "words"),
    [
        (RedisLock, "redis://localhost?zkcoord_prefix=", "is empty"),
        (RedisLock, "redis://localhost?zkcoord-prefix=a", "write zkcoord_prefix"),
        (RedisLock, "redis://localhost?zkcoord_prefix={a}", "may have letters"),
        (RedisLock, "redis://localhost?zkcoord_prefix=zkcoord", "not the word"),
        (RedisLock, Prefixed("redis://localhost?zkcoord_prefix=a", "b"), "two prefixes"),
        (RedisLock, Prefixed([f"redis://localhost:{port}" for port in (1, 2, 3)], "a b"), "may have letters"),
        (SqlLock, "sqlite:///a.db?zkcoord_prefix=a&zkcoord_prefix=b", "two prefixes"),
        (SqlLock, "sqlite:///a.db?zkcoord_prefix=Shop", "lowercase letters"),
        (SqlLock, Prefixed("sqlite:///a.db", "my-shop"), "lowercase letters"),
        (SqlLock, Prefixed("sqlite:///a.db", "a" * 33), "up to 32"),
    ],
)
def test_a_doubtful_prefix_is_refused(kind, client, words):
    with pytest.raises(ConfigError, match=words):
        kind("/a", client=client)


def test_permits_and_readers_have_the_prefix(url, path):
    is_redis, shop = url.startswith("redis"), f"{url}?zkcoord_prefix=shop"
    pool, both = (RedisSemaphore, RedisReadWriteLock) if is_redis else (SqlSemaphore, SqlReadWriteLock)
    with (
        pool(path, permits=1, client=shop, timeout=PATIENCE_S),
        both(path, client=url, timeout=PATIENCE_S).read,
    ):
        assert ["permit"] == [one.kind for one in pool(path, permits=1, client=shop).queue()]
        assert ["read"] == [one.kind for one in both(path, client=url).read.queue()]


@pytest.mark.system
def test_redlock_has_the_prefix_on_each_server(hosts_of):
    hosts_of("redis")  # skips without the program
    with Redis() as one, Redis() as two, Redis() as three:
        clients = [server.client() for server in (one, two, three)]
        with RedisLock("/a", client=Prefixed(clients, "shop"), timeout=PATIENCE_S):
            wait_until(lambda: all(client.exists("shop:zkcoord:/a") for client in clients))
        assert all(key.startswith(b"shop:zkcoord:") for client in clients for key in client.scan_iter())
