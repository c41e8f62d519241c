"""The search for planned times against a plain model of each scheduler, at each kind of clock change. No server."""

import zoneinfo
from bisect import bisect_left, bisect_right
from datetime import UTC, datetime, timedelta
from functools import cache
from random import Random

import pytest

from zkcoord import ConfigError
from zkcoord.recipes._jobs.timetable import timetable_of

DAY_S = 86_400

#: Their clocks change at a quarter to, in a week's last hour, by half an hour, at midnight, and by two hours.
NAMED = (
    "Pacific/Chatham America/Nuuk Australia/Lord_Howe Africa/Cairo America/Santiago America/Havana Antarctica/Troll"
    " Europe/Berlin"
).split()

MINUTES = {"0": [0], "30": [30], "15,45,59": [15, 45, 59], "*/20": [0, 20, 40], "*/45": [0, 45]}
STEPS = {"*": range(24), "*/2": range(0, 24, 2), "*/6": range(0, 24, 6)}


def wall_at(zone, moment):
    return datetime.fromtimestamp(moment, zone).replace(tzinfo=None, fold=0)


@cache
def changes(name, year=2027):
    """Return the moments of a zone's changes in a year."""
    zone, first = zoneinfo.ZoneInfo(name), int(datetime(year, 1, 1, tzinfo=UTC).timestamp())

    def offset(moment):
        return datetime.fromtimestamp(moment, zone).utcoffset()

    weeks = (range(at, at + 7 * DAY_S) for at in range(first, first + 365 * DAY_S, 7 * DAY_S))
    return [
        week.start + bisect_left(week, True, key=lambda at, old=week.start: offset(at) != offset(old))
        for week in weeks
        if offset(week.start) != offset(week.stop)
    ]


def minutes_around(zone, change):
    """Return each minute of the days around a change, with the times that the wall clock has newly reached by then."""
    found, newest = [], wall_at(zone, change - 16 * DAY_S - 60)
    for moment in range(change - 16 * DAY_S, change + 16 * DAY_S, 60):
        wall, reached = wall_at(zone, moment), []
        while newest < wall:
            reached.append(newest := newest + timedelta(minutes=1))
        if wall.minute in (0, 15, 20, 30, 40, 45, 59) or len(reached) > 1:
            found.append((moment, wall, reached))
    return found


def model(clock, kind, minutes, hours, weekdays):
    """The scheduler wakes each minute. cron's fixed lines catch up what a change skips, and systemd does not."""

    def matches(wall):
        return wall.minute in minutes and wall.hour in hours and wall.isoweekday() in weekdays

    is_due = {
        "wildcard": lambda wall, reached: matches(wall),
        "fixed": lambda wall, reached: any(map(matches, reached)),
        "systemd": lambda wall, reached: reached and matches(wall),
    }[kind]
    return [moment for moment, wall, reached in clock if is_due(wall, reached)]


def check(name, change, lines):
    random, zone = Random(f"{name} {change}"), zoneinfo.ZoneInfo(name)
    clock, near = (
        minutes_around(zone, change),
        [wall_at(zone, change + step) for step in (-3_600, -1, 0, 3_600)],
    )
    for _ in range(lines):
        minute, hour = (
            random.choice(list(MINUTES)),
            random.choice([*STEPS, *(str(one.hour) for one in near * 2)]),
        )
        hours = STEPS.get(hour) or [int(hour)]
        days = random.choice([range(1, 8), *({one.isoweekday()} for one in near), {random.randint(1, 7)}])
        if random.random() < 0.2:
            kind, names = "systemd", ["Mon Tue Wed Thu Fri Sat Sun".split()[day - 1] for day in days]
            text = (
                f"{','.join(names)} *-*-* {','.join(map(str, hours))}:{','.join(map(str, MINUTES[minute]))}"
            )
        else:
            kind = "wildcard" if "*" in minute + hour else "fixed"
            text = f"{minute} {hour} * * {','.join(map(str, days))}"
        table, times = (
            timetable_of(f"CRON_TZ={name} {text}"),
            model(clock, kind, MINUTES[minute], hours, days),
        )
        middle = bisect_left(times, change)
        moments = [time + step for time in times[max(0, middle - 3) : middle + 3] for step in (-0.5, 0, 61)]
        moments += [
            change + random.uniform(-span, span) for span in (60, 3_600, 3_600, 7_200, DAY_S, 4 * DAY_S)
        ]
        for moment in (change, *moments):
            if 0 < (after := bisect_right(times, moment)) < len(times):
                assert (times[after - 1], times[after]) == table.planned_times_around(moment), (
                    name,
                    text,
                    moment,
                )


@pytest.mark.parametrize("name", NAMED)
def test_the_search_has_the_times_of_the_model(name):
    assert changes(name)
    for change in changes(name):
        check(name, change, lines=30)


@pytest.mark.slow
def test_the_search_has_the_times_of_the_model_at_each_kind_of_change():
    kinds = {}
    for name in sorted(zoneinfo.available_timezones() - {"localtime"}):
        for change in changes(name):
            before, after = (wall_at(zoneinfo.ZoneInfo(name), change + step) for step in (-60, 0))
            kinds.setdefault((before.time(), after.time()), (name, change))
    assert len(kinds) > len(NAMED)
    for name, change in kinds.values():
        check(name, change, lines=60)


def test_the_search_crosses_a_day_that_a_zone_has_left_out():
    (change,) = [one for one in changes("Pacific/Apia", 2011) if wall_at(UTC, one).month == 12]
    check("Pacific/Apia", change, lines=20)


@pytest.mark.parametrize("text", ["*/30 2 * 3 0L", "Sun *-03-25..31 02:30"])
def test_a_schedule_whose_times_are_all_skipped_is_refused(text):
    with pytest.raises(ConfigError, match="never due in Europe/Berlin"):
        timetable_of(f"CRON_TZ=Europe/Berlin {text}").planned_times_around(
            datetime(2027, 1, 1, tzinfo=UTC).timestamp()
        )
