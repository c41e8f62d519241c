"""The election for one shard of a partitioner. It knows whether the shard is failing here; see `offers`."""

import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Any, Protocol

from zkcoord import ZkCoordError
from zkcoord._runtime import clock
from zkcoord._runtime.tasks import ASYNC
from zkcoord.recipes._partitioner.offers import LONG_PAUSE_S, OFFER_DURATION_S
from zkcoord.recipes.leader_election_async import ERROR_PAUSE_S, AsyncLeaderElection, AsyncTerm
from zkcoord.znodes import Deadline

#: Seconds for a look at the helper, which `stop` does not interrupt.
_LOOK_S = 1.0


class OfferingMember(Protocol):
    """The member for which the election runs."""

    @property
    def offered(self) -> Collection[int]: ...
    def wake(self) -> None: ...


class AsyncShardElection(AsyncLeaderElection):
    """Wakes its `member` when an offer begins or ends early."""

    _offered_until = -math.inf
    _last_call_s = 0.0  # how long the last call of the function took

    def __init__(self, path: str, member: OfferingMember, **options: Any) -> None:
        super().__init__(path, **options)
        self._member = member

    @property
    def is_offered(self) -> bool:
        """Whether another member should run for the shard, too."""
        return clock.now() < self._offered_until

    async def serve(
        self, function: Callable[[AsyncTerm], Awaitable[object]], on_term: Callable[[], None]
    ) -> None:
        """
        Call `on_term` and then `function` in each term, until `let_go`.

        Unlike `run`, this raises the store's refusals: the partitioner retries and logs them for all shards together.
        """
        await self._serve(function, on_term)

    def let_go(self, timeout_s: float | None, *, may_come_back: bool) -> None:
        """
        Stop permanently, and tell the function to return, without waiting for that.

        Args:
            timeout_s: seconds for which the function may clean up, if it can be cancelled; see `stop`.
            may_come_back: the member keeps running, so what a failing call leaves in a transaction is rolled back.
        """
        if may_come_back:
            self._may_come_back = True
        if ASYNC:
            self._begin_stop(timeout_s)
        else:
            self.stop(0)

    async def _call_function(
        self,
        function: Callable[[AsyncTerm], Awaitable[object]],
        term: AsyncTerm,
        failures: list[BaseException],
    ) -> float:
        """
        Call the function, and end the offer if the call lasts: most functions never return.

        The call must outlast the last one by far, since that may have been slow to fail. It must also outlast the
        longest pause: after a shared outage, each member then has its shards again before the first one helps.
        """
        began_at = clock.now()
        works_from = began_at + 2 * self._last_call_s + ERROR_PAUSE_S
        self._offered_until = min(self._offered_until, works_from)
        longest_pause_s = await super()._call_function(function, term, failures)
        self._last_call_s = clock.now() - began_at
        return longest_pause_s

    async def _pause(self, seconds: float, has_failed: bool | None) -> None:
        was_offered = self.is_offered
        if has_failed and seconds > LONG_PAUSE_S:
            self._offered_until = clock.now() + OFFER_DURATION_S
        elif has_failed is False:
            self._offered_until = -math.inf
        if self.is_offered != was_offered:
            self._member.wake()
        await super()._pause(seconds, has_failed)
        if not self._store.driver.has_znodes:
            with suppress(ZkCoordError):  # the campaign reports it
                await self._stand_back()

    async def _stand_back(self) -> None:
        """
        Stay out of the queue while one term of the helper goes on: on Redis and SQL, a waiter polls all the time.

        All offered shards together take about one look a second. A helper whose calls end is worth waiting for.
        """
        token = None
        while self.is_offered and not self._stopped.is_set():
            holder = await self._store.holder(Deadline(_LOOK_S))
            if holder is None or token not in (None, holder.token):
                return
            token = holder.token
            pause_s = min(max(1, len(self._member.offered)), ERROR_PAUSE_S)
            await self._stopped.wait(max(0.0, min(pause_s, self._offered_until - clock.now())))
