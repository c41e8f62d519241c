"""What happens when a release of a driver, a pool or SQLAlchemy drops a private name."""

import sys
from types import SimpleNamespace

import asyncpg
import psycopg_pool
import pytest
import redis.asyncio
import sqlalchemy

from tests.support.servers.databases import Redis
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, RedisLock, SqlLock
from zkcoord._runtime import private_names
from zkcoord._stores.redis.settings import settings_of
from zkcoord._stores.sql import engines, sources
from zkcoord._stores.sql.session import SqlSession


@pytest.fixture(autouse=True)
def _forget_checks(monkeypatch):
    monkeypatch.setattr(private_names, "_warned", set())
    for module, name in (engines, "_can_tell_single_use"), (sources, "_psycopg_marks_connections"):
        monkeypatch.setattr(module, name, getattr(module, name).__wrapped__)


def use(client):
    return SqlLock("/a", client=client).acquire(timeout=PATIENCE_S).release()


def warnings(caplog):
    return [line for line in caplog.text.splitlines() if "library.unsupported" in line]


@pytest.mark.parametrize("name", ["_creator", "_invoke_creator", "_ConnectionRecord"])
def test_url_works_and_engine_names_sqlalchemy(tmp_path, monkeypatch, name):
    usual, url = sqlalchemy.create_engine, f"sqlite:///{tmp_path}/shop.db"

    def create_engine(*arguments, **options):
        engine = usual(*arguments, **options)
        vars(engine.pool).pop({"_creator": "_creator_arg"}.get(name, name), None)
        return engine

    monkeypatch.setattr(sqlalchemy, "create_engine", create_engine)
    monkeypatch.delattr(sqlalchemy.pool.base, name, raising=False)
    assert use(url)
    with pytest.raises(
        ConfigError, match=f"URL with sqlalchemy {sqlalchemy.__version__}, which has no {name}"
    ):
        use(create_engine(url))


def test_listeners_for_one_use_get_another_name(tmp_path, monkeypatch, caplog):
    usual, url = sqlalchemy.util.only_once, f"sqlite:///{tmp_path}/shop.db"

    def renamed(*arguments, **options):
        once = usual(*arguments, **options)
        once.__qualname__ = "renamed"
        return once

    monkeypatch.setattr(sqlalchemy.util, "only_once", renamed)
    assert (True, []) == (use(url), warnings(caplog))
    assert use(sqlalchemy.create_engine(url))
    assert f"sqlalchemy {sqlalchemy.__version__}" in warnings(caplog)[0]


def test_pool_of_psycopg_marks_its_connections_otherwise(monkeypatch, caplog):
    def refuse(*_):
        raise ValueError("it doesn't come from any pool")

    sources.connect_unshared(object, None, None, None)
    assert not warnings(caplog)
    monkeypatch.setattr(psycopg_pool.ConnectionPool, "putconn", refuse)
    sources.connect_unshared(object, None, None, None)
    assert f"psycopg_pool {psycopg_pool.__version__}" in warnings(caplog)[0]


def test_pool_of_psycopg2_lists_its_connections_otherwise(caplog):
    pool = pytest.importorskip("psycopg2.pool").SimpleConnectionPool(0, 1)
    del pool._rused
    sources.connect_unshared(object, lambda: pool, None, None)
    assert "psycopg2 2." in warnings(caplog)[0]


def test_pool_of_asyncpg_marks_its_connections_otherwise():
    lent = asyncpg.pool.PoolConnectionProxy.__new__(asyncpg.pool.PoolConnectionProxy)
    lent._con = SimpleNamespace()
    with pytest.raises(ConfigError, match=f"asyncpg {asyncpg.__version__}"):
        sources.connect_unshared(lambda: lent, None, None, None)


def test_pymysql_hides_its_socket(caplog):
    cursor = SimpleNamespace(execute=lambda *_: None, fetchone=[None, (1, "shop")].pop, fetchall=None)
    members = {"__module__": "pymysql.connections", "cursor": lambda _: cursor, "thread_id": lambda _: 1}
    SqlSession(type("Connection", (), {**members, "client_flag": 0})())
    assert "Connection._sock" in warnings(caplog)[0]


@pytest.mark.system
def test_redis_hides_its_socket(started, caplog):
    class Hiding(redis.Connection):
        def __getattribute__(self, name):
            if name == "_sock" and sys._getframe(1).f_globals["__name__"].startswith("zkcoord"):
                raise AttributeError(name)
            return super().__getattribute__(name)

    pool = redis.ConnectionPool(Hiding, host="127.0.0.1", port=started(Redis).port)
    assert RedisLock("/a", client=redis.Redis(connection_pool=pool)).acquire(timeout=PATIENCE_S).release()
    assert f"redis {redis.__version__}" in warnings(caplog)[0]


def test_sentinel_hides_its_forced_address(caplog):
    sentinel = redis.asyncio.Sentinel([("127.0.0.1", 1)])
    del sentinel._force_master_ip
    settings_of(sentinel.master_for("shop"))
    assert "force_master_ip" in warnings(caplog)[0]
