"""What the ``timeout`` of a leader's or partitioner's ``stop`` means for the cleanup of its function; see `blocks`."""

import math
from datetime import timedelta

from zkcoord._runtime.deadline import Deadline


class _Default(float):
    """The default of an argument, which can be told from the same number given by the caller."""


#: How long ``stop`` waits. Unlike a timeout that the caller names, it does not limit the cleanup.
STOP_S: float = _Default(10.0)


def cleanup_end(timeout: float | timedelta | None) -> float | None:
    """Return the `spared_until` of `Block.end` for a timeout of ``stop``."""
    if timeout is STOP_S:
        return None
    end = Deadline(timeout).at
    return math.inf if end is None else end
