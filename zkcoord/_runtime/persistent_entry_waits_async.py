"""Waits for a `PersistentEntry`, which keeps an entry such as a znode on a server, for asyncio."""

from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.persistent_entry import PersistentEntry
from zkcoord._runtime.tasks import OneShotEvent


async def request_state_async(
    entry: PersistentEntry, data: bytes | None, deadline: Deadline, *, is_change: bool = False
) -> bool:
    """
    Have `entry` kept with `data`, or deleted if `data` is None, and wait for the first result.

    With `is_change`, nothing happens unless the entry is still kept. After a delete, the result says whether
    the entry existed.

    If the first result is an error, this raises it. At the deadline, it raises the error that has blocked the
    request so far, or else a timeout error. In both cases, the entry keeps trying in the background, unless
    its client is closed.
    """
    future = entry._request_state(data, is_change=is_change)
    finished = OneShotEvent()
    future.add_done_callback(lambda _: finished.set())
    if not await finished.wait_until(deadline.at):
        raise entry._refused or entry._timeout_error()
    return future.result()
