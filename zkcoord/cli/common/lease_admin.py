"""`LeaseAdmin`: a command's view of Redis or a database, with the state of each holder's lease."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import click

from zkcoord._lock.members import LockView, Member
from zkcoord._lock.records import StoredRecord, worker_semaphore_path
from zkcoord._lock.reservation_records import QUEUE_LOCK_SUFFIX, RecordsSnapshot, is_name_lock, queue_lock_of
from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import LockFinder, QueueEntry
from zkcoord._stores.leases.listing import members_with_leases, queue_and_limit_of
from zkcoord._stores.leases.server import LeaseServer
from zkcoord._stores.leases.shared.stored_participants import stored_participants_at
from zkcoord._stores.leases.store import break_hold, read_queue, run_with_retries
from zkcoord._stores.zookeeper.monitoring.deadlocks import DeadlockEdge, WaitGraph, is_standby
from zkcoord._stores.zookeeper.monitoring.table import LockRow
from zkcoord.cli.common.access import LeaseStoreClient
from zkcoord.cli.common.admin import BaseAdmin, MembersAndLimit
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.common.views import next_command_hint, path_text
from zkcoord.errors import ConfigError, ConnectionLostError

#: Locks that one step reads.
_BATCH = 450

#: Records that one step deletes, each in a transaction of its own.
_REMOVED = 50


class LeaseAdmin(BaseAdmin):
    """Does not connect before its first use. Close it after `refresh`."""

    def __init__(
        self,
        settings: CliSettings,
        server: LeaseServer,
        begin: Callable[[], object] = bool,
        *,
        may_create: bool = False,
    ) -> None:
        super().__init__(settings, server, begin)
        if not may_create:
            server.driver.check_exists(server.client)
        self.server = server
        self.lease_store_name: str = server.driver.name
        self._finder: LockFinder | None = None  # of the last listing
        self._is_repeated = False  # whether that is kept for all further ones
        self._rows: tuple[LockRow, ...] = ()  # the result of the last `refresh`
        self._recorded: set[str] | None = None  # the paths with records that the last `job_paths` has found

    def connect(self) -> None:
        """Wait for the first answer. The reads then get all of ``--timeout``, since loading a driver can be slow."""
        try:
            read_queue(self.server, "/", self._settings.timeout)
        except ConnectionLostError as error:
            error.add_note(f"--timeout is {self._settings.timeout:g} s")
            raise
        self.reset_deadline()

    @property
    def request_count(self) -> int:
        return self.server.request_count

    def ping(self, path: str) -> float:
        began = clock.now()
        read_queue(self.server, "/", self._settings.timeout / 3)
        return clock.now() - began

    def _probe(self, timeout_s: float) -> None:
        read_queue(self.server, "/", timeout_s)

    def raise_if_misconfigured(self, error: Exception) -> None:
        if isinstance(error, ConfigError):
            raise error

    def members(self, path: str) -> tuple[Member, ...]:
        return next((row.members for row in self._read([path])), ())

    def suggest_path(self, path: str) -> None:
        """Point to the locks of worker ids. To find other locks below a path would take a search of the whole store."""
        if self._settings.is_json:
            return
        with suppress(ConfigError, ConnectionLostError):  # the answer holds without this hint
            if self.members(worker_semaphore_path(path)):
                click.echo(
                    f"each worker id is a lock such as {path_text(path)}/0; {next_command_hint(path)}",
                    err=True,
                )

    def find_open_transaction(self, path: str) -> tuple[Member, int | None] | None:
        find = partial(self.server.driver.find_open_transaction, name=path)
        with suppress(ConfigError, ConnectionLostError):  # the rest of the answer holds without it
            if found := run_with_retries(
                self.server, find, (self.deadline.remaining() or 0.0) / 2, each_s=math.inf
            ):
                last = QueueEntry("", found.data.encode(), found.token, 0)
                return members_with_leases(path, [last])[0], found.backend_pid
        return None

    def limit_of(self, path: str) -> int | None:
        return next((row.limit for row in self._read([path])), None)

    def queues(self, root: str, least: int = 1) -> Iterator[MembersAndLimit]:
        return ((row.members, row.limit) for row in self._read_all(root) if len(row.members) >= least)

    def locks(self, root: str, *, with_waiters: bool) -> Iterator[LockView]:
        for row in self._read_all(root):
            yield LockView(row.path, row.dialect, row.members, row.waiters, row.limit)

    def departed_members(self, members: set[Member]) -> set[Member]:
        rows = self._read({member.path for member in members})
        there = {(row.path, member.name, member.token) for row in rows for member in row.members}
        return {member for member in members if (member.path, member.name, member.token) not in there}

    def locks_in_use(self, locks: Iterable[str]) -> set[str]:
        return {row.path for row in self._read(locks) if any(not member.lost_since for member in row.members)}

    def read_records(self, wanted: Mapping[str, list[str]]) -> dict[str, bytes]:
        found: dict[str, bytes] = {}
        for locks in _batches(wanted):
            read = partial(
                self.server.record_backend.read_many, wanted={lock: wanted[lock] for lock in locks}
            )
            found |= {path: record.data for path, record in self._ask(read).items()}
        return found

    def job_paths(self, root: str, *, is_repeated: bool) -> list[str]:
        names = self._ask(
            partial(self.server.record_backend.list_with_records, prefix=root, is_repeated=is_repeated)
        )
        paths = {name.removesuffix("/lock") for name in names if name.endswith("/lock")}
        self._recorded = paths
        return sorted(_under(root, paths | {root} - {"/"}))

    def partitioner_paths(self, root: str) -> list[str]:
        """Their records are where those of jobs are."""
        if self._recorded is None:
            with suppress(ConfigError):  # a user of plain locks may have no access to records
                self.job_paths(root, is_repeated=False)
        return sorted(_under(root, self._recorded or ()))

    def known_paths(self, root: str) -> set[str]:
        held = self._ask(partial(self.server.record_backend.list_held, prefix=root))
        recorded = self._ask(partial(self.server.record_backend.list_with_records, prefix=root))
        jobs = {name for name in recorded if name.endswith("/lock")}
        locks = {
            name
            for name in (held | recorded) - jobs
            if not (name.endswith(QUEUE_LOCK_SUFFIX) or is_name_lock(name))
        }
        return set(_under(root, locks | {name.removesuffix("/lock") for name in jobs}))

    def read_reservations(self, root: str) -> RecordsSnapshot:
        records = self.server.record_backend
        find = (
            self._finder.list_reservations
            if self._finder
            else partial(records.list_reservations, prefix=root)
        )
        try:
            batches = _batches(_under(root, self._ask(find)))
            surveys = [self._ask(partial(records.read_reservations, lines=lines)) for lines in batches]
        except ConfigError:  # a user of plain locks may lack the permissions for records
            if self._finder is None:
                raise
            self.unreadable_znodes.add("reservations")
            return RecordsSnapshot({}, 0)
        found = {path: one for survey in surveys for path, one in survey.records.items()}
        return RecordsSnapshot(found, min(filter(None, (survey.now_ms for survey in surveys)), default=0))

    def remove_places(self, found: Mapping[str, StoredRecord]) -> Iterator[tuple[str, bool]]:
        """Delete records unless they have changed, and yield whether each is gone. Each batch has all of --timeout."""

        def remove(connection: Any, paths: list[str]) -> list[bool]:
            step = self.server.record_backend.remove
            return [step(connection, queue_lock_of(path), path, found[path].version) for path in paths]

        for paths in _batches(found, _REMOVED):
            self.reset_deadline()
            yield from zip(paths, self._ask(partial(remove, paths=paths)), strict=True)

    def refresh(self, root: str, until: float = math.inf, *, is_repeated: bool = True) -> Iterator[object]:
        self._rows = tuple(self._read_all(root, is_repeated))
        return iter(())

    def rows(self) -> tuple[LockRow, ...]:
        return self._rows

    def wait_graph(self) -> tuple[WaitGraph, list[tuple[DeadlockEdge, ...]]]:
        graph = WaitGraph((row.members, row.limit) for row in self._rows if len(row.members) > 1)
        return graph, graph.cycles()

    def semaphore(self, path: str) -> Any:
        return LeaseStoreClient(self.server).semaphore(path, permits=None)

    def remove_limit(self, path: str) -> bool:
        return self._ask(stored_participants_at(self.server.current_renewer(), path).remove_limit)

    def break_or_revoke(self, verb: str, holder: Member, reason: str | None) -> bool:
        return break_hold(self.server, holder, self._settings.timeout)

    def close(self) -> None:
        if self._finder is not None:
            self._finder.close()

    def _ask[T](self, step: Callable[[Any], T]) -> T:
        return run_with_retries(self.server, step, self.deadline.remaining(), each_s=math.inf)

    def _read_all(self, root: str, is_repeated: bool = False) -> Iterator[LockRow]:
        if self._finder is None or not self._is_repeated:
            store = self.server.current_renewer().store
            self._is_repeated = is_repeated
            self._finder = self.server.driver.lock_finder(
                store, self.server.record_backend, root, is_repeated
            )
        yield from self._read(
            one for one in _under(root, self._ask(self._finder.list_held)) if not is_name_lock(one)
        )

    def _read(self, locks: Iterable[str]) -> Iterator[LockRow]:
        """Yield those of the locks that have members or a limit, in the order of their paths."""
        for names in _batches(locks):
            for path, listing in self._ask(
                partial(self.server.record_backend.read_queues, names=names)
            ).items():
                standings, limit = queue_and_limit_of(path, listing)
                if standings or limit:
                    yield self._row(path, members_with_leases(path, standings), limit)

    def _row(self, path: str, members: tuple[Member, ...], limit: int | None) -> LockRow:
        held = [member.held_since or member.since for member in members if member.holds]
        waiting = [member.since for member in members if not (member.holds or is_standby(member))]
        return LockRow(
            path,
            self.lease_store_name,
            holders=len(held),
            waiters=len(members) - len(held),
            held_since=min(filter(None, held), default=None),
            waiting_since=min(filter(None, waiting), default=None),
            sequences_left=None,
            members=members,
            limit=limit,
        )


def _batches(paths: Iterable[str], size: int = 0) -> Iterator[list[str]]:
    ordered = sorted(paths)
    size = size or _BATCH
    return (ordered[start : start + size] for start in range(0, len(ordered), size))


def _under(root: str, paths: Iterable[str]) -> Iterator[str]:
    """Yield the paths that are the root, or below it."""
    return (path for path in paths if f"{path}/".startswith(f"{root.rstrip('/')}/"))
