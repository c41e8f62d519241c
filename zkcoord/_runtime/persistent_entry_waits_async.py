"""Waits for a `PersistentEntry`, for asyncio."""

from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.persistent_entry import PersistentEntry
from zkcoord._runtime.tasks import OneShotEvent


async def request_state_async(
    keeper: PersistentEntry, data: bytes | None, limit: Deadline, *, is_change: bool = False
) -> bool:
    """Tell a keeper what to keep, and return its first result. After an error, it keeps trying."""
    answer = keeper._request_state(data, is_change=is_change)
    answered = OneShotEvent()
    answer.add_done_callback(lambda _: answered.set())
    if not await answered.wait_until(limit.at):
        raise keeper._refused or keeper._timeout_error()
    return answer.result()
