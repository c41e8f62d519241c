"""
A semaphore's *limit*, which is its total number of permits: how it is stored, and the errors about it.

On ZooKeeper, it is recorded as ``{"v":1,"permits":n}`` in the data of the semaphore's *directory*, the znode
at its path.
"""

import json
from collections import OrderedDict
from collections.abc import Hashable
from contextlib import suppress

from zkcoord._core.names import Rule
from zkcoord.errors import ConfigError, LimitMismatchError, ZkCoordError

#: The maximum number of permits of a semaphore.
MAX_PERMITS = 2**31 - 1

#: Longer data cannot be a limit, and are not parsed.
_MAX_BYTES = 4_096

#: The start of the message by which `is_missing_limit_error` recognizes its error.
_MISSING_LIMIT_PREFIX = "no limit is recorded at "

#: The maximum number of limits that `SeenLimits` remembers.
_MAX_SEEN = 10_000


class SeenLimits:
    """The limits that this process has last seen on a store, to restore those that the store loses. Thread-safe."""

    def __init__(self) -> None:
        self._limits: OrderedDict[Hashable, int] = OrderedDict()

    def remember(self, key: Hashable, limit: int) -> None:
        """
        Remember the limit of the semaphore `key`. If there are too many, forget the one that was seen longest ago.
        """
        self._limits[key] = limit
        with suppress(KeyError):  # Another thread has just removed the entry.
            self._limits.move_to_end(key)
            if len(self._limits) > _MAX_SEEN:
                self._limits.popitem(last=False)

    def get(self, key: Hashable) -> int | None:
        return self._limits.get(key)

    def forget(self, key: Hashable) -> None:
        self._limits.pop(key, None)


def encode_limit(permits: int) -> bytes:
    """Return the directory's data for a limit."""
    return json.dumps({"v": 1, "permits": permits}, separators=(",", ":")).encode()


def decode_limit(data: bytes) -> int | None:
    """Return the limit from the directory's data: None if there are no data, 0 if they are not a limit."""
    if not data:
        return None
    if len(data) > _MAX_BYTES:
        return 0
    try:
        value = json.loads(data)
    except ValueError, RecursionError:
        return 0
    limit = value.get("permits") if isinstance(value, dict) and value.get("v", 1) == 1 else None
    is_limit = isinstance(limit, int) and not isinstance(limit, bool) and 0 < limit <= MAX_PERMITS
    return limit if is_limit else 0


def bad_limit_error(directory: str, rule: Rule, recorded: int | None) -> ZkCoordError:
    """
    Return the error for a semaphore whose recorded limit does not suit the caller.

    Args:
        rule: has the limit that the caller expects, if any, and as `weight` the number of permits that it wants.
        recorded: the limit on the store; None if there is none, 0 if the directory has other data.
    """
    if recorded == 0:
        return ConfigError(
            f"{directory} has data of another recipe or library, so it cannot be a semaphore: use another path."
            " If a newer release has written it, upgrade this client"
        )
    if recorded is None:
        return ConfigError(
            f"{_MISSING_LIMIT_PREFIX}{directory}: set one with resize() or `zkcoord resize`, or give permits= to the"
            " semaphore, or --permits K/N to `zkcoord run`"
        )
    if rule.limit not in (None, recorded):
        error = LimitMismatchError(directory, rule.limit or 0, recorded)
        error.add_note(f"hint: give permits=None to use the recorded limit, or call resize({rule.limit})")
        return error
    return ConfigError(f"permits={rule.weight} can never be granted by {directory}, which has {recorded}")


def is_missing_limit_error(error: ConfigError) -> bool:
    """Return whether this is the error of `bad_limit_error` for a semaphore without a recorded limit."""
    return str(error).startswith(_MISSING_LIMIT_PREFIX)
