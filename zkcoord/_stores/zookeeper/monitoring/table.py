"""
The table of locks that `zkcoord top` and the metrics exporter keep between refreshes. No I/O.

A *member* is the znode of one holder or waiter, and a child of the lock's *directory*. A *dialect* is the naming scheme
that a library, such as Curator or kazoo, uses for members. A semaphore's *limit* is its number of permits.

In a refresh, the caller:

1. lists the directories, and passes the names to `put` or `drop`. The names already show who holds each lock.
2. reads the members that `members_to_read` returns, and passes them to `add_members`. A member's data describe its
   process, which does not change, so it is read only once. The time may not suffice for all, so holders come first.
3. gets the results from `rows`, `queues` or `cycles`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property

from kazoo.protocol.states import ZnodeStat

from zkcoord._core.names import MAX_SEQUENCE, ParsedName
from zkcoord._lock.members import Member, holder_names, member_from_znode, outer_run_pids_in, search_text
from zkcoord._stores.zookeeper.monitoring.deadlocks import DeadlockEdge, WaitGraph, is_standby

#: A member's path and name.
MemberKey = tuple[str, str]

#: Identifies a session or a process.
type SessionOrProcess = tuple[object, ...]


@dataclass(unsafe_hash=True)
class LockRow:
    """
    One row of the table: a lock, with the members of one dialect. `holders` and `waiters` also count unread members.
    """

    path: str
    dialect: str
    holders: int
    waiters: int
    held_since: datetime | None  # of the oldest holder; None if there is none, or it was not read yet
    waiting_since: datetime | None  # of the oldest waiter. Candidates in an election do not count
    # How many members can be created before ZooKeeper's sequence numbers run out; None on Redis and SQL.
    sequences_left: int | None
    members: tuple[Member, ...] = ()  # those that were read, oldest first
    limit: int | None = None  # of a semaphore

    @cached_property
    def text(self) -> str:
        """The text to search in, in lower case."""
        return search_text(self.path, self.members)

    @cached_property
    def sessions_and_processes(self) -> tuple[SessionOrProcess, ...]:
        """
        The session and the process of each member that was read, with repetitions, for `LockTable.graph` to count.

        A member also counts for the processes of ``zkcoord run`` that have started its process, since those hold their
        locks until that ends, and so wait whenever it does.

        The result is empty if there are several members, and all that is known is their one common session. That
        session would seem to wait for itself, although the members may belong to different threads.
        """
        identities: list[SessionOrProcess] = [("session", member.session) for member in self.members]
        identities += [
            ("process", member.host, pid)
            for member in self.members
            if member.pid is not None
            for pid in (member.pid, *outer_run_pids_in(member.raw))
        ]
        return () if len(self.members) > 1 and len(set(identities)) == 1 else tuple(identities)


@dataclass(eq=False, slots=True)
class _QueueMembers:
    """One directory with members."""

    names: dict[str, ParsedName] = field(default_factory=dict)  # all members, oldest first
    limit: int | None = None  # of a semaphore
    read_members: dict[str, Member] = field(default_factory=dict)  # the members that were read
    holders: frozenset[str] = frozenset()  # names of the holders
    waiters: frozenset[str] = frozenset()  # names of the waiters
    granted_at: dict[str, datetime] = field(default_factory=dict)  # when a waiter was first seen as a holder

    def update_holders(self, now: datetime) -> None:
        """
        Work out the holders and waiters again, after `names` or `read_members` has changed.

        Members that have left are dropped. A waiter that has become a holder counts as granted at `now`.
        """
        self.holders = holder_names(self.names, self.limit)
        self.read_members = {name: member for name, member in self.read_members.items() if name in self.names}
        self.granted_at = {
            name: granted_at for name, granted_at in self.granted_at.items() if name in self.holders
        }
        self.granted_at |= {name: now for name in self.holders & self.waiters if name not in self.granted_at}
        self.waiters = frozenset(self.names) - self.holders

    def members(self) -> tuple[Member, ...]:
        """Return the members that were read, oldest first."""
        return tuple(
            self._with_current_state(name, self.read_members[name])
            for name in self.names
            if name in self.read_members
        )

    def rows(self, path: str) -> Iterator[LockRow]:
        """Yield a row for each dialect among the members. `path` is the directory's path."""
        all_members = self.members()
        for dialect in dict.fromkeys(parsed.dialect for parsed in self.names.values()):
            names = [name for name, parsed in self.names.items() if parsed.dialect == dialect]
            members = tuple(member for member in all_members if self.names[member.name].dialect == dialect)
            holders = sum(name in self.holders for name in names)
            last_sequence = max(self.names[name].sequence for name in names)
            held_times = [member.held_since or member.since for member in members if member.holds]
            # A standby is a candidate in an election.
            waiting_times = [member.since for member in members if not (member.holds or is_standby(member))]
            yield LockRow(
                path,
                dialect,
                holders,
                len(names) - holders,
                min(filter(None, held_times), default=None),
                min(filter(None, waiting_times), default=None),
                # A negative number means that the counter has overflowed, as it does on servers before 3.6.
                MAX_SEQUENCE - last_sequence if last_sequence >= 0 else 0,
                members,
                self.limit,
            )

    def _with_current_state(self, name: str, member: Member) -> Member:
        """
        Return a member that was read earlier, with its current `holds`, `held_since` and `limit`.

        If the member does not record `held_since`, that is estimated as the time at which it was first seen as a
        holder.
        """
        holds = name in self.holders
        held_since = member.held_since or self.granted_at.get(name)
        # A member of a semaphore has the marker "permit-", whatever its weight.
        limit = self.limit if self.names[name].marker == "permit-" else None
        if (holds, held_since, limit) == (member.holds, member.held_since, member.limit):
            return member
        return replace(member, holds=holds, held_since=held_since, limit=limit)


class LockTable:
    """
    The locks under one root. Not thread-safe.

    `is_never_stuck` says which paths to leave out of the `graph`, such as those at which idle workers wait for work.
    """

    def __init__(self, is_never_stuck: Callable[[str], bool] = lambda path: False) -> None:
        self._is_never_stuck = is_never_stuck
        self._queues: dict[str, _QueueMembers] = {}
        self._rows: dict[str, tuple[LockRow, ...]] = {}  # cached, like the graph and the cycles
        self._graph: WaitGraph | None = None
        self._cycles: list[tuple[DeadlockEdge, ...]] | None = None

    def __len__(self) -> int:
        """Return the number of directories with members."""
        return len(self._queues)

    def drop(self, paths: Iterable[str]) -> None:
        """Remove directories that no longer have members."""
        for path in paths:
            if self._queues.pop(path, None):
                self._invalidate(path)

    def put(self, path: str, names: dict[str, ParsedName], limit: int | None, now: datetime) -> None:
        """
        Add or update a directory; without members, remove it.

        `names` are all its members, oldest first. The table keeps and changes this dict.
        """
        if not names:
            return self.drop([path])
        queue = self._queues.setdefault(path, _QueueMembers())
        queue.names = names
        queue.limit = limit
        queue.update_holders(now)
        self._invalidate(path)

    def members_to_read(self, *, with_waiters: bool = True) -> list[MemberKey]:
        """
        Return the members that were not read yet: holders, then the first waiter of each lock, then the other waiters.
        """
        holders: list[MemberKey] = []
        first_waiters: list[MemberKey] = []
        other_waiters: list[MemberKey] = []
        for path, queue in self._queues.items():
            if len(queue.read_members) == len(queue.names):
                continue
            is_no_waiter_ahead = True
            for name in queue.names:
                holds = name in queue.holders
                if name not in queue.read_members:
                    if holds:
                        holders.append((path, name))
                    elif is_no_waiter_ahead:
                        first_waiters.append((path, name))
                    else:
                        other_waiters.append((path, name))
                is_no_waiter_ahead = is_no_waiter_ahead and holds
        return [*holders, *first_waiters, *other_waiters] if with_waiters else holders

    def add_members(
        self,
        requested_keys: Iterable[MemberKey],
        nodes: Mapping[MemberKey, tuple[bytes, ZnodeStat]],
        now: datetime,
    ) -> None:
        """
        Store the result of reading the members `requested_keys`.

        `nodes` has their data and stat. A member that is missing there has left its queue, and is removed.
        """
        changed_paths = set()
        for path, name in requested_keys:
            queue = self._queues[path]
            changed_paths.add(path)
            if (path, name) in nodes:
                data, stat = nodes[path, name]
                queue.read_members[name] = member_from_znode(
                    path, name, queue.names[name], name in queue.holders, data, stat
                )
            else:
                del queue.names[name]
        for path in changed_paths:
            self._queues[path].update_holders(now)
            self._invalidate(path)

    def queues(self) -> Iterator[tuple[tuple[Member, ...], int | None]]:
        """Yield the members of each directory, as far as they were read, oldest first, and the limit of a semaphore."""
        for queue in self._queues.values():
            yield queue.members(), queue.limit

    def rows(self) -> Iterator[LockRow]:
        """Yield all locks."""
        for path, queue in self._queues.items():
            if path not in self._rows:
                self._rows[path] = tuple(queue.rows(path))
            yield from self._rows[path]

    def graph(self) -> WaitGraph:
        """
        Return the wait-for graph of the locks that can be part of a deadlock.

        In a deadlock, each lock has a waiter behind another member, and each process both blocks and waits. So a lock
        is left out unless it has several members, and a session or process of one of them occurs more than once in the
        table.
        """
        if self._graph is None:
            rows = [row for row in self.rows() if not self._is_never_stuck(row.path)]
            occurrences = Counter(identity for row in rows for identity in row.sessions_and_processes)
            self._graph = WaitGraph(
                (row.members, row.limit)
                for row in rows
                if len(row.members) > 1
                and any(occurrences[identity] > 1 for identity in row.sessions_and_processes)
            )
        return self._graph

    def cycles(self) -> list[tuple[DeadlockEdge, ...]]:
        """
        Return the possible deadlocks. The queues were read at different times, so the caller must confirm each one.
        """
        if self._cycles is None:
            self._cycles = self.graph().cycles()
        return self._cycles

    def _invalidate(self, path: str) -> None:
        """Drop the cached results that depend on the directory at `path`."""
        self._rows.pop(path, None)
        self._graph = None
        self._cycles = None
