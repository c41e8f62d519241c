"""Records work that was finished after its grant was lost."""

from collections.abc import Awaitable, Callable

from zkcoord import ZkCoordError, znodes


async def commit_late_async(
    commit: Callable[[float | None], Awaitable[bool]], deadline: znodes.Deadline
) -> bool:
    """
    Call `commit` with the seconds that are left, again while the server refuses it for now; return its result.

    Raises:
        ConnectionLostError: the server still refuses for now at `deadline`.
    """
    tries = 0
    while True:
        try:
            return await commit(deadline.remaining())
        except ZkCoordError as refusal:
            tries += 1
            await znodes.wait_out_async(refusal, tries, timeout=deadline)
