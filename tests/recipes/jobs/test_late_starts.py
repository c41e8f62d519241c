"""Starts just before a planned time, under ``late``. Virtual time begins on Monday, 4 January 2027, at 12:00 UTC."""

from datetime import datetime

import pytest

from tests.support.virtual_time.virtual_hosts import CALLERS, Fleet, prepare
from zkcoord._runtime import clock


@pytest.fixture
def slots_of(virtual, memory, monkeypatch):
    """``slots_of(caller, slot, late, *starts)`` returns the slots that have run."""
    prepare(monkeypatch)
    fleet = Fleet(virtual, memory)

    def call(caller, slot, late, *starts):
        for start in starts:
            virtual.sleep(datetime.fromisoformat(f"2027-01-{start}+00:00").timestamp() - clock.wall())
            assert 0 == fleet.start(caller, slot, late=late).result()
        return [work.slot.removeprefix("2027-01-") for work in fleet.works]

    return call


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize(("slot", "time"), [("daily", "T00:00Z"), ("1d", "T00:00Z"), ("day", "")])
def test_a_late_start_does_not_use_up_the_next_run(slots_of, caller, slot, time):
    ran = slots_of(caller, slot, 86_400, "05 05:12", "06 23:59:57", "07 09:00")
    assert [f"{day}{time}" for day in ("05", "06", "07")] == ran


@pytest.mark.parametrize("caller", CALLERS)
def test_an_early_start_loses_no_run(slots_of, caller):
    ran = slots_of(caller, "*/5 * * * *", 600, "05 09:59:58", "05 10:04:59", "05 10:10:01", "05 10:14:20")
    assert [f"05T10:{minute:02}Z" for minute in (0, 5, 10, 15)] == ran


def test_the_first_start_of_a_job_can_be_late(slots_of):
    assert ["05T00:00Z", "06T00:00Z"] == slots_of("once", "daily", 86_400, "05 23:59:30", "06 09:00")


def test_a_start_after_the_delay_is_early_although_a_run_was_missed(slots_of):
    assert ["05T00:00Z", "07T00:00Z"] == slots_of("once", "daily", 3_600, "05 00:12", "06 23:59:30")


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("slot", ["*/5 * * * *", "5m"])
def test_successive_late_starts_lose_no_run(slots_of, caller, slot):
    ran = slots_of(caller, slot, 300, "05 10:01:00", "05 10:09:20", "05 10:14:40", "05 10:16:00")
    assert [f"05T10:{minute:02}Z" for minute in (0, 5, 10, 15)] == ran


def test_a_job_of_each_minute_that_starts_at_its_end_loses_no_run(slots_of):
    delays = [45 + 5 * minute % 14 for minute in range(30)]
    ran = slots_of("once", "* * * * *", 60, *(f"05 10:{at:02}:{delay}" for at, delay in enumerate(delays)))
    assert [f"05T10:{minute:02}Z" for minute in range(30)] == ran


@pytest.mark.parametrize(("late", "minutes"), [(600, (5, 10, 15, 20, 30)), (240, (5, 10, 20, 25, 30))])
def test_a_missed_start_shifts_early_ones_only_within_the_delay(slots_of, late, minutes):
    starts = "10:04:58", "10:09:58", "10:19:58", "10:24:58", "10:30:01"
    ran = slots_of("once", "*/5 * * * *", late, *(f"05 {start}" for start in starts))
    assert [f"05T10:{minute:02}Z" for minute in minutes] == ran


def test_a_late_start_after_a_punctual_one_keeps_its_run(slots_of):
    ran = slots_of("once", "*/5 * * * *", 600, "05 10:00:01", "05 10:09:56", "05 10:10:01")
    assert ["05T10:00Z", "05T10:05Z", "05T10:10Z"] == ran
