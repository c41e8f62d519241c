"""Counts work in lines of zkcoord, which a busy machine does not change."""

import sys
from itertools import count


def lines_run_by(function):
    """Call a function, and return how many lines, calls and returns of zkcoord this thread has run."""
    lines, before = count(), sys.gettrace()

    def trace(frame, event, value):
        next(lines)
        return trace

    sys.settrace(lambda frame, *_: trace if frame.f_globals["__name__"].startswith("zkcoord.") else None)
    try:
        function()
    finally:
        sys.settrace(before)
    return next(lines)
