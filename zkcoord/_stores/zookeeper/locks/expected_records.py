"""
Remembers which records a reservation or rate limit had at its last read, so that the next read takes one round trip.

A *record* is a znode right below the reservation's path, such as a place or a pause. The table has only the paths of
records, and they are a guess, which each reader checks against a fresh listing. So an entry may be stale, missing, or
from another server or a parent process, and the table needs neither a lock nor a hook for forks.
"""

from collections.abc import Mapping

from zkcoord._lock.records import StoredRecord
from zkcoord._lock.reservation_records import expires_at_ms

#: A process may use any number of paths, so the table is cleared when it has this many.
_MAX_RESERVATIONS = 10_000

#: A reservation with more records is not remembered: it would take much memory, and its records change often.
_MAX_RECORDS = 8

_record_paths: dict[str, list[str]] = {}


def paths_at(path: str) -> list[str] | None:
    """Return the sorted paths of the records that the reservation at `path` probably has; None if there is no guess."""
    return _record_paths.get(path)


def remember(path: str, records: Mapping[str, StoredRecord]) -> None:
    """Expect these records at the next read of the reservation at `path`, if that can save round trips."""
    # A read with a guess also writes, to learn the server's time. That is wasted unless a record can expire.
    if len(records) > _MAX_RECORDS or not any(map(expires_at_ms, records.values())):
        forget(path)
        return
    if len(_record_paths) >= _MAX_RESERVATIONS and path not in _record_paths:
        _record_paths.clear()
    _record_paths[path] = sorted(records)


def forget(path: str) -> None:
    """Drop the guess for the reservation at `path`, if there is one."""
    _record_paths.pop(path, None)
