"""
What operators see of a rate limit: how much of each window is used, and a pause. No I/O.

A *window* is one limit, such as 100 starts a minute. The *main* window has the rate limit's own count and period. The
*rate record* stores the recent starts of all windows, and a *claim* for each process that waits. A *pause* is a record
that delays the calls that have no start yet.

Release 2.3.0 instead stored each start as a record of its own, in the form of a *place*: a record with a
lifetime, the name of its *holder*, and the number of places that this holder allows.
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
        # This release cannot read the record as a place.
        except QueueConflictError:
            continue
        # This is None unless the holder has the form that release 2.3.0 gave to a start: ``HOST:PID start-…``.
        if process_of_start_holder(holder):
            return True
    return False


def usage_of(records_snapshot: RecordsSnapshot) -> Usage:
    """
    Sum up the records of one path.

    Raises:
        QueueConflictError: a record is damaged, or a newer release has written it.
    """
    # This decodes the records, and leaves out those that have expired.
    snapshot = Snapshot(records_snapshot)
    windows = dict(snapshot.windows)
    # If no rate record has the main window's limit, take it from the starts of release 2.3.0. Each of them has the
    # limit as `places`, and the length of the window as its lifetime.
    if MAIN not in windows and snapshot.old_starts:
        strictest = min(snapshot.old_starts, key=lambda start: start.places)
        windows[MAIN] = WindowRule(MAIN, strictest.places, strictest.ttl_ms)

    # A *row* is one or more starts in a window, of any release. It counts with its `weight`. Its `at_ms` is relative to
    # now, so it is negative for a start in the past.
    rows = snapshot.all_rows()
    usages = []
    for window in sorted(windows.values(), key=lambda window: (window.name != MAIN, window.name)):
        used = sum(row.weight for row in rows if row.name == window.name and row.at_ms + window.per_ms > 0)
        usages.append(WindowUsage(window.name, used, window.allowed, window.per_ms / 1000))
    return Usage(tuple(usages), snapshot.pause, len(snapshot.claims))
