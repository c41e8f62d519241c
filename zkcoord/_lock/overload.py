"""The error text and the warning, on every store, for an acquire that fails because its own process is too busy."""

from weakref import WeakKeyDictionary

from zkcoord._runtime import clock
from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import EventLog, get_logger
from zkcoord.errors import ZkCoordError

log: EventLog = get_logger("acquire")

#: Minimum seconds between two warnings of one client, since a whole batch of acquires fails together.
_WARN_EVERY_S = 60.0

# For each client, the time from which it may warn again.
_next_warning_at: WeakKeyDictionary[object, float] = WeakKeyDictionary()


def explain_overload[E: ZkCoordError](error: E, path: str, waited_s: float, client: object) -> E:
    """
    Change the text and notes of `error` to name this process as the cause, and return it.

    Also log a warning, since a program that retries would hide the error.
    """
    cause = "the server answers, but this process was too busy"
    hint = (
        f"{path} may be free: acquire fewer locks at a time, do not block the event loop, or allow more time"
    )
    error.args = (f"the lock was not acquired within {waited_s:.2f} s: {cause}",)
    error.__notes__ = [hint]
    if clock.now() >= _next_warning_at.get(client, float("-inf")):
        _next_warning_at[client] = clock.now() + _WARN_EVERY_S
        log_later(log, "acquire.overloaded", path=path, problem=cause, hint=hint)
    return error
