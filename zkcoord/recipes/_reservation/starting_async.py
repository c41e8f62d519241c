"""One call for a start: a place whose name no other call has, and which nobody releases."""

from zkcoord import AcquireTimeoutError, AsyncGrant
from zkcoord.recipes._reservation.places import Place, room_in
from zkcoord.recipes._reservation.taking_async import AsyncTaking


class AsyncStarting(AsyncTaking):
    """It needs no lock for its name, and no polls for a release. It raises no `AcquireTimeoutError`."""

    #: With its last turn and its leaving, that is two seconds. A rate limit's line may move for ever.
    _try_s, _least_s, _anew_s = 1.75, 1.75, 0.0

    async def _until_timeout(self) -> int | list[Place]:
        found = await self._turn(0)
        while isinstance(found, list) and not self._wait.is_over:
            found = await self._turn(self._wait.remaining())
        return found

    async def _after_timeout(self, found: int | list[Place]) -> int | list[Place]:
        try:
            return await super()._after_timeout(found)
        except AcquireTimeoutError:
            return found  # it has room, but the line is blocked

    async def _as_first(self, grant: AsyncGrant) -> int | list[Place]:
        while isinstance(found := await self._settle(grant), list) and not self._wait.is_over:
            until = self._wait.within(min(self._again_s, room_in(found, self._places)))
            await grant.lost.wait(until.remaining())
            grant.check()
        return found
