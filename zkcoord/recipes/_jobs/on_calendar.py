"""Reads systemd's ``OnCalendar`` strings, such as "Mon..Fri 07:00" or "daily". Times are in seconds since 1970."""

import re
from datetime import UTC, datetime, tzinfo

from zkcoord import ConfigError
from zkcoord.recipes._jobs.doubts import doubt
from zkcoord.recipes._jobs.zones import zone_named

_PREFIX = "OnCalendar="
_DAY = r"(mon|tue|wed|thu|fri|sat|sun)[a-z]*"

#: What `date` prints as a name for the current run: a time of day, or a day of the week.
_NOW = r"\d\d?(:\d\d)+|mon|tue|wed|thu|fri|sat|sun|[a-z]+day"

#: Texts that can only be meant as an ``OnCalendar``, so that a mistake in them is an error.
_MEANT = rf"{_PREFIX}.*|({_DAY}[a-z.,-]* )?(\*-[\d*.,/~-]+( \S+:\S+)?|\*:\S+)( [a-z]\S*)?"

#: A schedule repeats if it has a time after this one. The library counts up to the year 2200.
_FAR = datetime(2150, 1, 1, tzinfo=UTC)


def read(text: str) -> tuple[str, str | None] | None:
    """
    Return the expression without its zone, and the zone; None if `text` is a name.

    Earlier releases took all these strings for names. A name that got no warning there stays a name.
    """
    if not doubt(text):
        return None
    text = " ".join(text.split())
    try:
        written, zone = _checked(text)
    except ConfigError:
        if re.fullmatch(_MEANT, text, re.IGNORECASE):
            raise
        return None
    return None if re.fullmatch(_NOW, written, re.IGNORECASE) else (written, zone)


def is_unread(name: str) -> bool:
    """Return whether a name has the ranges, steps or lists of an ``OnCalendar`` text, as "Mon..Fri" has."""
    if not re.search(rf"^{_PREFIX}|\.\.|[,/~]", name):
        return False
    try:
        _checked(name)
    except ConfigError:
        return False
    return True


def around(text: str, zone: tzinfo, moment: float) -> tuple[float, float]:
    """Return the last planned time up to a moment, and the first after it."""
    # The library only steps forward. So look back until there is a planned time, then halve the span behind it.
    back_s, end = 1.0, moment
    while (last := _after(text, zone, moment - back_s)) > moment:
        if back_s >= moment:
            raise ConfigError(f"slot {text!r} begins only in a later year: write * for the year")
        end, back_s = moment - back_s, min(moment, back_s * 16)
    while (following := _after(text, zone, last)) <= moment:
        middle = (following + end) // 2
        if (found := _after(text, zone, middle)) <= moment:
            last = found
        else:
            last, end = following, middle
    return last, following


def _after(text: str, zone: tzinfo, moment: float) -> float:
    from oncalendar import BaseIterator

    times = BaseIterator(text.removeprefix(_PREFIX).strip(), datetime.fromtimestamp(moment, zone))
    # In the hour that a clock change repeats, the first times are those of an hour ago.
    return next(one.timestamp() for one in times if one.timestamp() > moment)


def _checked(text: str) -> tuple[str, str | None]:
    from oncalendar import BaseIterator, OnCalendarError

    written, zone = text, None
    if zoned := re.fullmatch(r"(.*[^=]) ([A-Za-z]\S*)", text):
        written, zone = zoned[1], zoned[2]
        zone_named(zone, f"slot {text!r}")
    try:
        next(BaseIterator(written.removeprefix(_PREFIX).strip(), _FAR))
    except (OnCalendarError, ValueError) as error:
        raise ConfigError(f"slot {text!r} is not a valid OnCalendar string: {str(error).lower()}") from None
    except StopIteration:
        raise ConfigError(
            f"slot {text!r} does not repeat: for a single run, give a name with --slot-name or SlotName()"
        ) from None
    return written, zone
