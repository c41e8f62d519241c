"""The record of a double barrier, and the rules by which it changes. No I/O."""

from collections.abc import Collection, Set
from dataclasses import dataclass, replace
from random import Random
from typing import Any, NamedTuple

#: Limits of what one znode has to hold: members of a round, and earlier rounds that late members may ask for.
MAX_MEMBERS = 500
REMEMBERED = 8


class FinishedRound(NamedTuple):
    """An earlier round. `missing` are the members that broke it; empty if all have left."""

    round: int
    missing: tuple[str, ...]
    members: tuple[str, ...] = ()


@dataclass(frozen=True)
class BarrierState:
    """The data of a double barrier's znode. Each write checks the version, so all members read the same outcome."""

    count: int  # members of a round
    round: int = 1  # number of the current round
    inside: bool = False  # whether all members have entered
    members: tuple[str, ...] = ()  # have come to enter
    left: tuple[str, ...] = ()  # want to leave
    past: tuple[FinishedRound, ...] = ()  # earlier rounds, the newest first

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> BarrierState:
        """Return the state in a record's fields."""
        past = tuple(
            FinishedRound(number, tuple(missing), tuple(all)) for number, missing, all in fields["past"]
        )
        members = tuple(fields["members"])
        left = tuple(fields["left"])
        return cls(fields["count"], fields["round"], fields["inside"], members, left, past)

    def round_of(self, me: str) -> int:
        """Return the number of the round if this member has entered it, else 0."""
        return self.round if self.inside and me in self.members else 0

    def outcome(self, number: int, me: str) -> FinishedRound | None:
        """Return how this member's round ended, None if it has not. A round that is no longer listed is broken."""
        if self.round_of(me) == number:
            return None
        return next((past for past in self.past if past.round == number), FinishedRound(number, ("?",)))

    def broken_round_of(self, me: str) -> FinishedRound | None:
        """Return the broken round that this member was in, None if there is none."""
        return next((past for past in self.past if me in past.members), None)

    def after_round_end(self, missing: tuple[str, ...]) -> BarrierState:
        """End the round, and start the next one."""
        past = (FinishedRound(self.round, missing, self.members if missing else ()), *self.past)[:REMEMBERED]
        return BarrierState(self.count, self.round + 1, past=past)

    def after_enter(self, me: str, alive: Set[str]) -> BarrierState | None:
        """Add this member, and drop dead ones; None = wait. If all have come, all are inside."""
        if self.inside and not alive & {*self.members}:  # all have died, so none would end this round
            return self.after_round_end(tuple(member for member in self.members if member not in self.left))
        members = tuple(member for member in self.members if member in alive or member == me)
        members += (me,) * (me not in members)
        if self.inside or members == self.members:
            return None
        return replace(self, members=members, inside=len(members) == self.count)

    def after_withdraw(self, me: str) -> BarrierState | None:
        """Remove this member; None if it is not listed, or all have entered."""
        members = tuple(member for member in self.members if member != me)
        return None if self.inside or members == self.members else replace(self, members=members)

    def after_leave(self, me: str, alive: Collection[str]) -> BarrierState | None:
        """Let this member leave; None = wait. The last one ends the round; a member that died inside breaks it."""
        left = self.left if me in self.left else (*self.left, me)
        dead = tuple(member for member in self.members if member not in alive and member not in left)
        if dead or len(left) == len(self.members):
            return self.after_round_end(dead)
        return None if me in self.left else replace(self, left=left)

    def after_break(self, me: str) -> BarrierState:
        """Break the round: this member has waited too long for those that have not left."""
        left = {*self.left, me}
        return self.after_round_end(tuple(member for member in self.members if member not in left) or (me,))

    # With tickets, the record changes only when a round begins or ends. `tickets` are the ids of their owners.

    def after_enter_by_node(self, me: str, alive: Set[str], tickets: Set[str]) -> BarrierState | None:
        """As `after_enter`, but None unless a round begins or ends. Members in the record come first, then this one."""
        if self.inside:
            return self.after_enter(me, alive)
        members = (*(member for member in self.members if member in alive), me)
        others = (tickets & alive) - {*members}
        needed = self.count - len(members)
        if len(others) < needed:
            return None
        # Each round draws anew, so that the same surplus members are not always left out.
        drawn = Random(self.round).sample(sorted(others), needed)
        return replace(self, members=(*members, *drawn), inside=True)

    def after_leave_by_node(self, me: str, alive: Set[str], tickets: Set[str]) -> BarrierState | None:
        """As `after_leave`, but None unless the round ends."""
        return self.with_leavers(tickets | {me}).after_leave(me, alive)

    def after_break_by_node(self, me: str, tickets: Set[str]) -> BarrierState:
        """As `after_break`. But if all have asked to leave, only the write was missing, and the round succeeds."""
        state = self.with_leavers(tickets)
        return state.after_round_end(()) if len(state.left) == len(state.members) else state.after_break(me)

    def with_leavers(self, tickets: Set[str]) -> BarrierState:
        """Add the members with a ticket to leave to `left`."""
        left = tickets | {*self.left}
        return replace(self, left=tuple(member for member in self.members if member in left))

    def leaver_before(self, me: str, alive: Set[str], tickets: Set[str]) -> str | None:
        """Return the living leaver with the next lower id; None for the first one, which watches all members."""
        return max((member for member in alive & tickets & {*self.members} if member < me), default=None)
