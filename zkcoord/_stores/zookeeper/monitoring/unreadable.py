"""
Reports znodes that a result leaves out because their ACL forbids reading: in the log, or to a command that prints them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from zkcoord._core.paths import parent
from zkcoord._runtime.log import get_logger
from zkcoord._runtime.log_throttle import LogThrottle

log = get_logger("znodes")

# The set that `collecting_unreadable` fills; None outside its ``with`` block.
_collected: ContextVar[set[str] | None] = ContextVar("zkcoord_unreadable", default=None)
_warnings = LogThrottle()


def report_unreadable(path: str) -> None:
    """
    Report that a result lacks a znode, or its data.

    Inside `collecting_unreadable`, the path is collected. Otherwise a warning is logged, which is throttled for all
    znodes of a directory together.
    """
    if (collected := _collected.get()) is not None:
        collected.add(path)
    elif _warnings.should_log(parent(path)):
        hint = "the answer is incomplete: give these credentials READ on this znode and its siblings"
        log.warning("znode.unreadable", path=path, hint=hint)


@contextmanager
def collecting_unreadable(paths: set[str]) -> Iterator[None]:
    """Add the paths that this thread reports in the ``with`` block to `paths`, instead of logging them."""
    token = _collected.set(paths)
    try:
        yield
    finally:
        _collected.reset(token)
