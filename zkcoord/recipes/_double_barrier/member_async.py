"""What a member of a double barrier does in any protocol: keep its znode, read and write the record, and retry."""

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

#: Seconds to wait for the answer to each request of a member that gives up.
GIVE_UP_TIMEOUT_S = 1.0

#: Before a member's id, the name of the ephemeral child that exists while it is alive.
ALIVE_PREFIX = "m-"


class AsyncBarrierMember(ABC):
    """
    The requests of the member whose znode is `node`. Each subclass is a protocol.

    Attributes:
        has_joined: whether `enter` has seen this member counted for the next round.
    """

    def __init__(self, record: Record, count: int, node: str, client: Client) -> None:
        self._record = record
        self._count = count
        self._node = node
        self._client = client
        self._path = record.path
        self._me = node.removeprefix(f"{self._path}/{ALIVE_PREFIX}")
        self.has_joined = False

    async def enter(self, deadline: Deadline) -> int:
        """Wait until a round begins with this member, and return its number; 0 if it has withdrawn instead."""
        # The znodes of this process's failed attempts may outlast them, until they are deleted in the background.
        failed = ids_in(discarded.copy(), f"{self._path}/{ALIVE_PREFIX}")
        number = await _retry_async(partial(self._wait_to_enter, failed), deadline)
        return number or await self._withdraw()

    async def leave(self, number: int, deadline: Deadline) -> FinishedRound:
        """Wait until round `number` has ended, and return how. At the deadline, break it."""
        past = await _retry_async(partial(self._wait_to_leave, number), deadline)
        return past or await self._break(number)

    async def remove(self) -> None:
        """Delete this member's znodes, after it has withdrawn or its round has ended."""
        await znodes.delete_async(self._node, client=self._client, timeout=GIVE_UP_TIMEOUT_S)

    def give_up(self) -> None:
        """Delete this member's ephemeral znodes in the background. The others see this as its death."""
        discard(self._node, self._client)

    @abstractmethod
    async def _wait_to_enter(self, failed: Set[str], deadline: Deadline) -> int | None:
        """Return the number of this member's round, None at the deadline. The members in `failed` count as dead."""

    @abstractmethod
    async def _withdraw(self) -> int:
        """Make sure that no round begins with this member, and return 0. If one has begun, return its number."""

    @abstractmethod
    async def _wait_to_leave(self, number: int, deadline: Deadline) -> FinishedRound | None:
        """Return how the round has ended, None at the deadline."""

    @abstractmethod
    async def _break(self, number: int) -> FinishedRound:
        """End the round now unless it has ended, and return its outcome."""

    async def _is_present(self, found: Znode | None, own: Znode | None, deadline: Deadline) -> bool:
        """Return whether this member has a znode in the current session. If not, create one; the caller reads again."""
        if own is None:
            if not (found and found.data):
                await self._write(found, BarrierState(self._count), deadline)
            await znodes.create_async(self._node, ephemeral=True, client=self._client, timeout=deadline)
            return False
        if own.stat.ephemeralOwner == Coordinator.of(self._client).session_id:
            return True

        def renew(writes: TransactionRequest) -> None:
            """The znode's session was given up. Its expiry would look like this member's death."""
            writes.delete(self._node)
            writes.create(self._node, ephemeral=True)

        await znodes.transaction_async(renew, client=self._client, timeout=deadline)
        return False

    def _round_in(self, state: BarrierState) -> int:
        """Return the number of the round that has begun with this member, else 0. Raise if it is broken already."""
        if past := state.broken_round_of(self._me):
            raise BarrierBrokenError(self._path, past.missing)
        return state.round_of(self._me)

    def _decode(self, found: Znode | None) -> BarrierState:
        state = BarrierState.from_fields(self._record.found(found) or vars(BarrierState(self._count)))
        if state.count != self._count:
            raise CountMismatchError(self._path, self._count, state.count, "members")
        return state

    async def _write(self, found: Znode | None, state: BarrierState, deadline: Deadline) -> None:
        data = self._record.encode(**vars(state))
        await znodes.replace_async(self._path, found, data, client=self._client, timeout=deadline)


async def _retry_async[T](wait: Callable[[Deadline], Awaitable[T]], deadline: Deadline) -> T | None:
    """Return the result of `wait`, which starts over after a lost connection; None at the deadline."""
    while not deadline.is_over:
        try:
            if result := await wait(deadline):
                return result
        except LoginRefusedError:
            raise
        except ConnectionLostError as error:  # the next read shows whether a write was applied
            if error.is_passing_refusal and deadline.is_over:
                raise
    return None


@contextmanager
def ignoring_lost_reply() -> Iterator[None]:
    """Go on if a write gets no answer. The caller's next read shows whether it was applied, or fails, too."""
    try:
        yield
    except ConnectionLostError as error:
        if error.is_passing_refusal:  # a server that refuses writes still answers reads
            raise


def ids_in(names: Iterable[str], prefix: str) -> set[str]:
    """Return the members' ids in the names that begin with `prefix`."""
    return {name.removeprefix(prefix) for name in names if name.startswith(prefix)}
