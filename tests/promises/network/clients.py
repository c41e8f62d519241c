"""The kinds of ``client=`` for each store, with the settings that docs/reference/clients.md advises."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import zkcoord

#: Most seconds from a usable store to working locks; and the same after a failover, where zkcoord limits the connect.
TARGET_S, QUICK_S = 10.0, 5.0

#: The connect timeout that the manual advises.
CONNECT_S = 2


class Client(NamedTuple):
    """
    One way to connect.

    Attributes:
        make: takes the names of the servers, and returns the value for ``client=``.
        modules: what it needs, separated by spaces.
        failover_s: its target after the primary's death.
        needs_one_name: it cannot choose among several servers.
    """

    make: Callable[[list[str]], object]
    modules: str
    failover_s: float = TARGET_S
    needs_one_name: bool = False


def listed(names, port):
    return ",".join(f"{name}:{port}" for name in names)


def coordinator(names):
    return zkcoord.Coordinator(listed(names, 2181))


def redis_url(names):
    return f"redis://{names[0]}?socket_connect_timeout={CONNECT_S}"


def sentinel_url(names):
    return f"redis+sentinel://{listed(names, 26379)}/main"


def redis_py(is_async):
    import redis.asyncio

    return redis.asyncio if is_async else redis


def master_for(names, is_async=False, **options):
    return redis_py(is_async).Sentinel([(name, 26379) for name in names], **options).master_for("main")


def redis_cluster(names, is_async=False):
    return redis_py(is_async).RedisCluster(names[0], 6379, socket_connect_timeout=CONNECT_S)


def postgres_url(names):
    return f"postgresql://postgres@{listed(names, 5432)}/postgres"


def django_connection(**database):
    from django.conf import settings
    from django.db import connection

    settings.configure(DATABASES={"default": database})
    return connection


def postgres_django(names):
    return django_connection(
        ENGINE="django.db.backends.postgresql",
        HOST=",".join(names),
        USER="postgres",
        NAME="postgres",
        OPTIONS={"target_session_attrs": "read-write"},
    )


def libpq_options(names):
    return {"host": ",".join(names), "target_session_attrs": "read-write", "connect_timeout": CONNECT_S}


def engine(url, is_async=False, **connect_args):
    from sqlalchemy import create_engine
    from sqlalchemy.ext.asyncio import create_async_engine

    return (create_async_engine if is_async else create_engine)(url, connect_args=connect_args)


def psycopg_engine(names, is_async=False):
    return engine("postgresql+psycopg://postgres@/postgres", is_async, **libpq_options(names))


def psycopg_function(names):
    import psycopg

    return lambda: psycopg.connect(user="postgres", **libpq_options(names))


def asyncpg_engine(names):
    return engine(f"postgresql+asyncpg://postgres@{names[0]}/postgres", is_async=True, timeout=CONNECT_S)


def mysql_url(names):
    return f"mysql+pymysql://app@{names[0]}/shop?connect_timeout={CONNECT_S}"


def mysql_engine(driver, names):
    return engine(f"mysql+{driver}://app@{names[0]}/shop", driver == "aiomysql", connect_timeout=CONNECT_S)


def mysql_django(names):
    return django_connection(
        ENGINE="django.db.backends.mysql",
        HOST=names[0],
        USER="app",
        NAME="shop",
        OPTIONS={"connect_timeout": CONNECT_S},
    )


#: These are the defaults of redis-py before version 8.
without_timeouts = partial(master_for, socket_timeout=None, socket_connect_timeout=None)

ALCHEMY = "sqlalchemy.ext.asyncio sqlalchemy.dialects.postgresql sqlalchemy.dialects.mysql"

ZOOKEEPER = {"coordinator": Client(coordinator, "kazoo.client")}
SENTINEL = {
    "url": Client(sentinel_url, "redis"),
    "master_for-no-timeouts": Client(without_timeouts, "redis", QUICK_S),
    "master_for-no-timeouts-async": Client(partial(without_timeouts, is_async=True), "redis", QUICK_S),
    "master_for-defaults": Client(master_for, "redis", QUICK_S),
    "url-of-master": Client(redis_url, "redis", needs_one_name=True),
}
CLUSTER = {
    "url": Client(redis_url, "redis"),
    "RedisCluster": Client(redis_cluster, "redis"),
    "RedisCluster-async": Client(partial(redis_cluster, is_async=True), "redis"),
}
# Neighbors run in different cells, which spreads the costly engines for asyncio.
POSTGRES = {
    "url": Client(postgres_url, f"psycopg {ALCHEMY}", QUICK_S),
    "django": Client(postgres_django, "psycopg django.db.models", QUICK_S),
    "psycopg-engine": Client(psycopg_engine, f"psycopg {ALCHEMY}"),
    "psycopg-function": Client(psycopg_function, "psycopg"),
    "psycopg-engine-async": Client(partial(psycopg_engine, is_async=True), f"psycopg {ALCHEMY}"),
    "asyncpg-engine": Client(asyncpg_engine, f"asyncpg {ALCHEMY}", needs_one_name=True),
}
MARIADB = {
    "url": Client(mysql_url, f"pymysql {ALCHEMY}"),
    "pymysql-engine": Client(partial(mysql_engine, "pymysql"), f"pymysql {ALCHEMY}"),
    "aiomysql-engine": Client(partial(mysql_engine, "aiomysql"), f"aiomysql {ALCHEMY}"),
    "django-mysqlclient": Client(mysql_django, "MySQLdb django.db.models"),
}
