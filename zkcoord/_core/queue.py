"""
Decides from the children of a lock's directory whether a member is granted, or which member it has to wait for.

A member watches only the *nearest* blocker ahead. It cannot be granted while that one exists, and a release wakes only
one waiter. ZooKeeper's lock recipe and Curator's ``StandardLockInternalsDriver`` do the same.

Curator sorts *all* children by the text after the last marker, or by the whole name. If it would sort some child in a
different order than this module, or if a child belongs to another library, both could grant the lock. Such children
are reported as a conflict.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate

from zkcoord._core.messages import BadLimit, Exhausted, Message, Node, Outcome
from zkcoord._core.names import DIGITS, MAX_SEQUENCE, SEQUENCE_HEADROOM, Rule, parse


class Granted(Message):
    """No blocker is ahead."""


@dataclass(unsafe_hash=True)
class Wait:
    """
    Blockers are ahead.

    Attributes:
        name: the member to watch: the nearest blocker ahead.
        head: the first blocker in the queue, which may be the same.
        position: how many blockers are ahead, at least 1.
        others: more members to watch, for a semaphore. As long as all of them and `name` exist, it cannot be granted.
        waiters: how many of a semaphore's members ahead are waiting themselves.
        oldest: for a semaphore, the oldest members that together leave too little room.
    """

    name: str
    head: str
    position: int
    others: tuple[str, ...] = ()
    waiters: int = field(default=0, compare=False)
    oldest: tuple[str, ...] = field(default=(), compare=False)


class Gone(Message):
    """The acquire's own member is not among the children."""


@dataclass(eq=False, repr=False)
class Conflict(Message):
    """Children that other clients would sort differently: at least one, sorted by name."""

    children: tuple[str, ...]


Decision = Granted | Wait | Gone | Conflict


@dataclass(eq=False, repr=False)
class Place:
    """
    One queue of a contender: a directory, its rule, and the state of the contender's member there.

    Attributes:
        prefix: the member's name without the number, which the server appends.
        node: the member; None until the create is answered.
        decision: the result of the last list; None while a list is on its way.
        limit: a semaphore's limit at the last list.
    """

    directory: str
    rule: Rule
    prefix: str = ""
    node: Node | None = None
    decision: Decision | None = None
    limit: int | None = None

    @property
    def me(self) -> str:
        """The member's name."""
        assert self.node is not None
        return self.node.name

    @property
    def is_known(self) -> bool:
        """Whether the member's stat is known. The answer to a transaction does not include it."""
        return self.node is not None and self.node.czxid != 0

    def exhaustion(self) -> Outcome | None:
        """Return the outcome if the member's number is too near the end of the counter, else None."""
        number = self.me.removeprefix(self.prefix)
        sequence = int(number) if len(number) >= DIGITS else -1  # no server writes fewer
        # Negative numbers mean that the counter has overflowed.
        is_usable = 0 <= sequence <= MAX_SEQUENCE - SEQUENCE_HEADROOM
        return None if is_usable else Exhausted(self.directory, sequence)

    def bad_limit(self, recorded: int | None) -> Outcome | None:
        """Return the outcome if the recorded limit differs from the caller's or is too small, else None."""
        asked = self.rule.limit
        if not recorded or recorded < self.rule.weight or asked not in (None, recorded):
            return BadLimit(self.directory, recorded)
        return None

    def behind_holders(self, children: Sequence[str], limit: int | None) -> Wait | None:
        """Return where a new member would wait if the holders leave it no room. None if they do, or on a conflict."""
        rule = self.rule
        last = f"{rule.marker}{MAX_SEQUENCE}"
        decision: Decision | None = None
        if not rule.weight:
            decision = decide([*children, last], last, rule) if is_busy(children, rule) else None
        elif limit is not None and not self.bad_limit(limit) and free_permits(children, limit) < rule.weight:
            decision = decide_permits([*children, last], last, rule, limit)
        return decision if isinstance(decision, Wait) else None

    def decide(self, children: Sequence[str], paired_node: Node | None, is_paired_read: bool) -> Decision:
        """Return the decision for a list of children. If there is a paired node, it must be in the list."""
        if self.rule.weight:
            assert self.limit is not None
            return decide_permits(children, self.me, self.rule, self.limit)
        if paired_node is None:
            return decide(children, self.me, self.rule)
        if is_paired_read:
            return Granted() if self.me in children else Gone()
        return decide((name for name in children if name != paired_node.name), self.me, self.rule)


def prefix_of(rule: Rule, uuid: str) -> str:
    """Return a new member's name without the number, which the server appends. `uuid` is in canonical form."""
    if rule.dialect == "kazoo":
        return f"{uuid.replace('-', '')}{rule.marker}"
    if rule.weight > 1:
        return f"_c_{uuid}-permit{rule.weight}-"
    return f"_c_{uuid}-{rule.marker}"


def decide(children: Iterable[str], me: str, rule: Rule) -> Decision:
    """Decide whether the member `me`, which ends in a ten-digit number, is granted. Conflicts come first."""
    names = tuple(children)
    if names == (me,):
        return Granted()
    found = _order(names, rule.marker) if rule.marker in rule.blockers else None
    if found is not None and me in found[1]:
        order, places = found
        place = places[me]
        return Wait(order[place - 1], order[0], place) if place else Granted()
    mine = me[-DIGITS:]
    nearest = head = ""
    nearest_key, head_key = "", "~"
    position = 0
    present = False
    conflicts: list[str] = []
    for name in names:
        if name == me:
            present = True
            continue
        marker = _marker(name, rule)
        if marker is None:
            if _is_conflict(name, mine, rule):
                conflicts.append(name)
            continue
        key = name[-DIGITS:]
        # Equal numbers mean that the server's counter has stopped. Waiting is safe then, a grant is not.
        if key <= mine and marker in rule.blockers:
            position += 1
            if key >= nearest_key:
                nearest, nearest_key = name, key
            if key < head_key:
                head, head_key = name, key
    if conflicts:
        return Conflict(tuple(sorted(conflicts)))
    if not present:
        return Gone()
    return Wait(nearest, head, position) if position else Granted()


@lru_cache(maxsize=4)
def _order(names: tuple[str, ...], marker: str) -> tuple[list[str], dict[str, int]] | None:
    """
    Return the members in order and the position of each, or None if they are not all of one kind.

    Thousands of waiters may decide by the same list. This sorts it only once.
    """
    start = -DIGITS - len(marker)
    if {name[start:-DIGITS] for name in names} != {marker}:
        return None
    by_number = {name[-DIGITS:]: name for name in names}
    digits = "".join(by_number)
    if not (digits.isdigit() and digits.isascii()) or len(digits) != DIGITS * len(names):
        return None
    order = [by_number[number] for number in sorted(by_number)]
    return order, dict(zip(order, range(len(order)), strict=True))


def decide_permits(children: Iterable[str], me: str, rule: Rule, limit: int) -> Decision:
    """
    Decide whether a semaphore's member is granted: its permits and those of all members ahead must fit the limit.

    If not, it names the nearest members ahead that together leave too little room. It cannot be granted while all of
    them exist. The limit must be at least the rule's weight.
    """
    mine = me[-DIGITS:]
    ahead: list[tuple[str, int, str]] = []
    present = False
    conflicts: list[str] = []
    for name in children:
        parsed = parse(name)
        if name == me:
            present = True
        elif parsed is None:
            continue
        elif parsed.marker != rule.marker or parsed.sequence < 0:
            conflicts.append(name)
        elif name[-DIGITS:] <= mine:
            ahead.append((name[-DIGITS:], parsed.weight, name))
    if conflicts:
        return Conflict(tuple(sorted(conflicts)))
    if not present:
        return Gone()
    room = limit - rule.weight
    if sum(weight for _, weight, _ in ahead) <= room:
        return Granted()
    ahead.sort(reverse=True)
    enough = count = 0
    while enough <= room:
        enough += ahead[count][1]
        count += 1
    nearest, *others = (name for _, _, name in ahead[:count])
    taken = list(accumulate(weight for _, weight, _ in reversed(ahead)))
    oldest = tuple(name for _, _, name in ahead[::-1][: bisect_right(taken, room) + 1])
    waiters = len(taken) - bisect_right(taken, limit)
    return Wait(nearest, oldest[0], len(ahead), tuple(others), waiters, oldest)


def free_permits(children: Iterable[str], limit: int) -> int:
    """
    Return the number of a semaphore's free permits. Members behind the first waiter hold none.

    The oldest member is always a holder. If it has more permits than the limit, the limit was reduced later.
    """
    queue = sorted((name[-DIGITS:], parsed.weight) for name in children if (parsed := parse(name)))
    taken = 0
    for _, weight in queue:
        if taken and taken + weight > limit:
            break
        taken += weight
    return max(0, limit - taken)


def is_busy(children: Iterable[str], rule: Rule) -> bool:
    """Whether a holder is a blocker, so that a try can end without creating a member."""
    # Only the oldest member counts, since a blocker behind it may be a try that is about to fail. A writer that also
    # reads has two members with one number.
    markers = [(name[-DIGITS:], marker) for name in children if (marker := _marker(name, rule))]
    oldest = min(markers, default=("",))[0]
    return any(number == oldest and marker in rule.blockers for number, marker in markers)


def find_conflicts(names: Iterable[str], rule: Rule) -> tuple[str, ...]:
    """Return the members of other libraries or kinds of lock among `names`, sorted."""
    parsed = ((name, parse(name)) for name in names)
    return tuple(
        sorted(
            name
            for name, member in parsed
            if member and (member.marker not in rule.peers or member.sequence < 0)
        )
    )


def conflicts_of(names: Iterable[str], me: str, rule: Rule) -> tuple[str, ...]:
    """Return the children that `decide` would report as a conflict for the member `me`, sorted."""
    if rule.weight:
        return find_conflicts(names, rule)
    decision = decide(names, me, rule)
    return decision.children if isinstance(decision, Conflict) else ()


def _marker(name: str, rule: Rule) -> str | None:
    """Return the marker in a member's name, or None if the rule does not know it."""
    number = name[-DIGITS:]
    if not (number.isdigit() and number.isascii() and len(number) == DIGITS):
        return None
    return next((marker for marker in rule.peers if name.endswith(marker, 0, -DIGITS)), None)


def _is_conflict(name: str, mine: str, rule: Rule) -> bool:
    if parse(name) is not None:
        return True  # of another library or kind, or with an overflowed number
    key = name
    # Curator sorts by the text after the last __READ__, or after the last __WRIT__ in that.
    for marker in sorted(rule.peers):
        _, _, after = key.rpartition(marker)
        key = after if marker in key else key
    return key <= mine and rule.dialect != "kazoo"  # of equal keys, Curator takes the one listed first
