"""Servers of Redis and SQL, with each kind of lock on them."""

import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest

import zkcoord
from tests.support.faults.link import Link
from tests.support.servers.databases import Database, MariaDb, NoServerError, Postgres, Redis
from tests.support.servers.stores import IS_FULL, KINDS, LEASE_S, Apart
from tests.support.servers.zookeeper import is_real_required

MAKE = """
import zkcoord
def connect():
    if "{name}" == "MariaDb":
        import pymysql
        return pymysql.connect(host="127.0.0.1", port={port}, user="root", database="shop")
    import psycopg
    return psycopg.connect("host=127.0.0.1 port={port} user=postgres dbname=postgres")
def make(lease):
    client = "redis://127.0.0.1:{port}" if "{name}" == "Redis" else connect
    lock = zkcoord.{class_name}("/faults", client=client, lease=lease, **{options})
    return getattr(lock, "write", lock)
"""

#: The kinds of lock with one holder, and their options. Only the long run `stores` has all of them.
LOCK_KINDS = {"Lock": {}, **({"Semaphore": {"permits": 1}, "ReadWriteLock": {}} if IS_FULL else {})}


class Store:
    """A server of the test's own behind a link, and its locks."""

    def __init__(self, server: Database, kind: str) -> None:
        self.server = server
        self.link = Link(server.port)
        self.kind = kind
        self._class_name = ("Redis" if isinstance(server, Redis) else "Sql") + kind

    def lock_class(self, path: str, front: str = "", **options: Any) -> Any:
        lock = getattr(zkcoord, front + self._class_name)(path, **LOCK_KINDS[self.kind], **options)
        return getattr(lock, "write", lock)

    def lock(self, path: str = "/faults", port: int | None = None, **options: Any) -> Any:
        """Make a lock of a process of its own, through the link unless told otherwise."""
        return self.lock_class(
            path, client=self.client(port or self.link.port), **{"lease": LEASE_S, **options}
        )

    def asyncio(self, **options: Any) -> Any:
        """Make a lock for asyncio."""
        return self.lock_class("/faults", "Async", client=self.client(self.link.port), **options)

    def client(self, port: int) -> Any:
        if isinstance(self.server, Redis):
            import redis

            return redis.Redis(host="127.0.0.1", port=port, client_name=f"test-{time.monotonic_ns()}")
        assert isinstance(self.server, Postgres | MariaDb)
        return Apart(self.server.connect, port)

    def script(self, source: str) -> list[str]:
        """Return the command for a process that can ``make(lease)`` this lock."""
        name, port = type(self.server).__name__, self.server.port
        return [
            sys.executable,
            "-c",
            MAKE.format(name=name, port=port, class_name=self._class_name, options=LOCK_KINDS[self.kind])
            + source,
        ]

    def beside(self, path: str = "/faults", **options: Any) -> Any:
        """Make a lock of another process, which no fault of the link touches."""
        return self.lock(path, self.server.port, **options)


@pytest.fixture(scope="module", params=LOCK_KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module", params=[Redis, Postgres, *[MariaDb] * ("mariadb" in KINDS)])
def server(request: pytest.FixtureRequest, kind: str) -> Iterator[Database]:
    try:
        with request.param() as started:
            yield started
    except NoServerError as error:
        if is_real_required():
            pytest.fail(f"ZKCOORD_REQUIRE_REAL is set, but: {error}", pytrace=False)
        pytest.skip(str(error))


@pytest.fixture
def store(server: Database, kind: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(
        "zkcoord._stores.leases.acquire._WAKING_SERVER_TIMEOUT_S", 2.0
    )  # a silent server looks like one that wakes
    found = Store(server, kind)
    yield found
    found.link.close()
