"""
Checks that asyncio and anyio still have what `blocks` reads of them, and warns if not.

Without one of these, a block still ends, but its cleanup may be cut short, or a `TaskGroup` may keep it waiting. Each
check runs once, when it first matters.
"""

import asyncio
import sys
import types
from collections.abc import Callable, Generator, Iterable
from functools import cache

from zkcoord._runtime.private_names import warn_missing

#: Part of the message of each cancellation by anyio.
ANYIO_CANCEL_MESSAGE = "cancel scope"

_SPARING = "spare the cleanup of a cancelled block"
_ENDING = "cancel the tasks within a block again"

_is_checked = False
_checks: set[asyncio.Task[None]] = set()


def check_asyncio(task: asyncio.Task[object], handled_in: Callable[[object], Iterable[object]]) -> None:
    """Check with a task on its loop. `handled_in` must yield the exception that a suspended coroutine handles."""
    global _is_checked
    if _is_checked:
        return
    _is_checked = True
    child = task.get_loop().create_future()
    gathered = asyncio.gather(child)
    child.set_result(None)
    for label, one, name, feature in (
        ("Task", task, "_fut_waiter", _ENDING),
        ("TaskGroup", asyncio.TaskGroup(), "_tasks", _ENDING),
        ("gather()", gathered, "_children", _ENDING),
        ("gather()", gathered, "_cancel_requested", _SPARING),
    ):
        if not hasattr(one, name):
            warn_missing("asyncio", f"{label}.{name}", feature)
    error = KeyError()
    cleaning = _clean_up_after(error)
    cleaning.send(None)
    if error not in handled_in(cleaning):
        warn_missing("gc", "handled exception in get_referents()", _SPARING)
    cleaning.close()


@cache
def check_anyio() -> None:
    """Have a task look at the message of anyio's cancellations. anyio must be loaded."""
    check = asyncio.create_task(_cancel_with_anyio(), name="zkcoord-check-anyio")
    _checks.add(check)
    check.add_done_callback(_checks.discard)


async def _cancel_with_anyio() -> None:
    with sys.modules["anyio"].CancelScope() as scope:
        scope.cancel()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            if error.args and ANYIO_CANCEL_MESSAGE not in str(
                error
            ):  # the end of the loop cancels without a message
                warn_missing("anyio", f"{ANYIO_CANCEL_MESSAGE!r} in its cancellations", _SPARING)
            raise


async def _clean_up_after(error: Exception) -> None:
    try:
        raise error
    except Exception:
        await _pause()


@types.coroutine
def _pause() -> Generator[None]:
    yield
