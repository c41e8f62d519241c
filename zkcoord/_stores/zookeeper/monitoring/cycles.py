"""
Finds the stuck actors and the cycles among waits. No I/O.

A waiter can go on once all blockers ahead of it have gone or, with a semaphore, enough of them. So the stuck actors are
found by elimination: remove those that wait for nothing, then those that wait only for removed ones, and so on. Cycles
among the rest are deadlocks; the other stuck actors wait behind a deadlock.

Thousands may wait for the same thousands. So the waits of a queue share a `BlockerList`, and each pass over the waits
goes along that line once, not once for each wait.
"""

from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from zkcoord._lock.members import Member

#: Identifies an actor.
ActorKey = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Actor:
    """A thread, task, owner or session that holds locks and waits for others."""

    key: ActorKey
    is_exact: bool  # False for a session, which several threads can share


class Blocker(NamedTuple):
    member: Member
    actor: Actor
    weight: int


@dataclass(eq=False, slots=True)
class BlockerList:
    """Members of one queue that block others. It only grows."""

    blockers: list[Blocker] = field(default_factory=list)

    def current_prefix(self) -> BlockerPrefix:
        return BlockerPrefix(self, len(self.blockers))


class BlockerPrefix(NamedTuple):
    """The first members of a line."""

    blocker_list: BlockerList
    size: int


@dataclass(eq=False, slots=True)
class WaitingMember:
    """A waiting member."""

    member: Member
    actor: Actor
    ahead: tuple[BlockerPrefix, ...]  # the members that it waits for, holders first
    holders: BlockerPrefix  # those of them that hold the lock
    permits_for_others: int  # how many permits those may keep; 0 for any lock but a semaphore


#: The waits of each actor.
type Waits = Mapping[ActorKey, list[WaitingMember]]

#: For each actor of a cycle, in order: its wait, and the member of the next actor.
Cycle = dict[ActorKey, tuple[WaitingMember, Blocker]]


@dataclass(eq=False, slots=True)
class _Scan:
    """Passes once along a line, for all its waits with the same room. It pauses at the stuck member that fills it."""

    line: BlockerList
    room: int  # less the weight of the stuck members that were passed
    passed: int = 0
    waiters: list[tuple[int, ActorKey]] = field(
        default_factory=list
    )  # with their fronts' sizes, largest first

    def blocks(self, size: int) -> bool:
        return self.room < 0 and size >= self.passed


class StuckActors:
    """`stuck` are the actors that are in a deadlock, or wait behind one."""

    def __init__(self, waits: Waits) -> None:
        self.stuck = set(waits)
        self._waits = waits
        self._left = {
            key: sum(len(wait.ahead) for wait in own) for key, own in waits.items()
        }  # blocked fronts
        self._behind: dict[
            ActorKey, list[tuple[_Scan, int]]
        ] = {}  # the scans that have passed an actor, with its weight
        self._scans: dict[tuple[BlockerList, int], _Scan] = {}
        self._pieces: dict[tuple[BlockerList, int], list[ActorKey]] = {}  # by their ends
        for key, own in waits.items():
            for wait in own:
                for line, size in wait.ahead:
                    self._scans.setdefault(
                        (line, wait.permits_for_others), _Scan(line, wait.permits_for_others)
                    ).waiters.append((size, key))
        for scan in self._scans.values():
            scan.waiters.sort(key=lambda waiter: -waiter[0])
        self._go_on([(scan, 0) for scan in self._scans.values()])

    def free(self, keys: Iterable[ActorKey]) -> None:
        """Suppose that these actors could go on."""
        self._go_on([passed for key in keys for passed in self._remove(key)])

    def blocked(self, key: ActorKey) -> Iterator[tuple[WaitingMember, BlockerPrefix]]:
        """Yield the fronts whose stuck members block an actor."""
        for wait in self._waits[key]:
            for front in wait.ahead:
                if self._scans[front.blocker_list, wait.permits_for_others].blocks(front.size):
                    yield wait, front

    def blocked_by_holders(self, key: ActorKey) -> Iterator[tuple[WaitingMember, BlockerPrefix]]:
        """As `blocked`, with only the holders."""
        return ((wait, wait.holders) for wait, _ in self.blocked(key) if wait.holders.size)

    def least_blocker(self, key: ActorKey) -> ActorKey:
        """Return the least of the stuck actors that a stuck actor waits for."""
        return min(one for _, front in self.blocked(key) for one in self._least_in(front))

    def _least_in(self, front: BlockerPrefix) -> Iterator[ActorKey]:
        """Yield the least stuck actor of each piece of a front. Fronts share their pieces, as in a Fenwick tree."""
        line, end = front
        while end:
            start = end & (end - 1)
            if (line, end) not in self._pieces:
                keys = (one.actor.key for one in line.blockers[start:end])
                self._pieces[line, end] = sorted(keys, reverse=True)
            piece = self._pieces[line, end]
            while piece and piece[-1] not in self.stuck:
                piece.pop()
            yield from piece[-1:]
            end = start

    def _remove(self, key: ActorKey) -> list[tuple[_Scan, int]]:
        self.stuck.discard(key)
        return self._behind.pop(key, [])

    def _go_on(self, pending: list[tuple[_Scan, int]]) -> None:
        while pending:
            scan, freed_weight = pending.pop()
            scan.room += freed_weight
            while scan.room >= 0 and scan.waiters:
                size, key = scan.waiters[-1]
                if size <= scan.passed:
                    scan.waiters.pop()
                    self._left[key] -= 1
                    if not self._left[key]:
                        pending += self._remove(key)
                    continue
                _, actor, weight = scan.line.blockers[scan.passed]
                scan.passed += 1
                if actor.key in self.stuck:
                    scan.room -= weight
                    self._behind.setdefault(actor.key, []).append((scan, weight))


def find_cycles(waits: Waits, freed: Iterable[ActorKey] = ()) -> list[Cycle]:
    """Return the cycles that remain if those in `freed` could go on."""
    rest = StuckActors(waits)
    found = list[Cycle]()
    covered = set[ActorKey]()
    rest.free(freed)
    walker = _Walker()
    starts = sorted(rest.stuck)
    groups = _groups(rest)
    for start in starts:
        if start in groups and start not in covered:
            found.append(walker.shortest(start, groups[start], rest.blocked_by_holders))
            covered.update(found[-1])
    # Some cycles need a member that only waits ahead. Only those remain if the others are resolved.
    rest.free(covered)
    for start in starts:
        while start in rest.stuck:
            met = set[ActorKey]()
            key = start
            while key not in met:  # each waits for another one, so one of them comes again: it is in a cycle
                met.add(key)
                key = rest.least_blocker(key)
            found.append(walker.shortest(key, rest.stuck, rest.blocked))
            rest.free(found[-1])
    return found


def _groups(rest: StuckActors) -> dict[ActorKey, set[ActorKey]]:
    """Return for each actor in a cycle of holders all those that it shares one with."""

    def following(node: ActorKey | BlockerPrefix) -> Iterator[ActorKey | BlockerPrefix]:
        if not isinstance(node, BlockerPrefix):
            yield from (front for _, front in rest.blocked_by_holders(node))
            return
        if (last := node.blocker_list.blockers[node.size - 1].actor.key) in rest.stuck:
            yield last
        if node.size > 1:
            yield BlockerPrefix(node.blocker_list, node.size - 1)

    found: dict[ActorKey, set[ActorKey]] = {}
    for nodes in _components(list[ActorKey | BlockerPrefix](rest.stuck), following):
        if len(nodes) > 1:
            keys = {node for node in nodes if not isinstance(node, BlockerPrefix)}
            found |= dict.fromkeys(keys, keys)
    return found


def _components[N: Hashable](starts: Iterable[N], following: Callable[[N], Iterator[N]]) -> Iterator[list[N]]:
    """Yield the strongly connected components of a graph, by Gabow's path-based search."""
    places: dict[N, int | None] = {}  # in `opened`; None once its component is complete
    opened: list[N] = []
    roots: list[int] = []
    path = [(-1, iter(starts))]
    while path:
        at, nodes = path[-1]
        for node in nodes:
            if node not in places:
                places[node] = len(opened)
                roots.append(len(opened))
                path.append((len(opened), following(node)))
                opened.append(node)
                break
            while (place := places[node]) is not None and roots[-1] > place:
                roots.pop()
        else:
            path.pop()
            if roots and roots[-1] == at:
                component = opened[roots.pop() :]
                del opened[at:]
                places.update(dict.fromkeys(component))
                yield component


class _Walker:
    """Searches breadth first. It remembers where each actor first stands in a line."""

    def __init__(self) -> None:
        self._places: dict[BlockerList, dict[ActorKey, int]] = {}

    def shortest(
        self,
        start: ActorKey,
        among: Collection[ActorKey],
        blocked: Callable[[ActorKey], Iterator[tuple[WaitingMember, BlockerPrefix]]],
    ) -> Cycle:
        """Return the shortest cycle through an actor that is in one."""
        came: dict[ActorKey, tuple[ActorKey, WaitingMember, Blocker]] = {}

        def reached() -> Iterator[ActorKey]:
            yield start
            pending = deque([start])
            passed = dict[BlockerList, int]()
            while pending:
                key = pending.popleft()
                for wait, (line, size) in blocked(key):
                    for place in range(passed.get(line, 0), size):
                        passed[line] = place + 1
                        target = line.blockers[place].actor.key
                        if target in among and target not in came:
                            came[target] = key, wait, line.blockers[place]
                            pending.append(target)
                            yield target

        key, wait, blocker = next(
            (key, wait, line.blockers[place])
            for key in reached()
            for wait, (line, size) in blocked(key)
            if (place := self._places_in(line).get(start, size)) < size
        )
        steps = {key: (wait, blocker)}
        while key != start:
            key, wait, blocker = came[key]
            steps[key] = wait, blocker
        return dict(reversed(steps.items()))

    def _places_in(self, line: BlockerList) -> dict[ActorKey, int]:
        if line not in self._places:
            self._places[line] = {one.actor.key: at for at, one in reversed(list(enumerate(line.blockers)))}
        return self._places[line]
