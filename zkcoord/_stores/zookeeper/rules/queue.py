"""
Decides from the children of a lock's directory whether a member is granted, or which member it has to wait for.

A *member* is the znode of one holder or waiter. Its name ends in a *marker*, which shows its kind, such as ``lock-`` or
``__READ__``, and a ten-digit sequence number, which orders the queue. A member's `Rule` has its own marker, the markers
of the members that it must wait for (its *blockers*), and all markers that may share the directory (its *peers*). For a
semaphore, the rule's *weight* is how many permits the member takes, and the *limit* is how many permits there are.
Other locks have the weight 0. `me` is the name of the member for which a function decides.

A rule's *dialect* is the library whose names it follows, such as "curator" or "kazoo". An *owner* is the thread, task
or name for which a lock is held.

A member watches only the *nearest* blocker ahead. It cannot be granted while that blocker exists, and a release wakes
only one waiter. ZooKeeper's lock recipe and Curator's ``StandardLockInternalsDriver`` do the same.

Curator sorts *all* children by the text after the last marker, or by the whole name. If it would sort some
child in a different order than this module, or if a child belongs to another library, both could grant the
lock. Such children are reported as a conflict.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, islice, takewhile
from operator import itemgetter

from zkcoord._core.messages import BadLimit, MemberNode, Message, Outcome, SequenceExhausted
from zkcoord._core.names import MAX_SEQUENCE, SEQUENCE_DIGITS, SEQUENCE_HEADROOM, Rule, parse

# Returns the sequence number at the end of a member's name, as text.
_sequence_of = itemgetter(slice(-SEQUENCE_DIGITS, None))


class Granted(Message):
    """No blocker is ahead."""


@dataclass(unsafe_hash=True)
class Blocked:
    """
    Blockers are ahead.

    Attributes:
        name: the member to watch: the nearest blocker ahead.
        head: the first blocker in the queue, which may be the same. Messages name it.
        position: how many blockers are ahead, at least 1.
        also_watch: more members to watch, for a semaphore. No grant is possible while all of them and `name` exist.
        waiters: how many of a semaphore's members ahead are waiting themselves.
        oldest: for a semaphore, the oldest members that together leave too few permits. A non-blocking acquire proves
            that the semaphore is still busy by checking that they exist.
    """

    name: str
    head: str
    position: int
    also_watch: tuple[str, ...] = ()
    waiters: int = field(default=0, compare=False)
    oldest: tuple[str, ...] = field(default=(), compare=False)


class MemberMissing(Message):
    """The acquire's own member is not among the children."""


@dataclass(eq=False, repr=False)
class Conflict(Message):
    """Children that other clients would sort differently: at least one, sorted by name."""

    children: tuple[str, ...]


type Decision = Granted | Blocked | MemberMissing | Conflict


@dataclass(eq=False, repr=False)
class PathQueue:
    """
    One queue that an acquire joins: a directory, its rule, and the state of the acquire's member there.

    Attributes:
        prefix: the member's name without the number, which the server appends.
        node: the member; None until the reply to the create has come.
        decision: the result of the last list of the children; None while a list is on its way.
        limit: a semaphore's limit at the last list.
    """

    directory: str
    rule: Rule
    prefix: str = ""
    node: MemberNode | None = None
    decision: Decision | None = None
    limit: int | None = None

    @property
    def member_name(self) -> str:
        """The member's name."""
        assert self.node is not None
        return self.node.name

    @property
    def has_stat(self) -> bool:
        """
        Whether the member's stat is known. It is not yet if a transaction has created the member, as that reply has
        none.
        """
        # `czxid` is 0 until the stat has been read.
        return self.node is not None and self.node.czxid != 0

    def exhausted_outcome(self) -> Outcome | None:
        """Return `SequenceExhausted` if the member's number is too near the end of the server's counter, else None."""
        number = self.member_name.removeprefix(self.prefix)
        sequence = int(number) if len(number) >= SEQUENCE_DIGITS else -1  # no server writes fewer
        # Negative numbers mean that the counter has overflowed.
        is_usable = 0 <= sequence <= MAX_SEQUENCE - SEQUENCE_HEADROOM
        return None if is_usable else SequenceExhausted(self.directory, sequence)

    def bad_limit_outcome(self, recorded: int | None) -> Outcome | None:
        """Return `BadLimit` if the limit on the server is missing, is not the caller's, or is too small; else None."""
        callers_limit = self.rule.limit
        if not recorded or recorded < self.rule.weight or callers_limit not in (None, recorded):
            return BadLimit(self.directory, recorded)
        return None

    def blocked_by_holders(self, children: Sequence[str], limit: int | None) -> Blocked | None:
        """
        Return what a new member at the end of the queue would wait for, if the present holders alone block it.

        Return None if they do not, or if there is a conflict or an unusable `limit`.

        A non-blocking acquire of a write lock, several permits or several paths asks this before it creates a member.
        It can then fail without one, which would make a smaller request fail that could succeed.
        """
        rule = self.rule
        # It has the highest possible number, so it sorts behind all members.
        imagined_member = f"{rule.marker}{MAX_SEQUENCE}"
        decision: Decision | None = None
        if not rule.weight:
            decision = (
                decide([*children, imagined_member], imagined_member, rule)
                if is_busy(children, rule)
                else None
            )
        elif (
            limit is not None
            and not self.bad_limit_outcome(limit)
            and free_permits(children, limit) < rule.weight
        ):
            decision = decide_permits([*children, imagined_member], imagined_member, rule, limit)
        return decision if isinstance(decision, Blocked) else None

    def decide(
        self, children: Sequence[str], paired_node: MemberNode | None, is_paired_read: bool
    ) -> Decision:
        """
        Return the decision for this queue's member, by a list of the directory's children.

        `paired_node` is a member that the same owner holds on the other side of this read/write lock, and must be in
        the list. An owner must not wait for itself, so there are two cases. With `is_paired_read`, the owner holds the
        write lock and wants to read, which is granted at once. Otherwise it reads and wants to write, and waits for all
        blockers ahead but its own read member.
        """
        if self.rule.weight:
            assert self.limit is not None
            return decide_permits(children, self.member_name, self.rule, self.limit)
        if paired_node is None:
            return decide(children, self.member_name, self.rule)
        if is_paired_read:
            return Granted() if self.member_name in children else MemberMissing()
        return decide((name for name in children if name != paired_node.name), self.member_name, self.rule)


def member_prefix(rule: Rule, uuid: str) -> str:
    """Return a new member's name without the number, which the server appends. `uuid` is in canonical form."""
    if rule.dialect == "kazoo":
        return f"{uuid.replace('-', '')}{rule.marker}"
    if rule.weight > 1:
        return f"_c_{uuid}-permit{rule.weight}-"
    return f"_c_{uuid}-{rule.marker}"


def decide(children: Iterable[str], me: str, rule: Rule) -> Decision:
    """Decide whether the member `me` of a lock that is no semaphore is granted. A conflict outranks other results."""
    names = tuple(children)
    if names == (me,):
        return Granted()
    blockers, non_members = _sort_blockers(names, rule.peers, rule.blockers)
    conflicts = [name for name in non_members if name != me and _is_conflict(name, _sequence_of(me), rule)]
    if conflicts:
        return Conflict(tuple(sorted(conflicts)))
    if me not in names:
        return MemberMissing()
    ahead = _ahead_of(me, blockers)
    return Blocked(ahead[-1], ahead[0], len(ahead)) if ahead else Granted()


@lru_cache(maxsize=4)
def _sort_blockers(
    names: tuple[str, ...], peers: frozenset[str], blockers: frozenset[str]
) -> tuple[list[str], list[str]]:
    """
    Return the members with a marker in `blockers`, oldest first, and the children that are no members of `peers`.

    Thousands of waiters may decide by the same list. The cache lets them share one pass over it.
    """
    peer_markers = tuple(peers)
    blocker_markers = tuple(blockers)
    queue = []
    non_members = []
    for name in names:
        prefix = name[:-SEQUENCE_DIGITS]
        number = name[-SEQUENCE_DIGITS:]
        if not (number.isdigit() and number.isascii() and prefix.endswith(peer_markers)):
            non_members.append(name)
        elif prefix.endswith(blocker_markers):
            queue.append(name)
    return sorted(queue, key=_sequence_of), non_members


def _ahead_of(me: str, queue: list[str]) -> list[str]:
    """Return the members of a sorted queue that are ahead of `me`, oldest first."""
    own_number = _sequence_of(me)
    equal_start = bisect_left(queue, own_number, key=_sequence_of)
    equal_end = bisect_right(queue, own_number, key=_sequence_of)
    ahead = queue[:equal_start]
    # Equal numbers mean that the server's counter has stopped. Waiting is safe then, taking the lock is not.
    ahead += [name for name in queue[equal_start:equal_end] if name != me]
    return ahead


def decide_permits(children: Iterable[str], me: str, rule: Rule, limit: int) -> Decision:
    """
    Decide whether a semaphore's member is granted: its permits and those of all members ahead must fit the limit.

    If they do not, `Blocked` names the nearest members ahead that together leave too few permits. The member
    cannot be granted while all of them exist. The limit must be at least the rule's weight.
    """
    queue, weights, conflicts = _sort_permits(tuple(children), rule.marker)
    if conflicts:
        return Conflict(conflicts)
    if me not in weights:
        return MemberMissing()

    def fitting(members: Iterable[str], permits: int) -> int:
        """Return how many of the first `members` together take at most `permits`."""
        totals = accumulate(weights[name] for name in members)
        return len(list(takewhile(lambda total: total <= permits, totals)))

    ahead = _ahead_of(me, queue)
    permits_for_others = limit - rule.weight
    fitting_count = fitting(ahead, permits_for_others)
    if fitting_count == len(ahead):
        return Granted()
    # Count back from `me`: the members that still leave enough permits, and the one more that does not.
    nearest, *also_watch = islice(reversed(ahead), fitting(reversed(ahead), permits_for_others) + 1)
    oldest = tuple(ahead[: fitting_count + 1])
    # The members ahead that fit into the limit are holders, and the rest wait.
    waiters = len(ahead) - fitting(ahead, limit)
    return Blocked(nearest, oldest[0], len(ahead), tuple(also_watch), waiters, oldest)


@lru_cache(maxsize=4)
def _sort_permits(names: tuple[str, ...], marker: str) -> tuple[list[str], dict[str, int], tuple[str, ...]]:
    """
    Return a semaphore's members, oldest first; their weights by name; and the members that conflict with it.

    The result is cached, since thousands of waiters may decide by the same list.
    """
    weights = {}
    conflicts = []
    for name in names:
        # None for a child that is no member of any known lock library. A negative number has overflowed.
        parsed = parse(name)
        if parsed is None:
            continue
        if parsed.marker != marker or parsed.sequence < 0:
            conflicts.append(name)
        else:
            weights[name] = parsed.weight
    return sorted(weights, key=_sequence_of), weights, tuple(sorted(conflicts))


def free_permits(children: Iterable[str], limit: int) -> int:
    """
    Return the number of a semaphore's free permits. Members behind the first waiter hold none.

    The oldest member is always a holder. If it has more permits than the limit, the limit was reduced later.
    """
    queue = sorted((name[-SEQUENCE_DIGITS:], parsed.weight) for name in children if (parsed := parse(name)))
    taken = 0
    for _, weight in queue:
        if taken and taken + weight > limit:
            break
        taken += weight
    return max(0, limit - taken)


def is_busy(children: Iterable[str], rule: Rule) -> bool:
    """Return whether a holder blocks members of this rule, so that a non-blocking acquire can fail without a create."""
    # Only the oldest member counts, since a blocker behind it may be a non-blocking acquire that is about to
    # fail. A writer that also reads has two members with one number.
    markers = [(name[-SEQUENCE_DIGITS:], marker) for name in children if (marker := _marker(name, rule))]
    oldest_number = min(markers, default=("",))[0]
    return any(number == oldest_number and marker in rule.blockers for number, marker in markers)


def find_conflicts(names: Iterable[str], rule: Rule) -> tuple[str, ...]:
    """
    Return, sorted, the members among `names` of other libraries or kinds of lock, or with an overflowed number.

    Unlike `conflicts_of`, this needs no own member, and so ignores the children that are no lock's members: whether
    those conflict depends on the own member's number.
    """
    parsed = ((name, parse(name)) for name in names)
    return tuple(
        sorted(
            name
            for name, member in parsed
            if member and (member.marker not in rule.peers or member.sequence < 0)
        )
    )


def conflicts_of(names: Iterable[str], me: str, rule: Rule) -> tuple[str, ...]:
    """Return, sorted, the children that `decide` or `decide_permits` would report as a conflict for the member `me`."""
    if rule.weight:
        return find_conflicts(names, rule)
    decision = decide(names, me, rule)
    return decision.children if isinstance(decision, Conflict) else ()


def _marker(name: str, rule: Rule) -> str | None:
    """Return the marker in a member's name, or None if the rule does not know it."""
    number = name[-SEQUENCE_DIGITS:]
    if not (number.isdigit() and number.isascii() and len(number) == SEQUENCE_DIGITS):
        return None
    return next((marker for marker in rule.peers if name.endswith(marker, 0, -SEQUENCE_DIGITS)), None)


def _is_conflict(name: str, own_number: str, rule: Rule) -> bool:
    """
    Return whether a child that is no valid member of this queue is a conflict for the member with `own_number`.

    It is if it is some other lock's member, or if the dialect is Curator's, and Curator could sort it ahead of
    that member.
    """
    if parse(name) is not None:
        return True  # of another library or kind, or with an overflowed number
    sort_key = name
    # Curator sorts by the text after the last __READ__, or after the last __WRIT__ in that.
    for marker in sorted(rule.peers):
        _, _, after = sort_key.rpartition(marker)
        sort_key = after if marker in sort_key else sort_key
    return (
        sort_key <= own_number and rule.dialect != "kazoo"
    )  # of equal keys, Curator takes the one listed first
