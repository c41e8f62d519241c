"""`configure` after the first lock: another client for the same store is accepted, and another store is not."""

import sqlite3
from functools import partial
from operator import attrgetter, itemgetter
from types import SimpleNamespace

import pytest
import redis
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

import zkcoord
from tests.support.servers.kept import forget_servers
from zkcoord import ConfigError, Prefixed, SqlLock
from zkcoord._runtime import configured
from zkcoord._stores.default import server_of
from zkcoord._stores.zookeeper.coordinator import default as _default

# Nothing connects to these.
URL = "postgresql+psycopg://shop:secret@db.invalid/shop"
MYSQL = "mysql+pymysql://shop@db.invalid/shop"


@pytest.fixture(autouse=True)
def _afresh():
    _default.reset()
    yield
    _default.reset()
    forget_servers()
    zkcoord.close_connections()


def engine(url=URL, **connect_args):
    return create_engine(url, connect_args=connect_args)


def with_listener(schema):
    made = engine()
    event.listen(made, "connect", lambda driver, _: driver.execute(f"SET search_path = {schema}"))
    return made


def with_settings(settings, read):
    made = engine()
    event.listen(made, "connect", lambda driver, _: driver.execute(f"SET search_path = {read(settings)}"))
    return made


def with_creator(file):
    return create_engine("sqlite://", creator=lambda: sqlite3.connect(file))


BY_KEY, BY_NAME = itemgetter("schema"), attrgetter("schema")

SAME = {
    "engine": (engine, engine),
    "pool": (engine, partial(create_engine, URL, poolclass=NullPool)),
    "tuning": (engine, partial(engine, connect_timeout=3, application_name="job")),
    "password": (engine, partial(engine, URL.replace("secret", "new"))),
    "url": (lambda: URL, engine),
    "asyncio": (engine, partial(create_async_engine, URL.replace("psycopg", "asyncpg"))),
    "mysql": (partial(engine, MYSQL),) * 2,
    "prefix": (lambda: Prefixed(engine(), "a"),) * 2,
    "listener": (partial(with_listener, "a"),) * 2,
    "listener with a dict": (lambda: with_settings({"schema": "a"}, BY_KEY),) * 2,
    "creator": (partial(with_creator, "a.db"),) * 2,
    "redis": (partial(redis.Redis, "redis.invalid"),) * 2,
}
OTHER = {
    "database": (engine, partial(engine, f"{URL}2")),
    "host": (engine, partial(engine, URL.replace("db.", "db2."))),
    "port": (engine, partial(engine, port=5433)),
    "kind": (engine, partial(engine, MYSQL)),
    "schema in the url": (engine, partial(engine, f"{URL}?options=-csearch_path%3Da")),
    "schema in connect_args": (engine, partial(engine, options="-csearch_path=a")),
    "prefix": (engine, lambda: Prefixed(engine(), "a")),
    "listener": (partial(with_listener, "a"), partial(with_listener, "b")),
    "listener with a dict": [partial(with_settings, {"schema": name}, BY_KEY) for name in "ab"],
    "listener with an app": [partial(with_settings, SimpleNamespace(schema=name), BY_NAME) for name in "ab"],
    "new listener": (engine, partial(with_listener, "a")),
    "creator": (partial(with_creator, "a.db"), partial(with_creator, "b.db")),
    "redis": (partial(redis.Redis, "redis.invalid"), partial(redis.Redis, "redis.invalid", db=1)),
    "redis for sql": (engine, partial(redis.Redis, "redis.invalid")),
    "zookeeper": (engine, lambda: "zk.invalid:2181"),
}


def use(client, **options):
    zkcoord.configure(client=client, **options)
    server_of(None)


@pytest.mark.parametrize(("first", "second"), SAME.values(), ids=SAME)
def test_the_same_store_is_accepted(first, second):
    use(first())
    use(second())
    assert configured.current.is_used


@pytest.mark.parametrize(("first", "second"), OTHER.values(), ids=OTHER)
def test_another_store_is_refused(first, second):
    use(client := first())
    with pytest.raises(ConfigError, match=r"(?s)before the first use.*another store.*zk_fake_store"):
        use(second())
    assert client is server_of(None).client


def test_other_options_are_refused():
    use(engine())
    with pytest.raises(ConfigError, match="before the first use"):
        use(engine(), session_timeout=3)


def test_a_new_password_is_used():
    use(engine())
    use(second := engine(URL.replace("secret", "new")))
    assert second is server_of(None).client


def test_a_relative_file_in_another_directory_is_refused(tmp_path, monkeypatch):
    use(engine("sqlite:///shop.db"))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="before the first use"):
        use(engine("sqlite:///shop.db"))


def test_a_lock_that_is_held_meanwhile_is_entered_again(tmp_path):
    use(first := engine(f"sqlite:///{tmp_path}/shop.db"))
    with SqlLock("/a") as grant:
        first.dispose()
        use(engine(first.url))
        with SqlLock("/a") as again:
            assert grant.token == again.token
        assert SqlLock("/a", owner="another").try_acquire() is None
