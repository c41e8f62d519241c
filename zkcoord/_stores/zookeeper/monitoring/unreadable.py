"""Reports znodes that an answer leaves out because of their ACL: in the log, or to a command that prints them."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from zkcoord._core.paths import parent
from zkcoord._runtime.log import get_logger
from zkcoord._runtime.log_throttle import LogThrottle

log = get_logger("znodes")

_collected: ContextVar[set[str] | None] = ContextVar("zkcoord_unreadable", default=None)
_warnings = LogThrottle()


def report_unreadable(path: str) -> None:
    """Report that an answer lacks a znode, or its data. One warning stands for all znodes of a directory."""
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
