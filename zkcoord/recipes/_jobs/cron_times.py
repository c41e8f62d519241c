"""
Finds the planned times of a cron expression in a time zone, as Debian's cron and cronie have them.

A *clock change* is a change of the zone's offset from UTC, as for summer time. An expression whose minute or hour
begins with a star follows the wall clock: it has no run at a time that a clock change skips, and two at a repeated
time. Any other expression runs once for each of its times, and at the change if that skips the time.

The library cronsim only gets times without a zone. With a zone, it can loop for ever at a clock change, or
step over a run.
"""

import math
from datetime import datetime, timedelta, tzinfo

from zkcoord import ConfigError

#: No clock change is larger, and no two are closer together.
_MAX_CLOCK_CHANGE_S = 86_400

#: The search gives up after this many years, as cronsim does.
_MAX_SEARCH_YEARS = 50

_EPOCH = datetime(1970, 1, 1)


def planned_times_around(cron: str, zone: tzinfo, moment: float) -> tuple[float, float]:
    """Return the last planned time up to a moment, and the first after it, in seconds since 1970."""
    # The search excludes its starting point. So the backward search starts a second later, to include `moment`.
    return _nearest_planned_time(cron, zone, math.floor(moment) + 1, -1), _nearest_planned_time(
        cron, zone, math.floor(moment), 1
    )


def follows_clock(cron: str) -> bool:
    """Return whether an expression has no run at a skipped time, and two at a repeated time."""
    return any(field.startswith("*") for field in cron.split()[:2])


def _nearest_planned_time(cron: str, zone: tzinfo, moment: int, direction: int) -> float:
    """
    Return the nearest planned time after `moment` if `direction` is 1, and before `moment` if it is -1.

    Raises `ConfigError` if clock changes skip all times of the expression.
    """
    from cronsim import CronSim

    # At a clock change, the wall clock is out of order. So the search begins before the change, and ends after it.
    first_in_search, last_in_search = (min, max) if direction > 0 else (max, min)
    is_wildcard = follows_clock(cron)
    start = first_in_search(_wall_times_near(zone, moment))
    nearest = None
    end = None
    for wall_time in CronSim(cron, start, reverse=direction < 0):
        for time in _moments_of(wall_time, zone, is_wildcard):
            # Keep the time if it lies beyond `moment`, and is the nearest so far. `direction` turns both comparisons
            # round for a backward search.
            if direction * time > direction * moment and (
                nearest is None or direction * time < direction * nearest
            ):
                nearest = time
                end = last_in_search(_wall_times_near(zone, time))
        # Wall times beyond `end` cannot be nearer than `nearest`, whichever offset they have.
        is_past_end = end is not None and last_in_search(wall_time, end) == wall_time
        if is_past_end or (nearest is None and abs(wall_time.year - start.year) > _MAX_SEARCH_YEARS):
            break
    if nearest is None:
        raise ConfigError(f"slot {cron!r} is never due in {zone}: clock changes skip all its times")
    return nearest


def _wall_times_near(zone: tzinfo, moment: float) -> list[datetime]:
    """Return what the wall clock would show at a moment with each offset that is in force near it."""
    local_times = (
        datetime.fromtimestamp(moment + shift_s, zone)
        for shift_s in (-_MAX_CLOCK_CHANGE_S, _MAX_CLOCK_CHANGE_S)
    )
    return [
        _EPOCH + timedelta(seconds=moment) + (local_time.utcoffset() or timedelta())
        for local_time in local_times
    ]


def _moments_of(wall_time: datetime, zone: tzinfo, is_wildcard: bool) -> list[float]:
    """
    Return when an expression runs for one of its times on the wall clock: up to two moments, in seconds since 1970.

    `is_wildcard` says that the expression follows the wall clock. It then gets no moment for a skipped time, and the
    same moment twice for an ordinary time.
    """
    while True:
        earlier, later = (wall_time.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
        if earlier <= later:  # They are the other way round for a time that is skipped.
            return [earlier, later] if is_wildcard else [earlier]
        if is_wildcard:
            return []
        # The time is skipped. Move on to the first minute that exists, which is the moment of the change.
        wall_time += timedelta(minutes=1)
