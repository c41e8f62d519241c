"""
The protocol for small double barriers: each member writes itself into the record, and watches it and all children.

A *member* is one participant, and has an ephemeral child of the barrier's znode while it is alive. In a *round*, a
fixed number of members enter together, and later leave together. A round is *broken* if a member dies in it, or
times out while leaving. The *record* is the data of the barrier's znode: a `BarrierState`, whose methods return the
next state to write. A write does nothing if the record has changed since it was read.

Every waiter notices a death at once. But each arrival wakes all, so the requests grow with the square of the members.
"""

from collections.abc import Collection, Set
from contextlib import closing

from zkcoord import znodes
from zkcoord.recipes._double_barrier.member_async import (
    ALIVE_PREFIX,
    GIVE_UP_TIMEOUT_S,
    AsyncBarrierMember,
    ids_in,
    ignoring_lost_reply,
)
from zkcoord.recipes._double_barrier.rounds import BarrierState, FinishedRound
from zkcoord.znodes import AsyncFollower, Deadline


class AsyncRecordProtocolMember(AsyncBarrierMember):
    """A member that writes itself into the record."""

    def _follow_tree(self, deadline: Deadline) -> closing[AsyncFollower]:
        """
        Return a context manager whose value yields the barrier's *tree* now and at each change, until the deadline.

        A tree has the barrier's znode under "", and each child under its name. A member that an ACL hides cannot be
        watched, so it counts as absent, and the round fails for all.
        """
        return closing(
            znodes.follow_async(
                self._path, "tree", client=self._client, timeout=deadline, skip_unreadable=True
            )
        )

    async def _wait_to_enter(self, failed_ids: Set[str], deadline: Deadline) -> int | None:
        """
        Add this member to the record, and wait until its round begins. Return the number; None at the deadline.

        The members in `failed_ids` count as dead.
        """
        with self._follow_tree(deadline) as trees:
            async for tree in trees:
                barrier_node = tree[""] if tree else None
                # A member's child is named `ALIVE_PREFIX` plus its id. `ids_in` returns the ids in such names.
                member_node = tree.get(ALIVE_PREFIX + self._member_id) if tree else None
                # A missing znode gives the initial state. A record with another number of members raises an error.
                state = self._decode(barrier_node)
                # If this member has no child in the current session, this creates one, and returns False. That
                # change brings the next tree.
                if not await self._ensure_member_node(barrier_node, member_node, deadline):
                    continue
                # `has_joined` tells the caller that this member has been counted for the next round.
                self.has_joined |= self._member_id in state.members
                # This is 0 until a round has begun with this member. It raises `BarrierBrokenError` if that round
                # is broken already.
                if number := self._round_in(state):
                    return number
                # The new state has this member and lacks dead ones, and begins the round if it is full. None means
                # that this member only has to wait.
                if new_state := state.after_enter(self._member_id, ids_in(tree, ALIVE_PREFIX) - failed_ids):
                    await self._write(barrier_node, new_state, deadline)
        return None

    async def _withdraw(self) -> int:
        """
        Remove this member from the record, and return 0. If a round has begun with it, return that round's number.
        """
        while True:
            barrier_node = await znodes.get_async(self._path, client=self._client, timeout=GIVE_UP_TIMEOUT_S)
            state = self._decode(barrier_node)
            # None means that this member is not listed, or that the round has begun.
            if (new_state := state.after_withdraw(self._member_id)) is None:
                return state.round_of(self._member_id)
            # If the write gets no reply, the next read shows whether it was applied.
            with ignoring_lost_reply():
                await self._write(barrier_node, new_state, Deadline(GIVE_UP_TIMEOUT_S))

    async def _wait_to_leave(self, number: int, deadline: Deadline) -> FinishedRound | None:
        """Record the wish to leave, and wait until round `number` ends. Return its outcome; None at the deadline."""
        with self._follow_tree(deadline) as trees:
            async for tree in trees:
                barrier_node = tree and tree[""]
                state = self._decode(barrier_node)
                # The outcome is None while this member is still in the round.
                if outcome := state.outcome(number, self._member_id):
                    return outcome
                if new_state := await self._state_after_leave(state, tree, deadline):
                    await self._write(barrier_node, new_state, deadline)
        return None

    async def _break_round(self, number: int) -> FinishedRound:
        """End round `number` now, unless it has ended, and return its outcome."""
        while True:
            barrier_node = await znodes.get_async(self._path, client=self._client, timeout=GIVE_UP_TIMEOUT_S)
            state = self._decode(barrier_node)
            if outcome := state.outcome(number, self._member_id):
                return outcome
            new_state = await self._state_after_break(state)
            with ignoring_lost_reply():
                await self._write(barrier_node, new_state, Deadline(GIVE_UP_TIMEOUT_S))

    async def _state_after_leave(
        self, state: BarrierState, children: Collection[str], deadline: Deadline
    ) -> BarrierState | None:
        """Return the state to write for this member's wish to leave; None if it only has to wait."""
        # A subclass overrides this method and the next. It lists the children again, and needs `deadline` for that.
        return state.after_leave(self._member_id, ids_in(children, ALIVE_PREFIX))

    async def _state_after_break(self, state: BarrierState) -> BarrierState:
        """Return the state that ends the round, after this member has waited too long to leave."""
        return state.after_break(self._member_id)
