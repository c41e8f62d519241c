"""Where a lock can live, behind one face, so that ``tests/lock/test_any_store.py`` runs on all."""

import os
import sqlite3
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers.databases import Database, MariaDb, PgBouncer, Postgres, Redis
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord._stores.memory.store import MemoryStore

#: The kinds that are ZooKeeper. "borrowed" is the embedded server through a user's own client, on kazoo's connection.
ZOOKEEPERS = ("embedded", "real", "borrowed")

#: Those that every run has, and those of `python -m tests.tools.full stores`.
USUAL = ("embedded", "real", "borrowed", "redis", "postgres", "sqlite", "memory")
MORE = ("pgbouncer", "mariadb", "redlock")
IS_FULL = bool(os.environ.get("ZKCOORD_STORES"))
KINDS = (*USUAL, *MORE) if IS_FULL else USUAL

#: One kind for each implementation of semaphores and read/write locks on a server.
MAIN = ("embedded", "redis", "postgres")

#: Seconds of a lease that must not end by itself. Long runs have a low priority, and stand still for seconds at times.
LEASE_S = 6.0 if IS_FULL else 3.0


class Apart(partial[Any]):
    """A function that connects as another process would: locks with another one share no connections."""


@dataclass
class Place:
    """
    One path on one store.

    Attributes:
        kind: one of KINDS.
        cls: the name of the lock class.
        path: no other test uses it.
        clients: returns a new client, as another process would have.
        client: the one that locks take by default.
        lock_kind: what `lock` makes: a "plain" lock, a semaphore with one "permit", or a "write" lock.
        classes: whether semaphores and read/write locks are the store's "own", or those for "any" store.
    """

    kind: str
    cls: str
    path: str
    clients: Callable[[], Any]
    locks: dict[str, Any]
    client: Any = field(init=False)
    lock_kind: str = "plain"
    classes: str = "own"

    def __post_init__(self) -> None:
        self.client = self.clients()

    def lock(self, path: str | None = None, **options: Any) -> Any:
        """Make a lock; ``client=`` another one for another process."""
        if self.lock_kind == "permit":
            return self.semaphore(1, path=path, **options)
        if self.lock_kind == "write":
            return self.read_write(path=path, **options).write
        return self._make("Lock", path, options)

    def semaphore(self, permits: int | None, *, path: str | None = None, **options: Any) -> Any:
        return self._make("Semaphore", path, {"permits": permits, **options})

    def read_write(self, *, path: str | None = None, **options: Any) -> Any:
        return self._make("ReadWriteLock", path, options)

    def _make(self, ending: str, path: str | None, options: dict[str, Any]) -> Any:
        if self.kind == "redlock" and ending != "Lock":
            pytest.skip("Redlock has only the plain lock")
        store = "" if self.classes == "any" and ending != "Lock" else self.cls.removesuffix("Lock")
        # Nothing may be lost because a busy machine has stopped the test for a while.
        patience = {} if store in ("", "Zk") else {"lease": PATIENCE_S}
        return self.locks[store + ending](path or self.path, **{"client": self.client, **patience, **options})

    def is_free(self) -> bool:
        """Whether nobody holds the path."""
        return () == self.lock().queue()

    def until_waiting(self, lock: Any, count: int = 1) -> None:
        """Wait until so many acquires of a lock object are pending."""
        inner = getattr(lock, "_inner", lock)
        wait_until(lambda: len(inner._waiting) == count)


def queued(lock: Any, count: int) -> None:
    """Wait until a lock lists so many holders and waiters, each with its description: SQL writes that afterwards."""
    wait_until(lambda: [True] * count == [bool(member.raw) for member in lock.queue()])


@contextmanager
def start(kind: str) -> Iterator[Any]:
    """Start what a kind of store needs; gives what makes clients of it, each with a renewer of its own."""
    with ExitStack() as stack:
        server: Database
        if kind == "redis":
            server = stack.enter_context(Redis())
            yield lambda: server.client(client_name=uuid.uuid4().hex)
        elif kind == "redlock":
            three = [stack.enter_context(Redis()) for _ in range(3)]
            yield lambda: [one.client(client_name=uuid.uuid4().hex) for one in three]
        elif kind == "postgres":
            server = stack.enter_context(Postgres())
            yield lambda: Apart(server.connect)
        elif kind == "pgbouncer":
            pooler = stack.enter_context(PgBouncer(stack.enter_context(Postgres())))
            yield lambda: Apart(pooler.connect)
        else:
            server = stack.enter_context(MariaDb())
            yield lambda: Apart(server.connect)


def in_memory() -> Callable[[], Any]:
    """Return what makes clients of a new store in memory."""
    store = MemoryStore()
    return lambda: f"{store.url}/{uuid.uuid4().hex}"


def in_file(path: Path) -> Callable[[], Any]:
    """Return what makes clients of an SQLite file."""
    return lambda: Apart(sqlite3.connect, path)
