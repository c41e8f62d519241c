"""The time zones of schedules."""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from functools import lru_cache

from zkcoord import ConfigError
from zkcoord._runtime import clock


def zone_named(name: str, source: str = "CRON_TZ") -> tzinfo:
    """Return a zone such as "Europe/Berlin", or raise a `ConfigError` that names its `source`."""
    from zoneinfo import ZoneInfo

    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ConfigError(
            f"{source}: the time zone {name!r} is unknown here: write it as Europe/Berlin, or install tzdata"
        ) from None


def local_zone() -> str:
    """Return the name of the zone that this process's clock follows."""
    return _local_zone(os.environ.get("TZ"), time.tzname)


def offsets(zone: tzinfo | None, year: int) -> str:
    """Return a zone's offsets in January and July, as "+0100/+0200"; None = the local zone, which needs no name."""
    found = (f"{datetime(year, month, 1, tzinfo=UTC).astimezone(zone):%z}" for month in (1, 7))
    return "/".join(dict.fromkeys(found))


@lru_cache(maxsize=8)
def _local_zone(*_settings: object) -> str:
    # A container may have the host's /etc/localtime under the image's name, and TZ may be a rule without a name.
    days = [datetime.fromtimestamp(clock.wall() + day * 86_400, UTC).astimezone() for day in range(366)]
    for name in _candidates():
        with suppress(ConfigError):
            zone = zone_named(name)
            if all(day.astimezone(zone).utcoffset() == day.utcoffset() for day in days):
                return name
    raise ConfigError("this host's time zone has no name: begin the slot with one, as CRON_TZ=Europe/Berlin")


def _candidates() -> Iterator[str]:
    from zoneinfo import available_timezones

    from tzlocal import get_localzone_name

    with suppress(LookupError, ValueError, OSError):
        yield get_localzone_name() or "UTC"
    yield "UTC"
    yield from sorted(available_timezones() - {"localtime"})
