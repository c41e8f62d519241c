"""`LeaseLook`: a command's view of Redis or a database, with the state of each holder's lease."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, TypeVar

from zkcoord._lock.members import LockView, Member
from zkcoord._queues.deadlocks import Step, WaitGraph, is_standby
from zkcoord._queues.table import Row
from zkcoord._runtime import clock
from zkcoord.cli.common.look import BaseLook, Queue
from zkcoord.cli.common.options import Settings
from zkcoord.errors import ConfigError
from zkcoord.leases.backend import Finder
from zkcoord.leases.listing import members_with_leases, standings
from zkcoord.leases.server import LeaseServer
from zkcoord.leases.store import ask, disown, queue

T = TypeVar("T")

#: Locks that one step reads.
_BATCH = 100


class LeaseLook(BaseLook):
    """Does not connect before its first use. Close it after `refresh`."""

    def __init__(self, settings: Settings, server: LeaseServer, begin: Callable[[], object] = bool) -> None:
        super().__init__(settings, server, begin)
        server.driver.check_exists(server.client)
        self.server = server
        self.lease_store = server.driver.name
        self._finder: Finder | None = None
        self._queues: list[Queue] = []  # at the last `refresh`

    def connect(self) -> None:
        """Wait for the first answer. The reads then get all of ``--timeout``, since loading a driver can be slow."""
        queue(self.server, "/", self._settings.timeout)
        self.restart()

    @property
    def requests(self) -> int:
        return self.server.steps

    def ping(self, path: str) -> float:
        began = clock.now()
        queue(self.server, "/", self._settings.timeout / 3)
        return clock.now() - began

    def raise_if_misconfigured(self, error: Exception) -> None:
        if isinstance(error, ConfigError):
            raise error

    def members(self, path: str) -> tuple[Member, ...]:
        return next(self._read([path]), ((), None))[0]

    def queues(self, root: str, least: int = 1) -> Iterator[Queue]:
        names = self._ask(partial(self.server.records.held, prefix=root))
        return (one for one in self._read(_under(root, names)) if len(one[0]) >= least)

    def locks(self, root: str, *, with_waiters: bool) -> Iterator[LockView]:
        for members, _ in self.queues(root):
            yield LockView(members[0].path, self.lease_store, members, sum(not one.holds for one in members))

    def are_queued(self, members: Iterable[Member]) -> bool:
        wanted = {(one.path, one.name, one.token) for one in members}
        queues = self._read({path for path, _, _ in wanted})
        return wanted <= {(one.path, one.name, one.token) for found, _ in queues for one in found}

    def in_use(self, locks: Iterable[str]) -> set[str]:
        return {one.path for found, _ in self._read(locks) for one in found if not one.lost_since}

    def records(self, wanted: Mapping[str, list[str]]) -> dict[str, bytes]:
        read = self.server.records.read
        answers = self._for_each(wanted, lambda connection, lock: read(connection, lock, wanted[lock]))
        return {
            path: one.data
            for lock, found in answers
            for path, one in zip(wanted[lock], found, strict=True)
            if one
        }

    def job_paths(self, root: str, *, is_repeated: bool) -> list[str]:
        names = self._ask(partial(self.server.records.with_records, prefix=root, is_repeated=is_repeated))
        paths = {name.removesuffix("/lock") for name in names if name.endswith("/lock")}
        return sorted(_under(root, paths | {root} - {"/"}))

    def known_paths(self, root: str) -> set[str]:
        held = self._ask(partial(self.server.records.held, prefix=root))
        recorded = self._ask(partial(self.server.records.with_records, prefix=root))
        jobs = {name for name in recorded if name.endswith("/lock")}
        return set(_under(root, (held | recorded) - jobs | {name.removesuffix("/lock") for name in jobs}))

    def refresh(self, root: str, until: float = math.inf, *, is_repeated: bool = True) -> Iterator[object]:
        if (
            not is_repeated
        ):  # A finder has the server track keys, which pays off only from the second refresh.
            self._queues = list(self.queues(root))
            return iter(())
        if self._finder is None:
            store = self.server.current_renewer().store
            self._finder = self.server.driver.finder(store, self.server.records, root)
        self._queues = list(self._read(_under(root, self._ask(self._finder.held))))
        return iter(())

    def rows(self) -> tuple[Row, ...]:
        return tuple(self._row(*one) for one in self._queues)

    def waits(self) -> tuple[WaitGraph, list[tuple[Step, ...]]]:
        graph = WaitGraph(one for one in self._queues if len(one[0]) > 1)
        return graph, graph.cycles()

    def act(self, verb: str, holder: Member, reason: str | None) -> bool:
        return disown(self.server, holder, self._settings.timeout)

    def close(self) -> None:
        if self._finder is not None:
            self._finder.close()

    def _ask(self, step: Callable[[Any], T]) -> T:
        return ask(self.server, step, self.deadline.remaining(), each_s=math.inf)

    def _for_each(self, locks: Iterable[str], read: Callable[[Any, str], T]) -> Iterator[tuple[str, T]]:
        """Yield each lock with what was read of it, by path."""

        def step(batch: list[str], connection: object) -> list[tuple[str, T]]:
            return [(lock, read(connection, lock)) for lock in batch]

        ordered = sorted(locks)
        for start in range(0, len(ordered), _BATCH):
            yield from self._ask(partial(step, ordered[start : start + _BATCH]))

    def _read(self, locks: Iterable[str]) -> Iterator[Queue]:
        """Yield those of the queues that have members."""
        renewer, records = self.server.current_renewer(), self.server.records
        for path, found in self._for_each(locks, lambda link, lock: standings(link, renewer, records, lock)):
            if found:
                yield members_with_leases(path, found), found[0].limit

    def _row(self, members: tuple[Member, ...], limit: int | None) -> Row:
        held = [one.held_since or one.since for one in members if one.holds]
        waiting = [one.since for one in members if not (one.holds or is_standby(one))]
        oldest = [min(filter(None, times), default=None) for times in (held, waiting)]
        counts = len(held), len(members) - len(held)
        return Row(members[0].path, self.lease_store, *counts, oldest[0], oldest[1], None, members, limit)


def _under(root: str, paths: Iterable[str]) -> Iterator[str]:
    """Yield the paths that are the root, or below it."""
    return (path for path in paths if f"{path}/".startswith(f"{root.rstrip('/')}/"))
