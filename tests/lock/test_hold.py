"""A hold: lost or released once, told once, and never believed past its deadline."""

import logging
import threading
from queue import SimpleQueue
from typing import Any

import pytest

from tests.support.virtual_time.clock import FakeClock
from tests.support.virtual_time.holds import START, Session
from tests.support.virtual_time.holds import clock as clock
from tests.support.virtual_time.holds import session as session
from tests.support.waiting import PATIENCE_S
from zkcoord._core.status import LossReason, Status
from zkcoord._lock.hold import Hold

DEADLINE = START + 10.0 - 0.2


@pytest.fixture
def hold(session: Session) -> Hold:
    return session.hold()


def test_heartbeats_go_on_while_a_loss_is_logged(session: Session, clock: FakeClock) -> None:
    """A logging handler can block, for example if nobody reads stderr. Then the other locks must not be lost, too."""
    is_over, logged = threading.Event(), SimpleQueue[str]()

    class Blocked(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            is_over.wait(PATIENCE_S)
            logged.put(record.getMessage())

    handler = Blocked()
    logging.getLogger("zkcoord").addHandler(handler)
    try:
        session.hold().lose(LossReason.EXPIRED)
        session.serve()
        assert logged.empty()
        is_over.set()
        assert logged.get(timeout=PATIENCE_S).startswith("grant.lost")
    finally:
        logging.getLogger("zkcoord").removeHandler(handler)


def test_token_is_the_first_members(hold: Hold) -> None:
    assert (17, START, "/a", 1) == (hold.token, hold.granted_at, hold.path, hold.grant_count)


def test_hold_is_held_until_its_deadline(hold: Hold, session: Session, clock: FakeClock) -> None:
    assert Status.HELD is hold.status()
    assert DEADLINE - START == pytest.approx(hold.remaining())
    clock.now = DEADLINE - 0.01
    assert (Status.UNCERTAIN, None) == (hold.status(), hold.loss())
    clock.now = DEADLINE

    assert (Status.LOST, LossReason.DEADLINE, 0.0) == (hold.status(), hold.loss(), hold.remaining())
    session.serve()
    assert [hold] == session.ends


def test_deadline_seen_as_passed_is_final(hold: Hold, clock: FakeClock) -> None:
    clock.now = DEADLINE
    hold.loss()
    clock.now = START

    assert (Status.LOST, LossReason.DEADLINE, 0.0) == (hold.status(), hold.loss(), hold.remaining())


def test_remaining_is_never_negative(hold: Hold, clock: FakeClock) -> None:
    clock.now = DEADLINE + 5

    assert 0.0 == hold.remaining()


def test_without_a_connection_it_is_uncertain(hold: Hold, session: Session) -> None:
    session.is_connected = False

    assert Status.UNCERTAIN is hold.status()


def test_release_ends_it_and_is_no_loss(hold: Hold, session: Session) -> None:
    told: list[LossReason] = []
    hold.on_lost(told.append)

    assert hold.release()
    hold.lose(LossReason.EXPIRED)
    hold.notify_ended()
    undo = hold.on_lost(told.append)
    assert (None, []) == (undo(), told)
    assert (Status.RELEASED, None, 0.0) == (hold.status(), hold.loss(), hold.remaining())


def test_release_after_the_deadline_is_a_loss(hold: Hold, clock: FakeClock) -> None:
    clock.now = DEADLINE

    assert not hold.release()
    assert LossReason.DEADLINE is hold.loss()


def test_loss_ends_it_once_and_tells_everybody_once(hold: Hold, session: Session) -> None:
    told = []
    hold.on_lost(lambda reason: told.append(("one", reason)))
    hold.on_lost(lambda reason: told.append(("two", reason)))
    hold.on_lost(lambda reason: told.append(("undone", reason)))()

    hold.lose(LossReason.DELETED)
    hold.lose(LossReason.EXPIRED)
    assert not hold.release()
    session.serve()
    hold.notify_ended()
    assert [("one", LossReason.DELETED), ("two", LossReason.DELETED)] == told
    assert [hold] == session.ends


def test_callback_that_comes_late_is_told_at_once(hold: Hold, session: Session, clock: FakeClock) -> None:
    told: list[LossReason] = []
    clock.now = DEADLINE
    hold.loss()
    session.serve()
    hold.on_lost(told.append)

    assert [LossReason.DEADLINE] == told


def test_longest_time_bounds_what_remains_and_ends_it(session: Session, clock: FakeClock) -> None:
    hold = session.hold(max_hold_s=3.0)
    assert 3.0 == hold.remaining()
    clock.now = START + 2.99
    assert None is hold.loss()
    clock.now = START + 3.0

    assert (Status.LOST, LossReason.MAX_HOLD) == (hold.status(), hold.loss())


@pytest.mark.parametrize(
    ("max_hold_s", "reason"),
    [(9.7, LossReason.MAX_HOLD), (9.9, LossReason.DEADLINE), (None, LossReason.DEADLINE)],
)
def test_what_comes_first_ends_it(
    session: Session, clock: FakeClock, max_hold_s: float | None, reason: LossReason
) -> None:
    hold = session.hold(max_hold_s)
    clock.now = START + 12.0

    assert reason is hold.loss()


def test_grant_is_given_back_once_and_only_the_last_ends_the_hold(hold: Hold) -> None:
    hold.grant_count = 2
    first, second = [hold], [hold]

    assert [1, None, 0, None] == [hold.remove_grant(claim) for claim in (first, first, second, second)]
    assert ([], [], 0) == (first, second, hold.grant_count)


# --- being asked for it


def test_request_is_told_once_to_everybody_who_wants_to_know(hold: Hold) -> None:
    told: list[str] = []
    hold.on_revoke(lambda: told.append("a"))
    undo = hold.on_revoke(lambda: told.append("b"))
    hold.on_revoke(lambda: told.append("c"))
    undo()
    hold.revoke("somebody")
    hold.revoke("somebody")

    assert ["a", "c"] == told
    assert Status.HELD is hold.status()
    hold.on_revoke(lambda: told.append("late"))
    assert ["a", "c", "late"] == told


@pytest.mark.parametrize("end", [Hold.release, lambda hold: hold.lose(LossReason.EXPIRED)])
def test_nobody_is_told_of_a_request_after_the_end(hold: Hold, end: Any) -> None:
    told: list[str] = []
    hold.on_revoke(lambda: told.append("a"))
    end(hold)
    hold.revoke("somebody")
    hold.on_revoke(lambda: told.append("b"))

    assert [] == told


def test_member_deleted_after_a_request_was_revoked(hold: Hold) -> None:
    hold.revoke("somebody")
    hold.lose(LossReason.DELETED)

    assert LossReason.REVOKED is hold.loss()


@pytest.mark.parametrize("end", [Hold.release, lambda hold: hold.lose(LossReason.EXPIRED)])
def test_end_is_told_once_whichever_it_is(hold: Hold, end: Any) -> None:
    told: list[str] = []
    hold.on_end(lambda: told.append("a"))
    hold.on_end(lambda: told.append("b"))()
    end(hold)
    hold.notify_ended()
    hold.notify_ended()
    hold.on_end(lambda: told.append("late"))

    assert ["a", "late"] == told


@pytest.mark.parametrize(("after_s", "reason"), [(9.7, LossReason.DELETED), (9.9, LossReason.DEADLINE)])
def test_delete_is_the_reason_only_before_the_deadline(session, clock, after_s, reason):
    hold = session.hold()
    clock.now += after_s

    hold.lose(LossReason.DELETED)
    session.serve()

    assert (reason, [hold]) == (hold.loss(), session.ends)


# --- max_check_interval


def test_checks_postpone_the_limit_up_to_max_hold(session, clock):
    hold = session.hold(max_hold_s=5.0, max_check_interval_s=2.0)
    limits = [hold.limit_at - START]
    for seconds in (1.5, 1.0, 3.25, 4.5):  # the second is that of a thread which was overtaken
        clock.now = START + seconds
        hold.record_check()
        limits.append(hold.limit_at - START)
    clock.now = START + 5.0

    assert ([2.0, 3.5, 3.5, 5.0, 5.0], LossReason.MAX_HOLD) == (limits, hold.loss())


def test_late_check_revives_no_hold_even_if_nobody_has_noticed_the_loss(session, clock):
    hold = session.hold(max_check_interval_s=2.0)
    clock.now = START + 2.0

    hold.record_check()

    assert (LossReason.MAX_CHECK_INTERVAL, START + 2.0) == (hold.loss(), hold.limit_at)


def test_check_does_not_postpone_the_end_of_a_lost_holds_retention(session, clock):
    hold = session.hold(max_check_interval_s=2.0)
    hold.lose(LossReason.DEADLINE)
    clock.now = START + 1.0

    hold.record_check()

    assert START + 2.0 == hold.limit_at


def test_check_that_moves_the_limit_first_wins_against_a_loss(session, clock, monkeypatch):
    """One thread has read the old limit, and reads the clock only after the other's check."""
    hold = session.hold(max_check_interval_s=2.0)

    def now_after_the_check():
        monkeypatch.setattr("zkcoord._lock.hold.now", clock)
        clock.now = START + 1.5
        hold.record_check()
        clock.now = START + 2.5
        return clock.now

    monkeypatch.setattr("zkcoord._lock.hold.now", now_after_the_check)

    assert (None, 1.0) == (hold.loss(), hold.remaining())


def test_thread_that_finds_the_limit_passed_first_wins_against_a_check(session, clock, monkeypatch):
    """The check has read the clock in time, and goes on just before the other thread marks the hold as lost."""
    hold = session.hold(max_check_interval_s=2.0)
    lose = hold.lose

    def lose_after_the_check(reason):
        clock.now = START + 1.5
        hold.record_check()
        lose(reason)

    monkeypatch.setattr(hold, "lose", lose_after_the_check)
    clock.now = START + 2.5

    assert (LossReason.MAX_CHECK_INTERVAL, START + 2.0) == (hold.loss(), hold.limit_at)
