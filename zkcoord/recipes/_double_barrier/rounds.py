"""The record of a double barrier, and the rules by which it changes. No I/O."""

from collections.abc import Collection, Set
from dataclasses import dataclass, replace
from random import Random
from typing import Any, NamedTuple

#: Limits of what one znode has to hold: members of a round, and earlier rounds that late members may ask for.
MOST_MEMBERS = 500
REMEMBERED = 8


class Past(NamedTuple):
    """An earlier round. `missing` are the members that broke it; empty if all have left."""

    round: int
    missing: tuple[str, ...]
    members: tuple[str, ...] = ()


@dataclass(frozen=True)
class State:
    """The data of a double barrier's znode. Each write checks the version, so all members read the same outcome."""

    count: int  # members of a round
    round: int = 1  # number of the current round
    inside: bool = False  # whether all members have entered
    members: tuple[str, ...] = ()  # have come to enter
    left: tuple[str, ...] = ()  # want to leave
    past: tuple[Past, ...] = ()  # earlier rounds, the newest first

    @classmethod
    def of(cls, fields: dict[str, Any]) -> State:
        """Return the state in a record's fields."""
        past = tuple(Past(number, tuple(missing), tuple(all)) for number, missing, all in fields["past"])
        members = tuple(fields["members"])
        left = tuple(fields["left"])
        return cls(fields["count"], fields["round"], fields["inside"], members, left, past)

    def round_of(self, me: str) -> int:
        """Return the number of the round if this member has entered it, else 0."""
        return self.round if self.inside and me in self.members else 0

    def outcome(self, number: int, me: str) -> Past | None:
        """Return how this member's round ended, None if it has not. A round that is no longer listed is broken."""
        if self.round_of(me) == number:
            return None
        return next((past for past in self.past if past.round == number), Past(number, ("?",)))

    def broken_with(self, me: str) -> Past | None:
        """Return the broken round that this member was in, None if there is none."""
        return next((past for past in self.past if me in past.members), None)

    def ended(self, missing: tuple[str, ...]) -> State:
        """End the round, and start the next one."""
        past = (Past(self.round, missing, self.members if missing else ()), *self.past)[:REMEMBERED]
        return State(self.count, self.round + 1, past=past)

    def entered(self, me: str, alive: Set[str]) -> State | None:
        """Add this member, and drop dead ones; None = wait. If all have come, all are inside."""
        if self.inside and not alive & {*self.members}:  # all have died, so none would end this round
            return self.ended(tuple(member for member in self.members if member not in self.left))
        members = tuple(member for member in self.members if member in alive or member == me)
        members += (me,) * (me not in members)
        if self.inside or members == self.members:
            return None
        return replace(self, members=members, inside=len(members) == self.count)

    def withdrawn(self, me: str) -> State | None:
        """Remove this member; None if it is not listed, or all have entered."""
        members = tuple(member for member in self.members if member != me)
        return None if self.inside or members == self.members else replace(self, members=members)

    def left_by(self, me: str, alive: Collection[str]) -> State | None:
        """Let this member leave; None = wait. The last one ends the round; a member that died inside breaks it."""
        left = self.left if me in self.left else (*self.left, me)
        dead = tuple(member for member in self.members if member not in alive and member not in left)
        if dead or len(left) == len(self.members):
            return self.ended(dead)
        return None if me in self.left else replace(self, left=left)

    def broken_by(self, me: str) -> State:
        """Break the round: this member has waited too long for those that have not left."""
        left = {*self.left, me}
        return self.ended(tuple(member for member in self.members if member not in left) or (me,))

    # With tickets, the record changes only when a round begins or ends. `tickets` are the ids of their owners.

    def entered_by_ticket(self, me: str, alive: Set[str], tickets: Set[str]) -> State | None:
        """As `entered`, but None unless a round begins or ends. Members in the record come first, then this one."""
        if self.inside:
            return self.entered(me, alive)
        members = (*(member for member in self.members if member in alive), me)
        others = (tickets & alive) - {*members}
        needed = self.count - len(members)
        if len(others) < needed:
            return None
        # Each round draws anew, so that the same surplus members are not always left out.
        drawn = Random(self.round).sample(sorted(others), needed)
        return replace(self, members=(*members, *drawn), inside=True)

    def left_by_ticket(self, me: str, alive: Set[str], tickets: Set[str]) -> State | None:
        """As `left_by`, but None unless the round ends."""
        return self.with_leavers(tickets | {me}).left_by(me, alive)

    def broken_by_ticket(self, me: str, tickets: Set[str]) -> State:
        """As `broken_by`. But if all have asked to leave, only the write was missing, and the round succeeds."""
        state = self.with_leavers(tickets)
        return state.ended(()) if len(state.left) == len(state.members) else state.broken_by(me)

    def with_leavers(self, tickets: Set[str]) -> State:
        """Add the members with a ticket to leave to `left`."""
        left = tickets | {*self.left}
        return replace(self, left=tuple(member for member in self.members if member in left))

    def leaver_before(self, me: str, alive: Set[str], tickets: Set[str]) -> str | None:
        """Return the living leaver with the next lower id; None for the first one, which watches all members."""
        return max((member for member in alive & tickets & {*self.members} if member < me), default=None)
