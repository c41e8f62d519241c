"""
The locks that are compared, behind one face.

As a program, a holder: ``python -m tests.tools.compare.subjects SUBJECT PORT LOCK DATABASE``. It takes the lock, and
says when it got it, and when it was told of its loss. Told to write, it writes to the database.

With ``LEASE [HOSTS]`` behind that, it works inside the lock for two leases when it is told how: ``busy`` or ``idle``.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from tests.support.stores import Apart

#: Seconds after which the lock of a dead holder is free, for every lock that has such a time.
LEASE_S = 3.0

#: For how long each call of a busy holder keeps the GIL, in microseconds.
CALL_US = 700_000


def postgres(port: int, **options: Any) -> Any:
    import psycopg

    return psycopg.connect(host="127.0.0.1", port=port, user="postgres", dbname="postgres", **options)


class Subject:
    """One lock library on a server at a port of the loopback interface."""

    store = "redis"

    def __init__(self, port: int, lease_s: float = LEASE_S, hosts: str = "") -> None:
        self.port = port
        self.lease_s = lease_s
        self.hosts = hosts or f"127.0.0.1:{port}"
        self.held: Any = None

    def acquire(self, name: str) -> int:
        """Wait for the lock; returns its fencing token, 0 if there is none."""
        raise NotImplementedError

    def release(self) -> object:
        return self.held.release()

    def inside(self, name: str, body: Callable[[], None]) -> None:
        """Do what the library's ``with`` does."""
        self.acquire(name)
        body()
        self.release()

    def believes(self) -> bool:
        """Whether the library says, without asking the server, that the lock is held."""
        return True

    def write(self, database: Any) -> None:
        """Write what the lock protects, as late as it may be."""
        database.execute("INSERT INTO writes VALUES (1)")


class RedisPy(Subject):
    def acquire(self, name: str) -> int:
        import redis

        self.held = redis.Redis(port=self.port).lock(name, timeout=self.lease_s)
        self.held.acquire()
        return 0


class PythonRedisLock(Subject):
    def acquire(self, name: str) -> int:
        import redis
        import redis_lock

        self.held = redis_lock.Lock(
            redis.Redis(port=self.port), name, expire=int(self.lease_s), auto_renewal=True
        )
        self.held.acquire()
        return 0


class Advisory(Subject):
    store = "postgres"

    def acquire(self, name: str) -> int:
        self.held = postgres(self.port, autocommit=True, prepare_threshold=None)
        self.name = name
        self.held.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
        return 0

    def release(self) -> object:
        return self.held.execute("SELECT pg_advisory_unlock(hashtext(%s))", [self.name]).fetchone()[0]


class Kazoo(Subject):
    store = "zookeeper"

    def acquire(self, name: str) -> int:
        from kazoo.client import KazooClient

        client = KazooClient(self.hosts, timeout=self.lease_s)
        client.start()
        self.held = client.Lock(f"/kazoo/{name}")
        self.held.acquire()
        return 0

    def believes(self) -> bool:
        return bool(self.held.is_acquired)


class Ours(Subject):
    def lock(self, name: str) -> Any:
        from zkcoord import RedisLock

        return RedisLock(name, client=f"redis://127.0.0.1:{self.port}", lease=self.lease_s)

    def acquire(self, name: str) -> int:
        self.held = self.lock(name).acquire()
        return int(self.held.token)

    def inside(self, name: str, body: Callable[[], None]) -> None:
        with self.lock(name) as self.held:
            body()

    def believes(self) -> bool:
        return bool(self.held.remaining() > 0)


class Redlock(Ours):
    """Its port is a text with three of them."""

    store = "redlock"

    def lock(self, name: str) -> Any:
        from zkcoord import RedisLock

        urls = [f"redis://127.0.0.1:{port}" for port in str(self.port).split()]
        return RedisLock(name, client=urls, lease=self.lease_s)


class OursOnSql(Ours):
    store = "postgres"

    def lock(self, name: str) -> Any:
        from zkcoord import SqlLock

        return SqlLock(name, client=Apart(postgres, self.port, prepare_threshold=None), lease=self.lease_s)

    def write(self, database: Any) -> None:
        # What `fence` asks the database, without the look at the grant before it, which may be older than the pause.
        grant = self.held
        values = {"name": grant.path, "owner": grant._lease.id, "token": grant.token}
        if not grant._renewer.store.fence(database, **values):
            raise PermissionError("not held")
        database.cursor().execute("INSERT INTO writes VALUES (1)")


class OursOnMariaDb(OursOnSql):
    store = "mariadb"

    def connect(self) -> Any:
        import pymysql

        return pymysql.connect(host="127.0.0.1", port=self.port, user="root", database="shop")

    def lock(self, name: str) -> Any:
        from zkcoord import SqlLock

        return SqlLock(name, client=self.connect, lease=self.lease_s)

    def write(self, database: Any) -> None:
        with self.connect() as own:
            super().write(own)


class OursOnZooKeeper(Ours):
    store = "zookeeper"

    def lock(self, name: str) -> Any:
        from zkcoord import Coordinator, ZkLock

        return ZkLock(name, client=Coordinator(hosts=self.hosts, session_timeout=self.lease_s))


SUBJECTS: dict[str, type[Subject]] = {
    "redis-py Lock": RedisPy,
    "python-redis-lock": PythonRedisLock,
    "RedisLock": Ours,
    "Redlock": Redlock,
    "advisory lock": Advisory,
    "SqlLock": OursOnSql,
    "SqlLock, MariaDB": OursOnMariaDb,
    "kazoo Lock": Kazoo,
    "ZkLock": OursOnZooKeeper,
}


def work(subject: Subject) -> None:
    print("got", time.monotonic(), 0, flush=True)
    library = ctypes.PyDLL(None) if input() == "busy" else ctypes.CDLL(None)  # only PyDLL keeps the GIL
    until = time.monotonic() + 2 * subject.lease_s
    while time.monotonic() < until:
        library.usleep(CALL_US)
    print("worked", time.monotonic(), int(subject.believes()), flush=True)


def main(name: str, port: str, lock: str, database: str, lease_s: str = "", hosts: str = "") -> None:
    where: Any = int(port) if port.isdigit() else port
    if lease_s:
        worker = SUBJECTS[name](where, float(lease_s), hosts)
        worker.inside(lock, lambda: work(worker))
        return
    subject = SUBJECTS[name](where)
    token = subject.acquire(lock)
    print("got", time.monotonic(), token, flush=True)

    def obey() -> None:
        for _ in sys.stdin:
            try:
                with postgres(int(database)) as connection:
                    subject.write(connection)
                print("wrote", time.monotonic(), 1, flush=True)
            except PermissionError:
                print("wrote", time.monotonic(), 0, flush=True)
        os._exit(0)

    threading.Thread(target=obey, daemon=True).start()
    while subject.believes():
        time.sleep(0.005)
    print("told", time.monotonic(), 0, flush=True)
    time.sleep(120)


if __name__ == "__main__":
    main(*sys.argv[1:])
