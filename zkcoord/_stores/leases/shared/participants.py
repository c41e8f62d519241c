"""
`Participants`: parses the holders and waiters of a semaphore or read/write lock, and decides who may hold it. No I/O.

Redis and SQL store them as one text, the *participant list*, in one of these forms:

    {"v":1,"label":"semaphore","permits":3,"kept":false,"members":"ENTRY;ENTRY;"}
    {"v":1,"label":"read/write lock","members":"ENTRY;ENTRY;"}

The list is JSON with the field ``label``, so that clients that take the list for the holder of a plain lock show what
it is. Its *header* is all before the first entry. An entry has the fields of `Participant`, with spaces between them.

A *member* is one holder or waiter, and its *owner* is its unique id. Its `Rule` says whom it waits for: the rule's
*weight* is a number of permits, or 0 in a read/write lock; its *marker* names its kind, such as reader; and its
*blockers* are the markers that it must wait for. A semaphore's *limit* is the number of permits that it has, which the
semaphore's `resize` can change while it is held.

A member *joins* by having the store append its entry. The store does not parse the list: the client finds out from the
reply whether its member holds the lock. In an *upgrade*, a reader joins a second time, as a writer.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from operator import attrgetter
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

#: The state of a new entry. Such a member may be a waiter or a holder, since a free permit takes only one request.
JOINED = "j"
#: The state of a member that is known to hold the lock.
HOLDS = "h"
#: The state of a holder that an operator has ended is this letter, followed by the time in ms.
BROKEN = "b"

#: An expired waiter may only be slow, so it stays in the list while a live waiter is ahead of it. But it
#: stays for at most this many µs.
_EXPIRED_WAITER_GRACE_US = 60_000_000

#: The maximum number of different weights in a `CapacityCondition`. In SQL, each weight makes the statement longer.
_MAX_WEIGHTS = 16

#: Parts of the header.
_MEMBERS_FIELD = '"members":"'
_SEMAPHORE_FIELDS = '"v":1,"label":"semaphore",'
_READ_WRITE_FIELDS = '"v":1,"label":"read/write lock",'
#: The rules of a reader and a writer, by their demand.
_RULES_BY_DEMAND = {"r": READ["curator"], "w": WRITE["curator"]}


class Participant(NamedTuple):
    """One member's entry in the participant list."""

    owner: str  # the member's id
    demand: str  # "r" to read, "w" to write, or a number of permits
    state: str  # `JOINED`, `HOLDS`, or `BROKEN` with a time
    serial: int  # counts the member's writes, so that it recognises its last write
    # The fencing token, a number that rises with each new holder. In an entry that is about to be written,
    # `TOKEN_PLACEHOLDER` has the store fill in a new one.
    token: int | str
    # The expiry by the store's clock. In an entry that is about to be written, it may be `EXPIRY_PLACEHOLDER`.
    expires_at_us: int | str

    @property
    def text(self) -> str:
        """The entry as it is stored."""
        return f"{self.owner} {self.demand} {self.state} {self.serial} {self.token} {self.expires_at_us};"

    @property
    def is_broken(self) -> bool:
        """Whether an operator has ended this member's hold."""
        return self.state.startswith(BROKEN)

    @property
    def kind(self) -> str:
        """The kind of member that listings show: "read", "write" or "permit"."""
        return {"r": "read", "w": "write"}.get(self.demand, "permit")


@lru_cache(maxsize=256)
def rule_of(demand: str) -> Rule:
    """Return the rule for a `Participant.demand`. The same member would follow that rule on ZooKeeper."""
    return _RULES_BY_DEMAND.get(demand) or semaphore_rule(int(demand), None)


def demand_of(rule: Rule) -> str:
    """Return the `Participant.demand` of a member with this rule: a number of permits, "w" or "r"."""
    if rule.weight:
        return str(rule.weight)
    # Writers wait for their own kind, and readers do not.
    return "w" if rule.marker in rule.blockers else "r"


def join_pattern_of(rule: Rule) -> str:
    """
    Return a string that occurs only in lists of the kind and limit that this rule may join.

    The store searches the list for it before it appends an entry.
    """
    if not rule.weight:
        return _READ_WRITE_FIELDS
    return _SEMAPHORE_FIELDS if rule.limit is None else f'{_SEMAPHORE_FIELDS}"permits":{rule.limit},'


def header_of(rule: Rule, *, is_kept: bool = False) -> str:
    """
    Return the header of a new list; empty for a semaphore whose limit is unknown, which cannot begin a list.

    With `is_kept`, the limit stays in the store when the last member has left.
    """
    if not rule.weight:
        return f"{{{_READ_WRITE_FIELDS}{_MEMBERS_FIELD}"
    return (
        ""
        if rule.limit is None
        else f"{{{_SEMAPHORE_FIELDS}{limit_text(rule.limit, is_kept)}{_MEMBERS_FIELD}"
    )


def limit_text(limit: int, is_kept: bool) -> str:
    """Return the part of a header that `resize` replaces: the limit, and whether it is persistent."""
    return f'"permits":{limit},"kept":{"true" if is_kept else "false"},'


def granted_participants(members: Iterable[Participant], limit: int | None) -> Iterator[Participant]:
    """
    Yield the members that may hold the lock. `limit` is None for a read/write lock.

    A member of a semaphore must fit into the limit with all members ahead. Any other member must have no
    blocker ahead. Members count whether they hold or wait, so nobody is overtaken. They count until they are
    removed, even if they have expired. `zookeeper.rules.queue` decides in the same way.
    """
    permits_so_far = 0
    markers_ahead = set[str]()
    for member in members:
        rule = rule_of(member.demand)
        permits_so_far += rule.weight
        is_granted = permits_so_far <= limit if limit else markers_ahead.isdisjoint(rule.blockers)
        if not is_granted:
            return
        yield member
        markers_ahead.add(rule.marker)


def is_uncontended(members: Sequence[Participant], limit: int | None) -> bool:
    """
    Return whether all members are readers, or would fit into the limit if each were as heavy as the heaviest.

    Then all may hold the lock. Each of many holders gets the whole list with each reply, and this test is several times
    faster than `granted_participants`.
    """
    demands = {member.demand for member in members}
    if not limit:
        return demands <= {"r"}
    return all(rule_of(demand).weight * len(members) <= limit for demand in demands)


class Participants:
    """
    What one request has found at a path: a participant list, another kind of lock, or nothing.

    Attributes:
        snapshot: the store's reply. Its `owner` is `SHARED_OWNER` for a participant list, and empty for a free path.
        is_readable: whether the path has a participant list in a format that this release can read.
        limit: the semaphore's limit; None if this is no semaphore.
        has_persistent_limit: whether `resize` has set the limit, which then outlasts the last member.
        members: the holders and waiters, oldest first.
    """

    is_readable = False
    has_persistent_limit = False
    limit: int | None = None

    def __init__(self, path: str, snapshot: ParticipantsSnapshot) -> None:
        self.path = path
        self.snapshot = snapshot
        self.members: list[Participant] = []
        if snapshot.owner == SHARED_OWNER:
            header, _, entries = snapshot.text.removesuffix(PARTICIPANTS_END).rpartition(_MEMBERS_FIELD)
            try:
                limit, is_kept = _parse_header(header)
                # Each entry ends in ";", so the last part is empty.
                self.members = [*map(_parse_entry, entries.split(";")[:-1])]
            except ValueError, KeyError:
                return
            self.is_readable = True
            self.limit = limit
            self.has_persistent_limit = is_kept

    def find(self, owner: str) -> Participant | None:
        for member in self.members:
            if member.owner == owner:
                return member
        return None

    def remaining_s(self, member: Participant) -> float:
        """Return the seconds until a member expires; 0 or less if it has expired."""
        return (int(member.expires_at_us) - self.snapshot.now_us) / 1e6

    @property
    def is_unused(self) -> bool:
        """Whether this is a list without members or a persistent limit, which should be deleted."""
        return self.is_readable and not self.members and not self.has_persistent_limit

    def may_hold(self, member: Participant, ignored_owner: str = "") -> bool:
        """
        Return whether a member of the list may hold the lock.

        `ignored_owner` is the id of a member to ignore: in an upgrade, the caller's own reader.
        """
        if is_uncontended(self.members, self.limit):
            return True
        others = (
            (other for other in self.members if other.owner != ignored_owner)
            if ignored_owner
            else self.members
        )
        return member in granted_participants(others, self.limit)

    def would_grant(self, demand: str, ignored_owner: str = "") -> bool:
        """Return whether a new member would be granted at once, ignoring the member `ignored_owner`."""
        newcomer = Participant("", demand, JOINED, 0, 0, 0)  # only its demand matters
        others = [member for member in self.members if member.owner != ignored_owner]
        return newcomer in granted_participants([*others, newcomer], self.limit)

    def holders(self) -> set[str]:
        """
        Return the ids of the members that hold the lock or may hold it.

        The order alone does not show them all, since a holder keeps its permits if `resize` lowers the limit. The
        states alone do not either, since a holder may still be `JOINED`.
        """
        marked_holders = {member.owner for member in self.members if member.state != JOINED}
        return marked_holders | {member.owner for member in granted_participants(self.members, self.limit)}

    def free_permits(self, limit: int) -> int:
        """Return how many of `limit` permits are free, counting those of expired members as free."""
        holders = self.holders()
        live_holders = (
            member for member in self.members if member.owner in holders and self.remaining_s(member) > 0
        )
        return max(0, limit - sum(int(member.demand) for member in live_holders))

    def expired_members(self, except_owner: str = "") -> list[Participant]:
        """
        Return the expired members that should be removed, except the member with the id `except_owner`.

        An expired member behind a waiter that stays is returned only after `_EXPIRED_WAITER_GRACE_US`.
        """
        now_us = self.snapshot.now_us
        if not self.members or min(map(attrgetter("expires_at_us"), self.members)) > now_us:
            return []
        holders = self.holders()
        expired = []
        cutoff_us = now_us
        for member in self.members:
            if int(member.expires_at_us) <= cutoff_us and member.owner != except_owner:
                expired.append(member)
            # This waiter stays. The members behind it are therefore removed only after their grace period.
            elif member.owner not in holders:
                cutoff_us = now_us - _EXPIRED_WAITER_GRACE_US
        return expired

    def conflict_error(self, rule: Rule) -> ZkCoordError | None:
        """Return an error if the path has another kind of lock than `rule` needs, or an unknown format."""
        # Unlike a member's `owner`, this says what is at the path: a participant list, a reservation (a lock that names
        # hold instead of processes), the holder of a plain lock, whose data is then `text`, or nothing ("").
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
        # The path has a semaphore and the rule is that of a read/write lock, or the reverse.
        if owner and bool(self.limit) != bool(rule.weight):
            return wrong_kind_error(self.path, SEMAPHORE if self.limit else READ_WRITE)
        return None

    def refusal_error(self, rule: Rule) -> ZkCoordError | None:
        """
        Return the error if a member with this rule can never be granted here; else None.

        The reason is another kind of lock, or a limit that is unknown, smaller than the weight, or not the rule's.
        """
        if (error := self.conflict_error(rule)) or not rule.weight:
            return error
        limit = self.limit or rule.limit
        is_usable = limit is not None and rule.weight <= limit and rule.limit in (None, limit)
        return None if is_usable else bad_limit_error(self.path, rule, limit)


def capacity_condition_for(rule: Rule, seen: Participants | None, *, is_upgrade: bool) -> CapacityCondition:
    """
    Return the condition that a list must meet for a new member to be granted at once.

    A non-blocking acquire joins under this condition, so that it leaves no entry in the list of a busy lock. The store
    checks it without parsing the list: it adds up a cost for each occurrence of certain strings, and compares the sum
    with a maximum. ";" occurs once in each entry, and " w " in that of a writer. So a writer accepts no entry, except
    its own reader in an upgrade, and a reader accepts no writer.

    For a semaphore, the costs add up to the permits of all members: each entry costs the whole limit, and an entry with
    a known weight gets the difference back. A member of another weight than those in `rule` and `seen` costs the whole
    limit, so the store refuses the join, as it does if the limit is unknown. Its reply shows what was missing, and is
    `seen` in the next try.

    `seen` is the list from the last reply, in which the member would have been granted; None before the first reply.
    """
    if not rule.weight:
        # The arguments are the cost of each string, and the largest sum that is allowed.
        condition = CapacityCondition({";" if demand_of(rule) == "w" else " w ": 1}, int(is_upgrade))
    else:
        limit = rule.limit or (seen and seen.limit) or 0
        weights = {rule.weight, *(int(member.demand) for member in (seen.members if seen else ()))}
        costs = {
            f" {weight} {state}": weight - limit
            for weight in sorted(weights)[:_MAX_WEIGHTS]
            for state in (JOINED, HOLDS, BROKEN)
        }
        condition = CapacityCondition({";": limit, **costs}, limit - rule.weight)
    # The condition is too strict if there are more weights than it covers, or if SQL has added the lock's path
    # to the header, and that path contains ";". If even `seen` fails the condition, join without one.
    return (
        ANY_CAPACITY
        if seen and seen.is_readable and not condition.is_met_by(seen.snapshot.text)
        else condition
    )


@lru_cache(maxsize=256)
def _parse_header(header: str) -> tuple[int | None, bool]:
    """
    Return a header's limit, or None for a read/write lock, and whether that limit is persistent.

    Raises `ValueError` or `KeyError` if the format is unknown.
    """
    if _READ_WRITE_FIELDS in header:
        return None, False
    if _SEMAPHORE_FIELDS not in header:
        raise ValueError(header)
    # Complete the header to an empty list, which is valid JSON.
    fields = json.loads(header + _MEMBERS_FIELD + PARTICIPANTS_END)
    return int(fields["permits"]), bool(fields["kept"])


@lru_cache(maxsize=2048)  # most entries are the same from one reply to the next
def _parse_entry(text: str) -> Participant:
    """Parse an entry without its ";". Raises `ValueError` if the format is unknown."""
    owner, demand, state, serial, token, expires_at_us = text.split(" ")
    rule_of(demand)  # raises for an unknown demand
    return Participant(owner, demand, state, int(serial), int(token), int(expires_at_us))
