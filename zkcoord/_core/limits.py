"""The recorded limit of a semaphore: ``{"v":1,"permits":n}`` as the data of its directory."""

import json

from zkcoord._core.names import Rule
from zkcoord.errors import ConfigError, LimitMismatchError, ZkCoordError

#: Most permits a semaphore can have.
MAX_PERMITS = 2**31 - 1

#: Longer data cannot be a limit, and are not parsed.
_MAX_BYTES = 4_096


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
    except (ValueError, RecursionError):
        return 0
    limit = value.get("permits") if isinstance(value, dict) and value.get("v", 1) == 1 else None
    is_limit = isinstance(limit, int) and not isinstance(limit, bool) and 0 < limit <= MAX_PERMITS
    return limit if is_limit else 0


def bad_limit(directory: str, rule: Rule, recorded: int | None) -> ZkCoordError:
    """Return the error for a semaphore's recorded limit that does not suit the rule; see `BadLimit`."""
    if recorded == 0:
        return ConfigError(
            f"{directory} has data of another recipe or library, so it cannot be a semaphore: use another path."
            " If a newer release has written it, upgrade this client"
        )
    if recorded is None:
        return ConfigError(
            f"no limit is recorded at {directory}: set one with resize() or `zkcoord resize`, or give permits= to the"
            " semaphore, or --permits K/N to `zkcoord run`"
        )
    if rule.limit not in (None, recorded):
        return LimitMismatchError(directory, rule.limit or 0, recorded)
    return ConfigError(f"permits={rule.weight} can never be granted by {directory}, which has {recorded}")
