"""
Finds the deadlocks in a wait-for graph of locks, which `deadlocks` has built. No I/O.

A *member* is the entry of one holder or waiter in a lock's queue. An *actor* is the thread, task, owner or session that
a member belongs to; an *owner* is a name that a lock was given as ``owner=``. A *wait* is a waiting member, and its
*blockers* are the members ahead that it waits for. An actor is *stuck* if it is in a deadlock, or waits behind one.

A waiter can continue once all its blockers have gone or, with a semaphore, enough of them. So the stuck actors are
found by elimination: remove the actors that wait for nothing, then those that wait only for removed actors, and so on.
Cycles among the remaining actors are deadlocks.

Thousands may wait for the same thousands. So the waits of a queue share a `BlockerList`, and each wait refers to a
*prefix* of that list. Each pass over the waits goes along the list once, not once for each wait.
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
    """A member that others wait for, with its actor. `weight` is the number of permits, if the lock is a semaphore."""

    member: Member
    actor: Actor
    weight: int


@dataclass(eq=False, slots=True)
class BlockerList:
    """Members of one queue that block others. It only grows."""

    blockers: list[Blocker] = field(default_factory=list)

    def current_prefix(self) -> BlockerPrefix:
        """Return the prefix with all blockers so far. Blockers that are added later are not part of it."""
        return BlockerPrefix(self, len(self.blockers))


class BlockerPrefix(NamedTuple):
    """The first `size` blockers of a `BlockerList`."""

    blocker_list: BlockerList
    size: int


@dataclass(eq=False, slots=True)
class WaitingMember:
    """A wait: a waiting member, with its actor and its blockers."""

    member: Member
    actor: Actor
    ahead: tuple[BlockerPrefix, ...]  # the members that it waits for, holders first
    holders: BlockerPrefix  # those of them that hold the lock
    # How many permits the blockers may keep without blocking this member; 0 for any lock but a semaphore.
    permits_for_others: int


#: The waits of each actor.
type Waits = Mapping[ActorKey, list[WaitingMember]]

#: For each actor of a cycle, in order: its wait, and the next actor's member that blocks this wait.
Cycle = dict[ActorKey, tuple[WaitingMember, Blocker]]


@dataclass(eq=False, slots=True)
class _Scan:
    """
    One pass along a `BlockerList`, for all waits on that list that have the same `permits_for_others`.

    The scan adds up the weights of the stuck blockers that it passes. It pauses after the blocker with which they
    exceed those permits, and resumes when enough of them turn out not to be stuck.
    """

    blocker_list: BlockerList
    # `permits_for_others`, less the weights of the stuck blockers that were passed. It is negative while the scan
    # pauses.
    available_permits: int
    passed: int = 0  # how many blockers were passed
    # The size of the prefix and the actor, for each wait that is still blocked. The largest prefix comes first.
    waiters: list[tuple[int, ActorKey]] = field(default_factory=list)

    def blocks(self, size: int) -> bool:
        """Return whether the stuck members among the first `size` blockers keep a waiter from continuing."""
        # A paused scan has needed all `passed` blockers to exceed the permits, so a shorter prefix does not block.
        return self.available_permits < 0 and size >= self.passed


class StuckActors:
    """
    Finds the stuck actors by elimination, and updates them when actors are assumed to continue.

    Attributes:
        stuck: the actors that are in a deadlock, or wait behind one.
    """

    def __init__(self, waits: Waits) -> None:
        self.stuck = set(waits)
        self._waits = waits
        # For each actor, how many prefixes of its waits still block it. At 0, the actor is no longer stuck.
        self._blocking_prefix_counts = {
            key: sum(len(wait.ahead) for wait in actor_waits) for key, actor_waits in waits.items()
        }
        # For each stuck actor, the scans that have passed one of its members, each with that member's weight.
        self._scans_by_blocker: dict[ActorKey, list[tuple[_Scan, int]]] = {}
        self._scans: dict[tuple[BlockerList, int], _Scan] = {}  # by list and `permits_for_others`
        # The cache of `_smallest_keys_in`: the actors of each piece in descending order, by the list and the piece's
        # end.
        self._pieces: dict[tuple[BlockerList, int], list[ActorKey]] = {}
        for key, actor_waits in waits.items():
            for wait in actor_waits:
                for blocker_list, size in wait.ahead:
                    self._scans.setdefault(
                        (blocker_list, wait.permits_for_others), _Scan(blocker_list, wait.permits_for_others)
                    ).waiters.append((size, key))
        for scan in self._scans.values():
            scan.waiters.sort(key=lambda waiter: -waiter[0])
        # Start each scan, with no freed weight.
        self._advance_scans([(scan, 0) for scan in self._scans.values()])

    def free(self, keys: Iterable[ActorKey]) -> None:
        """Assume that these actors can continue: remove them from `stuck`, and then all actors that this unblocks."""
        self._advance_scans([scan_and_weight for key in keys for scan_and_weight in self._remove(key)])

    def blocked(self, key: ActorKey) -> Iterator[tuple[WaitingMember, BlockerPrefix]]:
        """Yield each wait of an actor with each of its prefixes whose stuck members block it."""
        for wait in self._waits[key]:
            for prefix in wait.ahead:
                if self._scans[prefix.blocker_list, wait.permits_for_others].blocks(prefix.size):
                    yield wait, prefix

    def blocked_by_holders(self, key: ActorKey) -> Iterator[tuple[WaitingMember, BlockerPrefix]]:
        """Yield each blocked wait of an actor with the holders that it waits for, if there are any."""
        return ((wait, wait.holders) for wait, _ in self.blocked(key) if wait.holders.size)

    def smallest_blocker_key(self, key: ActorKey) -> ActorKey:
        """Return the smallest key among the stuck actors that a stuck actor waits for."""
        return min(
            blocker_key for _, prefix in self.blocked(key) for blocker_key in self._smallest_keys_in(prefix)
        )

    def _smallest_keys_in(self, prefix: BlockerPrefix) -> Iterator[ActorKey]:
        """
        Split a prefix into pieces, and yield the smallest key of a stuck actor in each piece that has one.

        The pieces' lengths are powers of two, as in a Fenwick tree. So prefixes of one list share their pieces, and
        each piece is sorted only once.
        """
        blocker_list, end = prefix
        while end:
            start = end & (end - 1)  # clears the lowest set bit
            if (blocker_list, end) not in self._pieces:
                keys = (blocker.actor.key for blocker in blocker_list.blockers[start:end])
                self._pieces[blocker_list, end] = sorted(keys, reverse=True)
            piece = self._pieces[blocker_list, end]
            while piece and piece[-1] not in self.stuck:
                piece.pop()
            yield from piece[-1:]
            end = start

    def _remove(self, key: ActorKey) -> list[tuple[_Scan, int]]:
        """
        Remove an actor from `stuck`. Return the scans that have passed its members, each with the weight that is now
        free.
        """
        self.stuck.discard(key)
        return self._scans_by_blocker.pop(key, [])

    def _advance_scans(self, pending: list[tuple[_Scan, int]]) -> None:
        """
        Give each scan its freed weight back, and advance it until it pauses or has no waiters left.

        A prefix stops blocking its wait once the scan has passed all of it and is not paused. An actor without blocking
        prefixes is removed, which may resume further scans.
        """
        while pending:
            scan, freed_weight = pending.pop()
            scan.available_permits += freed_weight
            while scan.available_permits >= 0 and scan.waiters:
                # The last waiter has the shortest prefix, so it is the next to be unblocked.
                size, key = scan.waiters[-1]
                if size <= scan.passed:
                    scan.waiters.pop()
                    self._blocking_prefix_counts[key] -= 1
                    if not self._blocking_prefix_counts[key]:
                        pending += self._remove(key)
                    continue
                _, actor, weight = scan.blocker_list.blockers[scan.passed]
                scan.passed += 1
                if actor.key in self.stuck:
                    scan.available_permits -= weight
                    self._scans_by_blocker.setdefault(actor.key, []).append((scan, weight))


def find_cycles(waits: Waits, freed: Iterable[ActorKey] = ()) -> list[Cycle]:
    """
    Return the deadlocks that remain if the actors in `freed` could continue.

    First come the cycles in which each actor waits for a holder: a shortest one through each actor that no earlier
    cycle contains. Then further cycles are added, until no actor would be stuck if all were resolved.
    """
    stuck_actors = StuckActors(waits)
    cycles = list[Cycle]()
    covered = set[ActorKey]()
    stuck_actors.free(freed)
    walker = _CycleFinder()
    starts = sorted(stuck_actors.stuck)
    groups = _holder_components(stuck_actors)
    for start in starts:
        if start in groups and start not in covered:
            cycles.append(walker.shortest(start, groups[start], stuck_actors.blocked_by_holders))
            covered.update(cycles[-1])
    # The cycles so far consist of waits for holders. Assume that they are resolved. An actor that is still stuck is
    # then in or behind a cycle that includes a wait for a member that is itself only waiting.
    stuck_actors.free(covered)
    for start in starts:
        while start in stuck_actors.stuck:
            visited = set[ActorKey]()
            key = start
            # Each stuck actor waits for another, so some actor is reached twice. That actor is in a cycle.
            while key not in visited:
                visited.add(key)
                key = stuck_actors.smallest_blocker_key(key)
            cycles.append(walker.shortest(key, stuck_actors.stuck, stuck_actors.blocked))
            stuck_actors.free(cycles[-1])
    return cycles


def _holder_components(stuck_actors: StuckActors) -> dict[ActorKey, set[ActorKey]]:
    """
    Return, for each actor in a cycle of waits for holders, its strongly connected component: the actors that it waits
    for and that wait for it, directly or not.
    """

    def following(node: ActorKey | BlockerPrefix) -> Iterator[ActorKey | BlockerPrefix]:
        """
        Yield the successors of a node. Prefixes are nodes too, so that the number of edges stays linear.

        An actor leads to the prefixes of holders that it waits for. A prefix leads to its last actor, if that is stuck,
        and to the next shorter prefix.
        """
        if not isinstance(node, BlockerPrefix):
            yield from (prefix for _, prefix in stuck_actors.blocked_by_holders(node))
            return
        if (last_key := node.blocker_list.blockers[node.size - 1].actor.key) in stuck_actors.stuck:
            yield last_key
        if node.size > 1:
            yield BlockerPrefix(node.blocker_list, node.size - 1)

    component_by_actor: dict[ActorKey, set[ActorKey]] = {}
    for nodes in _components(list[ActorKey | BlockerPrefix](stuck_actors.stuck), following):
        # No node leads directly to itself, so a component of one node is no cycle.
        if len(nodes) > 1:
            keys = {node for node in nodes if not isinstance(node, BlockerPrefix)}
            component_by_actor |= dict.fromkeys(keys, keys)
    return component_by_actor


def _components[N: Hashable](starts: Iterable[N], following: Callable[[N], Iterator[N]]) -> Iterator[list[N]]:
    """
    Yield the strongly connected components that can be reached from `starts`, by Gabow's path-based search.

    `following` returns the successors of a node.
    """
    # Each visited node's index in `open_nodes`; None once its component is complete.
    indexes: dict[N, int | None] = {}
    open_nodes: list[N] = []  # the visited nodes whose components are not complete
    roots: list[int] = []  # the indexes in `open_nodes` at which a component may begin
    # The stack of the depth-first search: each node's index, and its successors that are still to be visited. The first
    # entry stands for no node, and has `starts` as its successors.
    path = [(-1, iter(starts))]
    while path:
        current_index, successors = path[-1]
        for node in successors:
            if node not in indexes:
                indexes[node] = len(open_nodes)
                roots.append(len(open_nodes))
                path.append((len(open_nodes), following(node)))
                open_nodes.append(node)
                break
            # An edge back to an open node closes a cycle, so no component can begin after that node.
            while (index := indexes[node]) is not None and roots[-1] > index:
                roots.pop()
        else:
            path.pop()
            if roots and roots[-1] == current_index:
                component = open_nodes[roots.pop() :]
                del open_nodes[current_index:]
                indexes.update(dict.fromkeys(component))
                yield component


class _CycleFinder:
    """
    Finds shortest cycles by breadth-first search. Between searches, it caches each actor's first index in each list.
    """

    def __init__(self) -> None:
        self._indexes_by_list: dict[BlockerList, dict[ActorKey, int]] = {}

    def shortest(
        self,
        start: ActorKey,
        among: Collection[ActorKey],
        blocked: Callable[[ActorKey], Iterator[tuple[WaitingMember, BlockerPrefix]]],
    ) -> Cycle:
        """
        Return the shortest cycle through the actor `start`, which must be in a cycle.

        The search visits only the actors in `among`. `blocked` yields an actor's waits, each with a prefix of blockers
        to follow.
        """
        # For each actor that was reached: the previous actor, its wait, and the blocker that led here.
        reached_from: dict[ActorKey, tuple[ActorKey, WaitingMember, Blocker]] = {}

        def reached() -> Iterator[ActorKey]:
            """Yield `start` and the actors that it waits for, the nearest first, and fill `reached_from`."""
            yield start
            pending = deque([start])
            # How far each list was followed. Its blockers before that index were already reached, or left out.
            passed_counts = dict[BlockerList, int]()
            while pending:
                key = pending.popleft()
                for wait, (blocker_list, size) in blocked(key):
                    for index in range(passed_counts.get(blocker_list, 0), size):
                        passed_counts[blocker_list] = index + 1
                        target = blocker_list.blockers[index].actor.key
                        if target in among and target not in reached_from:
                            reached_from[target] = key, wait, blocker_list.blockers[index]
                            pending.append(target)
                            yield target

        # Find the nearest actor that waits for `start`, and then follow the path back from there.
        key, wait, blocker = next(
            (key, wait, blocker_list.blockers[index])
            for key in reached()
            for wait, (blocker_list, size) in blocked(key)
            # If `start` has no member in the list, the default `size` makes this false.
            if (index := self._first_indexes(blocker_list).get(start, size)) < size
        )
        edges = {key: (wait, blocker)}
        while key != start:
            key, wait, blocker = reached_from[key]
            edges[key] = wait, blocker
        return dict(reversed(edges.items()))

    def _first_indexes(self, blocker_list: BlockerList) -> dict[ActorKey, int]:
        """Return the index of each actor's first member in a list."""
        if blocker_list not in self._indexes_by_list:
            # Go backwards, so that an actor's first index overwrites its later ones.
            self._indexes_by_list[blocker_list] = {
                blocker.actor.key: index
                for index, blocker in reversed(list(enumerate(blocker_list.blockers)))
            }
        return self._indexes_by_list[blocker_list]
