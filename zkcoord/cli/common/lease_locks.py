"""Reads the locks on Redis or in a database for commands, with the state of each holder's lease."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from zkcoord._lock.members import LockView, Member
from zkcoord._queues.deadlocks import Step, WaitGraph, is_standby
from zkcoord._queues.table import Row
from zkcoord._runtime.deadline import Deadline
from zkcoord.cli.common import lease_servers
from zkcoord.cli.common.look import BaseLook
from zkcoord.cli.common.options import Settings
from zkcoord.leases.listing import members_with_leases, standings
from zkcoord.leases.server import LeaseServer
from zkcoord.leases.store import ask

#: The members of a lock, and the limit of a semaphore.
Queue = tuple[tuple[Member, ...], int | None]

#: Locks that one step reads.
_BATCH = 100


def read_queues(server: LeaseServer, paths: Iterable[str], deadline: Deadline) -> Iterator[Queue]:
    """Yield those of the queues that have members, by path."""
    read = partial(standings, renewer=server.current_renewer(), records=server.records)

    def step(connection: object, batch: list[str]) -> list[Any]:
        return [read(connection, name=path) for path in batch]

    ordered = sorted(paths)
    for batch in (ordered[start : start + _BATCH] for start in range(0, len(ordered), _BATCH)):
        answers = ask(server, partial(step, batch=batch), deadline.remaining(), each_s=float("inf"))
        for path, found in zip(batch, answers, strict=True):
            if found:
                yield members_with_leases(path, found), found[0].limit


def row_of(server: LeaseServer, members: tuple[Member, ...], limit: int | None) -> Row:
    held = [one.held_since or one.since for one in members if one.holds]
    waiting = [one.since for one in members if not (one.holds or is_standby(one))]
    return Row(
        members[0].path,
        server.driver.name,
        len(held),
        len(members) - len(held),
        min(filter(None, held), default=None),
        min(filter(None, waiting), default=None),
        None,
        members,
        limit,
    )


def are_still_queued(server: LeaseServer, members: Iterable[Member], deadline: Deadline) -> bool:
    """Return whether members still hold or wait as they did."""
    wanted = {(one.path, one.name, one.token) for one in members}
    queues = read_queues(server, {path for path, _, _ in wanted}, deadline)
    return wanted <= {(one.path, one.name, one.token) for found, _ in queues for one in found}


class LeaseLook(BaseLook):
    """As `Look`, for a URL."""

    def __init__(
        self, settings: Settings, server: LeaseServer, deadline: Deadline, begin: Callable[[], object]
    ) -> None:
        super().__init__(settings, deadline, begin)
        self.server: LeaseServer = server

    def queues(self, root: str) -> Iterator[Queue]:
        """Yield the queues of all locks under a path that are held."""
        find = partial(self.server.records.held, prefix=root)
        names = ask(self.server, find, self.deadline.remaining(), each_s=float("inf"))
        yield from read_queues(self.server, lease_servers.under(root, names), self.deadline)

    def locks(self, root: str, *, with_waiters: bool) -> Iterator[LockView]:
        for members, _ in self.queues(root):
            waiters = sum(not one.holds for one in members)
            yield LockView(members[0].path, self.server.driver.name, members, waiters)

    def rows(self, root: str) -> list[Row]:
        return [row_of(self.server, *queue) for queue in self.queues(root)]

    def contended(self, root: str) -> Iterator[Queue]:
        with self._by_deadline():
            yield from (queue for queue in self.queues(root) if len(queue[0]) > 1)

    def still_queued(self, members: Iterable[Member]) -> bool | None:
        is_there = None
        with self._by_deadline():
            is_there = are_still_queued(self.server, members, self.deadline)
        return is_there

    def lock_at(self, path: str) -> tuple[str, tuple[Member, ...]]:
        members = self._members(path)
        if not members and lease_servers.job_data(self.server, path, self.deadline):
            return f"{path}/lock", self._members(f"{path}/lock")
        return path, members

    def _members(self, path: str) -> tuple[Member, ...]:
        return next(read_queues(self.server, [path], self.deadline), ((), None))[0]


class LeaseReader:
    """The locks under one root, for commands that read them again and again. Not thread-safe."""

    def __init__(self, server: LeaseServer, root: str) -> None:
        self._server, self._root = server, root
        self._finder = server.driver.finder(server.current_renewer().store, server.records, root)
        self.rows: tuple[Row, ...] = ()
        self.graph: WaitGraph = WaitGraph(())
        self.cycles: list[tuple[Step, ...]] = []

    def refresh(self, deadline: Deadline) -> None:
        """Read the locks. They are read at different times, so check that `cycles` still exist."""
        names = ask(self._server, self._finder.held, deadline.remaining(), each_s=float("inf"))
        queues = list(read_queues(self._server, lease_servers.under(self._root, names), deadline))
        self.rows = tuple(row_of(self._server, *queue) for queue in queues)
        self.graph = WaitGraph(queue for queue in queues if len(queue[0]) > 1)
        self.cycles = self.graph.cycles()

    def close(self) -> None:
        self._finder.close()
