"""Hosts that read one zone differently run each time once, and those that are alike notice nothing. No server."""

import json
import zoneinfo
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache
from itertools import pairwise
from random import Random

import pytest

from tests.support.samples.zone_files import mounted
from zkcoord._runtime import clock
from zkcoord.recipes._jobs import zones
from zkcoord.recipes._jobs.slots import (
    JobAttempt,
    JobHistory,
    SlotState,
    check_schedule,
    history_of,
    rescheduled,
    slot_at,
)
from zkcoord.recipes._jobs.timetable import parse_schedule
from zkcoord.recipes._jobs.zone_differences import equivalent_slot, plan_of_run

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
def mount(tmp_path, monkeypatch):
    """``mount(zone)`` makes Etc/UTC mean that zone."""
    monkeypatch.setenv("TZDIR", str(tmp_path))  # else a machine in Etc/UTC reads that name from its own file

    def call(zone):
        zoneinfo.reset_tzpath([mounted(tmp_path, zone)["PYTHONTZPATH"]])
        zoneinfo.ZoneInfo.clear_cache()
        parse_schedule.cache_clear()

    yield call
    parse_schedule.cache_clear()
    zoneinfo.reset_tzpath()
    zoneinfo.ZoneInfo.clear_cache()


@cache
def clock_changes(zone):
    """Return a moment within the hour after each change of 2027."""
    hours = (NEW_YEAR + 3_600 * hour for hour in range(365 * 24))
    offsets = [(at, datetime.fromtimestamp(at, zoneinfo.ZoneInfo(zone)).utcoffset()) for at in hours]
    return [at for (_, before), (at, after) in pairwise(offsets) if before != after]


def slot_of(schedule, at, zone="Etc/UTC"):
    return slot_at(schedule, datetime.fromtimestamp(at, UTC), zone)


def is_left_alone(slot, history):
    check_schedule("/job", slot, history)
    return equivalent_slot(slot, history) is None and plan_of_run(slot, history) == slot.plan


def after_run(history, slot, *, is_old=False):
    """Return the history that the next host reads. Releases before 2.0 store no offset."""
    run = JobAttempt(slot.name, slot.due, slot.asked, 1, SlotState.DONE, "host", slot.asked)
    fields = history.add(run, slot.schedule, plan_of_run(slot, history)).fields()
    if is_old:
        del fields["plan"]["offset_s"]
    return history_of(json.loads(json.dumps(fields)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", KINDS)
def test_hosts_that_are_alike_are_left_alone(mount, kind, seed):
    """Their starts come at any time and in any order, mostly around a clock change. Some are all mounted."""
    random = Random(f"{kind} {seed}")
    for zone in ZONES:
        mount(zone)
        for text in KINDS[kind]:
            fields = {"m": random.choice([0, 15, 30, 59]), "h": random.choice([0, 1, 2, 3, 23])}
            name, schedule = (
                random.choice([zone, "Etc/UTC"]),
                text.format(**fields, other=random.choice(ZONES)),
            )
            for middle in (*clock_changes(zone), NEW_YEAR + random.uniform(0, 365 * DAY_S)):
                history = JobHistory()
                for _ in range(6):
                    span_s = random.choice([2 * 3_600, 2 * 3_600, DAY_S, 40 * DAY_S])
                    slot = slot_of(schedule, middle + random.uniform(-span_s, span_s), name)
                    assert is_left_alone(slot, history), (zone, schedule, slot.asked)
                    history = after_run(history, slot, is_old=random.random() < 0.3)
                    if random.random() < 0.2:
                        now = datetime.fromtimestamp(middle, zoneinfo.ZoneInfo(name))
                        history, _ = rescheduled(history, schedule, now)


@pytest.mark.parametrize("is_old", [False, True])
def test_another_spelling_is_left_alone_after_a_night_in_which_it_differs(is_old):
    """Only cron runs a time that DST skips."""
    skipped = slot_of("CRON_TZ=Europe/Berlin 30 2 * * *", datetime(2027, 3, 28, 1, tzinfo=UTC).timestamp())
    slots = [slot_of("*-*-* 02:30 Europe/Berlin", skipped.asked + days * DAY_S) for days in (3, 4)]

    assert all(is_left_alone(slot, after_run(JobHistory(), skipped, is_old=is_old)) for slot in slots)


@pytest.fixture
def runs_of(mount):
    """
    ``runs_of(schedule, hosts)`` returns the host and the moment of each run.

    `hosts` has the zone of each mounted host, with the hours since New Year in which it starts the job at its times.
    """

    def call(schedule, hosts, seed=0, *, is_old=False):
        random, starts = Random(seed), []
        for zone, (since_h, until_h) in hosts.items():
            mount(zone)
            table, at = replace(parse_schedule(schedule), zone="Etc/UTC"), NEW_YEAR + since_h * 3_600 - 1
            while (at := table.planned_times_around(at)[1]) < NEW_YEAR + until_h * 3_600:
                starts.append((at + random.uniform(-2, 2), zone, at))
        history, done, runs = JobHistory(), set(), []
        for asked, zone, at in sorted(starts):
            mount(zone)
            check_schedule("/job", slot := slot_of(schedule, asked), history)
            if (slot := equivalent_slot(slot, history) or slot).name not in done:
                done.add(slot.name)
                history = after_run(history, slot, is_old=is_old)
                runs.append((zone, at))
        return runs

    return call


@pytest.mark.parametrize(
    ("ahead", "behind"),
    [("Europe/Berlin", "UTC"), ("Asia/Kolkata", "Europe/Berlin"), ("UTC", "America/New_York")],
)
@pytest.mark.parametrize(
    "schedule",
    [
        *(
            "30 2 * * *",
            "@daily",
            "*-*-* 02:30",
            "4h",
            "1d",
            "0 * * * *",
            "*/30 8-18 * * *",
            "0 9,10,17 * * *",
        ),
        "0 7 * * *; CRON_TZ=UTC 0 6 * * *",
    ],
)
def test_two_readings_have_the_runs_of_the_one_that_is_ahead(runs_of, schedule, ahead, behind):
    """In the first hours, the host that is behind may be the first to start."""
    alone = runs_of(schedule, {ahead: (0, 96)})
    both = runs_of(schedule, {ahead: (0, 96), behind: (0, 96)}, schedule)

    assert [at for _, at in alone if at > NEW_YEAR + DAY_S] == [at for _, at in both if at > NEW_YEAR + DAY_S]


@pytest.mark.parametrize("is_old", [False, True])
def test_a_daily_job_runs_once_a_day_as_hosts_come_and_go(runs_of, is_old):
    runs = runs_of("30 1 * * *", {"Europe/Berlin": (48, 96), "UTC": (0, 144)}, is_old=is_old)

    assert ["UTC"] * 2 + ["Europe/Berlin"] * 2 + ["UTC"] * 2 == [zone for zone, _ in runs]
    assert [*range(6)] == [(at - NEW_YEAR) // DAY_S for _, at in runs]


def test_an_hourly_job_goes_on_without_the_host_that_is_ahead(runs_of):
    runs = runs_of("0 * * * *", {"Asia/Kolkata": (0, 3), "UTC": (1, 7)})

    assert [0.5, 1.5, 2.5, 4, 5, 6] == [(at - NEW_YEAR) / 3_600 for _, at in runs]


def test_times_that_the_host_ahead_has_missed_run_on_the_other(runs_of):
    """Shanghai is eight hours ahead, and comes up between its 12:00 and 17:00."""
    runs = runs_of("0 10,12,17 * * *", {"Asia/Shanghai": (30, 48), "UTC": (0, 48)})

    assert [10, 12, 17, 33, 34, 36] == [(at - NEW_YEAR) / 3_600 for _, at in runs]


def test_a_moment_that_both_readings_plan_keeps_its_name_behind_a_newer_run(mount):
    mount("Europe/Berlin")
    history = after_run(JobHistory(), slot_of("0 * * * *", NEW_YEAR + 12 * 3_600))
    mount("UTC")

    assert equivalent_slot(slot_of("0 * * * *", NEW_YEAR + 11 * 3_600), history) is None


def test_a_repetition_by_hand_is_of_the_newest_run(mount):
    mount("America/New_York")
    last = slot_of("30 1 * * *", NEW_YEAR + 7 * 3_600)
    by_hand = slot_of("CRON_TZ=Etc/UTC 30 1 * * *", NEW_YEAR + 27 * 3_600)

    assert last.name == equivalent_slot(replace(by_hand, is_forced=True), after_run(JobHistory(), last)).name


@pytest.mark.parametrize("schedule", ["CRON_TZ=Etc/UTC 30 1 * * *", "*-*-* 01:30 Etc/UTC"])
@pytest.mark.parametrize("zone", ["Asia/Shanghai", "Europe/Berlin"])
def test_etc_utc_is_utc_on_a_mounted_host_and_repeats_no_run_of_an_earlier_release(mount, zone, schedule):
    mount(zone)
    local = slot_of(parse_schedule(schedule).text, NEW_YEAR + 3_600)
    history = after_run(JobHistory(), local, is_old=True)
    today, tomorrow = (slot_of(schedule, NEW_YEAR + hours * 3_600) for hours in (1.5, 25.5))

    assert ["2027-01-01T01:30Z", "2027-01-02T01:30Z"] == [today.name, tomorrow.name]
    assert (local.name, None) == (equivalent_slot(today, history).name, equivalent_slot(tomorrow, history))
    assert "UTC" == after_run(history, tomorrow).plan.zone


@pytest.mark.parametrize("offset_s", [None, 0, "1", 1e99, float("nan")])
@pytest.mark.parametrize("due", [0, NEW_YEAR + 40 * DAY_S + 5, 249_999_955_200])
@pytest.mark.parametrize("schedule", ["@daily", "daily", "2026..2199-*-* 00:00", "1d"])
def test_planned_time_from_a_wrong_clock_stops_no_job(schedule, due, offset_s):
    slot = slot_of(f"CRON_TZ=UTC {schedule}", NEW_YEAR)
    fields = after_run(JobHistory(), replace(slot, name="wrong")).fields()
    fields["plan"] |= {"slot": "wrong", "due": due, "asked": due, "next_at": due + 1, "offset_s": offset_s}

    assert equivalent_slot(slot, history_of(fields)) is None


@pytest.mark.parametrize(
    ("stored", "then"),
    [("Europe/Athens", "Europe/Athens"), ("Asia/Nicosia", "Asia/Nicosia"), ("Asia/Beirut", "Etc/UTC")],
)
def test_mounted_host_leaves_a_job_the_name_of_a_zone_with_its_clock(mount, monkeypatch, stored, then):
    """Other hosts read Etc/UTC as UTC, and would be refused. Beirut's clock changes at another hour."""
    # At noon, the two zones agree on each day of the year. Only the moments of their changes differ.
    monkeypatch.setattr(clock, "wall", lambda: NEW_YEAR + DAY_S / 2)
    zones._has_same_offsets.cache_clear()
    mount("Europe/Athens")
    history = after_run(JobHistory(), slot_of("0 12 * * *", NEW_YEAR, stored))
    slot = slot_of("0 12 * * *", NEW_YEAR + DAY_S)

    check_schedule("/job", slot, history)
    assert (then, slot.name) == ((plan := after_run(history, slot).plan).zone, plan.slot)
