"""
`Roster`: the holders and waiters of a semaphore or read/write lock, and who of them may hold it. No I/O.

    {"v":1,"label":"semaphore","permits":3,"kept":false,"members":"ENTRY;ENTRY;"}
    {"v":1,"label":"read/write lock","members":"ENTRY;ENTRY;"}

It is JSON with a label, so that clients that take it for the holder of a plain lock show what it is. An entry has the
fields of `Entry`, with spaces between them.
"""

import json
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from zkcoord._core.conflicts import PLAIN, READ_WRITE, RESERVATION, SEMAPHORE, other_kind
from zkcoord._core.limits import bad_limit
from zkcoord._core.names import READ, WRITE, Rule, permits
from zkcoord._lock import identity
from zkcoord._lock.blame import process_of
from zkcoord._stores.leases.backend import RESERVED, SHARED
from zkcoord._stores.leases.rosters import ANY_ROOM, END, Room, Snapshot
from zkcoord.errors import QueueConflictError, ZkCoordError

#: The states of an entry. One that has joined may be a holder, too: a free permit takes only one request.
#: The state of a holder that an operator has ended is `BROKEN` and the time in ms.
JOINED = "j"
HOLDS = "h"
BROKEN = "b"

#: A waiter that has expired keeps its place until its turn comes, since it may only be slow. But not longer than this.
_FORGOTTEN_US = 60_000_000

#: Most different weights in a `Room`. In SQL, each one makes the statement longer.
_MOST_WEIGHTS = 16

_MEMBERS = '"members":"'
_SEMAPHORE = '"v":1,"label":"semaphore",'
_READ_WRITE = '"v":1,"label":"read/write lock",'
_SIDES = {"r": READ["curator"], "w": WRITE["curator"]}


class Entry(NamedTuple):
    """A member."""

    owner: str
    want: str  # "r", "w", or a number of permits
    state: str
    serial: int  # counts its owner's writes, so that the owner recognises the last one
    token: int | str  # `NEW_TOKEN` before it is written
    until: int | str  # when it expires, by the store's clock in µs; `EXPIRY` before it is written

    @property
    def text(self) -> str:
        return f"{self.owner} {self.want} {self.state} {self.serial} {self.token} {self.until};"

    @property
    def is_broken(self) -> bool:
        return self.state.startswith(BROKEN)

    @property
    def kind(self) -> str:
        """As `Member.kind`."""
        return {"r": "read", "w": "write"}.get(self.want, "permit")


@lru_cache(maxsize=256)
def rule_of(want: str) -> Rule:
    """Return the rule of a member, which is that of the same member on ZooKeeper."""
    return _SIDES.get(want) or permits(int(want), None)


def want_of(rule: Rule) -> str:
    """Undo `rule_of`."""
    return str(rule.weight) if rule.weight else "w" if rule.marker in rule.blockers else "r"


def match_of(rule: Rule) -> str:
    """Return a string that occurs only in those rosters that a member may join."""
    if not rule.weight:
        return _READ_WRITE
    return _SEMAPHORE if rule.limit is None else f'{_SEMAPHORE}"permits":{rule.limit},'


def head_of(rule: Rule, *, is_kept: bool = False) -> str:
    """Return how a new roster begins; empty for a semaphore whose limit is unknown."""
    if not rule.weight:
        return f"{{{_READ_WRITE}{_MEMBERS}"
    return "" if rule.limit is None else f"{{{_SEMAPHORE}{limit_text(rule.limit, is_kept)}{_MEMBERS}"


def limit_text(limit: int, is_kept: bool) -> str:
    """Return the part of a roster that `resize` replaces."""
    return f'"permits":{limit},"kept":{"true" if is_kept else "false"},'


def granted(members: Iterable[Entry], limit: int | None) -> Iterator[Entry]:
    """
    Yield the members that may hold the lock, as `zookeeper.rules.queue` decides it.

    A member of a semaphore must fit into the limit with all that are ahead. Any other one must have no blocker ahead.
    Members count whether they hold or wait, so nobody is overtaken; and until they are removed, even if expired.
    """
    taken = 0
    ahead = set[str]()
    for one in members:
        rule = rule_of(one.want)
        taken += rule.weight
        if not (taken <= limit if limit else ahead.isdisjoint(rule.blockers)):
            return
        yield one
        ahead.add(rule.marker)


class Roster:
    """
    A path as a step has found it.

    Attributes:
        is_ours: whether it has a roster that this release can read.
        limit: None unless it is a semaphore.
        is_kept: whether `resize` has set the limit, which then outlasts the last member.
        members: oldest first.
    """

    is_ours = False
    is_kept = False
    limit: int | None = None

    def __init__(self, path: str, snapshot: Snapshot) -> None:
        self.path = path
        self.snapshot = snapshot
        self.members: list[Entry] = []
        if snapshot.owner == SHARED:
            head, _, entries = snapshot.text.removesuffix(END).rpartition(_MEMBERS)
            try:
                limit, is_kept = _read_head(head)
                self.members = [*map(_read_entry, entries.split(";")[:-1])]
            except ValueError, KeyError:
                return
            self.is_ours = True
            self.limit = limit
            self.is_kept = is_kept

    def find(self, owner: str) -> Entry | None:
        for one in self.members:
            if one.owner == owner:
                return one
        return None

    def left_s(self, one: Entry) -> float:
        """Return the seconds until a member expires."""
        return (int(one.until) - self.snapshot.now_us) / 1e6

    @property
    def is_unused(self) -> bool:
        """Whether the roster should be deleted."""
        return self.is_ours and not self.members and not self.is_kept

    def may_hold(self, one: Entry, beside: str = "") -> bool:
        """Whether a member may hold the lock. `beside` is its owner's read member, which an upgrade ignores."""
        others = (other for other in self.members if other.owner != beside) if beside else self.members
        return one in granted(others, self.limit)

    def has_room_for(self, want: str, beside: str = "") -> bool:
        """Whether a new member would be granted at once. `beside` is as for `may_hold`."""
        newcomer = Entry("", want, JOINED, 0, 0, 0)
        others = [member for member in self.members if member.owner != beside]
        return newcomer in granted([*others, newcomer], self.limit)

    def holders(self) -> set[str]:
        """Return the owners that hold the lock or may take it, also those above a limit that has shrunk."""
        known = {one.owner for one in self.members if one.state != JOINED}
        return known | {one.owner for one in granted(self.members, self.limit)}

    def free_permits(self, limit: int) -> int:
        """Return how many permits no living member holds."""
        holders = self.holders()
        held = (one for one in self.members if one.owner in holders and self.left_s(one) > 0)
        return max(0, limit - sum(int(one.want) for one in held))

    def dead(self, but: str = "") -> list[Entry]:
        """Return the members to remove: those that have expired, unless a living waiter is ahead of them."""
        now = self.snapshot.now_us
        if all(int(one.until) > now for one in self.members):
            return []
        holders = self.holders()
        found = []
        before = now
        for one in self.members:
            if int(one.until) <= before and one.owner != but:
                found.append(one)
            elif one.owner not in holders:
                before = now - _FORGOTTEN_US
        return found

    def conflict(self, rule: Rule) -> ZkCoordError | None:
        """Return the error if another kind of lock uses the path."""
        owner = self.snapshot.owner
        text = self.snapshot.text
        if owner == RESERVED:
            return other_kind(self.path, RESERVATION)
        if owner and owner != SHARED:
            data = text.encode()
            return other_kind(self.path, PLAIN, [identity.describe(PLAIN, data)], process_of(data))
        if owner and not self.is_ours:
            return QueueConflictError(self.path, (), "a list of holders in an unknown format", is_newer=True)
        if owner and bool(self.limit) != bool(rule.weight):
            return other_kind(self.path, SEMAPHORE if self.limit else READ_WRITE)
        return None

    def refusal(self, rule: Rule) -> ZkCoordError | None:
        """Return the error if a member with this rule can never be granted here."""
        if (error := self.conflict(rule)) or not rule.weight:
            return error
        limit = self.limit or rule.limit
        is_usable = limit is not None and rule.weight <= limit and rule.limit in (None, limit)
        return None if is_usable else bad_limit(self.path, rule, limit)


def room_for(rule: Rule, seen: Roster | None, *, is_upgrade: bool) -> Room:
    """
    Return the condition under which a new member is granted at once. `seen` is the last roster, which had room.

    For a semaphore, the costs add up to the permits of all members. A member whose weight is not in `seen` costs the
    whole limit, so the store refuses the join, and its answer shows that weight.
    """
    if not rule.weight:
        room = Room({";" if want_of(rule) == "w" else " w ": 1}, int(is_upgrade))
    else:
        limit = rule.limit or (seen and seen.limit) or 0
        weights = {rule.weight, *(int(member.want) for member in (seen.members if seen else ()))}
        costs = {
            f" {weight} {state}": weight - limit
            for weight in sorted(weights)[:_MOST_WEIGHTS]
            for state in (JOINED, HOLDS, BROKEN)
        }
        room = Room({";": limit, **costs}, limit - rule.weight)
    # The condition is too strict if there are more weights, or if the roster begins with a path that contains ";".
    return ANY_ROOM if seen and seen.is_ours and not room.is_in(seen.snapshot.text) else room


@lru_cache(maxsize=256)
def _read_head(head: str) -> tuple[int | None, bool]:
    if _READ_WRITE in head:
        return None, False
    if _SEMAPHORE not in head:
        raise ValueError(head)
    fields = json.loads(head + _MEMBERS + END)
    return int(fields["permits"]), bool(fields["kept"])


@lru_cache(maxsize=2048)  # most entries are the same from one step to the next
def _read_entry(text: str) -> Entry:
    owner, want, state, serial, token, until = text.split(" ")
    rule_of(want)
    return Entry(owner, want, state, int(serial), int(token), int(until))
