"""Waits for a `Keeper`, for asyncio."""

from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.keeper import Keeper
from zkcoord._runtime.tasks import OneShotEvent


async def want_async(keeper: Keeper, data: bytes | None, limit: Deadline, *, is_change: bool = False) -> bool:
    """Tell a keeper what to keep, and return its first result. After an error, it keeps trying."""
    answer = keeper._want(data, is_change=is_change)
    answered = OneShotEvent()
    answer.add_done_callback(lambda _: answered.set())
    if not await answered.wait_until(limit.at):
        raise keeper._refused or keeper._no_answer()
    return answer.result()
