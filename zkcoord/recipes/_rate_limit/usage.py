"""
What operators see of a rate limit: how much of each window is used, and a pause. No I/O.

A *window* is one limit, such as 100 starts a minute. The *rate record* stores the recent starts of all windows, and a
*claim* for each process that waits. Release 2.3.0 instead stored each start as a record of its own, in the form of a
reservation's place.
"""

from typing import NamedTuple

from zkcoord import QueueConflictError
from zkcoord._lock.reservation_records import RecordsSnapshot, is_expired
from zkcoord.recipes._rate_limit.record import MAIN, Snapshot, WindowRule, is_rate_record
from zkcoord.recipes._reservation.places import PlaceRecord, place_of, process_of_start_holder


class WindowUsage(NamedTuple):
    """
    The use of one window, with the limit that its last caller gave: `allowed` in `per_s` seconds.

    `used` includes the starts that are booked for the next moment.
    """

    name: str
    used: int
    allowed: int
    per_s: float


class Usage(NamedTuple):
    """The windows, the main one first; the pause that ends last; and how many processes have a claim."""

    windows: tuple[WindowUsage, ...]
    pause: PlaceRecord | None
    waiting_processes: int


def is_rate_limit(records_snapshot: RecordsSnapshot) -> bool:
    """Return whether one path's records include an unexpired rate record, or an unexpired start of release 2.3.0."""
    for path, stored in records_snapshot.records.items():
        if is_expired(stored, records_snapshot.now_ms):
            continue
        if is_rate_record(path):
            return True
        try:
            holder = place_of(path, stored, records_snapshot.now_ms).holder
        except QueueConflictError:
            continue
        if process_of_start_holder(holder):
            return True
    return False


def usage_of(records_snapshot: RecordsSnapshot) -> Usage:
    """
    Sum up the records of one path.

    Raises:
        QueueConflictError: a record is damaged, or a newer release has written it.
    """
    snapshot = Snapshot(records_snapshot)
    windows = dict(snapshot.windows)
    if MAIN not in windows and snapshot.old_starts:
        strictest = min(snapshot.old_starts, key=lambda start: start.places)
        windows[MAIN] = WindowRule(MAIN, strictest.places, strictest.ttl_ms)

    rows = snapshot.all_rows()
    usages = []
    for window in sorted(windows.values(), key=lambda window: (window.name != MAIN, window.name)):
        used = sum(row.weight for row in rows if row.name == window.name and row.at_ms + window.per_ms > 0)
        usages.append(WindowUsage(window.name, used, window.allowed, window.per_ms / 1000))
    return Usage(tuple(usages), snapshot.pause, len(snapshot.claims))
