"""Schedules as slots: which run a start belongs to, and which texts are names. No server."""

import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random
from zoneinfo import ZoneInfo

import pytest

from zkcoord import ConfigError
from zkcoord.recipes import SlotName, SlotWarning
from zkcoord.recipes._jobs.slot_names import check_slot
from zkcoord.recipes._jobs.slots import slot_at
from zkcoord.recipes._jobs.timetable import parse_schedule, timetable_of

IS_FULL = "ZKCOORD_JOB_SLOTS" in os.environ
ZONES = "UTC Europe/Berlin Europe/London America/New_York America/Santiago Asia/Kolkata Africa/Cairo".split()
MINUTES = {"0": [0], "30": [30], "59": [59], "5,6,40": [5, 6, 40], "*/20": [0, 20, 40]}
HOURS = {"0": [0], "2": [2], "23": [23], "1-3": [1, 2, 3], "*/6": range(0, 24, 6), "*": range(24)}
DAYS = {
    "* * *": lambda day: True,
    "* * mon-fri": lambda day: day.weekday() < 5,
    "* * Sat-Sun": lambda day: day.weekday() >= 5,
    "1,31 * *": lambda day: day.day in (1, 31),
    "13 mar,oct 0": lambda day: day.month in (3, 10) and (day.day == 13 or day.weekday() == 6),
}


def planned(minutes, hours, days, zone):
    """As Debian's cron: a fixed time runs once, at the change if it is skipped; with a star, it follows the clock."""
    times, is_fixed = set(), "*" not in minutes + hours

    def exists(wall):
        return wall.astimezone(UTC).astimezone(zone) == wall

    for day in filter(DAYS[days], (datetime(2027, 1, 1, tzinfo=zone) + timedelta(n) for n in range(366))):
        for wall in (day.replace(hour=h, minute=m) for h in HOURS[hours] for m in MINUTES[minutes]):
            while is_fixed and not exists(wall):
                wall += timedelta(minutes=1)
            if exists(wall):
                times |= {wall.timestamp(), wall.replace(fold=0 if is_fixed else 1).timestamp()}
    return sorted(times)


@pytest.mark.parametrize("seed", range(100 if IS_FULL else 20))
def test_each_planned_run_of_a_year_has_one_slot_on_three_hosts(seed):
    """The ordinary run takes all runs near a clock change, and about a hundred others."""
    random = Random(seed)
    *fields, name = (random.choice(list(each)) for each in (MINUTES, HOURS, DAYS, ZONES))
    zone, text = ZoneInfo(name), f"CRON_TZ={name} {' '.join(fields)}"
    times, names = planned(*fields, zone), []
    for (before, due), (_, after) in pairwise(pairwise(times)):
        offsets = {datetime.fromtimestamp(one, zone).utcoffset() for one in (before - 9_000, after + 9_000)}
        if IS_FULL or len(offsets) > 1 or random.random() < 100 / len(times):
            earliest, latest = due - min(30, (due - before) / 6), due + 0.8 * (after - due)
            starts = earliest, random.uniform(earliest, latest), latest
            slots = [slot_at(text, datetime.fromtimestamp(start, UTC)) for start in starts]
            assert {(slots[0].name, due, after)} == {
                (one.name, one.due, one.plan.next_at) for one in slots
            }, text
            names.append(slots[0].name)
    assert 0 < len(names) == len(set(names))


@pytest.mark.parametrize(
    ("text", "start", "name"),
    [
        ("day", "01-08 23:59:30", "2027-01-08"),
        ("day", "01-08 23:59:57", "2027-01-09"),
        ("CRON_TZ=Asia/Tokyo day", "01-08 20:00", "2027-01-09"),
        ("hour", "01-08 10:59:57", "2027-01-08T10Z"),
        ("minute", "01-08 10:00:50", "2027-01-08T09:00Z"),
        ("* * * * *", "01-08 10:00:50", "2027-01-08T09:01Z"),
        ("5m", "01-08 10:04:00", "2027-01-08T09:00Z"),
        ("5m", "01-08 10:04:30", "2027-01-08T09:05Z"),
        ("30s", "01-08 10:00:31", "2027-01-08T09:00:30Z"),
        ("6h", "03-28 10:45", "2027-03-28T04:00Z"),
        ("week", "01-03 23:59:01", "2026-W53"),
        ("week", "01-03 23:59:40", "2027-W01"),
        ("month", "01-31 23:59:01", "2027-01"),
        ("@daily", "01-08 19:00", "2027-01-07T23:00Z"),
        (" 0\t7 ? JAN Monday\r", "01-08 19:00", "2027-01-04T06:00Z"),
        ("0 0 29 2 *", "01-08 19:00", "2024-02-28T23:00Z"),
        ("daily", "01-08 19:00", "2027-01-07T23:00Z"),
        ("Weekly UTC", "01-08 19:00", "2027-01-04T00:00Z"),
        ("*-*-* 03:00:00", "01-08 02:59:30", "2027-01-08T02:00Z"),
        ("OnCalendar=03:00", "01-08 19:00", "2027-01-08T02:00Z"),
        ("Mon..Fri 07:00 Asia/Tokyo", "01-09 19:00", "2027-01-07T22:00Z"),
        ("CRON_TZ=Asia/Tokyo daily", "01-08 19:00", "2027-01-08T15:00Z"),
        ("*:*:0/20", "01-08 19:00:21", "2027-01-08T18:00:20Z"),
        ("Mon..Fri 9..17:00", "01-08 19:00", "2027-01-08T16:00Z"),
        ("8,20:00", "01-08 19:00", "2027-01-08T07:00Z"),
        ("*-*~1..5/2 09:00", "01-28 19:00", "2027-01-27T08:00Z"),
        ("*-02~01", "01-08 19:00", "2026-02-27T23:00Z"),
        (["0 12 * * *", "30 17 * * *"], "01-08 17:00", "2027-01-08T11:00Z"),
        (["0 12 * * *", "*-*-* 17:30"], "01-08 17:30", "2027-01-08T16:30Z"),
        (["CRON_TZ=Asia/Tokyo 0 12 * * *", "30 17 * * *"], "01-08 17:30", "2027-01-08T16:30Z"),
        ("CRON_TZ=Asia/Tokyo 0 12 * * *; 30 17 * * *", "01-08 17:30", "2027-01-08T08:30Z"),
        (["day"], "01-08 19:00", "2027-01-08"),
        (SlotName("daily"), "01-08 19:00", "daily"),
        (SlotName("day"), "01-08 19:00", "day"),
    ],
)
def test_the_slot_of_a_start_in_berlin(text, start, name):
    now = datetime.fromisoformat(f"2027-{start}").replace(tzinfo=ZoneInfo("Europe/Berlin"))
    assert name == slot_at(check_slot(text), now).name


@pytest.mark.parametrize(
    ("text", "field"),
    [
        ("60 * * * *", "minute"),
        ("*/0 * * * *", "minute"),
        ("0 24 * * *", "hour"),
        ("0 0 30 2 *", "day-of-month"),
        ("0 0 * 13 *", "bad month"),
        ("0 0 * * fry", "day-of-week"),
        ("0 0 * *", "4 fields"),
        ("CRON_TZ=Mars/Base 0 0 * * *", "time zone"),
        ("CRON_TZ=../x @daily", "time zone"),
        ("0m", "period"),
        ("*-*-* 25:00", "bad hour"),
        ("Mon *-*-* 03:00 Mars/Base", "time zone"),
        ("*-02-30 03:00", "does not repeat"),
        ("*-*~1..6/2 09:00", "as systemd does"),
        ("*-*~9,1..6/2 09:00", "as systemd does"),
        ("Mon 5..5/2:00", "as systemd does"),
        ("0 12 * * *; 60 * * * *", "minute"),
        (["0 12 * * *", "5m"], "is a period"),
        (["0 12 * * *", "batch-1"], "is a name"),
        (["0 12 * * *", SlotName("daily")], "is a name"),
        (["0 12 * * *", 5], "must be a string"),
        ([], "1 to 50 schedules"),
    ],
)
def test_a_malformed_schedule_names_its_field(text, field):
    with pytest.raises(ConfigError, match=field):
        check_slot(text)


@pytest.mark.parametrize(
    "text",
    "nightly|Day|day\r|dialy|montly|Monday|biweekly|fortnightly|every 2 days|every min|twice a day|1h30m|PT5M|5 min"
    "|03:00|03:00 America/New_York|at 3|3am|daily at 03:00|Mon..Fri|Mon-Fri|Sat,Sun|01,07-01|mon|@reboot|@every 5m"
    "|@nightly|rate(5 minutes)|2026-*-* 12:00|0 */5 * * * *|*/5|* * *|0 3 * * * /bin/backup|'*/5 * * * *'|\"day\""
    "|TZ=UTC nightly|$(date +%F)|`date`|$today|backup-$DATE|v${TAG}|%Y-%m-%d|backup-%F|{{ ds }}|{date}".split(
        "|"
    ),
)
def test_a_text_that_is_surely_no_name_is_refused(text):
    with pytest.raises(ConfigError, match=r"only once.*--slot-name or SlotName"):
        check_slot(text)
    assert text == slot_at(check_slot(SlotName(text), pytest.fail), datetime.now(UTC)).name


@pytest.mark.parametrize(
    "text",
    "daily backup|backup-|0 3 a.txt b.txt a.txt b.txt|black-friday|payday|dairy|everyone|hr|@alice|@acme/api@1.4.0"
    '|"9b2cf535"|~$REPORT.xlsx|Outer$DTO|price-in-$|YWJjTZ==|/users/{id}|{0b2c-77}|caf%e9|Q1 * final|1.*|12d345d'
    "|00:11:22:33:44:55|import *.csv and *.json|2026-12-25 load * eu|TZ=UTC 2026-12-25|fix `ls` again|logs-*-*".split(
        "|"
    ),
)
def test_a_doubtful_name_that_may_come_from_data_is_valid_with_a_warning(text):
    with pytest.warns(SlotWarning, match="only once") as caught:
        assert text == check_slot(text)
    assert __file__ == caught[0].filename
    assert text == check_slot(SlotName(text), pytest.fail)


@pytest.mark.parametrize(
    "text",
    "test|second|initial-import|v1.2|17|123456d|2026-W01|2026-12-01 03:00:00+01:00|nightly-2026-12-01|week 3|July"
    "|2026 12 01 10 30|Fri Dec 25 11:09:34 UTC 2026|Zoë / 12|Tue|2026-12-01|2026-12-01 03:00|12-01|1-3,5|a; b".split(
        "|"
    ),
)
def test_other_names_are_taken_in_silence(text):
    assert text == slot_at(check_slot(text, pytest.fail), datetime.now(UTC)).name


@pytest.mark.parametrize(
    "text",
    [
        "import *.csv and *.json",
        "2026-12-25 load * eu",
        "*** release 7 ***",
        "TZ=UTC 2026-12-25",
        "TZ=eu batch 7",
    ],
)
def test_names_of_released_programs_are_no_malformed_schedules(text):
    assert text == slot_at(text, datetime.now(UTC)).name


@pytest.mark.parametrize(
    "text", ["daily", "*:0/15", "Mon..Fri 9:30", "*-*-* 02:30", "Sun *-*-1..7 1,2:0..5:0/30", "quarterly"]
)
def test_an_on_calendar_text_has_the_times_of_the_library_around_clock_changes(text):
    from oncalendar import BaseIterator

    table, random = timetable_of(f"{text} Europe/Berlin"), Random(text)
    for start in ("2027-03-27 22:00", "2027-10-30 22:00"):
        times = BaseIterator(text, datetime.fromisoformat(start).replace(tzinfo=ZoneInfo("Europe/Berlin")))
        for last, following in pairwise([next(times).timestamp() for _ in range(30)]):
            for moment in (last, last + 0.5, random.uniform(last, following), following - 0.5):
                assert (last, following) == table.planned_times_around(moment)


@pytest.mark.parametrize("zone", ["", " UTC"])
def test_each_word_of_systemd_is_a_schedule(zone):
    from oncalendar import SPECIALS

    assert "monthly" in SPECIALS  # it begins like Monday, which is a name
    assert [] == [word for word in SPECIALS if timetable_of(word + zone) is None]
    assert [None] * 3 == [timetable_of(day + zone) for day in ("Mon", "Monday", "wednesday")]


@pytest.mark.parametrize("zone", ["", "CRON_TZ=Asia/Tokyo "])
def test_several_schedules_are_one_text_in_any_order(zone):
    texts = [f"{zone}{hour} {hour} * * *" for hour in range(24)] + ["CRON_TZ=Asia/Tokyo daily"]
    text = check_slot(texts)
    assert (
        text == check_slot(texts[::-1] + texts) == check_slot(text) == parse_schedule(text).text_with_zone()
    )
    assert len(texts) == len(parse_schedule(text).parts)


def test_the_timetable_of_day_begins_at_local_midnight():
    noon = datetime(2027, 1, 8, 3, tzinfo=UTC).timestamp()
    assert (noon - 43_200, noon + 43_200) == timetable_of("CRON_TZ=Asia/Tokyo day").planned_times_around(noon)


@pytest.mark.system
def test_libraries_are_loaded_when_needed_and_find_a_zone_without_a_name():
    code = """if True:
        import datetime, sys
        from zkcoord.recipes._jobs.slots import slot_at
        now = datetime.datetime(2027, 3, 28, 12).astimezone()
        slots = [slot_at(text, now) for text in ("day", "5m", "batch-1")]
        print({"cronsim", "oncalendar", "tzlocal"} & set(sys.modules), slot_at("30 1 * * *", now).name)
    """
    env = {**os.environ, "TZ": "CET-1CEST,M3.5.0,M10.5.0/3"}
    assert "set() 2027-03-28T00:30Z\n" == subprocess.check_output(
        [sys.executable, "-c", code], env=env, text=True
    )
