"""
Finds the planned times of a cron expression in a time zone, as Debian's cron and cronie have them.

A line whose minute or hour begins with a star follows the wall clock: it has no run at a time that a clock change
skips, and two at a repeated one. Any other line runs once for each of its times, at the change if that skips the time.

cronsim only gets times without a zone. With one, it can loop for ever at a clock change, or step over a run.
"""

import math
from datetime import datetime, timedelta, tzinfo

from zkcoord import ConfigError

#: No clock change is larger, and no two are closer together.
_CHANGE_S = 86_400

#: The search gives up after so many years, as cronsim does.
_YEARS = 50

_EPOCH = datetime(1970, 1, 1)


def planned_times_around(cron: str, zone: tzinfo, moment: float) -> tuple[float, float]:
    """Return the last planned time up to a moment, and the first after it, in seconds since 1970."""
    return _nearest(cron, zone, math.floor(moment) + 1, -1), _nearest(cron, zone, math.floor(moment), 1)


def follows_clock(cron: str) -> bool:
    """Return whether a line has no run at a skipped time, and two at a repeated one."""
    return any(field.startswith("*") for field in cron.split()[:2])


def _nearest(cron: str, zone: tzinfo, moment: int, way: int) -> float:
    """Return the nearest planned time after a moment if `way` is 1, and before it if that is -1."""
    from cronsim import CronSim

    # At a clock change, the wall clock is out of order. So the search begins before the change, and ends after it.
    first, last = (min, max) if way > 0 else (max, min)
    is_wildcard = follows_clock(cron)
    start = first(_readings(zone, moment))
    best = None
    end = None
    for wall in CronSim(cron, start, reverse=way < 0):
        for time in _times(wall, zone, is_wildcard):
            if way * time > way * moment and (best is None or way * time < way * best):
                best = time
                end = last(_readings(zone, time))
        if (end and last(wall, end) == wall) or (best is None and abs(wall.year - start.year) > _YEARS):
            break
    if best is None:
        raise ConfigError(f"slot {cron!r} is never due in {zone}: clock changes skip all its times")
    return best


def _readings(zone: tzinfo, moment: float) -> list[datetime]:
    """Return what the wall clock would show at a moment with each offset that is in force near it."""
    near = (datetime.fromtimestamp(moment + step, zone) for step in (-_CHANGE_S, _CHANGE_S))
    return [_EPOCH + timedelta(seconds=moment) + (one.utcoffset() or timedelta()) for one in near]


def _times(wall: datetime, zone: tzinfo, is_wildcard: bool) -> list[float]:
    """Return when a line runs for one of its times on the wall clock."""
    while True:
        earlier, later = (wall.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
        if earlier <= later:  # They are the other way round for a time that is skipped.
            return [earlier, later] if is_wildcard else [earlier]
        if is_wildcard:
            return []
        wall += timedelta(minutes=1)
