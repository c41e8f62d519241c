"""
What is measured: zkcoord's locks and those of its peers, each behind the same few methods.

A subject lives in a worker process of its own. `cycle` takes and gives back its lock so many times and says how long
each time took; `hold` is one time.
"""

import asyncio
import gc
import importlib.util
import shutil
import socket
import struct
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from kazoo.client import KazooClient
from kazoo.security import OPEN_ACL_UNSAFE

import zkcoord
from tests.promises.many_tasks import Watchdog
from tests.support.servers.databases import find_program
from tests.support.servers.transports import pem_file

# Lazy, since older revisions run this file too, and lack the module.
lazy from zkcoord._stores.zookeeper.session import protocol


class Subject:
    """
    One client of one library.

    Attributes:
        lock: of the path that all workers of a case share.
        make: makes the same kind of lock for another path.
        client: its kazoo client, if it has one.
    """

    client: KazooClient | None = None

    def __init__(self, hosts: str, path: str) -> None:
        self.hosts = hosts
        self.path = path
        self.start()
        self.lock = self.make(path)

    def start(self) -> None:
        """Connect."""
        self.client = KazooClient(self.hosts)
        self.client.start(30)

    def make(self, path: str) -> AbstractContextManager[Any]:
        """Make a lock."""
        raise NotImplementedError

    def hold(self) -> None:
        """Take the lock and give it back."""
        with self.lock:
            pass

    def cycle(self, count: int) -> list[float]:
        """Hold the lock so many times; returns the seconds of each."""
        found = []
        for _ in range(count):
            began = time.perf_counter()
            self.hold()
            found.append(time.perf_counter() - began)
        return found

    def join(self, count: int) -> float:
        """Have so many threads take the lock and give it back, all at once; returns the seconds."""
        threading.stack_size(256 * 1024)
        threads = [threading.Thread(target=self._use, args=(self.make(self.path),)) for _ in range(count)]
        began = time.perf_counter()
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return time.perf_counter() - began

    def _use(self, lock: AbstractContextManager[Any]) -> None:
        with lock:
            pass

    def close(self) -> None:
        """Disconnect."""
        assert self.client is not None
        self.client.stop()
        self.client.close()


class Kazoo(Subject):
    """kazoo's Lock."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        assert self.client is not None
        lock: AbstractContextManager[Any] = self.client.Lock(path)
        return lock


class KazooSemaphore(Subject):
    """kazoo's Semaphore, of four leases."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        assert self.client is not None
        lock: AbstractContextManager[Any] = self.client.Semaphore(path, max_leases=4)
        return lock


class KazooReadMostly(Subject):
    """kazoo's read and write locks: one write in ten."""

    turn = 0

    def make(self, path: str) -> AbstractContextManager[Any]:
        assert self.client is not None
        self.write = self.client.WriteLock(path)
        lock: AbstractContextManager[Any] = self.client.ReadLock(path)
        return lock

    def hold(self) -> None:
        self.turn += 1
        with self.lock if self.turn % 10 else self.write:
            pass


class CreateDelete(Subject):
    """An ephemeral sequential node made and deleted with kazoo's own calls, on a client of the user's."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        assert self.client is not None
        self.client.ensure_path(path)
        return self.client.Lock(path)  # not used

    def hold(self) -> None:
        assert self.client is not None
        self.client.delete(self.client.create(f"{self.path}/x-", b"", ephemeral=True, sequence=True))


class Own(Subject):
    """`ZkLock` with a coordinator of its own."""

    def start(self) -> None:
        self.coordinator = zkcoord.Coordinator(self.hosts)
        self.client = self.coordinator.connect(30.0)

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.ZkLock(path, client=self.coordinator)

    def close(self) -> None:
        self.coordinator.close()


class KazooTls(Kazoo):
    """kazoo's Lock over TLS."""

    def start(self) -> None:
        self.client = KazooClient(self.hosts, use_ssl=True, **tls_files())
        self.client.start(30)


class OwnTls(Own):
    """`ZkLock` over TLS."""

    def start(self) -> None:
        self.coordinator = zkcoord.Coordinator(self.hosts, tls=True, check_hostname=False, **tls_files())
        self.client = self.coordinator.connect(30.0)


def tls_files() -> dict[str, Any]:
    """Return the files of a client with a certificate."""
    return dict.fromkeys(("ca", "certfile", "keyfile"), pem_file())


class Lingering(Own):
    """`ZkLock` with ``linger=``."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.ZkLock(path, client=self.coordinator, linger=60.0)


class OwnCreateDelete(Own, CreateDelete):
    """The same two calls on the client that a coordinator makes."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return CreateDelete.make(self, path)


class OwnSemaphore(Own):
    """`ZkSemaphore`, of four permits."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.ZkSemaphore(path, permits=4, client=self.coordinator)


class OwnReadMostly(Own):
    """`ZkReadWriteLock`: one write in ten."""

    turn = 0

    def make(self, path: str) -> AbstractContextManager[Any]:
        both = zkcoord.ZkReadWriteLock(path, client=self.coordinator)
        self.write = both.write
        return both.read

    def hold(self) -> None:
        self.turn += 1
        with self.lock if self.turn % 10 else self.write:
            pass


class Stock(Subject):
    """`ZkLock` on a stock KazooClient of the user's."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.ZkLock(path, client=self.client)


class AsyncSubject(Subject):
    """A lock for asyncio; all in one task of one loop."""

    def start(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.loop.run_until_complete(self.connect())

    async def connect(self) -> None:
        """Connect."""

    async def hold_async(self) -> None:
        """Take the lock and give it back."""

    def hold(self) -> None:
        self.loop.run_until_complete(self.hold_async())

    def cycle(self, count: int) -> list[float]:
        async def measure() -> list[float]:
            found = []
            for _ in range(count):
                began = time.perf_counter()
                await self.hold_async()
                found.append(time.perf_counter() - began)
            return found

        return self.loop.run_until_complete(measure())


class OwnAsync(AsyncSubject):
    """`AsyncZkLock` with a coordinator of its own."""

    def join(self, count: int) -> float:
        return self.loop.run_until_complete(self._have_tasks([self.path] * count))[0]

    def tasks(self, count: int) -> tuple[float, float]:
        """Have so many tasks take a lock each; returns the seconds, and the longest for which the loop was blocked."""
        paths = [f"{self.path}-{number}" for number in range(count)]
        gc.disable()  # it stops everything for longer the more there is, whatever that is
        try:
            return self.loop.run_until_complete(self._have_tasks(paths))
        finally:
            gc.enable()

    async def _have_tasks(self, paths: list[str]) -> tuple[float, float]:
        async def use(path: str) -> None:
            async with self.make(path):
                pass

        watchdog = Watchdog()
        watching = asyncio.create_task(watchdog.run())
        began, started = time.perf_counter(), []
        for number, path in enumerate(paths):
            started.append(asyncio.create_task(use(path)))
            if number % 100 == 99:  # as requests come in
                await asyncio.sleep(0)
        await asyncio.gather(*started)
        watching.cancel()
        return time.perf_counter() - began, watchdog.blocked_s

    async def connect(self) -> None:
        self.coordinator = zkcoord.Coordinator(self.hosts)
        self.client = await asyncio.to_thread(self.coordinator.connect, 30.0)

    def make(self, path: str) -> Any:
        return zkcoord.AsyncZkLock(path, client=self.coordinator)

    async def hold_async(self) -> None:
        async with self.lock:  # type: ignore[attr-defined]
            pass

    def close(self) -> None:
        self.coordinator.close()
        self.loop.close()


class Requests:
    """What a lock sends, as bytes, without a lock; answers are whole frames, their length included."""

    connect = struct.pack(">iqiqi17x", 0, 0, 40_000, 0, 16)

    def __init__(self, path: str) -> None:
        self._path = path
        self._acl = protocol.pack_acl(tuple(OPEN_ACL_UNSAFE))
        self.make_parent = self._pack(protocol.CREATE2, protocol.pack_create(path, b"", self._acl, 0))
        self._list = self._pack(protocol.GET_CHILDREN, protocol.pack_read(path))

    def take(self) -> tuple[bytes, bytes]:
        """Create a member and list the queue."""
        name = f"{self._path}/_c_{uuid.uuid4()}-lock-"
        create = protocol.pack_create(name, bytes(250), self._acl, protocol.EPHEMERAL_SEQUENTIAL)
        return self._pack(protocol.CREATE2, create), self._list

    def give_back(self, made: bytes) -> bytes:
        """Delete the member that this answer tells of."""
        member, _, _ = protocol.unpack_created(made, 20)
        return self._pack(protocol.DELETE, protocol.pack_delete(member))

    def _pack(self, operation: int, body: bytes) -> bytes:
        return struct.pack(">ii", 1, operation) + body


def _framed(messages: tuple[bytes, ...]) -> bytes:
    return b"".join(len(one).to_bytes(4, "big") + one for one in messages)


class Bare(Subject):
    """The requests of a lock on a bare socket: the least that a cycle can cost."""

    def start(self) -> None:
        host, port = self.hosts.split(":")
        self.connection = socket.create_connection((host, int(port)))
        self.answers = self.connection.makefile("rb")
        self.requests = Requests(self.path)
        self.ask(self.requests.connect)
        self.ask(self.requests.make_parent)

    def ask(self, *messages: bytes) -> list[bytes]:
        """Send messages together; returns the answers."""
        self.connection.sendall(_framed(messages))
        return [(head := self.answers.read(4)) + self.answers.read(_length(head)) for _ in messages]

    def make(self, path: str) -> Any:
        return None  # not used

    def cycle(self, count: int) -> list[float]:
        self.close()  # nobody has pinged since the last turn
        self.start()
        return super().cycle(count)

    def hold(self) -> None:
        made, _ = self.ask(*self.requests.take())
        self.ask(self.requests.give_back(made))

    def close(self) -> None:
        self.connection.close()


class BareConnection(asyncio.Protocol):
    """A connection to ZooKeeper on which requests are answered in order, and nothing else happens."""

    def __init__(self) -> None:
        self._received = b""
        self._asked: deque[asyncio.Future[bytes]] = deque()

    def connection_made(self, transport: Any) -> None:
        self._send = transport.write

    def data_received(self, data: bytes) -> None:
        self._received += data
        while len(self._received) > 4 and len(self._received) >= (end := 4 + _length(self._received)):
            self._asked.popleft().set_result(self._received[:end])
            self._received = self._received[end:]

    async def ask(self, *messages: bytes) -> list[bytes]:
        """Send messages together; returns the answers."""
        loop = asyncio.get_running_loop()
        answers = [loop.create_future() for _ in messages]
        self._asked.extend(answers)
        self._send(_framed(messages))
        return [await answer for answer in answers]


def _length(frame: bytes) -> int:
    return int.from_bytes(frame[:4], "big")


class BareAsync(AsyncSubject):
    """The same on a bare asyncio connection."""

    async def connect(self) -> None:
        host, port = self.hosts.split(":")
        _, self.connection = await self.loop.create_connection(BareConnection, host, int(port))
        self.requests = Requests(self.path)
        await self.connection.ask(self.requests.connect)
        await self.connection.ask(self.requests.make_parent)

    def make(self, path: str) -> Any:
        return None  # not used

    async def hold_async(self) -> None:
        made, _ = await self.connection.ask(*self.requests.take())
        await self.connection.ask(self.requests.give_back(made))

    def close(self) -> None:
        self.loop.close()


class AioZk(AsyncSubject):
    """aiozk's Lock."""

    async def connect(self) -> None:
        from aiozk import ZKClient

        self.zk = ZKClient(self.hosts)
        await self.zk.start()

    def make(self, path: str) -> Any:
        return self.zk.recipes.Lock(path)

    async def hold_async(self) -> None:
        await self.lock.acquire()  # type: ignore[attr-defined]
        await self.lock.release()  # type: ignore[attr-defined]

    def close(self) -> None:
        self.loop.run_until_complete(self.zk.close())
        self.loop.close()


class RedisPy(Subject):
    """redis-py's Lock, of ten seconds at most. Whoever waits asks ten times a second."""

    def start(self) -> None:
        from redis import Redis

        host, port = self.hosts.split(":")
        self.redis = Redis(host, int(port), socket_timeout=None)  # python-redis-lock waits in a request

    def make(self, path: str) -> AbstractContextManager[Any]:
        lock: AbstractContextManager[Any] = self.redis.lock(path, timeout=10)
        return lock

    def close(self) -> None:
        self.redis.close()


class RedisLock(RedisPy):
    """python-redis-lock's Lock, of a minute at most."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        from redis_lock import Lock

        lock: AbstractContextManager[Any] = Lock(self.redis, path, expire=60)
        return lock


class OwnRedis(RedisPy):
    """zkcoord's `RedisLock`, with a lease of ten seconds."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.RedisLock(path, client=self.redis)


class OwnRedisSemaphore(RedisPy):
    """zkcoord's `RedisSemaphore`."""

    def make(self, path: str, permits: int = 1) -> AbstractContextManager[Any]:
        return zkcoord.RedisSemaphore(path, permits=permits, client=self.redis)


class OwnRedisReader(RedisPy):
    """The read side of zkcoord's `RedisReadWriteLock`."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.RedisReadWriteLock(path, client=self.redis).read


class Statements(Subject):
    """Two statements on PostgreSQL, each committed: no lock costs less."""

    prepare_threshold: int | None = 5  # psycopg's default

    def start(self) -> None:
        import psycopg

        host, port = self.hosts.split(":")
        where = {"host": host, "port": int(port), "user": "postgres", "dbname": "postgres"}
        self.connect = partial(psycopg.connect, **where, prepare_threshold=self.prepare_threshold)
        self.connection = self.connect()
        self.connection.execute("CREATE TABLE IF NOT EXISTS bare (id INT PRIMARY KEY, n INT)")
        self.connection.execute("INSERT INTO bare VALUES (1, 0) ON CONFLICT DO NOTHING")
        self.connection.commit()

    def make(self, path: str) -> Any:
        return None  # not used

    def hold(self) -> None:
        for change in (1, -1):
            self.connection.execute("UPDATE bare SET n = n + %s WHERE id = 1", (change,))
            self.connection.commit()

    def close(self) -> None:
        self.connection.close()


class OwnSql(Statements):
    """zkcoord's `SqlLock`."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.SqlLock(path, client=self.connect)

    def hold(self) -> None:
        Subject.hold(self)


class OwnSqlSemaphore(OwnSql):
    """zkcoord's `SqlSemaphore`."""

    def make(self, path: str, permits: int = 1) -> AbstractContextManager[Any]:
        return zkcoord.SqlSemaphore(path, permits=permits, client=self.connect)


class OwnSqlReader(OwnSql):
    """The read side of zkcoord's `SqlReadWriteLock`."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return zkcoord.SqlReadWriteLock(path, client=self.connect).read


class PooledStatements(Statements):
    """Behind a pooler, statements cannot be prepared."""

    prepare_threshold = None


class PooledSql(OwnSql):
    """zkcoord's `SqlLock` behind a pooler."""

    prepare_threshold = None


class AdvisoryLock:
    """It belongs to a connection."""

    def __init__(self, connection: Any, path: str) -> None:
        self._run = partial(connection.execute, params=[path])

    def __enter__(self) -> None:
        self._run("SELECT pg_advisory_lock(hashtext(%s))")

    def __exit__(self, *_: object) -> None:
        self._run("SELECT pg_advisory_unlock(hashtext(%s))")


class Advisory(OwnSql):
    """PostgreSQL's advisory lock."""

    def make(self, path: str) -> AbstractContextManager[Any]:
        return AdvisoryLock(self.connect(autocommit=True), path)


def _is_installed(module: str) -> bool:
    return importlib.util.find_spec(module) is not None


#: Those that need a Redis instead of a ZooKeeper; empty where none is installed.
REDIS: dict[str, Callable[[str, str], Subject]] = (
    {
        **({"redis-py": RedisPy, "RedisLock": OwnRedis} if _is_installed("redis") else {}),
        **(
            {"RedisSemaphore": OwnRedisSemaphore, "Redis read lock": OwnRedisReader}
            if _is_installed("redis")
            else {}
        ),
        **({"python-redis-lock": RedisLock} if _is_installed("redis_lock") else {}),
    }
    if shutil.which("redis-server")
    else {}
)

REDIS_LOCKS = tuple(name for name, kind in REDIS.items() if kind not in (OwnRedisSemaphore, OwnRedisReader))

#: Those on a ZooKeeper that wants TLS and client certificates.
TLS: dict[str, Callable[[str, str], Subject]] = {"kazoo, TLS": KazooTls, "zkcoord, TLS": OwnTls}

#: Those on the plain port of that server. TLS needs Netty, so the usual server is no fair comparison.
NO_TLS: dict[str, Callable[[str, str], Subject]] = {"kazoo, no TLS": Kazoo, "zkcoord, no TLS": Own}

#: Those on PostgreSQL.
SQL: dict[str, Callable[[str, str], Subject]] = (
    {"two statements": Statements, "SqlLock": OwnSql, "advisory lock": Advisory}
    | {"SqlSemaphore": OwnSqlSemaphore, "Sql read lock": OwnSqlReader}
    if find_program("postgres") and _is_installed("psycopg")
    else {}
)

#: Those behind pgbouncer in transaction mode.
POOLED: dict[str, Callable[[str, str], Subject]] = (
    {"two statements, pooler": PooledStatements, "SqlLock, pooler": PooledSql}
    if SQL and find_program("pgbouncer")
    else {}
)

#: By name; what is not installed is left out. Curator is a Java process, see `java`.
SUBJECTS: dict[str, Callable[[str, str], Subject]] = {
    "kazoo": Kazoo,
    "create+delete": CreateDelete,
    "zkcoord on kazoo": Stock,
    "create+delete own": OwnCreateDelete,
    "zkcoord": Own,
    "zkcoord lingering": Lingering,
    "kazoo semaphore": KazooSemaphore,
    "zkcoord semaphore": OwnSemaphore,
    "kazoo read/write": KazooReadMostly,
    "zkcoord read/write": OwnReadMostly,
    "bare socket": Bare,
    "bare asyncio": BareAsync,
    "zkcoord asyncio": OwnAsync,
    **({"aiozk": AioZk} if _is_installed("aiozk") else {}),
    **TLS,
    **NO_TLS,
    **REDIS,
    **SQL,
    **POOLED,
}
