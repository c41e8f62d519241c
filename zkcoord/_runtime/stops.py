"""What the ``timeout`` of a leader's or partitioner's ``stop`` means for the cleanup of its function; see `blocks`."""

import math
from datetime import timedelta

from zkcoord._runtime.deadline import Deadline


class _Default(float):
    """The default of an argument, which can be told from the same number given by the caller."""


#: How long ``stop`` waits. Unlike a timeout that the caller names, it does not limit the cleanup.
DEFAULT_STOP_TIMEOUT_S: float = _Default(10.0)


def cleanup_deadline(timeout: float | timedelta | None) -> float | None:
    """Return the `spared_until` of `Block.end` for a timeout of ``stop``."""
    if timeout is DEFAULT_STOP_TIMEOUT_S:
        return None
    end = Deadline(timeout).at
    return math.inf if end is None else end
