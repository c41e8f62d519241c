"""Retries the write that records finished work, when the lock that guarded the work has already been lost."""

from collections.abc import Awaitable, Callable

from zkcoord import ZkCoordError, znodes


async def commit_late_async(
    commit: Callable[[float | None], Awaitable[bool]], deadline: znodes.Deadline
) -> bool:
    """
    Call `commit` with the seconds left until `deadline`, and return its result.

    After an outage or a transient refusal by the server, pause and call it again. Other errors are raised at once.

    Raises:
        ConnectionLostError: the outage or refusal has lasted until `deadline`.
        SessionFullError: raised instead, if that is the refusal.
    """
    tries = 0
    while True:
        try:
            return await commit(deadline.remaining())
        except ZkCoordError as refusal:
            tries += 1
            await znodes.wait_out_async(refusal, tries, timeout=deadline)
