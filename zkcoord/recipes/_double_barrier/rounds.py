"""
The state of a double barrier, and the rules by which it changes. No I/O.

In a *round*, a fixed number of *members* enter together, and later leave together. A round is *broken* if a member dies
in it, or times out while leaving. The state is stored as the *record*, the data of the barrier's znode.

In a small barrier, each member writes its wish to enter or leave into the record. In a large one, it creates a child
znode for each wish instead, a *ticket*, and the record changes only when a round begins or ends. The methods
``…_by_node`` are for that case.

Members are named by their ids. `me` is the calling member, and `alive` has the members whose ephemeral znodes exist.
`tickets` has those with a ticket to enter in `after_enter_by_node`, and elsewhere those with a ticket to leave.

A member reads the record, calls a method ``after_…``, and writes the state that it returns. While it waits to enter or
leave, it repeats that after each change.
"""

from collections.abc import Collection, Set
from dataclasses import dataclass, replace
from random import Random
from typing import Any, NamedTuple

#: The most members of a round. One znode has to hold their ids.
MAX_MEMBERS = 500
#: How many finished rounds the record keeps, for members that read their outcome late.
MAX_PAST_ROUNDS = 8


class FinishedRound(NamedTuple):
    """
    The outcome of a round.

    Attributes:
        missing: the members that broke the round; empty if all have left.
        members: all members of a broken round; empty if it was not broken.
    """

    round: int
    missing: tuple[str, ...]
    members: tuple[str, ...] = ()


@dataclass(frozen=True)
class BarrierState:
    """The data of a double barrier's znode. Each write checks the version, so all members read the same outcome."""

    count: int  # the number of members in a round
    round: int = 1  # number of the current round
    inside: bool = False  # whether all members have entered
    members: tuple[str, ...] = ()  # the members that wait to enter, or have entered
    left: tuple[str, ...] = ()  # the members that want to leave
    past: tuple[FinishedRound, ...] = ()  # earlier rounds, the newest first

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> BarrierState:
        """Return the state in a record's fields."""
        past = tuple(
            FinishedRound(number, tuple(missing), tuple(round_members))
            for number, missing, round_members in fields["past"]
        )
        members = tuple(fields["members"])
        left = tuple(fields["left"])
        return cls(fields["count"], fields["round"], fields["inside"], members, left, past)

    def round_of(self, me: str) -> int:
        """Return the number of the round if this member has entered it, else 0."""
        return self.round if self.inside and me in self.members else 0

    def outcome(self, number: int, me: str) -> FinishedRound | None:
        """
        Return the outcome of round `number`; None if this member is still in it.

        A round that the record no longer lists counts as broken, by the unknown member "?".
        """
        if self.round_of(me) == number:
            return None
        return next((past for past in self.past if past.round == number), FinishedRound(number, ("?",)))

    def broken_round_of(self, me: str) -> FinishedRound | None:
        """
        Return the broken round that this member was in; None if there is none.

        A member that waits to enter needs this, since its round may begin and break between two of its reads.
        """
        return next((past for past in self.past if me in past.members), None)

    def after_round_end(self, missing: tuple[str, ...]) -> BarrierState:
        """Return the state after this round, with nobody in the next. This one is broken if any are `missing`."""
        past = (FinishedRound(self.round, missing, self.members if missing else ()), *self.past)[
            :MAX_PAST_ROUNDS
        ]
        return BarrierState(self.count, self.round + 1, past=past)

    def after_enter(self, me: str, alive: Set[str]) -> BarrierState | None:
        """
        Return the state with this member added and dead ones dropped; None if it only has to wait.

        The round begins if that makes it full. While a round runs, nobody is added, but the round is ended if all its
        members have died.
        """
        # All members of the running round have died, so none of them would end it.
        if self.inside and not alive & {*self.members}:
            return self.after_round_end(tuple(member for member in self.members if member not in self.left))
        members = tuple(member for member in self.members if member in alive or member == me)
        if me not in members:
            members += (me,)
        if self.inside or members == self.members:
            return None
        return replace(self, members=members, inside=len(members) == self.count)

    def after_withdraw(self, me: str) -> BarrierState | None:
        """Return the state without this member; None if it is not listed, or the round has begun."""
        members = tuple(member for member in self.members if member != me)
        return None if self.inside or members == self.members else replace(self, members=members)

    def after_leave(self, me: str, alive: Collection[str]) -> BarrierState | None:
        """
        Return the state in which this member wants to leave; None if that is recorded, and it only has to wait.

        The last leaver ends the round. If a member has died without asking to leave, the round ends as broken.
        """
        left = self.left if me in self.left else (*self.left, me)
        dead = tuple(member for member in self.members if member not in alive and member not in left)
        if dead or len(left) == len(self.members):
            return self.after_round_end(dead)
        return None if me in self.left else replace(self, left=left)

    def after_break(self, me: str) -> BarrierState:
        """Return the state that breaks the round, because this member has waited too long for the others to leave."""
        left = {*self.left, me}
        # An empty `missing` would mean success. So if all others have asked to leave, this member is named.
        return self.after_round_end(tuple(member for member in self.members if member not in left) or (me,))

    # --- with tickets

    def after_enter_by_node(self, me: str, alive: Set[str], tickets: Set[str]) -> BarrierState | None:
        """
        Return the state that begins a round, if enough living members have come; None if this member must wait.

        Members in the record come first, then this one, and then those with a ticket to enter. While a round runs,
        return the state that ends it if all its members have died, and otherwise None.
        """
        if self.inside:
            return self.after_enter(me, alive)
        members = (*(member for member in self.members if member in alive), me)
        others = (tickets & alive) - {*members}
        needed = self.count - len(members)
        if len(others) < needed:
            return None
        # Each round draws anew, so that the same surplus members are not always left out. The seed is the round's
        # number.
        drawn = Random(self.round).sample(sorted(others), needed)
        return replace(self, members=(*members, *drawn), inside=True)

    def after_leave_by_node(self, me: str, alive: Set[str], tickets: Set[str]) -> BarrierState | None:
        """Return the state that ends the round, if all want to leave or one has died inside; otherwise None."""
        # This member counts as a leaver already, so `after_leave` either ends the round or returns None.
        return self.with_leavers(tickets | {me}).after_leave(me, alive)

    def after_break_by_node(self, me: str, tickets: Set[str]) -> BarrierState:
        """
        Return the state that breaks the round, because this member has waited too long for the others to leave.

        But if all have asked to leave, only the last write was missing, and the round succeeds.
        """
        state = self.with_leavers(tickets)
        return state.after_round_end(()) if len(state.left) == len(state.members) else state.after_break(me)

    def with_leavers(self, tickets: Set[str]) -> BarrierState:
        """Return the state in which `left` also has the round's members with a ticket to leave."""
        left = tickets | {*self.left}
        return replace(self, left=tuple(member for member in self.members if member in left))

    def leaver_before(self, me: str, alive: Set[str], tickets: Set[str]) -> str | None:
        """
        Return the living leaver with the next lower id, which this member watches so as to take over if that one dies.

        Return None if this member is the first leaver, which watches all members to notice their deaths.
        """
        return max((member for member in alive & tickets & {*self.members} if member < me), default=None)
