"""What an acquire says on every store if it fails because its own process is too busy."""

from weakref import WeakKeyDictionary

from zkcoord._runtime import clock
from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import EventLog, get_logger
from zkcoord.errors import ZkCoordError

log: EventLog = get_logger("acquire")

#: Each client warns at most once in so many seconds, since a whole batch fails together.
_WARN_EVERY_S = 60.0

_warns_from: WeakKeyDictionary[object, float] = WeakKeyDictionary()


def explain_overload[E: ZkCoordError](error: E, path: str, waited_s: float, client: object) -> E:
    """Return `error` with a text that names the process as the cause. Warn, too: retries hide errors."""
    cause = "the server answers, but this process was too busy"
    advice = (
        f"{path} may be free: take fewer locks at a time, do not block the event loop, or allow more time"
    )
    error.args = (f"the lock was not acquired within {waited_s:.2f} s: {cause}",)
    error.__notes__ = [advice]
    if clock.now() >= _warns_from.get(client, float("-inf")):
        _warns_from[client] = clock.now() + _WARN_EVERY_S
        log_later(log, "acquire.overloaded", path=path, problem=cause, hint=advice)
    return error
