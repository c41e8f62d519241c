"""
What a member of a double barrier does in either protocol: keep its znode, read and write the record, and retry.

A *member* is one participant, and has an ephemeral child of the barrier's znode while it is alive. In a *round*, a
fixed number of members enter together, and later leave together. Rounds are numbered from 1. A round is *broken* if
a member dies in it, or times out while leaving. The *record* is the data of the barrier's znode: a `BarrierState`.

A *protocol* is the way in which members announce that they want to enter or leave: in the record, or by further
znodes.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Iterator, Set
from contextlib import contextmanager
from functools import partial

from kazoo.client import TransactionRequest

from zkcoord import ConnectionLostError, Coordinator, LoginRefusedError, znodes
from zkcoord._stores.zookeeper.znodes.clean_up import discard, discarded
from zkcoord.recipes._double_barrier.rounds import BarrierState, FinishedRound
from zkcoord.recipes.errors import BarrierBrokenError, CountMismatchError
from zkcoord.znodes import Client, Deadline, Record, Znode

#: Seconds to wait for the reply to each request of a member that gives up or cleans up.
GIVE_UP_TIMEOUT_S = 1.0

#: The name of a member's ephemeral znode is this prefix and the member's id.
ALIVE_PREFIX = "m-"


class AsyncBarrierMember(ABC):
    """
    Sends the requests of one member. Each subclass is a protocol.

    Args:
        record: the path and the format of the barrier's record.
        count: the number of members in a round.
        node: the full path of this member's ephemeral znode.

    Attributes:
        has_joined: whether `enter` has seen this member counted for the next round.
    """

    def __init__(self, record: Record, count: int, node: str, client: Client) -> None:
        self._record = record
        self._count = count
        self._node = node
        self._client = client
        self._path = record.path
        # This member's id.
        self._member_id = node.removeprefix(f"{self._path}/{ALIVE_PREFIX}")
        self.has_joined = False

    async def enter(self, deadline: Deadline) -> int:
        """
        Wait until a round begins with this member, and return its number. At the deadline, withdraw and return 0.

        If a round begins with it before the withdrawal, that round's number is still returned.

        Raises:
            BarrierBrokenError: the member's round has begun, and is broken already.
            CountMismatchError: the record has another number of members.
        """
        # The znodes of this process's failed attempts may outlast them, until they are deleted in the background.
        # `discarded` has the paths that `give_up` has passed to `discard`, as long as they may exist.
        failed_ids = ids_in(discarded.copy(), f"{self._path}/{ALIVE_PREFIX}")
        number = await _retry_async(partial(self._wait_to_enter, failed_ids), deadline)
        return number or await self._withdraw()

    async def leave(self, number: int, deadline: Deadline) -> FinishedRound:
        """Wait until round `number` has ended, and return its outcome. At the deadline, break the round."""
        outcome = await _retry_async(partial(self._wait_to_leave, number), deadline)
        return outcome or await self._break_round(number)

    async def remove(self) -> None:
        """Delete this member's znodes, after it has withdrawn or its round has ended."""
        await znodes.delete_async(self._node, client=self._client, timeout=GIVE_UP_TIMEOUT_S)

    def give_up(self) -> None:
        """Delete this member's ephemeral znodes in the background. The others see this as its death."""
        discard(self._node, self._client)

    @abstractmethod
    async def _wait_to_enter(self, failed_ids: Set[str], deadline: Deadline) -> int | None:
        """
        Announce the wish to enter, and wait. Return the number of this member's round; None at the deadline.

        The members in `failed_ids` count as dead, although their znodes may still exist.
        """

    @abstractmethod
    async def _withdraw(self) -> int:
        """Make sure that no round begins with this member, and return 0. If one has begun, return its number."""

    @abstractmethod
    async def _wait_to_leave(self, number: int, deadline: Deadline) -> FinishedRound | None:
        """Announce the wish to leave round `number`, and wait. Return the round's outcome; None at the deadline."""

    @abstractmethod
    async def _break_round(self, number: int) -> FinishedRound:
        """End the round now unless it has ended, and return its outcome."""

    async def _ensure_member_node(
        self, barrier_node: Znode | None, member_node: Znode | None, deadline: Deadline
    ) -> bool:
        """
        Return whether this member has a znode in the current session. If not, create one; the caller then reads
        again.

        The arguments are the barrier's znode and this member's, as last read; None if missing. A missing record is
        written first.
        """
        if member_node is None:
            if not (barrier_node and barrier_node.data):
                await self._write(barrier_node, BarrierState(self._count), deadline)
            await znodes.create_async(self._node, ephemeral=True, client=self._client, timeout=deadline)
            return False
        if member_node.stat.ephemeralOwner == Coordinator.of(self._client).session_id:
            return True

        def renew(writes: TransactionRequest) -> None:
            """Replace the znode of a session that was given up, whose expiry would look like this member's death."""
            writes.delete(self._node)
            writes.create(self._node, ephemeral=True)

        await znodes.transaction_async(renew, client=self._client, timeout=deadline)
        return False

    def _round_in(self, state: BarrierState) -> int:
        """
        Return the number of the round that has begun with this member; 0 if there is none.

        Raises:
            BarrierBrokenError: that round is broken already.
        """
        # The record remembers broken rounds. `missing` names the members that have broken this one.
        if broken_round := state.broken_round_of(self._member_id):
            raise BarrierBrokenError(self._path, broken_round.missing)
        return state.round_of(self._member_id)

    def _decode(self, barrier_node: Znode | None) -> BarrierState:
        """
        Return the state in the barrier's znode; the initial state if it has no record.

        Raises:
            CountMismatchError: the record has another number of members.
        """
        # `found` returns the record's fields, or None if the znode is missing or empty. It raises
        # `QueueConflictError` if the path is used for something else.
        state = BarrierState.from_fields(self._record.found(barrier_node) or vars(BarrierState(self._count)))
        if state.count != self._count:
            raise CountMismatchError(self._path, self._count, state.count, "members")
        return state

    async def _write(self, barrier_node: Znode | None, state: BarrierState, deadline: Deadline) -> None:
        """Write `state` into the record, unless the barrier's znode has changed since `barrier_node` was read."""
        data = self._record.encode(**vars(state))
        # Without a `barrier_node`, this creates the znode. A lost race is no error: the caller's next read shows
        # it.
        await znodes.replace_async(self._path, barrier_node, data, client=self._client, timeout=deadline)


async def _retry_async[T](wait: Callable[[Deadline], Awaitable[T]], deadline: Deadline) -> T | None:
    """Call `wait` until it has a result, also after a lost connection. Return that result; None at the deadline."""
    while not deadline.is_over:
        try:
            if result := await wait(deadline):
                return result
        # This is a `ConnectionLostError`, too, but a retry would not help.
        except LoginRefusedError:
            raise
        except ConnectionLostError as error:  # the next read shows whether a write was applied
            # A passing refusal, as for a full disk or a quota, is retried. If it lasts until the deadline, it is
            # raised instead of returning None.
            if error.is_passing_refusal and deadline.is_over:
                raise
    return None


@contextmanager
def ignoring_lost_reply() -> Iterator[None]:
    """Continue if a write gets no reply. The caller's next read shows whether it was applied, or fails, too."""
    try:
        yield
    except ConnectionLostError as error:
        if error.is_passing_refusal:  # a server that refuses writes still answers reads
            raise


def ids_in(names: Iterable[str], prefix: str) -> set[str]:
    """Return the members' ids in the names that begin with `prefix`."""
    return {name.removeprefix(prefix) for name in names if name.startswith(prefix)}
