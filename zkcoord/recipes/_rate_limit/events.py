"""The log events of a rate limit, for threads and asyncio."""

from zkcoord._runtime.log import get_logger
from zkcoord.errors import explain

_log = get_logger("recipes.rate_limit")


def log_pause(path: str, length_s: float) -> None:
    _log.info("rate_limit.paused", path=path, seconds=length_s)


def log_missed_start(path: str, late_s: float) -> None:
    """Log that a call woke too late for the start time that was booked for it, and so needs another."""
    _log.info("rate_limit.start_missed", path=path, late_s=round(late_s, 3))


def log_contention(path: str, lost_races: int) -> None:
    """Log that other processes keep writing the record first, so that this one has asked them to wait."""
    _log.info("rate_limit.contended", path=path, lost_races=lost_races)


def log_outage(path: str, error: Exception) -> None:
    _log.warning("rate_limit.unreachable", path=path, error=explain(error))
