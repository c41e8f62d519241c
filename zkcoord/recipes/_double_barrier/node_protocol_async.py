"""
The protocol for large double barriers: each member creates a child znode, and the last one writes the record for
all.

A *member* is one participant, and has the ephemeral child ``m-ID`` while it is alive. In a *round*, a fixed number
of members enter together, and later leave together. A round is *broken* if a member dies in it, or times out while
leaving. The *record* is the data of the barrier's znode, and says which round has begun with whom, and how earlier
ones ended. A *ticket* is a child by which a member announces that it wants to enter or to leave.

The ticket to enter, ``e-ID``, is ephemeral. The write that begins a round deletes its members' tickets, so it fails
if one of them has withdrawn. The ticket to leave, ``l-ID``, is persistent: it still counts if its member dies.

A member without the permission DELETE creates no ticket, and writes itself into the record instead. A ticket can be
left behind: if a member dies in ``leave``, or is interrupted there and cannot clean up, its ticket can stay until a
later round with tickets begins or ends.

A member for which the round has no room keeps its ticket for a later round, so that faster ones cannot starve it.
If it dies, a round can begin with it until its session expires, and then fails.

Only one leaver watches all the others. If it hangs or is disconnected, they notice a death when its session
expires, or after 30 s at most.
"""

from collections.abc import Collection, Set
from contextlib import closing
from typing import NamedTuple

from kazoo.client import TransactionRequest
from kazoo.exceptions import NoAuthError

from zkcoord import ConfigError, znodes
from zkcoord._stores.zookeeper.znodes.clean_up import discard
from zkcoord._stores.zookeeper.znodes.watches_async import AsyncWatches
from zkcoord.recipes._double_barrier.abandoned import remove_leave_node_later
from zkcoord.recipes._double_barrier.member_async import (
    ALIVE_PREFIX,
    GIVE_UP_TIMEOUT_S,
    AsyncBarrierMember,
    ids_in,
    ignoring_lost_reply,
)
from zkcoord.recipes._double_barrier.record_protocol_async import AsyncRecordProtocolMember
from zkcoord.recipes._double_barrier.rounds import BarrierState, FinishedRound
from zkcoord.znodes import Deadline, Znode

#: The name of a ticket to enter is this prefix and the member's id.
ENTER_PREFIX = "e-"
#: The same for a ticket to leave.
LEAVE_PREFIX = "l-"

#: Seconds after which a waiter reads again without an event: the member that should write the record may hang.
RECHECK_S = 30.0


class BarrierChildren(NamedTuple):
    """The ids of the members that are alive, that have a ticket to enter, and that have one to leave."""

    alive: Set[str]
    entering: Set[str]
    leaving: Set[str]

    @classmethod
    def of(cls, names: list[str]) -> BarrierChildren:
        """Sort the names of the barrier's children by their prefixes."""
        return cls(ids_in(names, ALIVE_PREFIX), ids_in(names, ENTER_PREFIX), ids_in(names, LEAVE_PREFIX))


class AsyncFallbackMember(AsyncRecordProtocolMember):
    """A member that may not delete tickets. It writes itself into the record, and counts the tickets of the others."""

    async def _state_after_leave(
        self, state: BarrierState, children: Collection[str], deadline: Deadline
    ) -> BarrierState | None:
        """
        Return the state to write for this member's wish to leave; None if it must wait.

        `children` are the names of the barrier's children. The base class knows only the leavers in the record, so
        this adds those with a ticket. If a member of the round has died, the children are listed again: the znodes
        are not read at one instant, so `children` may lack the ticket that it had created, and the round would
        count as broken.
        """
        names = children
        if {*state.members} - ids_in(children, ALIVE_PREFIX):
            names = await znodes.children_async(self._path, client=self._client, timeout=deadline) or ()
        return await super()._state_after_leave(
            state.with_leavers(ids_in(names, LEAVE_PREFIX)), children, deadline
        )

    async def _state_after_break(self, state: BarrierState) -> BarrierState:
        """Return the state that ends the round after this member's timeout. Members with a ticket count as leavers."""
        names = await znodes.children_async(self._path, client=self._client, timeout=GIVE_UP_TIMEOUT_S)
        return state.after_break_by_node(self._member_id, ids_in(names or (), LEAVE_PREFIX))


class AsyncNodeProtocolMember(AsyncBarrierMember):
    """A member that creates tickets. It changes the record only to begin or end a round."""

    async def enter(self, deadline: Deadline) -> int:
        """
        Wait until a round begins with this member, and return its number. At the deadline, withdraw and return 0.

        If an ACL forbids tickets, the member writes itself into the record instead.
        """
        try:
            # The base class retries `_wait_to_enter` until the deadline, and then calls `_withdraw`.
            return await super().enter(deadline)
        except ConfigError as error:
            if not _is_forbidden(error):
                raise
        fallback = self._as_fallback_member()
        number = await fallback.enter(deadline)
        # After a timeout, `has_joined` lets the error say whether this member could not join, or others did not
        # come.
        self.has_joined |= fallback.has_joined
        return number or await self._withdraw()  # it has a ticket if the ACL was changed while it waited

    async def leave(self, number: int, deadline: Deadline) -> FinishedRound:
        """
        Wait until round `number` has ended, and return its outcome. At the deadline, break the round.

        If an ACL forbids tickets, the member writes itself into the record instead. After an error or an
        interruption, its ticket is removed in the background.
        """
        try:
            try:
                # The base class retries `_wait_to_leave` until the deadline, and then calls `_break_round`.
                return await super().leave(number, deadline)
            except ConfigError as error:
                if not _is_forbidden(error):
                    raise
            return await self._as_fallback_member().leave(number, deadline)
        except BaseException:
            remove_leave_node_later(self._record, LEAVE_PREFIX, self._member_id, self._client)
            raise

    async def remove(self) -> None:
        """
        Delete this member's ticket to leave and its ephemeral znode, after it has withdrawn or its round has ended.
        """
        # The ticket is still there if the member that ended the round did not see it.
        ticket = self._child_path(LEAVE_PREFIX)
        try:
            await znodes.delete_async(ticket, client=self._client, timeout=GIVE_UP_TIMEOUT_S)
        except BaseException:
            # `discard` deletes a znode in the background, and retries until it is gone.
            discard(ticket, self._client)
            raise
        await super().remove()

    def give_up(self) -> None:
        """Delete this member's ephemeral znode and its ticket to enter, in the background."""
        super().give_up()
        discard(self._child_path(ENTER_PREFIX), self._client)

    async def _wait_to_enter(self, failed_ids: Set[str], deadline: Deadline) -> int | None:
        """
        Create a ticket to enter and wait, or begin the round if enough members have come.

        Return the number of this member's round; None at the deadline. The members in `failed_ids` count as dead:
        they are failed attempts of this process, whose znodes are still being deleted.

        Each pass reads and watches the record and this member's ``m-ID``, which is `_node`. If that znode is
        missing or of an earlier session, `_ensure_member_node` creates it, and a missing record too, and the pass
        starts again. If a round has begun with this member, `_round_in` returns its number, or raises if it is
        broken already. Otherwise the pass lists the children, and does the first of these that applies:

        1. Write a new state for all. It begins a round if enough living members have come. Or it ends the running
           round if all its members have died, since none of them can; their tickets to leave then still count.
        2. Create this member's ticket, if it has none.
        3. While a round runs without this member, watch one living member of it, so as to notice when case 1
           applies.
        4. Wait for others to come, and watch the own ticket too. An earlier session of this client may have created
           it. It then vanishes when that session expires, and has to be created again.
        """
        with closing(AsyncWatches(self._client, deadline)) as watches:
            while not deadline.is_over:
                barrier_node, member_node = await watches.get(self._path, self._node)
                state = self._decode(barrier_node)
                if (
                    not await self._ensure_member_node(barrier_node, member_node, deadline)
                    or barrier_node is None
                ):
                    continue
                if number := self._round_in(state):
                    return number
                children = await self._list_children(deadline)
                # If a watch has fired, read again; `wait(0)` only checks. That saves most members a large write that
                # would fail.
                if await watches.wait(0):
                    continue
                state = state.with_leavers(children.leaving)
                alive = children.alive - failed_ids
                if new_state := state.after_enter_by_node(self._member_id, alive, children.entering):
                    await self._write_for_all(barrier_node, new_state, children, deadline)
                elif self._member_id not in children.entering:
                    await self._create_ticket(ENTER_PREFIX, barrier_node, deadline)
                elif state.inside:
                    await self._wait_for(
                        self._child_path(ALIVE_PREFIX, max(alive & {*state.members})), watches
                    )
                else:
                    self.has_joined = True
                    await self._wait_for(self._child_path(ENTER_PREFIX), watches)
        return None

    async def _withdraw(self) -> int:
        """Delete the ticket to enter, and return 0. If a round has begun with this member, return its number."""
        ticket = self._child_path(ENTER_PREFIX)
        while True:
            # In this order: once the ticket is gone, the record shows whether a round has used it.
            ticket_node, barrier_node = await znodes.get_many_async(
                [ticket, self._path], client=self._client, timeout=GIVE_UP_TIMEOUT_S
            )
            if ticket_node is None:
                # `round_of` returns 0 if no round has begun with this member.
                return self._decode(barrier_node).round_of(self._member_id)
            # If the delete gets no reply, the next read shows whether it was applied.
            with ignoring_lost_reply():
                await znodes.delete_async(ticket, client=self._client, timeout=GIVE_UP_TIMEOUT_S)

    async def _wait_to_leave(self, number: int, deadline: Deadline) -> FinishedRound | None:
        """
        Create a ticket to leave and wait, or end the round if all have a ticket or a member has died.

        Return the outcome of round `number`; None at the deadline.

        Each pass reads and watches the record, and returns the outcome if the round has ended. Otherwise it lists
        the children, and does the first of these that applies:

        1. Write the state that ends the round, if all others want to leave, or one has died without asking to.
        2. Create this member's ticket, if it has none.
        3. Watch the living leaver with the next lower id, so as to take over if that one dies.
        4. Without such a neighbour, this is the first leaver, which watches all children to notice deaths. It waits
           only if they have not changed since the list, because the watch would not report that change.
        """
        with closing(AsyncWatches(self._client, deadline)) as watches:
            while not deadline.is_over:
                (barrier_node,) = await watches.get(self._path)
                state = self._decode(barrier_node)
                if outcome := state.outcome(number, self._member_id):
                    return outcome
                assert barrier_node, "without a record, every round has ended"
                children = await self._list_children(deadline)
                if await watches.wait(0):  # a watch has fired, so the state is outdated
                    continue
                if new_state := state.after_leave_by_node(self._member_id, children.alive, children.leaving):
                    await self._write_for_all(barrier_node, new_state, children, deadline)
                elif self._member_id not in children.leaving:
                    await self._create_ticket(LEAVE_PREFIX, barrier_node, deadline)
                elif previous_leaver := state.leaver_before(
                    self._member_id, children.alive, children.leaving
                ):
                    await self._wait_for(self._child_path(ALIVE_PREFIX, previous_leaver), watches)
                elif children == BarrierChildren.of(await watches.children(self._path)):
                    await watches.wait(RECHECK_S)
        return None

    async def _break_round(self, number: int) -> FinishedRound:
        """
        End round `number` now, unless it has ended, and return its outcome. It is broken unless all want to leave.
        """
        while True:
            barrier_node = await znodes.get_async(self._path, client=self._client, timeout=GIVE_UP_TIMEOUT_S)
            state = self._decode(barrier_node)
            if outcome := state.outcome(number, self._member_id):
                return outcome
            assert barrier_node, "without a record, every round has ended"
            children = await self._list_children(Deadline(GIVE_UP_TIMEOUT_S))
            new_state = state.after_break_by_node(self._member_id, children.leaving)
            # Hundreds may time out together, so keep the write small: it deletes only the tickets of dead members.
            # The living delete their own.
            children = children._replace(leaving=children.leaving - children.alive)
            # If the write gets no reply, the next read shows whether it was applied.
            with ignoring_lost_reply():
                await self._write_for_all(barrier_node, new_state, children, Deadline(GIVE_UP_TIMEOUT_S))

    def _as_fallback_member(self) -> AsyncFallbackMember:
        """Return this member as one that writes itself into the record."""
        return AsyncFallbackMember(self._record, self._count, self._node, self._client)

    def _child_path(self, prefix: str, member: str = "") -> str:
        """Return the path of a member's child with this prefix; by default, that of this member."""
        return f"{self._path}/{prefix}{member or self._member_id}"

    async def _list_children(self, deadline: Deadline) -> BarrierChildren:
        return BarrierChildren.of(
            await znodes.children_async(self._path, client=self._client, timeout=deadline) or []
        )

    async def _wait_for(self, child: str, watches: AsyncWatches) -> None:
        """
        Wait until the znode at the path `child` changes or is gone, another watch fires, or it is time to recheck.
        """
        if await watches.get(child) != [None]:
            await watches.wait(RECHECK_S)

    async def _create_ticket(self, prefix: str, barrier_node: Znode, deadline: Deadline) -> None:
        """Create this member's ticket with `prefix`, unless the record has changed since `barrier_node` was read."""

        def create(writes: TransactionRequest) -> None:
            # If the record has changed, the ticket may be missing because it was just used.
            writes.check(self._path, barrier_node.stat.version)
            ticket = self._child_path(prefix)
            # Create the ticket, delete it, and create it again. Without the permission DELETE, the whole
            # transaction fails, so no ticket is made that could not be withdrawn.
            writes.create(ticket)
            writes.delete(ticket)
            writes.create(ticket, ephemeral=prefix == ENTER_PREFIX)

        # A conflict, such as a changed version, raises nothing. The caller reads again in any case.
        await znodes.transaction_async(create, client=self._client, timeout=deadline)

    async def _write_for_all(
        self, barrier_node: Znode, new_state: BarrierState, children: BarrierChildren, deadline: Deadline
    ) -> None:
        """
        Write the state that begins or ends a round, and delete the used tickets, in one transaction.

        Do nothing if the record has changed since `barrier_node` was read, or one of those tickets is gone.
        """

        def write(writes: TransactionRequest) -> None:
            writes.set_data(self._path, self._record.encode(**vars(new_state)), barrier_node.stat.version)
            for member in children.entering & {*new_state.members}:
                writes.delete(self._child_path(ENTER_PREFIX, member))
            for member in children.leaving:  # also those that dead members of earlier rounds have left behind
                writes.delete(self._child_path(LEAVE_PREFIX, member))

        await znodes.transaction_async(write, client=self._client, timeout=deadline)


def _is_forbidden(error: ConfigError) -> bool:
    """Return whether an ACL has refused the request."""
    return isinstance(error.__cause__, NoAuthError)
