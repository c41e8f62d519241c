"""
Checks the arguments of a reservation, and raises `ConfigError` for a bad one.

A reservation has a limited number of *places*. Each belongs to a name, its *holder*, and expires after its *ttl*.
"""

from datetime import timedelta
from math import ceil

from zkcoord import ConfigError
from zkcoord._lock.reservation_records import (
    NAME_LOCKS_SEGMENT,
    PAUSE_PREFIX,
    PLACE_PREFIX,
    QUEUE_LOCK_SUFFIX,
)
from zkcoord._runtime.checks import optional_seconds
from zkcoord._runtime.deadline import Deadline
from zkcoord.znodes import check_path

MAX_PLACES = 1_000
MAX_TTL_S = 3_660 * 86_400

_MAX_HOLDER_LENGTH = 200

#: What the paths of a reservation's own locks and records contain. ``%now`` is the znode that it creates and deletes to
#: read ZooKeeper's clock.
_RESERVED_PARTS = (f"{QUEUE_LOCK_SUFFIX}/", f"/{NAME_LOCKS_SEGMENT}/", PLACE_PREFIX, PAUSE_PREFIX, "/%now/")


def check_own_path(path: str) -> str:
    """Return a reservation's checked path. It must not have a segment that reservations use for their own entries."""
    checked_path = check_path(path)
    if any(reserved_part in f"{checked_path}/" for reserved_part in _RESERVED_PARTS):
        raise ConfigError(
            f"path {path!r:.80} is a part of another reservation: encode it with zkcoord.quote()"
        )
    return checked_path


def check_holder(holder: object) -> str:
    """Return a holder's name as a plain `str`, even if it is an instance of a subclass."""
    if (
        isinstance(holder, str)
        and holder.strip()
        and len(holder) <= _MAX_HOLDER_LENGTH
        and holder.isprintable()
    ):
        # Unlike `str(holder)`, this ignores a subclass's own ``__str__``.
        return str.__str__(holder)
    raise ConfigError(
        f"holder must be a name of 1 to {_MAX_HOLDER_LENGTH} printable characters, such as the id of a run, not"
        f" {holder!r:.80}"
    )


def check_ttl_ms(ttl: object) -> int:
    """Return a ttl, given in seconds or as a `timedelta`, in milliseconds. None, for no limit, gives 0."""
    ttl_s = optional_seconds("ttl", ttl, is_positive=True) or 0.0
    if ttl_s > MAX_TTL_S:
        raise ConfigError("ttl is more than ten years: give seconds, or None for no limit")
    return ceil(ttl_s * 1000)


def request_deadline(timeout: float | timedelta | None, request_timeout_s: float) -> Deadline:
    """Return the deadline for a timeout. A timeout of 0 means one attempt, which gets `request_timeout_s`."""
    deadline = Deadline(timeout)
    # `limit_s` is the checked timeout in seconds, or None.
    return Deadline(request_timeout_s) if deadline.limit_s == 0 else deadline
