"""Reads the queues of locks with a kazoo client, for programs of the first release. Others use ``lock.queue()``."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Protocol, TypeVar, cast

from kazoo.client import KazooClient

from zkcoord._core.paths import normalize
from zkcoord._lock.members import Member, printable
from zkcoord._stores.zookeeper.monitoring import reading
from zkcoord._stores.zookeeper.monitoring.requests import deadline_of
from zkcoord._stores.zookeeper.monitoring.unreadable import report_unreadable

__all__ = [
    "LockView",
    "Member",
    "QueueClient",
    "Told",
    "find_locks",
    "iter_contended",
    "iter_locks",
    "iter_queues",
    "printable",
    "read_queue",
]

T = TypeVar("T")


class QueueClient(Protocol):
    """The type of a started `KazooClient`."""

    def sync_async(self, path: str) -> Any: ...
    def exists_async(self, path: str) -> Any: ...
    def get_async(self, path: str) -> Any: ...
    def get_children_async(self, path: str) -> Any: ...


@dataclass(frozen=True, slots=True)
class LockView:
    """One lock: its holders, oldest first, and the number of its waiters."""

    path: str
    dialect: str
    holders: tuple[Member, ...]
    waiters: int


@dataclass(frozen=True)
class Told:
    """
    What to call while a tree is read.

    Attributes:
        progress: gets the numbers of directories that are listed and that are known so far.
        unreadable: gets each path that these credentials may not list. None = log a warning.
    """

    progress: Callable[[int, int], object] | None = None
    unreadable: Callable[[str], object] | None = None


def read_queue(client: QueueClient, path: str, *, timeout: float | timedelta = 10.0) -> tuple[Member, ...]:
    """Return the holders and waiters of one lock, oldest first."""
    return reading.read_queue(cast("KazooClient", client), path, timeout=timeout)


def find_locks(
    client: QueueClient,
    root: str = "/",
    *,
    timeout: float | timedelta = 60.0,
    progress: Callable[[int, int], object] | None = None,
    unreadable: Callable[[str], object] | None = None,
) -> tuple[LockView, ...]:
    """Return every lock under a path, in order of path."""
    return tuple(iter_locks(client, root, timeout=timeout, told=Told(progress, unreadable)))


def iter_locks(
    client: QueueClient, root: str = "/", *, timeout: float | timedelta = 60.0, told: Told | None = None
) -> Iterator[LockView]:
    """Yield every lock under a path while the tree is still being read."""
    for view in _walk(reading.iter_locks, client, root, timeout, told or Told()):
        yield LockView(view.path, view.dialect, view.holders, view.waiters)


def iter_queues(
    client: QueueClient,
    root: str = "/",
    *,
    timeout: float | timedelta = 60.0,
    told: Told | None = None,
    least: int = 1,
) -> Iterator[tuple[tuple[Member, ...], int | None]]:
    """Yield each queue that has at least `least` members: these, oldest first, and the limit of a semaphore."""
    return _walk(reading.iter_queues, client, root, timeout, told or Told(), least=least)


def iter_contended(
    client: QueueClient, root: str = "/", *, timeout: float | timedelta = 60.0, told: Told | None = None
) -> Iterator[tuple[tuple[Member, ...], int | None]]:
    """Yield each queue that has more than one member, as `iter_queues` does."""
    return iter_queues(client, root, timeout=timeout, told=told, least=2)


def _walk(
    read: Callable[..., Iterator[T]],
    client: QueueClient,
    root: str,
    timeout: float | timedelta,
    told: Told,
    **more: int,
) -> Iterator[T]:
    refused: list[str] = []
    report = report_unreadable if told.unreadable is None else told.unreadable

    def tell(listed: int, known: int) -> None:
        while refused:
            report(refused.pop(0))
        if told.progress is not None:
            told.progress(listed, known)

    root = root if root == "/" else normalize(root, "root")
    yield from read(client, root, deadline_of(timeout), refused, progress=tell, **more)
