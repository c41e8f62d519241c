"""
Checks that asyncio and anyio still have the private details that `cancellation` relies on, and warns if not.

`cancellation` cancels a *block*, which is user code in a task, such as the ``with`` block of a lock that was
lost. If one of the details is missing, a block still ends, but its cleanup may be cut short, or a `TaskGroup`
may keep it waiting. Each check runs once, when it first matters.
"""

import asyncio
import sys
import types
from collections.abc import Callable, Generator, Iterable
from functools import cache

from zkcoord._runtime.private_names import warn_missing

#: Part of the message of each cancellation by anyio.
ANYIO_CANCEL_MESSAGE = "cancel scope"

#: The features that the warning names as degraded. Each follows the word "cannot".
_PROTECT_CLEANUP_FEATURE = "shield the cleanup of a cancelled block"
_CANCEL_AGAIN_FEATURE = "cancel the tasks within a block again"

_is_checked = False
# The running tasks of `check_anyio`. An event loop keeps only weak references to its tasks.
_check_tasks: set[asyncio.Task[None]] = set()


def check_asyncio(task: asyncio.Task[object], handled_in: Callable[[object], Iterable[object]]) -> None:
    """
    Warn if asyncio or `gc` lacks a detail that `cancellation` reads. Only the first call in a process checks.

    Args:
        task: any task. Call this on its event loop.
        handled_in: the function to test. Given a suspended coroutine, it must yield the exception that the
            coroutine is handling.
    """
    global _is_checked
    if _is_checked:
        return
    _is_checked = True
    future = task.get_loop().create_future()
    gathered = asyncio.gather(future)
    future.set_result(None)
    for label, instance, name, feature in (
        ("Task", task, "_fut_waiter", _CANCEL_AGAIN_FEATURE),
        ("TaskGroup", asyncio.TaskGroup(), "_tasks", _CANCEL_AGAIN_FEATURE),
        ("gather()", gathered, "_children", _CANCEL_AGAIN_FEATURE),
        ("gather()", gathered, "_cancel_requested", _PROTECT_CLEANUP_FEATURE),
    ):
        if not hasattr(instance, name):
            warn_missing("asyncio", f"{label}.{name}", feature)
    error = KeyError()
    suspended_cleanup = _clean_up_after(error)
    suspended_cleanup.send(None)
    if error not in handled_in(suspended_cleanup):
        warn_missing("gc", "handled exception in get_referents()", _PROTECT_CLEANUP_FEATURE)
    suspended_cleanup.close()


@cache
def check_anyio() -> None:
    """Start a task, once, that warns if anyio's cancellations lack the expected message. anyio must be loaded."""
    check = asyncio.create_task(_cancel_with_anyio(), name="zkcoord-check-anyio")
    _check_tasks.add(check)
    check.add_done_callback(_check_tasks.discard)


async def _cancel_with_anyio() -> None:
    """Let anyio cancel this task's wait, and warn if the cancellation's message lacks `ANYIO_CANCEL_MESSAGE`."""
    with sys.modules["anyio"].CancelScope() as scope:
        scope.cancel()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            # A cancellation without a message comes from the shutdown of the event loop.
            if error.args and ANYIO_CANCEL_MESSAGE not in str(error):
                warn_missing(
                    "anyio", f"{ANYIO_CANCEL_MESSAGE!r} in its cancellations", _PROTECT_CLEANUP_FEATURE
                )
            raise


async def _clean_up_after(error: Exception) -> None:
    """Suspend inside an ``except`` that handles `error`, as a coroutine does that is cleaning up."""
    try:
        raise error
    except Exception:
        await _pause()


@types.coroutine
def _pause() -> Generator[None]:
    """Suspend the calling coroutine once, without an event loop."""
    yield
