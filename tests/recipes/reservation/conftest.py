import uuid
from contextlib import ExitStack
from functools import cache

import pytest

from tests.stores.every_store.conftest import hosts_of, use, zkcoord  # noqa: F401
from tests.support.servers.databases import Redis, Sentinel
from tests.support.servers.stores import IS_FULL
from tests.support.waiting import PATIENCE_S

#: MariaDB has statements of its own, and a cluster its own way to other keys, so each run has both.
STORES = [
    *("zookeeper", "redis", "postgres", "sqlite", "memory"),
    *(pytest.param(kind, marks=pytest.mark.system) for kind in ("real", "mariadb", "cluster", "sentinel")),
    *(("pgbouncer", "asyncpg") if IS_FULL else ()),
]


@pytest.fixture(scope="session")
def sentinel_url():
    with ExitStack() as stack:

        @cache
        def start():
            master = stack.enter_context(Redis())
            sentinel = stack.enter_context(Sentinel(f"sentinel monitor shop 127.0.0.1 {master.port} 1"))
            return f"redis+sentinel://127.0.0.1:{sentinel.port}/shop"

        yield start


@pytest.fixture(params=STORES)
def store(request, hosts_of, use, sentinel_url):  # noqa: F811
    """Its hosts, which are the default store."""
    if request.param == "real":
        return use(request.getfixturevalue("zookeeper").hosts)
    if request.param == "sentinel":
        hosts_of("redis")  # skips without the program
        return use(sentinel_url())
    return use(hosts_of(request.param))


@pytest.fixture
def path():
    return f"/{uuid.uuid4().hex}/key"


def on(*kinds):
    return pytest.mark.parametrize("store", kinds, indirect=True)


def take(key, holder, ttl=600):
    """As `try_acquire`, for a place that must be free: a busy machine has all the time."""
    return key.acquire(holder, ttl=ttl, timeout=PATIENCE_S)


def names(key):
    return [one.holder for one in key.holders()]
