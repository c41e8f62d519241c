"""The variable TZ, for every kind of schedule. Virtual time begins on Monday, 4 January 2027, at 12:00 UTC."""

import os
import time

import pytest

from zkcoord._runtime import clock
from zkcoord.cli.app import run
from zkcoord.recipes import SlotWarning, once
from zkcoord.recipes._jobs import zones
from zkcoord.recipes._jobs.slot_names import check_slot
from zkcoord.recipes._jobs.slots import slot_at

pytestmark = pytest.mark.skipif(os.name != "posix", reason="TZ is a variable of POSIX")

LOCAL = ["0 7 * * *", "@daily", "*-*-* 07:00", "day", "week", "6h", ["0 7 * * *", "CRON_TZ=UTC 0 8 * * *"]]


@pytest.fixture
def set_tz(virtual, monkeypatch):
    def call(value):
        monkeypatch.setenv("TZ", value)
        time.tzset()
        zones._read_tz.cache_clear()

    yield call
    monkeypatch.undo()
    time.tzset()
    zones._read_tz.cache_clear()


def current_slots():
    slots = (slot_at(check_slot(slot), clock.local()) for slot in LOCAL)
    return [(slot.name, slot.due, slot.plan.next_at) for slot in slots]


def warnings_of(slot):
    found = []
    check_slot(slot, found.append)
    return found


@pytest.mark.parametrize("value", ["Europe/Stockhom", "Europe", "CEST", ":/no/such", '"CET-1CEST"', "../x"])
def test_unknown_tz_is_reported_for_each_schedule_that_depends_on_it(set_tz, value):
    set_tz(value)
    for slot in LOCAL:
        (warning,) = warnings_of(slot)
        assert warning.startswith("TZ: the time zone")
    for slot in ("5m", "hour", "batch-7", "CRON_TZ=UTC day", "*-*-* 07:00 Asia/Tokyo"):
        assert [] == warnings_of(slot)


@pytest.mark.parametrize(
    "value", ["", '""', "UTC", ":UTC", ":Asia/Tokyo", "JST-9", "<+03>-3", "CET-1CEST,M3.5.0,M10.5.0/3"]
)
def test_valid_tz_gets_no_warning(set_tz, value):
    set_tz(value)
    assert [] == warnings_of("day")


@pytest.mark.parametrize("value", ['"Pacific/Auckland"', "'Pacific/Auckland'", "Pacific/Auckland\r", None])
def test_tz_that_only_python_can_resolve_gives_the_slots_of_its_zone(set_tz, monkeypatch, tmp_path, value):
    set_tz("Pacific/Auckland")
    expected = current_slots()
    if value is None:  # The system has no zone files.
        monkeypatch.setenv("TZDIR", str(tmp_path))
        set_tz("UTC")
    set_tz(value or "Pacific/Auckland")
    assert expected == current_slots()


def test_decorator_and_commands_warn_once(set_tz, tmp_path, capsys):
    set_tz("Europe/Stockhom")
    with pytest.warns(SlotWarning, match="Stockhom"):
        once("/a", slot="0 7 * * *")(print)
    lines = "CRON_TZ=UTC\n# job: /a\n@daily true\nCRON_TZ=\n# job: /b\n@daily true\n# job: /b\n@hourly true"
    (tmp_path / "crontab").write_text(lines)
    assert 0 == run(["cron", "--check", str(tmp_path / "crontab")])
    (warning,) = capsys.readouterr().err.splitlines()
    assert "line 6: warning: TZ: the time zone 'Europe/Stockhom' is unknown" in warning
