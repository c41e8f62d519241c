"""
`Participants`: the holders and waiters of a semaphore or read/write lock, and who of them may hold it. No I/O.

    {"v":1,"label":"semaphore","permits":3,"kept":false,"members":"ENTRY;ENTRY;"}
    {"v":1,"label":"read/write lock","members":"ENTRY;ENTRY;"}

It is JSON with a label, so that clients that take it for the holder of a plain lock show what it is. An entry has the
fields of `Participant`, with spaces between them.
"""

import json
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from zkcoord._core.conflicts import PLAIN, READ_WRITE, RESERVATION, SEMAPHORE, wrong_kind_error
from zkcoord._core.limits import bad_limit_error
from zkcoord._core.names import READ, WRITE, Rule, semaphore_rule
from zkcoord._lock import identity
from zkcoord._lock.timeout_messages import describe_process
from zkcoord._stores.leases.backend import RESERVED_OWNER, SHARED_OWNER
from zkcoord._stores.leases.participant_backend import (
    ANY_CAPACITY,
    PARTICIPANTS_END,
    CapacityCondition,
    ParticipantsSnapshot,
)
from zkcoord.errors import QueueConflictError, ZkCoordError

#: The states of an entry. One that has joined may be a holder, too: a free permit takes only one request.
#: The state of a holder that an operator has ended is `BROKEN` and the time in ms.
JOINED = "j"
HOLDS = "h"
BROKEN = "b"

#: A waiter that has expired keeps its place until its turn comes, since it may only be slow. But not longer than this.
_FORGOTTEN_US = 60_000_000

#: Most different weights in a `CapacityCondition`. In SQL, each one makes the statement longer.
_MOST_WEIGHTS = 16

_MEMBERS = '"members":"'
_SEMAPHORE = '"v":1,"label":"semaphore",'
_READ_WRITE = '"v":1,"label":"read/write lock",'
_SIDES = {"r": READ["curator"], "w": WRITE["curator"]}


class Participant(NamedTuple):
    """A member."""

    owner: str
    demand: str  # "r", "w", or a number of permits
    state: str
    serial: int  # counts its owner's writes, so that the owner recognises the last one
    token: int | str  # `TOKEN_PLACEHOLDER` before it is written
    expires_at_us: (
        int | str
    )  # when it expires, by the store's clock in µs; `EXPIRY_PLACEHOLDER` before it is written

    @property
    def text(self) -> str:
        return f"{self.owner} {self.demand} {self.state} {self.serial} {self.token} {self.expires_at_us};"

    @property
    def is_broken(self) -> bool:
        return self.state.startswith(BROKEN)

    @property
    def kind(self) -> str:
        """As `Member.kind`."""
        return {"r": "read", "w": "write"}.get(self.demand, "permit")


@lru_cache(maxsize=256)
def rule_of(want: str) -> Rule:
    """Return the rule of a member, which is that of the same member on ZooKeeper."""
    return _SIDES.get(want) or semaphore_rule(int(want), None)


def demand_of(rule: Rule) -> str:
    """Undo `rule_of`."""
    return str(rule.weight) if rule.weight else "w" if rule.marker in rule.blockers else "r"


def join_pattern_of(rule: Rule) -> str:
    """Return a string that occurs only in those rosters that a member may join."""
    if not rule.weight:
        return _READ_WRITE
    return _SEMAPHORE if rule.limit is None else f'{_SEMAPHORE}"permits":{rule.limit},'


def header_of(rule: Rule, *, is_kept: bool = False) -> str:
    """Return how a new roster begins; empty for a semaphore whose limit is unknown."""
    if not rule.weight:
        return f"{{{_READ_WRITE}{_MEMBERS}"
    return "" if rule.limit is None else f"{{{_SEMAPHORE}{limit_text(rule.limit, is_kept)}{_MEMBERS}"


def limit_text(limit: int, is_kept: bool) -> str:
    """Return the part of a roster that `resize` replaces."""
    return f'"permits":{limit},"kept":{"true" if is_kept else "false"},'


def granted_participants(members: Iterable[Participant], limit: int | None) -> Iterator[Participant]:
    """
    Yield the members that may hold the lock, as `zookeeper.rules.queue` decides it.

    A member of a semaphore must fit into the limit with all that are ahead. Any other one must have no blocker ahead.
    Members count whether they hold or wait, so nobody is overtaken; and until they are removed, even if expired.
    """
    taken = 0
    ahead = set[str]()
    for one in members:
        rule = rule_of(one.demand)
        taken += rule.weight
        if not (taken <= limit if limit else ahead.isdisjoint(rule.blockers)):
            return
        yield one
        ahead.add(rule.marker)


class Participants:
    """
    A path as a step has found it.

    Attributes:
        is_ours: whether it has a roster that this release can read.
        limit: None unless it is a semaphore.
        is_kept: whether `resize` has set the limit, which then outlasts the last member.
        members: oldest first.
    """

    is_readable = False
    has_persistent_limit = False
    limit: int | None = None

    def __init__(self, path: str, snapshot: ParticipantsSnapshot) -> None:
        self.path = path
        self.snapshot = snapshot
        self.members: list[Participant] = []
        if snapshot.owner == SHARED_OWNER:
            head, _, entries = snapshot.text.removesuffix(PARTICIPANTS_END).rpartition(_MEMBERS)
            try:
                limit, is_kept = _read_head(head)
                self.members = [*map(_read_entry, entries.split(";")[:-1])]
            except ValueError, KeyError:
                return
            self.is_readable = True
            self.limit = limit
            self.has_persistent_limit = is_kept

    def find(self, owner: str) -> Participant | None:
        for one in self.members:
            if one.owner == owner:
                return one
        return None

    def remaining_s(self, one: Participant) -> float:
        """Return the seconds until a member expires."""
        return (int(one.expires_at_us) - self.snapshot.now_us) / 1e6

    @property
    def is_unused(self) -> bool:
        """Whether the roster should be deleted."""
        return self.is_readable and not self.members and not self.has_persistent_limit

    def may_hold(self, one: Participant, beside: str = "") -> bool:
        """Whether a member may hold the lock. `beside` is its owner's read member, which an upgrade ignores."""
        others = (other for other in self.members if other.owner != beside) if beside else self.members
        return one in granted_participants(others, self.limit)

    def would_grant(self, want: str, beside: str = "") -> bool:
        """Whether a new member would be granted at once. `beside` is as for `may_hold`."""
        newcomer = Participant("", want, JOINED, 0, 0, 0)
        others = [member for member in self.members if member.owner != beside]
        return newcomer in granted_participants([*others, newcomer], self.limit)

    def holders(self) -> set[str]:
        """Return the owners that hold the lock or may take it, also those above a limit that has shrunk."""
        known = {one.owner for one in self.members if one.state != JOINED}
        return known | {one.owner for one in granted_participants(self.members, self.limit)}

    def free_permits(self, limit: int) -> int:
        """Return how many permits no living member holds."""
        holders = self.holders()
        held = (one for one in self.members if one.owner in holders and self.remaining_s(one) > 0)
        return max(0, limit - sum(int(one.demand) for one in held))

    def expired_members(self, but: str = "") -> list[Participant]:
        """Return the members to remove: those that have expired, unless a living waiter is ahead of them."""
        now = self.snapshot.now_us
        if all(int(one.expires_at_us) > now for one in self.members):
            return []
        holders = self.holders()
        found = []
        before = now
        for one in self.members:
            if int(one.expires_at_us) <= before and one.owner != but:
                found.append(one)
            elif one.owner not in holders:
                before = now - _FORGOTTEN_US
        return found

    def conflict_error(self, rule: Rule) -> ZkCoordError | None:
        """Return the error if another kind of lock uses the path."""
        owner = self.snapshot.owner
        text = self.snapshot.text
        if owner == RESERVED_OWNER:
            return wrong_kind_error(self.path, RESERVATION)
        if owner and owner != SHARED_OWNER:
            data = text.encode()
            return wrong_kind_error(
                self.path, PLAIN, [identity.describe(PLAIN, data)], describe_process(data)
            )
        if owner and not self.is_readable:
            return QueueConflictError(self.path, (), "a list of holders in an unknown format", is_newer=True)
        if owner and bool(self.limit) != bool(rule.weight):
            return wrong_kind_error(self.path, SEMAPHORE if self.limit else READ_WRITE)
        return None

    def refusal_error(self, rule: Rule) -> ZkCoordError | None:
        """Return the error if a member with this rule can never be granted here."""
        if (error := self.conflict_error(rule)) or not rule.weight:
            return error
        limit = self.limit or rule.limit
        is_usable = limit is not None and rule.weight <= limit and rule.limit in (None, limit)
        return None if is_usable else bad_limit_error(self.path, rule, limit)


def capacity_condition_for(rule: Rule, seen: Participants | None, *, is_upgrade: bool) -> CapacityCondition:
    """
    Return the condition under which a new member is granted at once. `seen` is the last roster, which had room.

    For a semaphore, the costs add up to the permits of all members. A member whose weight is not in `seen` costs the
    whole limit, so the store refuses the join, and its answer shows that weight.
    """
    if not rule.weight:
        room = CapacityCondition({";" if demand_of(rule) == "w" else " w ": 1}, int(is_upgrade))
    else:
        limit = rule.limit or (seen and seen.limit) or 0
        weights = {rule.weight, *(int(member.demand) for member in (seen.members if seen else ()))}
        costs = {
            f" {weight} {state}": weight - limit
            for weight in sorted(weights)[:_MOST_WEIGHTS]
            for state in (JOINED, HOLDS, BROKEN)
        }
        room = CapacityCondition({";": limit, **costs}, limit - rule.weight)
    # The condition is too strict if there are more weights, or if the roster begins with a path that contains ";".
    return ANY_CAPACITY if seen and seen.is_readable and not room.is_met_by(seen.snapshot.text) else room


@lru_cache(maxsize=256)
def _read_head(head: str) -> tuple[int | None, bool]:
    if _READ_WRITE in head:
        return None, False
    if _SEMAPHORE not in head:
        raise ValueError(head)
    fields = json.loads(head + _MEMBERS + PARTICIPANTS_END)
    return int(fields["permits"]), bool(fields["kept"])


@lru_cache(maxsize=2048)  # most entries are the same from one step to the next
def _read_entry(text: str) -> Participant:
    owner, want, state, serial, token, until = text.split(" ")
    rule_of(want)
    return Participant(owner, want, state, int(serial), int(token), int(until))
