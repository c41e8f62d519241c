"""The rules of slots: their names over a year, and who may run when. No server."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from zkcoord.recipes._jobs import slots as rules
from zkcoord.recipes._jobs.slots import MAX_HISTORY_LENGTH, JobAttempt, JobHistory, Slot, SlotState, slot_at

YEAR = [datetime(2026, 1, 1, 0, 30, tzinfo=UTC) + timedelta(hours=hour) for hour in range(366 * 24)]


@pytest.mark.parametrize(
    ("zone", "at"), [("Europe/London", 0), ("Europe/Berlin", 1), ("America/New_York", 19)]
)
def test_no_day_and_no_hour_of_a_year_is_missing_or_comes_twice(zone, at):
    """At half past `at`, a time of day that neither change of the clocks touches; and at half past every hour."""
    local = [moment.astimezone(ZoneInfo(zone)) for moment in YEAR]
    days = [slot_at("day", now) for now in local if now.hour == at]
    hours = [slot_at("hour", now) for now in local]

    assert 366 == len(days) == len({slot.name for slot in days})
    assert 366 * 24 == len(hours) == len({slot.name for slot in hours})
    for slots in (days, hours):
        assert sorted(slots, key=lambda slot: slot.due) == slots


def test_names_and_order_of_slots_are_the_same_in_all_zones():
    now = datetime(2026, 12, 1, 7, 59, 50, tzinfo=UTC)
    for zone in ("Asia/Kolkata", "America/New_York"):
        there = now.astimezone(ZoneInfo(zone))
        assert ("2026-12-01T07Z", "2026-12-01T07:59Z") == tuple(
            slot_at(every, there).name for every in ("hour", "minute")
        )
        assert slot_at("hour", now).due == slot_at("hour", there).due == now.timestamp() - 59 * 60 - 50
    assert Slot("v1.2", now.timestamp(), now.timestamp()) == slot_at("v1.2", now)


def test_a_slot_is_done_once_and_given_up_after_its_attempts():
    def after(state, attempt=1, attempts=3):
        fields = {"outcome": state, "attempt": attempt}
        return rules.final_state_of(fields, attempts) or rules.next_attempt(fields, attempts)

    assert 1 == rules.next_attempt(None, 3) == rules.next_attempt({"outcome": "asked"}, 3)
    assert SlotState.DONE == after("done")
    assert SlotState.SKIPPED == after("skipped", 0)
    assert 2 == after("failed") == after("running")
    assert SlotState.FAILED == after("failed", 3)
    assert None is after("running", 3)  # the host of the last attempt has died
    assert 4 == after("failed", 3, None) == after("running", 3, None)


HOURS = [slot_at("hour", datetime(2026, 12, 1, hour, tzinfo=UTC)) for hour in range(4)]


def attempt(slot, state=SlotState.RUNNING, number=1):
    return JobAttempt(slot.name, slot.due, slot.asked, number, state, "host-1", slot.asked)


def test_of_slots_that_wait_for_a_long_run_only_the_newest_runs():
    owners = [None, "somebody else", *(rules.lock_owner_for(slot, "0" * 32) for slot in HOURS[1:3])]
    began = JobHistory().add(attempt(HOURS[0]), "hour")
    asked = {"outcome": "asked", "behind": rules.running_attempt(began)}
    history = began.with_last_ended(SlotState.DONE, 9_000)

    assert rules.waited_for_long_run(HOURS[1], asked, history)
    assert [True, False] == [rules.is_newer_waiting(slot, owners) for slot in HOURS[1:3]]
    assert rules.waited_for_long_run(
        HOURS[2], asked, history.add(attempt(HOURS[1], SlotState.SKIPPED, 0), "hour")
    )
    first = rules.lock_owner_for(HOURS[0], "0" * 32)
    assert [True, False] == [rules.is_skippable(slot, first, owners) for slot in HOURS[1:3]]
    assert not rules.is_skippable(HOURS[1], rules.lock_owner_for(HOURS[1], "0" * 32), owners)


def test_all_other_slots_are_done():
    began = JobHistory().add(attempt(HOURS[0]), "hour")
    asked = {"outcome": "asked", "behind": rules.running_attempt(began)}
    taken_over = began.add(attempt(HOURS[0], number=2), "hour").with_last_ended(SlotState.DONE, 9_000)
    of_a_late_host = JobHistory().add(attempt(HOURS[2]), "hour").with_last_ended(SlotState.DONE, 9_000)

    assert not rules.waited_for_long_run(HOURS[1], asked, taken_over)
    assert not rules.waited_for_long_run(HOURS[1], asked, began.with_last_ended(SlotState.DONE, 60))
    assert not rules.waited_for_long_run(HOURS[1], asked, of_a_late_host)
    assert not rules.waited_for_long_run(
        HOURS[1], {"outcome": "asked", "behind": None}, began.with_last_ended(SlotState.DONE, 9_000)
    )
    assert not rules.waited_for_long_run(
        HOURS[1], {"outcome": "running", "attempt": 1}, began.with_last_ended(SlotState.DONE, 9_000)
    )
    assert None is rules.running_attempt(taken_over)


def test_names_with_any_characters_are_told_apart_in_the_queue():
    first, second = (Slot(name, due, due) for name, due in (("a/b-c 1", 1.0), ("ü%", 2.0)))
    assert rules.is_newer_waiting(first, [rules.lock_owner_for(second, "f" * 32)])
    assert not rules.is_newer_waiting(first, [rules.lock_owner_for(replace(first, due=3.0), "f" * 32)])


def test_history_is_bounded_and_survives_json():
    history = JobHistory()
    for number in range(1, MAX_HISTORY_LENGTH + 5):
        history = history.add(attempt(HOURS[1], number=number), "hour")
    history = history.with_last_ended(SlotState.FAILED, 1.5, "x" * 5_000 + "the end")

    assert [SlotState.DIED] * (MAX_HISTORY_LENGTH - 1) + [SlotState.FAILED] == [
        run.state for run in history.runs
    ]
    assert rules.MAX_ERROR_LENGTH == len(history.runs[-1].error)
    assert history == rules.history_of(history.fields())
    assert (
        JobHistory()
        == rules.history_of({"runs": [{"slot": "x"}, 3, {"state": "new"}]})
        == rules.history_of(None)
    )


@pytest.mark.parametrize(("every", "late_s"), [("minute", 180), ("hour", 4_050), ("day", 97_200)])
def test_a_run_is_missing_when_the_next_one_is_late(every, late_s):
    history = JobHistory().add(attempt(HOURS[0]), every).add(attempt(HOURS[0], number=2), every)
    assert HOURS[0].asked + late_s == history.overdue_at()
    assert (
        None is JobHistory().add(attempt(HOURS[0]), None).overdue_at() is JobHistory((), every).overdue_at()
    )


def test_run_by_hand_does_not_hide_that_the_next_one_is_missing():
    by_hand = Slot("test", HOURS[0].asked + 60, HOURS[0].asked + 60)
    weeks_later = Slot("2027-W01", HOURS[0].asked + 1e6, HOURS[0].asked + 1e6)
    history = JobHistory().add(attempt(HOURS[0]), "hour").add(attempt(by_hand), None)

    assert by_hand.asked + 4_050 == history.overdue_at()
    assert None is history.add(attempt(weeks_later), None).overdue_at()
