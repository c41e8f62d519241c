"""
Finds deadlocks: builds the wait-for graph of many locks, and searches it for cycles. No I/O.

The nodes of the graph are *actors*. With zkcoord, an actor is a thread, task or named owner. For other libraries, only
the session is known, which many threads can share; so a deadlock with such an actor is possible, not certain. A lock
held by such a session may be held by any of its waiting threads, while each of its waiting members is a thread of its
own.

A holder also counts as waiting if its thread or task waits under another owner; see `runners`. Such links are only
possible, so they are added in a second search, and change nothing about the deadlocks that are found without them.

A waiter can go on once all blockers ahead of it have gone or, with a semaphore, enough of them. So the stuck actors are
found by elimination: remove those that wait for nothing, then those that wait only for removed ones, and so on. Cycles
among the rest are deadlocks; the other stuck actors wait behind a deadlock.

To keep the graph small, a waiter gets edges only to the holders and the nearest blockers ahead. The members in between
wait for the same ones, so they are stuck as well.
"""

import json
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache

from zkcoord._lock.members import ELECTION_OWNER, FAMILIES, Member, parse_member, runs_around
from zkcoord._stores.zookeeper.monitoring.runners import KEPT, Runners, serves_many

#: Identifies an actor.
Key = tuple[str, ...]


@dataclass(unsafe_hash=True)
class Actor:
    """A thread, task, owner or session that holds locks and waits for others."""

    key: Key
    is_exact: bool  # False for a session, which several threads can share


@dataclass(unsafe_hash=True)
class Wait:
    """A waiting member."""

    member: Member
    actor: Actor
    ahead: tuple[tuple[Member, Actor], ...]  # the members that it waits for, holders first, with their actors
    room: int | None  # how many permits those may keep; None = all must go, as with any lock but a semaphore

    def blockers(self, stuck: set[Key]) -> list[tuple[Member, Actor]]:
        """Return the stuck members that block this one; empty if it can go on once the others have gone."""
        found = [(member, actor) for member, actor in self.ahead if actor.key in stuck]
        if self.room is not None and sum(_weight(member) for member, _ in found) <= self.room:
            return []
        return found


@dataclass(unsafe_hash=True)
class Step:
    """One wait in a deadlock: a waiting member, and a member that it waits for."""

    waiter: Member
    blocker: Member
    is_exact: bool
    is_by_runner: bool = False  # whether the deadlock needs a link of `Runners`


#: The waits of each actor.
_Waits = Mapping[Key, list[Wait]]


class WaitGraph:
    """
    The wait-for graph of many queues.

    Args:
        queues: for each lock, its members, oldest first, and the limit of a semaphore, else None.
    """

    def __init__(self, queues: Iterable[tuple[tuple[Member, ...], int | None]]) -> None:
        queues = list(queues)
        self._actors = _name_actors(member for members, _ in queues for member in members)
        self.waits: list[Wait] = [wait for members, limit in queues for wait in self._waits(members, limit)]
        self._by_actor: dict[Key, list[Wait]] = {}
        # `zkcoord cron` has an actor for each job, and a command does not say which of them waits for it.
        exact = {actor.key for actor in self._actors.values() if actor.is_exact}
        counts = Counter(key[:4] for key in exact)
        processes = {key[:4]: key for key in exact if counts[key[:4]] == 1}
        for wait in self.waits:
            # `zkcoord run` waits for its command, and so for the same lock.
            runs = ((*wait.actor.key[:3], str(pid)) for pid in runs_around(wait.member.raw))
            above = (processes[run] for run in runs if run in processes)
            for key in {wait.actor.key, self.actor(wait.member).key, *above}:
                self._by_actor.setdefault(key, []).append(wait)
        self.runners: Runners = Runners((wait.member, wait.actor.key) for wait in self.waits)
        self._by_member = {(wait.member.path, wait.member.name): wait for wait in self.waits}
        self._holders = [member for members, _ in queues for member in members if member.holds]

    def actor(self, member: Member) -> Actor:
        """Return a member's actor. If only the session is known, each waiting member is an actor of its own."""
        owner = self._owner(member)
        is_thread = owner.is_exact or member.holds
        return owner if is_thread else Actor(("member", member.path, member.name), False)

    def _owner(self, member: Member) -> Actor:
        return self._actors.get((member.path, member.name)) or _actor(member)

    def waits_of(self, actor: Actor) -> list[Wait]:
        """Return the waits of an actor; empty if it is not waiting."""
        return self._by_actor.get(actor.key, [])

    def linked_waits(self, holder: Member) -> list[Wait]:
        """Return the waits of a holder's thread or task under another owner."""
        return [self._by_member[waiter.path, waiter.name] for waiter in self.runners.linked(holder)]

    def undecided(self) -> list[str]:
        """Return the locks for which a thread or task waits that has acquired them for another owner."""
        return sorted({holder.path for holder in self._holders if self.runners.waits_for_itself(holder)})

    def doubtful(self) -> list[str]:
        """Return the locks that are in a cycle if the links of runners count that may serve many requests."""
        cycles = self._cycles(with_doubtful=True)
        return sorted({step.waiter.path for cycle in cycles for step in cycle.values() if step.is_by_runner})

    def stuck(self) -> set[Key]:
        """Return the actors that are in a deadlock, or wait behind one."""
        return _stuck(self._by_actor, ())

    def cycles(self) -> list[tuple[Step, ...]]:
        """
        Return the deadlocks: the shortest cycles that together contain every deadlocked actor.

        Waiters in the middle of a queue are omitted if the cycle closes without them.
        """
        return [tuple(cycle.values()) for cycle in self._cycles()]

    @cached_property
    def _unlinked_cycles(self) -> list[dict[Key, Step]]:
        return _search(self._by_actor, ())

    def _cycles(self, *, with_doubtful: bool = False) -> list[dict[Key, Step]]:
        found = [*self._unlinked_cycles]
        linked: dict[Key, list[Wait]] = {}
        for holder in self._holders:
            waits = [
                one
                for one in self.linked_waits(holder)
                if with_doubtful or not serves_many(holder, one.member)
            ]
            if waits:
                actor = self.actor(holder)
                linked.setdefault(actor.key, [*self.waits_of(actor)]).extend(waits)
        if linked:
            for cycle in _search(self._by_actor | linked, {key for known in found for key in known}):
                found.append({key: Step(one.waiter, one.blocker, False, True) for key, one in cycle.items()})
        return found

    def deadlocked(self) -> dict[Key, bool]:
        """Return the deadlocked actors; the value says whether the deadlock is certain."""
        return {key: all(one.is_exact for one in cycle.values()) for cycle in self._cycles() for key in cycle}

    def _waits(self, members: tuple[Member, ...], limit: int | None) -> Iterator[Wait]:
        named = [(member, self.actor(member)) for member in members]
        families = [_family(member) for member in members]
        holders: list[int] = []
        for index, member in enumerate(members):
            if member.holds:
                holders.append(index)
                continue
            if is_standby(member):
                continue
            is_permit = member.kind == "permit"
            if is_permit:
                ahead = named[:index]
            else:
                ahead = [named[place] for place in _ahead(members, families, holders, index)]
            owner = self._owner(member)
            shared = [] if owner.is_exact else holders
            held = [named[place] for place in shared if families[place] == families[index]]
            if any(actor.key == owner.key for _, actor in held):
                # The waiter's own session holds the lock, through another thread. Keep only the other holders: all
                # waiters ahead wait for the same ones.
                ahead = [(one, actor) for one, actor in held if actor.key != owner.key]
            if ahead:
                room = limit - _weight(member) if is_permit and limit is not None else None
                yield Wait(member, owner, tuple(ahead), room)


class _Scan:
    """Passes once over the members ahead of a wait, nearest first. It pauses while it knows enough stuck ones."""

    def __init__(self, wait: Wait, stuck: set[Key]) -> None:
        self.waiters: list[Key] = []  # the actors that this wait still blocks
        self.room = max(0, wait.room or 0)  # less the weight of the stuck members that were passed
        self.rest = (one for one in reversed(wait.ahead) if one[1].key in stuck)


def _stuck(waits: _Waits, freed: Collection[Key]) -> set[Key]:
    """Return the actors that are in a deadlock, or wait behind one, if those in `freed` could go on."""
    stuck = waits.keys() - freed
    left = {key: len(own) for key, own in waits.items() if key in stuck}  # how many waits still block each
    scans = {id(wait): _Scan(wait, stuck) for key in left for wait in waits[key]}
    for key in left:
        for wait in waits[key]:
            scans[id(wait)].waiters.append(key)
    behind: dict[Key, list[tuple[_Scan, int]]] = {}  # the scans that have passed an actor, with its weight
    pending = deque((scan, 0) for scan in scans.values())
    while pending:
        scan, freed_weight = pending.popleft()
        scan.room += freed_weight
        while scan.room >= 0 and (blocker := next(scan.rest, None)):
            member, actor = blocker
            scan.room -= (weight := _weight(member))
            behind.setdefault(actor.key, []).append((scan, weight))
        while scan.room >= 0 and scan.waiters:
            key = scan.waiters.pop()
            left[key] -= 1
            if not left[key]:
                stuck.remove(key)
                pending += behind.pop(key, ())
    return stuck


def _search(waits: _Waits, freed: Collection[Key]) -> list[dict[Key, Step]]:
    """Return the cycles, as steps by actor, that remain if those in `freed` could go on."""
    found: list[dict[Key, Step]] = []
    covered = set(freed)
    if not (stuck := _stuck(waits, freed)):
        return found
    edges = _edges(waits, stuck, only_holders=True)
    for start in sorted({target for targets in edges.values() for target in targets}):
        if start not in covered and (cycle := _shortest(edges, start)):
            found.append(cycle)
            covered |= cycle.keys()
    # Some cycles need a waiter that waits in two queues. Only those remain if the others are resolved.
    while rest := _stuck(waits, covered):
        edges = _edges(waits, rest, only_holders=False)
        met, key = set[Key](), min(rest)
        while key not in met:  # each waits for another one, so one of them comes again: it is in a cycle
            met.add(key)
            key = min(edges[key])
        found.append(_shortest(edges, key))
        covered |= found[-1].keys()
    return found


def _edges(waits: _Waits, stuck: set[Key], *, only_holders: bool) -> dict[Key, dict[Key, Step]]:
    """Return the steps from each stuck actor to those that it waits for."""
    edges: dict[Key, dict[Key, Step]] = {key: {} for key in sorted(stuck)}
    for key, targets in edges.items():
        for wait in waits[key]:
            for member, actor in wait.blockers(stuck):
                if member.holds or not only_holders:
                    is_exact = wait.actor.is_exact and actor.is_exact and key == wait.actor.key
                    targets.setdefault(actor.key, Step(wait.member, member, is_exact))
    return edges


def is_standby(member: Member) -> bool:
    """Return whether a member is a candidate in an election, whose thread is not blocked while it waits."""
    # A zkcoord lock with the dialect of Java's LeaderLatch records its thread; a LeaderLatch does not.
    is_latch = member.kind == "latch" and not _actor(member).is_exact
    return is_latch or (member.owner or "").startswith(ELECTION_OWNER)


def _ahead(
    members: tuple[Member, ...], families: list[str | None], holders: list[int], index: int
) -> list[int]:
    """Return the holders ahead and the nearest blockers, back to one that itself waits for all members ahead."""
    waiter = members[index]

    def blocks(place: int) -> bool:
        is_shared = waiter.kind == "read" and members[place].kind == "read"
        return families[place] == families[index] and not is_shared

    near = []
    for place in range(index - 1, -1, -1):
        if blocks(place):
            if not members[place].holds:
                near.append(place)
            if members[place].kind != "read":
                break
    return [*filter(blocks, holders), *near]


def _family(member: Member) -> str | None:
    parsed = _parse(member.name)
    return FAMILIES[parsed.marker] if parsed else None


def _weight(member: Member) -> int:
    parsed = _parse(member.name)
    return parsed.weight if parsed else member.weight


#: Cached, because `zkcoord top` and the exporter parse the same names at each refresh.
_parse = lru_cache(maxsize=KEPT)(parse_member)


def _name_actors(members: Iterable[Member]) -> dict[tuple[str, str], Actor]:
    """Return each member's actor. If a member records no thread, but its session has exactly one, it gets that one."""
    actors: dict[tuple[str, str], Actor] = {}
    of_session: dict[int, set[Key]] = {}
    silent: list[Member] = []
    for member in members:
        actor = actors[member.path, member.name] = _actor(member)
        if actor.is_exact:
            of_session.setdefault(member.session, set()).add(actor.key)
        else:
            silent.append(member)
    for member in silent:
        known = of_session.get(member.session, set())
        if len(known) == 1:
            actors[member.path, member.name] = Actor(next(iter(known)), False)
    return actors


def _actor(member: Member) -> Actor:
    return _said_by(member.raw, member.kind == "permit") or Actor(("session", str(member.session)), False)


@lru_cache(maxsize=KEPT)
def _said_by(raw: bytes, is_permit: bool) -> Actor | None:
    """Return the thread, task or owner that a zkcoord member records; None for other members."""
    try:
        fields = json.loads(raw)
        thread = fields["thread"]["key"]
        if fields["v"] == 1 and isinstance(thread, str):
            # ZooKeeper's semaphore adds a number to the thread's key, because it is not reentrant.
            thread = thread.rpartition("/")[0] if is_permit and "lease" not in fields else thread
            place = (str(fields[name])[:200] for name in ("host", "boot", "pid"))
            return Actor(("thread", *place, thread), True)
    except (ValueError, KeyError, TypeError, RecursionError):
        pass  # another library's member, or a revoked one, whose data was overwritten
    return None


def _shortest(edges: Mapping[Key, Mapping[Key, Step]], start: Key) -> dict[Key, Step]:
    """Return the shortest cycle through an actor, as steps by actor; empty if there is none."""
    came: dict[Key, Key] = {}
    pending = deque([start])
    while pending:
        key = pending.popleft()
        for target in edges[key]:
            if target == start:
                steps = {key: edges[key][start]}
                while key != start:
                    steps[came[key]] = edges[came[key]][key]
                    key = came[key]
                return dict(reversed(steps.items()))
            if target not in came:
                came[target] = key
                pending.append(target)
    return {}
