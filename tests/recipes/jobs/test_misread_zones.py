"""The warning for a zone's name that has two meanings: hosts that are alike never get it. No server."""

import json
import zoneinfo
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache
from itertools import pairwise
from random import Random

import pytest

from tests.support.samples.zone_files import mounted
from zkcoord.recipes._jobs.slots import (
    Attempt,
    History,
    State,
    check_schedule,
    history_of,
    misread_zone,
    rescheduled,
    slot_at,
)

#: Their clocks change at 02:00, at midnight, by half an hour, for Ramadan, or never.
ZONES = (
    "Europe/Berlin Europe/Dublin America/New_York America/Santiago America/Havana Africa/Cairo Africa/Casablanca"
    " Australia/Lord_Howe Asia/Kolkata UTC"
).split()

#: For each kind of schedule, its texts. The fields are a minute, an hour and another zone.
KINDS = {
    "cron": [
        "{m} {h} * * *",
        "{m} {h} * * sun",
        "{m} {h} L * *",
        "{m} 0-3 * * *",
        "*/20 {h} * * *",
        "{m} * * * *",
    ],
    "macro": ["@hourly", "@daily", "@weekly", "@monthly", "@yearly"],
    "OnCalendar": ["*-*-* {h}:{m:02}", "Sun *-*-* {h}:{m:02}:30", "*:0/15", "*-*-* 0..3:{m:02}", "daily"],
    "period": ["30s", "7m", "5h", "2d"],
    "local period": ["2h", "3h", "12h", "1d", "1w"],
    "unit": ["minute", "hour", "day", "week", "month"],
    "several": ["{m} {h} * * *; *-*-* 02:30", "{m} {h} * * *; CRON_TZ={other} 30 2 * * *"],
}

DAY_S = 86_400
NEW_YEAR = datetime(2027, 1, 1, tzinfo=UTC).timestamp()


@pytest.fixture
def mount(tmp_path):
    """``mount(zone)`` makes Etc/UTC mean that zone."""

    def call(zone):
        zoneinfo.reset_tzpath([mounted(tmp_path, zone)["PYTHONTZPATH"]])
        zoneinfo.ZoneInfo.clear_cache()

    yield call
    zoneinfo.reset_tzpath()
    zoneinfo.ZoneInfo.clear_cache()


@cache
def clock_changes(zone):
    """Return a moment within the hour after each change of 2027."""
    hours = (NEW_YEAR + 3_600 * hour for hour in range(365 * 24))
    offsets = [(at, datetime.fromtimestamp(at, zoneinfo.ZoneInfo(zone)).utcoffset()) for at in hours]
    return [at for (_, before), (at, after) in pairwise(offsets) if before != after]


def slot_of(schedule, at):
    return slot_at(schedule, datetime.fromtimestamp(at, UTC))


def warning_for(slot, history):
    return check_schedule("/job", slot, history) or misread_zone("/job", slot, history)


def after_run(history, slot):
    """Return the history that the next host reads."""
    run = Attempt(slot.name, slot.due, slot.asked, 1, State.DONE, "host", slot.asked)
    return history_of(json.loads(json.dumps(history.add(run, slot.every, slot.plan).fields())))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", KINDS)
def test_hosts_that_are_alike_get_no_warning(mount, kind, seed):
    """Their starts come at any time and in any order, mostly around a clock change. Some are all mounted."""
    random = Random(f"{kind} {seed}")
    for zone in ZONES:
        mount(zone)
        for text in KINDS[kind]:
            if (zone, text) == ("Africa/Casablanca", "day"):
                continue  # "day" compares the offsets of January and July, which change there from year to year
            fields = {"m": random.choice([0, 15, 30, 59]), "h": random.choice([0, 1, 2, 3, 23])}
            name = random.choice([zone, "Etc/UTC"])
            schedule = f"CRON_TZ={name} {text.format(**fields, other=random.choice(ZONES))}"
            for middle in (*clock_changes(zone), NEW_YEAR + random.uniform(0, 365 * DAY_S)):
                history = History()
                for _ in range(6):
                    span_s = random.choice([2 * 3_600, 2 * 3_600, DAY_S, 40 * DAY_S])
                    slot = slot_of(schedule, middle + random.uniform(-span_s, span_s))
                    assert warning_for(slot, history) is None, (zone, schedule, slot.asked)
                    history = after_run(history, slot)
                    if random.random() < 0.2:
                        history, _ = rescheduled(history, schedule, datetime.fromtimestamp(middle, UTC))


def test_another_spelling_gets_no_warning_after_a_night_in_which_it_differs():
    """Only cron runs a time that DST skips."""
    skipped = slot_of("CRON_TZ=Europe/Berlin 30 2 * * *", datetime(2027, 3, 28, 1, tzinfo=UTC).timestamp())
    slots = [slot_of("*-*-* 02:30 Europe/Berlin", skipped.asked + days * DAY_S) for days in (3, 4)]

    assert [None, None] == [warning_for(slot, after_run(History(), skipped)) for slot in slots]


@pytest.mark.parametrize("zones", [("UTC", "Europe/Berlin"), ("Europe/Berlin", "UTC")], ids=str)
@pytest.mark.parametrize(
    "schedule",
    ["30 2 * * *", "@daily", "*-*-* 02:30", "6h", "1d", "week", "0 7 * * *; CRON_TZ=Asia/Tokyo 0 0 1 6 *"],
)
def test_each_schedule_with_clock_times_gets_the_warning(mount, schedule, zones):
    history, told = History(), []
    for zone in zones:
        mount(zone)
        slot = slot_of(f"CRON_TZ=Etc/UTC {schedule}", NEW_YEAR + 10.5 * DAY_S)
        told.append(warning_for(slot, history))
        history = after_run(history, slot)

    assert told[0] is None
    assert "/job may run twice" in told[1]


@pytest.mark.parametrize("schedule", ["5m", "hour", "0 * * * *", "CRON_TZ=Asia/Tokyo 30 2 * * *"])
def test_schedule_with_the_same_times_in_both_zones_gets_no_warning(mount, schedule):
    history = History()
    for days, zone in enumerate(("UTC", "Europe/Berlin", "UTC")):
        mount(zone)
        slot = slot_at(schedule, datetime.fromtimestamp(NEW_YEAR + days * DAY_S, UTC), "Etc/UTC")
        assert warning_for(slot, history) is None
        history = after_run(history, slot)


@pytest.mark.parametrize("due", [0, 249_999_955_200])
@pytest.mark.parametrize("schedule", ["@daily", "daily", "2026..2199-*-* 00:00", "1d"])
def test_planned_time_from_a_wrong_clock_stops_no_job(schedule, due):
    slot = slot_of(f"CRON_TZ=UTC {schedule}", NEW_YEAR)
    assert slot.plan
    history = History(every=slot.every, plan=replace(slot.plan, due=due))

    assert warning_for(slot, history) is None
