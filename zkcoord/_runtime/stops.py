"""Turns the ``timeout`` of an election's or partitioner's ``stop`` into a time limit for its function's cleanup."""

import math
from datetime import timedelta

from zkcoord._runtime.deadline import Deadline


class _Default(float):
    """The default value of an argument. ``is`` distinguishes it from the same number given by the caller."""


#: How long ``stop`` waits. Unlike a timeout that the caller names, it does not limit the cleanup.
DEFAULT_STOP_TIMEOUT_S: float = _Default(10.0)


def cleanup_deadline(timeout: float | timedelta | None) -> float | None:
    """
    Return the time until which a cancelled function is not cancelled again, for `CancellableBlock.end`.

    The result is infinite for ``timeout=None``. It is None for the default timeout: the cleanup may then take
    any time, but a function that swallows the cancellation is cancelled again.
    """
    if timeout is DEFAULT_STOP_TIMEOUT_S:
        return None
    end = Deadline(timeout).at
    return math.inf if end is None else end
