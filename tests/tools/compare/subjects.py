"""
The locks that are compared, behind one face.

As a program, a holder: ``python -m tests.tools.compare.subjects SUBJECT PORT LOCK DATABASE``. It takes the lock, and
says when it got it, and when it was told of its loss. Told to write, it writes to the database.

With ``LEASE [HOSTS]`` behind that, it works inside the lock for two leases when it is told how: ``busy`` or ``idle``.
"""

import contextlib
import ctypes
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from tests.support.servers.stores import Apart

#: Seconds after which the lock of a dead holder is free, for every lock that has such a time.
LEASE_S = 3.0

#: For how long each call of a busy holder keeps the GIL, in microseconds.
CALL_US = 700_000

#: Seconds between the requests of a sending kazoo client: less than between its pings, which requests replace.
SEND_EVERY_S = 0.2


def postgres(port: int, **options: Any) -> Any:
    import psycopg

    return psycopg.connect(host="127.0.0.1", port=port, user="postgres", dbname="postgres", **options)


class Subject:
    """One lock library on a server at a port of the loopback interface."""

    store = "redis"
    #: Whether the lock can be set up to end when `show_life` is no longer called, and whether `acquire` is to do that.
    takes_signs_of_life = False
    needs_signs_of_life = False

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

    def show_life(self) -> None:
        """Keep the lock for another lease."""
        raise NotImplementedError

    def believes(self) -> bool:
        """Whether the library says, without asking the server, that the lock is held."""
        return True

    def write(self, database: Any) -> None:
        """Write what the lock protects, as late as it may be."""
        database.cursor().execute("INSERT INTO writes VALUES (1)")


class RedisPy(Subject):
    takes_signs_of_life = True

    def acquire(self, name: str) -> int:
        import redis

        self.held = redis.Redis(port=self.port).lock(name, timeout=self.lease_s)
        self.held.acquire()
        return 0

    def show_life(self) -> None:
        self.held.reacquire()


class PythonRedisLock(Subject):
    takes_signs_of_life = True

    def acquire(self, name: str) -> int:
        import redis
        import redis_lock

        self.held = redis_lock.Lock(
            redis.Redis(port=self.port),
            name,
            expire=int(self.lease_s),
            auto_renewal=not self.needs_signs_of_life,
        )
        self.held.acquire()
        return 0

    def show_life(self) -> None:
        self.held.extend()


class Pottery(Subject):
    """Its port is a string with three of them."""

    store = "redlock"
    takes_signs_of_life = True

    def acquire(self, name: str) -> int:
        import pottery
        import redis

        masters = {redis.Redis(port=int(port)) for port in str(self.port).split()}
        self.held = pottery.Redlock(
            key=name, masters=masters, auto_release_time=self.lease_s, num_extensions=1000
        )
        self.held.acquire()
        return 0

    def show_life(self) -> None:
        self.held.extend()


class Portalocker(Subject):
    def options(self) -> dict[str, Any]:
        return {"redis_kwargs": {"port": self.port}}

    def acquire(self, name: str) -> int:
        import portalocker

        self.held = portalocker.RedisLock(
            f"{type(self).__name__}-{name}",
            timeout=600.0,
            interrupt_on_lost=False,
            **self.options(),
        )
        self.held.acquire()
        return self.held.fence_token or 0

    def believes(self) -> bool:
        return not self.held.lost


class CheckingPortalocker(Portalocker):
    def options(self) -> dict[str, Any]:
        # Without these, a self-check in a partition waits for redis-py's timeouts and retries.
        client = {"port": self.port, "socket_timeout": self.lease_s / 3, "retry": None}
        return {"redis_kwargs": client, "self_check_interval": self.lease_s / 3, "fencing": True}


class Advisory(Subject):
    store = "postgres"
    takes_signs_of_life = True

    def acquire(self, name: str) -> int:
        self.held = postgres(self.port, autocommit=True, prepare_threshold=None)
        self.name = name
        if self.needs_signs_of_life:
            self.held.execute(f"SET idle_session_timeout = '{self.lease_s}s'")
        self.held.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
        return 0

    def release(self) -> object:
        return self.held.execute("SELECT pg_advisory_unlock(hashtext(%s))", [self.name]).fetchone()[0]

    def show_life(self) -> None:
        self.held.execute("SELECT 1")


class TransactionAdvisory(Subject):
    store = "postgres"
    takes_signs_of_life = True

    def acquire(self, name: str) -> int:
        self.held = postgres(self.port, prepare_threshold=None)
        if self.needs_signs_of_life:
            self.held.execute(f"SET idle_in_transaction_session_timeout = '{self.lease_s}s'")
        self.held.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [f"transaction-{name}"])
        return 0

    def release(self) -> object:
        self.held.commit()
        return True

    def show_life(self) -> None:
        self.held.execute("SELECT 1")


class Kazoo(Subject):
    store = "zookeeper"

    def acquire(self, name: str) -> int:
        from kazoo.client import KazooClient

        client = KazooClient(self.hosts, timeout=self.lease_s)
        client.start()
        self.held = client.Lock(f"/{type(self).__name__}/{name}")
        self.held.acquire()
        return 0

    def believes(self) -> bool:
        return bool(self.held.is_acquired)


class ListeningKazoo(Kazoo):
    """Gives the lock up at ``SUSPENDED`` or ``LOST``. kazoo's manual recommends such a state listener."""

    def acquire(self, name: str) -> int:
        token = super().acquire(name)
        self.states: list[str] = []
        self.held.client.add_listener(self.states.append)
        return token

    def believes(self) -> bool:
        return not {"SUSPENDED", "LOST"}.intersection(self.states)


class SendingKazoo(ListeningKazoo):
    """Its client keeps sending requests without waiting for the answers, as one that many threads share does."""

    def acquire(self, name: str) -> int:
        token = super().acquire(name)
        threading.Thread(target=self._send, daemon=True).start()
        return token

    def _send(self) -> None:
        while self.believes():
            self.held.client.exists_async("/")
            time.sleep(SEND_EVERY_S)


class Ours(Subject):
    takes_signs_of_life = True

    def options(self) -> dict[str, Any]:
        return {"max_check_interval": self.lease_s} if self.needs_signs_of_life else {}

    def lock(self, name: str) -> Any:
        from zkcoord import RedisLock

        return RedisLock(name, client=f"redis://127.0.0.1:{self.port}", lease=self.lease_s, **self.options())

    def acquire(self, name: str) -> int:
        self.held = self.lock(name).acquire()
        return int(self.held.token)

    def inside(self, name: str, body: Callable[[], None]) -> None:
        with self.lock(name) as self.held:
            body()

    def believes(self) -> bool:
        return bool(self.held.remaining() > 0)

    def show_life(self) -> None:
        self.held.check()


class Redlock(Ours):
    """Its port is a text with three of them."""

    store = "redlock"

    def lock(self, name: str) -> Any:
        from zkcoord import RedisLock

        urls = [f"redis://127.0.0.1:{port}" for port in str(self.port).split()]
        return RedisLock(name, client=urls, lease=self.lease_s, **self.options())


class OursOnSql(Ours):
    store = "postgres"

    def connect(self) -> Any:
        return postgres(self.port, prepare_threshold=None)

    def lock(self, name: str) -> Any:
        from zkcoord import SqlLock

        return SqlLock(
            name,
            client=Apart(postgres, self.port, prepare_threshold=None),
            lease=self.lease_s,
            **self.options(),
        )


class OursOnMariaDb(OursOnSql):
    store = "mariadb"

    def connect(self) -> Any:
        import pymysql

        return pymysql.connect(host="127.0.0.1", port=self.port, user="root", database="shop")

    def lock(self, name: str) -> Any:
        from zkcoord import SqlLock

        return SqlLock(name, client=self.connect, lease=self.lease_s, **self.options())


class UntilCommit(OursOnSql):
    """The holder is inside ``with hold_until_commit(lock, connection)``, and writes on that connection."""

    def acquire(self, name: str) -> int:
        from zkcoord import hold_until_commit

        self.connection, self.block = self.connect(), contextlib.ExitStack()
        self.held = self.block.enter_context(hold_until_commit(self.lock(f"commit-{name}"), self.connection))
        return int(self.held.token)

    def release(self) -> object:
        self.block.close()
        return True

    def inside(self, name: str, body: Callable[[], None]) -> None:
        Subject.inside(self, name, body)

    def write(self, database: Any) -> None:
        from zkcoord import GrantLostError

        try:
            with self.block:
                super().write(self.connection)
        except GrantLostError as error:
            raise PermissionError("not held") from error


class UntilCommitOnMariaDb(UntilCommit, OursOnMariaDb):
    pass


class OursOnZooKeeper(Ours):
    store = "zookeeper"

    def lock(self, name: str) -> Any:
        from zkcoord import Coordinator, ZkLock

        return ZkLock(
            name, client=Coordinator(hosts=self.hosts, session_timeout=self.lease_s), **self.options()
        )


SUBJECTS: dict[str, type[Subject]] = {
    "redis-py Lock": RedisPy,
    "python-redis-lock": PythonRedisLock,
    "pottery Redlock": Pottery,
    "portalocker RedisLock": Portalocker,
    "portalocker, self-check and fencing": CheckingPortalocker,
    "RedisLock": Ours,
    "Redlock": Redlock,
    "advisory lock, session": Advisory,
    "advisory lock, transaction": TransactionAdvisory,
    "SqlLock": OursOnSql,
    "SqlLock, MariaDB": OursOnMariaDb,
    "SqlLock, hold_until_commit": UntilCommit,
    "SqlLock, hold_until_commit, MariaDB": UntilCommitOnMariaDb,
    "kazoo Lock": Kazoo,
    "kazoo with listener, idle": ListeningKazoo,
    "kazoo with listener, sending": SendingKazoo,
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
