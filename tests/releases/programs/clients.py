"""
Each kind of ``client=``, made as a program would make it. `where` has the ports of the servers and a new schema.

Those of PostgreSQL all choose the schema, each in its own way, so a release that ignores one takes another lock.
"""

import json
import sys
from functools import partial

from common import PATIENCE_S

import zkcoord


def _redis(where, module="redis"):
    return __import__(module, fromlist=["Redis"]).Redis(host="127.0.0.1", port=where["redis"], db=3)


def _redis_pool(where):
    import redis

    return redis.ConnectionPool(host="127.0.0.1", port=where["redis"], db=3)


def _sentinel(where):
    import redis

    return redis.Sentinel([("127.0.0.1", where["sentinel"])]).master_for("shop", db=3)


def _cluster(where):
    import redis

    return redis.RedisCluster("127.0.0.1", where["cluster"][0])


def _url(where, driver="psycopg"):
    return f"postgresql+{driver}://postgres@127.0.0.1:{where['postgres']}/postgres"


def _options(where):
    return {"options": f"-c search_path={where['schema']}"}


def _function(where):
    import psycopg

    return partial(psycopg.connect, _url(where).replace("+psycopg", ""), **_options(where))


def _engine(where, **options):
    import sqlalchemy

    return sqlalchemy.create_engine(_url(where), **options)


def _async_engine(where, driver):
    from sqlalchemy.ext.asyncio import create_async_engine

    return create_async_engine(_url(where, driver))


def _listening(engine, event, where):
    import sqlalchemy

    def choose_schema(connection, *_):
        connection.cursor().execute(f"SET search_path = {where['schema']}")

    def add_options(_dialect, _record, _arguments, named):
        named.update(_options(where))

    listener = add_options if event == "do_connect" else choose_schema
    sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), event, listener)
    return engine


def _django(where):
    from django.conf import settings
    from django.db import connection

    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
    database |= {"HOST": "127.0.0.1", "PORT": where["postgres"], "OPTIONS": _options(where)}
    settings.configure(DATABASES={"default": database})
    return connection


REDIS = {
    "Redis": _redis,
    "Redis for asyncio": partial(_redis, module="redis.asyncio"),
    "ConnectionPool": _redis_pool,
    "master_for": _sentinel,
    "Sentinel's URL": lambda where: f"redis+sentinel://127.0.0.1:{where['sentinel']}/shop/3",
    "RedisCluster": _cluster,
    "Redlock": lambda where: [f"redis://127.0.0.1:{port}" for port in where["redlock"]],
    "Prefixed Redis": lambda where: zkcoord.Prefixed(_redis(where), "shop"),
}
SQL = {
    "URL with a schema": lambda where: f"{_url(where)}?schema={where['schema']}",
    "function": _function,
    "Engine with connect_args": lambda where: _engine(where, connect_args=_options(where)),
    "Engine with a creator": lambda where: _engine(where, creator=_function(where)),
    **{
        f"Engine with a {event} listener": lambda where, event=event: _listening(_engine(where), event, where)
        for event in ("do_connect", "connect", "checkout")
    },
    **{
        f"AsyncEngine of {driver} with a {event} listener": lambda where, driver=driver, event=event: (
            _listening(_async_engine(where, driver), event, where)
        )
        for driver in ("psycopg", "asyncpg")
        for event in ("connect", "checkout")
    },
    "Django's connection": _django,
    "Prefixed Engine": lambda where: zkcoord.Prefixed(_engine(where, connect_args=_options(where)), "shop"),
}


def _lock(kind, where):
    cls = zkcoord.RedisLock if kind in REDIS else zkcoord.SqlLock
    return cls(f"/{where['schema']}", client=(REDIS | SQL)[kind](where), lease=PATIENCE_S)


def hold(given):
    """Take the lock, print its token, and keep it until stdin ends."""
    with _lock(*given).acquire(timeout=PATIENCE_S) as grant:
        print(json.dumps(grant.token), flush=True)
        sys.stdin.read()


def holders(given):
    """Return the tokens of the lock's holders, and whether a try is granted."""
    lock = _lock(*given)
    tokens = [one.token for one in lock.queue() if one.holds]
    grant = lock.try_acquire()
    return tokens, grant is not None and grant.release()
