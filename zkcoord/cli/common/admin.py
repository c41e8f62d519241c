"""
`BaseAdmin`: how commands for operators, such as ``locks``, ``top`` and ``break``, inspect and change a store.

The *store* is ZooKeeper, Redis or a SQL database. `ZkAdmin` implements the interface for ZooKeeper, and `lease_admin`
for the others, which keep each lock for a *lease* that its holder renews.

- A *member* is one holder or waiter of a lock. A lock's *queue* is all of its members.
- A semaphore's *limit* is its number of permits, which is stored at its path. An *idle* semaphore has a limit, but no
  members.
- A *recipe* is a tool that zkcoord builds on locks and records, such as a job or a work queue.
- A *record* is data that a recipe stores at a path, such as the state of a job. A job has a further record for each
  *slot*, which is one of its scheduled times.
- A *reservation* is a lock whose *places* are held by names instead of processes. Each place is a record, and so is a
  *pause*, during which nobody gets one. Callers wait for a place in the queue of an ordinary lock.
- A *partitioner* shares out parts of some work among processes.
- A *note* is a text that a holder publishes for operators.
- A *view* is what a command prints: rows, their columns, and a text for when there are none.
- The *history* is a list, kept only on ZooKeeper, of the locks that were broken, revoked or lost.
- The *exporter* is the command that serves metrics to Prometheus. It keeps running during outages.

A command reads the locks below a path, the *root*, in one of two ways. `locks` and `queues` yield them as they are
read. `refresh` keeps them for `rows` and `wait_graph`, and can be repeated. On ZooKeeper, either is a *walk* that lists
every znode. Since that is costly, the walk also remembers the paths of reservations and partitioners that it passes,
and `read_reservations` and `partitioner_paths` use those of the walk that the command has made before.
"""

import difflib
import logging
import math
import re
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import Any, cast

import click
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException

from zkcoord import znodes
from zkcoord._core.limits import decode_limit
from zkcoord._core.paths import parent
from zkcoord._core.refusals import AUTH_HINT, access_denied_error
from zkcoord._lock.members import LockView, Member, json_object, parse_member, printable
from zkcoord._lock.records import StoredRecord, job_lock_path, needs_zookeeper_error
from zkcoord._lock.reservation_records import QUEUE_LOCK_SUFFIX, RecordsSnapshot, is_reservation_record
from zkcoord._runtime import clock
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.zookeeper.kazoo.client import check_hosts
from zkcoord._stores.zookeeper.monitoring.deadlocks import DeadlockEdge, WaitGraph
from zkcoord._stores.zookeeper.monitoring.foreign import iter_all_locks, read_any_lock
from zkcoord._stores.zookeeper.monitoring.notes import state_path
from zkcoord._stores.zookeeper.monitoring.reading import gone_among, iter_queues, limits_of, read_queue
from zkcoord._stores.zookeeper.monitoring.refresh import DirectoryTree, LockReader
from zkcoord._stores.zookeeper.monitoring.requests import (
    CountingClient,
    list_children,
    read_each,
    read_nodes,
    reply_if_readable,
    reply_of,
)
from zkcoord._stores.zookeeper.monitoring.table import LockRow
from zkcoord._stores.zookeeper.monitoring.unreadable import collecting_unreadable
from zkcoord.cli.common import exit_codes, render, reservations
from zkcoord.cli.common.connect import check_credentials, connected
from zkcoord.cli.common.liveness import ClientConnections, HolderNote, list_connections, read_notes
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.common.stderr import say
from zkcoord.cli.common.views import (
    View,
    ViewRow,
    idle_limit_text,
    is_member_path,
    next_command_hint,
    path_text,
)
from zkcoord.coordinator import Coordinator
from zkcoord.errors import ConfigError, ConnectionLostError
lazy from zkcoord import ZkSemaphore
lazy from zkcoord._stores.choose import reservation_store_for
lazy from zkcoord._stores.zookeeper.locks.operators import request_release
lazy from zkcoord.recipes._jobs.slots import RECIPE, SLOT_PREFIX

#: The members of a lock, and the limit of a semaphore.
MembersAndLimit = tuple[tuple[Member, ...], int | None]

#: The minimum time for reading, in seconds, even if connecting took all of ``--timeout``.
_MIN_READ_S = 0.1

#: The longest wait of `ping` for a connection. It lets the exporter report a failure before Prometheus times out.
_PING_CONNECT_S = 1.0

#: Seconds that the store gets, after the deadline, to show that it still replies.
_PROBE_TIMEOUT_S = 2.0

#: Two paths count as similar if at least this share of their characters matches.
_MIN_SIMILARITY = 0.8

#: On a terminal, a command that has shown nothing for this long says what it waits for. If a server is down, each
#: listing takes a second.
SLOW_S = 1.5

#: By recipe, what to say about a path at which processes wait, although it is not a lock.
_NOT_A_LOCK_TEXTS = {
    "work-queue": "a work queue, not a lock: `zkcoord queues` shows its backlog",
    "barrier": "a barrier, not a lock: it is shut, and its waiters continue when a program opens it",
    "double-barrier": "a double barrier, not a lock: its members wait until all have entered, or want to leave",
}


def recipe_of(data: bytes) -> str | None:
    """Return the name of the zkcoord recipe that wrote a record with this data; None if the data names none."""
    fields = json_object(data) or {}
    recipe = fields.get("recipe")
    return (
        printable(recipe) if isinstance(fields.get("v"), int) and isinstance(recipe, str) and recipe else None
    )


def slots_of(data: bytes) -> str | None:
    """
    If `data` is the record of a job, even a damaged one, return the prefix of its slots' names; otherwise None.

    A walk of the tree skips the children with this prefix, since a job can have hundreds.
    """
    recipe = recipe_of(data)
    # `recipe_of` finds nothing in JSON that is cut off or invalid, so look for the recipe's name near the start.
    is_damaged = recipe is None and re.match(rb'\s*\{[^{]{0,99}"recipe":\s*"%b"' % RECIPE.encode(), data)
    return SLOT_PREFIX if recipe == RECIPE or is_damaged else None


def similar_paths(path: str, existing_paths: Collection[str]) -> list[str]:
    """
    Return up to three existing paths that the user may have meant by `path`, ignoring case.

    Paths with a similar spelling come first, then paths that have the same last segment or are below `path`.
    """
    by_lowercase = {other.lower(): other for other in sorted(existing_paths)}
    lowercase_path = path.lower()
    typos = difflib.get_close_matches(lowercase_path, by_lowercase, cutoff=_MIN_SIMILARITY)
    last_segment = lowercase_path[lowercase_path.rindex("/") :]
    related = (
        other
        for other in by_lowercase
        if other.endswith(last_segment) or other.startswith(f"{lowercase_path}/")
    )
    return [by_lowercase[other] for other in dict.fromkeys([*typos, *related])][:3]


class BaseAdmin(ABC):
    """
    A command's access to its store. For features that a store may lack, the default methods report nothing, except
    `require_kazoo`, which raises.

    Attributes:
        store: the object to pass as ``client=`` to recipes.
        before_output: call this before printing anything. It cancels the message that the command is still waiting.
        deadline: the time by which all requests together must be done. `reset_deadline` renews it.
        connections: which clients are alive. `load_connections` fills it.
        is_partial: whether the deadline passed before everything was read.
        unreadable: the paths that these credentials may not list.
        unreadable_znodes: other znodes that these credentials may not read, such as members and records.
        is_root_missing: whether the root did not exist at the last `refresh`.
        deferred_members: how many members the last `refresh` left unread for the next refresh.
    """

    #: The kind of store if it keeps leases, such as "redis"; empty for ZooKeeper.
    lease_store_name = ""

    def __init__(
        self, settings: CliSettings, store: object, before_output: Callable[[], object] = bool
    ) -> None:
        self.store = store
        self.before_output = before_output  # the default, `bool`, serves as a function that does nothing
        self.deadline: Deadline = Deadline(settings.timeout)
        self.connections: ClientConnections = ClientConnections()
        self.is_partial: bool = False
        self.unreadable: list[str] = []
        self.unreadable_znodes: set[str] = set()
        self._reported: set[str] = set()  # the unreadable paths that the user was told about
        self.is_root_missing = False
        self.deferred_members = 0
        self._settings = settings
        self._lacks_idle_limits = False  # whether a listing had no time to look for idle semaphores

    def reset_deadline(self) -> None:
        """Give the following requests the whole of ``--timeout`` again."""
        self.deadline = Deadline(self._settings.timeout)

    @property
    @abstractmethod
    def request_count(self) -> int:
        """How many requests were sent so far. The exporter reports how many each of its readings takes."""

    @abstractmethod
    def ping(self, path: str) -> float:
        """Wait until the store proves that it works, and return the seconds that its reply took."""

    @abstractmethod
    def raise_if_misconfigured(self, error: Exception) -> None:
        """
        Raise an error if a wrong setting is the cause of `error`.

        The exporter calls this if its first read fails. The exporter waits out an outage, but waiting cures no wrong
        setting.
        """

    @abstractmethod
    def members(self, path: str) -> tuple[Member, ...]:
        """Return the holders and waiters of one lock."""

    @abstractmethod
    def limit_of(self, path: str) -> int | None:
        """Return the limit of a semaphore; None if there is none."""

    @abstractmethod
    def semaphore(self, path: str) -> Any:
        """Return the semaphore at a path. It uses the limit that is stored there."""

    @abstractmethod
    def remove_limit(self, path: str) -> bool:
        """Delete the limit of a semaphore. Return False, and keep the limit, if it has holders or waiters."""

    @abstractmethod
    def _probe(self, timeout_s: float) -> None:
        """Send one small request. Raise `ConnectionLostError` if no reply comes in time."""

    @abstractmethod
    def queues(self, root: str, least: int = 1) -> Iterator[MembersAndLimit]:
        """
        Yield the members and the limit of each lock under `root` that has at least `least` members.

        All members are read. Unlike `locks`, this leaves out idle semaphores, and locks that have no queue.
        """

    @abstractmethod
    def locks(self, root: str, *, with_waiters: bool) -> Iterator[LockView]:
        """
        Yield the locks of every kind under `root`, for a listing.

        Without `with_waiters`, their waiters may only be counted, not read, so that a long queue costs no extra time.
        """

    @abstractmethod
    def departed_members(self, members: set[Member]) -> set[Member]:
        """Return the subset of `members` that no longer hold or wait as they did when they were read."""

    @abstractmethod
    def locks_in_use(self, locks: Iterable[str]) -> set[str]:
        """Return the paths among `locks` that have a holder or waiter."""

    @abstractmethod
    def read_records(self, paths_by_lock: Mapping[str, list[str]]) -> dict[str, bytes]:
        """
        Return the data of records, by path. Records that do not exist are left out.

        `paths_by_lock` has the paths to read, grouped by the path of the lock to which the records belong.
        """

    @abstractmethod
    def job_paths(self, root: str, *, is_repeated: bool) -> list[str]:
        """
        Return the paths under `root` at which there may be jobs.

        `is_repeated` says that the command calls this again and again, so that a store should not scan all its data.
        """

    @abstractmethod
    def refresh(self, root: str, until: float = math.inf, *, is_repeated: bool = True) -> Iterator[object]:
        """
        Read the locks under `root`, or their changes since the last call, for `rows` and `wait_graph`.

        Exhaust the returned iterator. It yields whenever `rows` has a partial result to show.

        Args:
            root: must be the same in every call.
            until: a time of `clock.now`, after which new members may be left to the next refresh.
            is_repeated: whether another refresh may follow.
        """

    @abstractmethod
    def rows(self) -> tuple[LockRow, ...]:
        """Return the locks of the last `refresh`, including idle semaphores, which have only a limit."""

    @abstractmethod
    def wait_graph(self) -> tuple[WaitGraph, list[tuple[DeadlockEdge, ...]]]:
        """
        Return who waits for whom according to the last `refresh`, and the cycles in that graph.

        The queues were read at different times, so confirm a cycle with `departed_members`.
        """

    @abstractmethod
    def break_or_revoke(self, verb: str, holder: Member, reason: str | None) -> bool:
        """
        End a holder's hold if `verb` is "break", or ask the holder to release the lock if it is "revoke".

        Return False if the holder has already released the lock. Safe from any thread.
        """

    @abstractmethod
    def known_paths(self, root: str) -> set[str]:
        """Return the paths under `root` that a user may mean. They include those of all jobs and held locks."""

    @abstractmethod
    def read_reservations(self, root: str) -> RecordsSnapshot:
        """Return the records of the reservations under `root`. Call `refresh` or `locks` for that root first."""

    @abstractmethod
    def partitioner_paths(self, root: str) -> list[str]:
        """
        Return the paths under `root` at which there may be partitioners.

        First call either `queues`, or both `refresh` and `job_paths`.
        """

    def reservation_at(self, path: str) -> tuple[Member, ...]:
        """Return the pauses, places and waiters of the reservation at a path, as members; empty if there are none."""
        # A read to "show" needs no permission to write.
        snapshot = reservation_store_for(self.store, path).read_records("show", self.deadline)
        return reservations.reservation_members(path, snapshot, self.members(path + QUEUE_LOCK_SUFFIX))

    def report_idle_limit(self, path: str) -> bool:
        """For a path without members, say on stderr if it has the limit of a semaphore. Return whether it has."""
        if limit := self.limit_of(path):
            click.echo(idle_limit_text(path, limit), err=True)
        return bool(limit)

    def suggest_similar(self, path: str, root: str) -> None:
        """Name on stderr the paths under `root` that resemble `path`, unless `path` itself is in use."""
        if self._settings.is_json:
            return
        with suppress(ConfigError, ConnectionLostError):  # this is only a hint
            existing_paths = self.known_paths(root)
            if path not in existing_paths and (similar := similar_paths(path, existing_paths)):
                click.echo(f"did you mean: {', '.join(map(path_text, similar))}", err=True)

    def lock_at(self, path: str) -> tuple[str, tuple[Member, ...]]:
        """
        Return the path and the members of the lock that a user means by `path`.

        That is the lock at `path` if it has members. Otherwise, if a job's record is there, it is the job's lock, which
        is below that path. Otherwise, it is the reservation at `path`, which is empty if there is none.
        """
        members = self.members(path)
        lock = job_lock_path(path)
        if not members and slots_of(self.read_records({lock: [path]}).get(path, b"")):
            return lock, self.members(lock)
        return path, members or self.reservation_at(path)

    def contended_queues(self, root: str) -> Iterator[MembersAndLimit]:
        """Yield the queues under `root` that have two members or more. At the deadline, stop and set `is_partial`."""
        with self._partial_at_deadline():
            yield from self.queues(root, least=2)

    def departed_members_or_none(self, members: set[Member]) -> set[Member] | None:
        """Return what `departed_members` returns. If the deadline passes, set `is_partial` and return None."""
        departed = None
        with self._partial_at_deadline():
            departed = self.departed_members(members)
        return departed

    def require_kazoo(self, feature: str) -> KazooClient:
        """Return the kazoo client. On another store, raise a `ConfigError` that says that `feature` needs ZooKeeper."""
        raise needs_zookeeper_error(feature)

    def is_held_without_queue(self, holder: Member, path: str) -> bool:
        """
        Return whether `holder` holds `path` outside of a queue, so that ``break`` and ``revoke`` must refuse it.

        That is so for a lock that is a single ephemeral znode, and for the semaphores of other libraries.
        """
        return False

    def notes(self) -> tuple[HolderNote, ...]:
        """Return the last note of each holder. The exporter reports their ages."""
        return ()

    def new_events(self) -> list[dict[str, object]] | None:
        """
        Return the events that were added to the history since the last call; None if there is no history. The exporter
        counts the broken locks among these events.
        """
        return None

    def load_connections(self) -> None:
        """Fill `connections`. On a store with leases, each member already has the state of its lease."""
        self.connections = ClientConnections(is_complete=True)

    def permits_ahead(self, holder: Member) -> tuple[Member, ...]:
        """
        Return the permits of a Curator semaphore for which this holder waits; empty if it waits for none. ``why`` goes
        on to the holders of those permits.
        """
        return ()

    def with_recipe_hint(self, view: View, path: str) -> View:
        """Return the view of a path without members. If the path is a work queue or barrier, its text says so."""
        return view

    def find_open_transaction(self, path: str) -> tuple[Member, int | None] | None:
        """
        Check whether a database transaction still keeps a lock that has no holder.

        A holder on SQL can lock the row of its lock in its own transaction. That row then blocks the next holder, even
        after the lease has expired. If so, return the last holder, and the pid of PostgreSQL's backend if that is
        known. Otherwise return None. ``why`` shows that transaction as what blocks the lock.
        """
        return None

    def is_missing(self, path: str) -> bool:
        """Return whether the path is known not to exist. Only ZooKeeper can tell. `show` says so for an empty view."""
        return False

    def suggest_path(self, path: str) -> None:
        """Suggest on stderr where to look, since ``why`` or ``holders`` has found no lock at `path`."""
        return

    @contextmanager
    def explaining_timeout(self) -> Iterator[None]:
        """
        If the deadline passes in the ``with`` block although the server replies, advise a longer ``--timeout``.

        An outage and a tree that is too large both end in `ConnectionLostError`, so a probe tells them apart. If it
        gets a reply, the error is replaced by one with that advice. The error stays if the probe fails, or if it came
        before the deadline. It also stays if the server has refused a request, as a full Redis does: that server would
        reply to the probe, but more time would not help.
        """
        try:
            yield
        except ConnectionLostError as error:
            # On a store with leases, a refusal is any cause other than a timeout.
            has_refused = self.lease_store_name and not isinstance(error.__cause__, TimeoutError | None)
            if has_refused or not self.deadline.is_over:
                raise
            try:
                self._probe(_PROBE_TIMEOUT_S)
            except ConfigError, ConnectionLostError:
                raise error from error.__cause__
            raise ConnectionLostError(
                f"the server answers, but not all answers came within {self._settings.timeout:g} s: give a longer"
                " --timeout, or a smaller part of the tree"
            ) from error

    @contextmanager
    def _partial_at_deadline(self) -> Iterator[None]:
        """If the deadline passes in the ``with`` block, set `is_partial` instead of raising an error."""
        try:
            yield
        except ConnectionLostError:
            if self.deadline.remaining():
                raise
            self.is_partial = True

    def show(self, view: View, path: str = "") -> int:
        """
        Print a view to stdout, and hints about missing data to stderr; return the number of rows.

        Args:
            view: what to print.
            path: the path that the user named. If the view is empty and this path does not exist, the message says so.

        Raises:
            ConfigError: these credentials may not list `path`.
        """

        def checked(rows: Iterable[ViewRow]) -> Iterator[ViewRow]:
            # Reading the rows can add to `unreadable`, so check both before and after.
            self.check_readable(path)
            yield from rows  # may read from the server only now
            self.check_readable(path)

        view = replace(view, rows=checked(view.rows))
        # The summary's hint may name another command of zkcoord, which needs the same ``--hosts``.
        if view.summary:
            view = replace(view, summary=view.summary.with_reminder(self._settings.hosts_reminder))
        count = render.show(
            view, self._settings.output, lambda: path != "" and self.is_missing(path), self.before_output
        )
        self.report_unreadable()
        if self._lacks_idle_limits:
            click.echo("some idle semaphores may be missing: give a longer --timeout", err=True)
        # The hint says why it is unknown whether some clients are alive.
        if count and (hint := self.connections.hint()):
            click.echo(hint, err=True)
        return count

    def check_readable(self, path: str) -> None:
        """Raise `ConfigError` if the path that the user named could not be listed: an empty result would mislead."""
        if path in self.unreadable:
            raise access_denied_error(f"these credentials may not read {path_text(path)}: {AUTH_HINT}")

    def report_unreadable(self) -> None:
        """Report on stderr the unreadable znodes that were not reported yet."""
        if paths := [
            path for path in (*self.unreadable, *sorted(self.unreadable_znodes)) if path not in self._reported
        ]:
            self._reported.update(paths)
            first = path_text(paths[0])
            number = len(set(paths))
            click.echo(f"left out, not readable with these credentials: {first} ({number} in all)", err=True)

    def report_partial(self) -> int:
        """Report on stderr if the deadline passed before everything was read; return the exit code."""
        if not self.is_partial:
            return exit_codes.OK
        click.echo(
            f"partial: not all locks could be read within {self._settings.timeout:g} s: give a longer --timeout,"
            " or a smaller part of the tree",
            err=True,
        )
        return exit_codes.UNAVAILABLE


class ZkAdmin(BaseAdmin):
    """
    The `BaseAdmin` for ZooKeeper.

    Attributes:
        coordinator: the library's connection to ZooKeeper.
        client: the kazoo client for reads. After `count_requests`, it is a wrapper that counts them.
    """

    def __init__(
        self, settings: CliSettings, coordinator: Coordinator, before_output: Callable[[], object] = bool
    ) -> None:
        super().__init__(settings, coordinator, before_output)
        self._counting_client = CountingClient(coordinator.client)
        self.client: KazooClient = coordinator.client
        self.coordinator = coordinator
        # Keeps the locks between refreshes. While it is None, the command has not called `refresh`, and the methods
        # below use what `locks` or `queues` has seen, or walk the tree themselves.
        self._reader: LockReader | None = None
        self._seen_event_names: set[str] | None = None  # the names in the history at the last `new_events`
        # By data, the znode name of each event that `new_events` has returned, while that znode exists.
        self._event_names: dict[bytes, str] = {}
        self._reservation_record_paths: list[
            str
        ] = []  # the paths of the reservations' records that `locks` has seen
        # The znodes that `queues` has seen with a child called "members", as a partitioner has.
        self._partitioner_candidates: list[str] = []

    def count_requests(self) -> None:
        """Make `request_count` count from now on. The exporter needs that."""
        self.client = cast(KazooClient, self._counting_client)

    @property
    def request_count(self) -> int:
        return self._counting_client.requests

    def ping(self, path: str) -> float:
        """
        Run a transaction that changes nothing, and return the seconds that it took.

        A transaction needs a quorum, whereas a server that is cut off from the others still replies to reads, and a
        leader even to a sync. The reply also shows that this server has applied all earlier writes, so that the next
        reads are up to date.
        """
        # `connect` waits for a connection, and returns the kazoo client.
        self._counting_client.client = self.coordinator.connect(min(_PING_CONNECT_S, self._settings.timeout))
        began = clock.now()
        transaction = self.client.transaction()
        # The version -1 matches any. A failed check is a result of the transaction, and raises nothing.
        transaction.check(path, -1)
        # The wrapper does not count transactions by itself.
        self._counting_client.requests += 1
        reply_of(transaction.commit_async(), self.deadline)
        return clock.now() - began

    def raise_if_misconfigured(self, error: Exception) -> None:
        # This raises `LoginRefusedError` if the servers have refused the login.
        check_credentials(self.coordinator)

    def notes(self) -> tuple[HolderNote, ...]:
        return tuple(read_notes(self.client, self.deadline).values())

    def new_events(self) -> list[dict[str, object]]:
        """
        Return the events that were added to the history since the last call.

        Each event is a child znode of the history. The first call only remembers their names, and returns none.
        """
        directory = f"{state_path()}/history"
        # `reply_if_readable` waits for the reply. It returns None for a znode that is missing or may not be read.
        names = set(
            reply_if_readable(self.client.get_children_async(directory), self.deadline, directory) or ()
        )
        new_names = () if self._seen_event_names is None else names - self._seen_event_names
        nodes = read_nodes(self.client, [f"{directory}/{name}" for name in new_names], self.deadline)
        self._seen_event_names = names
        self._event_names = {data: name for data, name in self._event_names.items() if name in names}
        events = []
        for path, (data, _) in nodes.items():
            # Skip data that is already known under another name: its writer has stored it again after a lost reply.
            if data not in self._event_names:
                self._event_names[data] = path.removeprefix(f"{directory}/")
                events.append(json_object(data) or {})
        return events

    def load_connections(self) -> None:
        """Ask the servers which clients are alive, unless the deadline has passed."""
        if left_s := self.deadline.remaining():
            self.connections: ClientConnections = list_connections(
                replace(self._settings, timeout=left_s), self.coordinator
            )

    def members(self, path: str) -> tuple[Member, ...]:
        return read_any_lock(self.client, path, self.deadline)

    def queues(self, root: str, least: int = 1) -> Iterator[MembersAndLimit]:
        def record_partitioner(path: str, children: list[str]) -> bool:
            """
            Called by the walk for each znode without members: record it if it may be a partitioner.

            The result says whether the walk should keep the znode, which is of no use here.
            """
            if "members" in children:
                self._partitioner_candidates.append(path)
            return False

        return iter_queues(
            self.client, root, self.deadline, self.unreadable, least=least, also=record_partitioner
        )

    def partitioner_paths(self, root: str) -> list[str]:
        if self._reader is None:
            return self._partitioner_candidates
        return [parent(path) for path in self._reader.directories.paths - {root} if path.endswith("/members")]

    def contended_queues(self, root: str) -> Iterator[MembersAndLimit]:
        with self._partial_at_deadline():
            # The idle workers of a work queue also wait in a queue, but for items, not for each other.
            yield from iter_queues(
                self.client, root, self.deadline, self.unreadable, least=2, with_idle_workers=False
            )

    def work_queues(self) -> list[str]:
        """Return the paths of the work queues at the last `refresh`."""
        return sorted(self._reader.directories.work_queues) if self._reader else []

    def with_recipe_hint(self, view: View, path: str) -> View:
        description = _NOT_A_LOCK_TEXTS.get(recipe_of(self.read_records({path: [path]}).get(path, b"")) or "")
        return replace(view, empty_text=f"{path_text(path)} is {description}") if description else view

    def locks(self, root: str, *, with_waiters: bool) -> Iterator[LockView]:
        def limits(leaves: list[str]) -> dict[str, int]:
            """
            Called by the walk with each batch of childless znodes: return the limits of the idle semaphores among them.

            The records of reservations are childless, too. They are set aside for `read_reservations`.
            """
            self._reservation_record_paths += filter(is_reservation_record, leaves)
            return self._idle_limits([path for path in leaves if not is_reservation_record(path)])

        return iter_all_locks(
            self.client, root, self.deadline, self.unreadable, with_waiters=with_waiters, idle_limits=limits
        )

    def _idle_limits(self, leaves: list[str]) -> dict[str, int]:
        """
        Return the limits of the idle semaphores among childless znodes, by path.

        That takes a read of each znode. Once half of ``--timeout`` has passed, it is skipped, so that the rest of the
        time goes to the locks that are in use. `show` then says that some are missing.
        """
        # The records of a job's slots have no limit, and there may be hundreds of them.
        candidates = [path for path in leaves if not path.rpartition("/")[2].startswith("slot-")]
        if candidates and (self.deadline.remaining() or 0.0) < self._settings.timeout / 2:
            self._lacks_idle_limits = True
            return {}
        limits = limits_of(read_nodes(self.client, candidates, self.deadline))
        return {path: limit for path, limit in limits.items() if limit}

    def read_reservations(self, root: str) -> RecordsSnapshot:
        """
        Read the reservations' records that the last `refresh` or `locks` has seen.

        The snapshot's time is that of this host, because only a write would show the server's.
        """
        paths = (
            filter(is_reservation_record, self._reader.directories.paths)
            if self._reader
            else self._reservation_record_paths
        )
        nodes = read_nodes(self.client, paths, self.deadline, are_small=True)
        records = {
            path: StoredRecord(data or b"", stat.version, stat.mtime) for path, (data, stat) in nodes.items()
        }
        return RecordsSnapshot(records, int(clock.wall() * 1000))

    def limit_of(self, path: str) -> int | None:
        return limits_of(read_nodes(self.client, [path], self.deadline)).get(path)

    def remove_limit(self, path: str) -> bool:
        """
        Clear the limit of a semaphore. Return False, and keep the limit, if it has holders or waiters.

        The znode remains, with its ACL. `zkcoord gc` deletes it.
        """
        while not self.members(path):
            node = znodes.get(path, client=self.coordinator, timeout=self.deadline)
            if node is None or not decode_limit(node.data):
                return True
            # This fails if the znode has changed since it was read. Then check for members again.
            if znodes.replace(path, node, b"", client=self.coordinator, timeout=self.deadline):
                return True
        return False

    def semaphore(self, path: str) -> Any:
        return ZkSemaphore(path, permits=None, client=self.coordinator)

    def _probe(self, timeout_s: float) -> None:
        reply_if_readable(self.client.exists_async("/"), Deadline(timeout_s))

    def departed_members(self, members: set[Member]) -> set[Member]:
        return gone_among(self.client, members, self.deadline)

    def locks_in_use(self, locks: Iterable[str]) -> set[str]:
        replies = read_each(self.client, list_children, locks)
        return {lock for lock, reply in replies if reply_if_readable(reply, self.deadline, lock)}

    def read_records(self, paths_by_lock: Mapping[str, list[str]]) -> dict[str, bytes]:
        paths = [path for record_paths in paths_by_lock.values() for path in record_paths]
        nodes = read_nodes(self.client, paths, self.deadline, are_small=True)
        return {path: data or b"" for path, (data, _) in nodes.items()}

    def job_paths(self, root: str, *, is_repeated: bool) -> list[str]:
        # `directories.with_leaves` has the paths of jobs: the znodes whose slots the walk has skipped because of
        # `slots_of`.
        if self._reader is not None:
            return sorted(self._reader.directories.with_leaves)
        directories = self._read_directories(root)
        self.unreadable += sorted(directories.unreadable)
        return sorted(directories.with_leaves)

    def known_paths(self, root: str) -> set[str]:
        with collecting_unreadable(set()):  # a suggestion need not be complete
            directories = self._read_directories(root)
        # Leave out the locks of jobs (`with_leaves`): a user names the job itself.
        return directories.paths - {job_lock_path(job) for job in directories.with_leaves} - {"/"}

    def refresh(self, root: str, until: float = math.inf, *, is_repeated: bool = True) -> Iterator[object]:
        reader = self._reader or LockReader(root, slots_of)
        self._reader = reader
        if not self.client.connected:
            raise ConnectionLostError("there is no connection")
        # The reader yields after each part that it has read into its table. An empty table is not worth showing.
        yield from (None for _ in reader.refresh(self.client, self.deadline, until) if len(reader.table))
        self.unreadable: list[str] = sorted(reader.unreadable)
        self.deferred_members: int = reader.unread
        self.is_root_missing: bool = reader.directories.is_missing

    def rows(self) -> tuple[LockRow, ...]:
        if self._reader is None:
            return ()
        idle_limits = self._reader.directories.idle_limits.items()
        # An idle semaphore has no holders, waiters, times or members, and its sequence numbers are unknown.
        idle_rows = (
            LockRow(path, "semaphore", 0, 0, None, None, None, (), limit) for path, limit in idle_limits
        )
        return (*self._reader.table.rows(), *idle_rows)

    def wait_graph(self) -> tuple[WaitGraph, list[tuple[DeadlockEdge, ...]]]:
        assert self._reader is not None
        return self._reader.table.graph(), self._reader.table.cycles()

    def break_or_revoke(self, verb: str, holder: Member, reason: str | None) -> bool:
        # If refreshes are in use, open a second connection. Otherwise the request could wait behind the reads of a
        # large tree.
        with connected(self._settings) if self._reader else nullcontext(self.coordinator) as coordinator:
            was_held = request_release(
                coordinator, holder, self._settings.timeout, reason, breaks=verb == "break"
            )
            coordinator.notes.flush(self._settings.timeout)  # closing waits only briefly for the history
            return was_held

    def require_kazoo(self, feature: str) -> KazooClient:
        return self.client

    def is_held_without_queue(self, holder: Member, path: str) -> bool:
        # A name that is not that of a member of a queue belongs to a single ephemeral znode, or to a permit of
        # kazoo's semaphore. Curator's semaphore keeps its permits in ``PATH/leases``.
        return parse_member(holder.name) is None or holder.path == f"{path}/leases"

    def permits_ahead(self, holder: Member) -> tuple[Member, ...]:
        """
        Return the permits of a Curator semaphore for which this holder waits; empty if it waits for none.

        The next waiter of such a semaphore holds the lock ``PATH/locks``, and has already created the newest znode in
        ``PATH/leases``. The older znodes there are the permits that are held.
        """
        path, _, name = holder.path.rpartition("/")
        permits: tuple[Member, ...] = ()
        if name == "locks":
            with suppress(ConfigError, ConnectionLostError):  # then the permits are unknown
                permits = read_queue(self.client, f"{path}/leases", timeout=self.deadline)
        is_waiting = len(permits) > 1 and permits[-1].session == holder.session
        return permits[:-1] if is_waiting else ()

    def _read_directories(self, root: str) -> DirectoryTree:
        """Walk the whole tree under `root`, and return its directories."""
        directories = DirectoryTree(root, slots_of)
        # The refresh reads only while it is iterated.
        for _ in directories.refresh(self.client, self.deadline):
            continue
        return directories

    def is_missing(self, path: str) -> bool:
        """Return whether the znode does not exist; False if no server answers."""
        try:
            return reply_of(self.client.exists_async(path), self.deadline) is None
        except KazooException, ConnectionLostError:
            return False

    def suggest_path(self, path: str) -> None:
        """Suggest on stderr where to look if `path` is not a lock but has znodes below it, or is a lock's member."""
        if self._settings.is_json:
            return
        with suppress(KazooException, ConnectionLostError):
            stat = reply_of(self.client.exists_async(path), self.deadline)
            if is_member_path(path) or (stat is not None and stat.numChildren):
                click.echo(next_command_hint(path), err=True)


@contextmanager
def reporting_slow_wait(settings: CliSettings) -> Iterator[Callable[[], object]]:
    """
    Say on a terminal what the command waits for if the ``with`` block takes longer than `SLOW_S`.

    Yields a function that cancels this message; call it before the first output. The library's own warnings, such as
    that no server replies, are not printed, since the command's error says the same.
    """
    hosts = check_hosts(settings.hosts) if settings.driver.has_znodes else "the server"  # without a password
    text = f"waiting for answers from {hosts}, for at most {settings.timeout:g} s (--timeout)"
    timer = threading.Timer(SLOW_S, say, [text])
    logger = logging.getLogger("zkcoord")
    null_handler = logging.NullHandler()
    try:
        # Without any handler, `logging` would print warnings to stderr.
        logger.addHandler(null_handler)
        if sys.stderr.isatty():
            timer.start()
        yield timer.cancel
    finally:
        timer.cancel()
        logger.removeHandler(null_handler)


@contextmanager
def open_zk_admin(settings: CliSettings) -> Iterator[ZkAdmin]:
    """
    Connect to ZooKeeper, and yield a `ZkAdmin` whose deadline includes the time for connecting.

    At the end, report the znodes that could not be read, and close the connection.
    """
    deadline = Deadline(settings.timeout)
    with reporting_slow_wait(settings) as before_output, connected(settings) as coordinator:
        admin = ZkAdmin(settings, coordinator, before_output)
        admin.deadline.at = deadline.at_least(_MIN_READ_S).at
        try:
            # Within `collecting_unreadable`, each read that an ACL refuses adds its path to this set.
            with admin.explaining_timeout(), collecting_unreadable(admin.unreadable_znodes):
                yield admin
        except click.exceptions.Exit:  # also a result, for example that no holder matches
            admin.report_unreadable()
            raise
        admin.report_unreadable()
