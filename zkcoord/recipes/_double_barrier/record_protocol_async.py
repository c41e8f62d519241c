"""
The roll call: each member of a double barrier writes itself into the record, and watches it and all children.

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

    def _trees(self, deadline: Deadline) -> closing[AsyncFollower]:
        """A member that an ACL hides cannot be watched, so it counts as absent, and the round fails for all."""
        return closing(
            znodes.follow_async(
                self._path, "tree", client=self._client, timeout=deadline, skip_unreadable=True
            )
        )

    async def _wait_to_enter(self, failed: Set[str], deadline: Deadline) -> int | None:
        with self._trees(deadline) as trees:
            async for tree in trees:
                found, own = (tree[""], tree.get(ALIVE_PREFIX + self._me)) if tree else (None, None)
                state = self._decode(found)
                if not await self._is_present(found, own, deadline):
                    continue
                self.has_joined |= self._me in state.members
                if number := self._round_in(state):
                    return number
                if new := state.after_enter(self._me, ids_in(tree, ALIVE_PREFIX) - failed):
                    await self._write(found, new, deadline)
        return None

    async def _withdraw(self) -> int:
        while True:
            found = await znodes.get_async(self._path, client=self._client, timeout=GIVE_UP_TIMEOUT_S)
            state = self._decode(found)
            if (new := state.after_withdraw(self._me)) is None:
                return state.round_of(self._me)
            with ignoring_lost_reply():
                await self._write(found, new, Deadline(GIVE_UP_TIMEOUT_S))

    async def _wait_to_leave(self, number: int, deadline: Deadline) -> FinishedRound | None:
        with self._trees(deadline) as trees:
            async for tree in trees:
                found = tree and tree[""]
                state = self._decode(found)
                if past := state.outcome(number, self._me):
                    return past
                if new := await self._state_after_leave(state, tree, deadline):
                    await self._write(found, new, deadline)
        return None

    async def _break(self, number: int) -> FinishedRound:
        while True:
            found = await znodes.get_async(self._path, client=self._client, timeout=GIVE_UP_TIMEOUT_S)
            state = self._decode(found)
            if past := state.outcome(number, self._me):
                return past
            new = await self._state_after_break(state)
            with ignoring_lost_reply():
                await self._write(found, new, Deadline(GIVE_UP_TIMEOUT_S))

    async def _state_after_leave(
        self, state: BarrierState, children: Collection[str], deadline: Deadline
    ) -> BarrierState | None:
        """Return the state after this member has asked to leave; None = wait."""
        return state.after_leave(self._me, ids_in(children, ALIVE_PREFIX))

    async def _state_after_break(self, state: BarrierState) -> BarrierState:
        """Return the state after this member has waited too long."""
        return state.after_break(self._me)
