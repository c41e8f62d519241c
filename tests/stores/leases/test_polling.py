"""How long a waiter pauses, and for how long its place is kept."""

from dataclasses import replace

import pytest

from zkcoord._stores.leases import polling
from zkcoord._stores.leases.backend import HEAD_WAITER_GRACE_S, NEW_WAITER_ENTRY, BusyReply, WaiterEntry
from zkcoord._stores.leases.polling import QueuePosition, WaiterCounts, WaitMode

NOTIFIED, POLLING, SPARING = WaitMode.NOTIFIED, WaitMode.POLLING, WaitMode.DISCONNECTED

NO_PLACE = BusyReply(60.0, "holder")
FIRST = replace(NO_PLACE, sequence=7, is_next=True)
SECOND = replace(NO_PLACE, sequence=7, waiters_ahead=1)
FAR_BACK = replace(NO_PLACE, sequence=7, waiters_ahead=5, may_poll_slowly=True)


@pytest.mark.parametrize(
    ("answer", "are_notified", "spares", "expected"),
    [
        (FIRST, True, False, NOTIFIED),
        (FIRST, False, False, POLLING),
        (NO_PLACE, True, False, POLLING),
        (SECOND, True, False, NOTIFIED),
        (SECOND, True, True, SPARING),
        (FIRST, True, True, NOTIFIED),
        (replace(SECOND, is_next=True), False, True, POLLING),
        (replace(SECOND, waiters_ahead=0), False, True, POLLING),
        (replace(SECOND, sequence=0), False, True, POLLING),
    ],
)
def test_mode(answer, are_notified, spares, expected):
    assert expected is polling.wait_mode_after(answer, are_notified=are_notified, saves_connections=spares)


PLACES = {
    "a crowd polls rarely, so its places last longer": (SECOND, POLLING, 60, 500, WaiterEntry(7, 8.0)),
    "but no longer than a lease": (SECOND, POLLING, 5, 500, WaiterEntry(7, 5.0)),
    "a short lease does not shorten it": (SECOND, NOTIFIED, 1, 500, WaiterEntry(7, 3.0)),
    "three of the longest sparing pauses": (SECOND, SPARING, 60, 1, WaiterEntry(7, 9.0)),
    "also those end with the lease": (SECOND, SPARING, 5, 1, WaiterEntry(7, 5.0)),
    "an answer without a ticket leaves it": (NO_PLACE, POLLING, 60, 1, WaiterEntry(4, 3.5)),
}


@pytest.mark.parametrize(("answer", "mode", "lease_s", "waiters", "expected"), PLACES.values(), ids=PLACES)
def test_place(answer, mode, lease_s, waiters, expected):
    assert expected == polling.waiter_entry_after(
        answer, mode, WaiterEntry(4, 3.5), lease_s=lease_s, waiters=waiters
    )


RANKS = {
    "becomes the next": (QueuePosition(0, ahead=1), FIRST, NOTIFIED, True),
    "stays the next": (QueuePosition(0, is_next=True), FIRST, POLLING, False),
    "moves up": (QueuePosition(0, ahead=2), SECOND, POLLING, True),
    "moves up, and will be notified": (QueuePosition(0, ahead=2), SECOND, NOTIFIED, False),
    "stands still": (QueuePosition(0, ahead=1), SECOND, POLLING, False),
    "moves back": (QueuePosition(0, ahead=1), FAR_BACK, POLLING, False),
    "sparing, stands still": (QueuePosition(0, ahead=1), SECOND, SPARING, False),
    "sparing, moves at all": (QueuePosition(0, ahead=1), FAR_BACK, SPARING, True),
    "sparing, sees no holder": (QueuePosition(0, ahead=1), replace(SECOND, owner=""), SPARING, True),
}


@pytest.mark.parametrize(("before", "answer", "mode", "begins_anew"), RANKS.values(), ids=RANKS)
def test_rank(before, answer, mode, begins_anew):
    expected = QueuePosition(100 if begins_anew else 0, answer.is_next, answer.waiters_ahead)
    assert expected == polling.position_after(answer, mode, before, now=100)


def pause_s(
    answer, mode, waited_s=0.0, answer_s=0.0, first=1, others=1, paths=1, keep_s=NEW_WAITER_ENTRY.ttl_s
):
    crowd = WaiterCounts(first, others, paths)
    return polling.poll_interval_s(
        answer, mode, WaiterEntry(7, keep_s), crowd, waited_s=waited_s, answer_s=answer_s
    )


PAUSES = {
    "short at first": (SECOND, POLLING, {}, 0.005),
    "grows with the wait": (SECOND, POLLING, {"waited_s": 4}, 0.2),
    "up to a limit": (SECOND, POLLING, {"waited_s": 600}, 0.5),
    "which is lower for the first": (FIRST, POLLING, {"waited_s": 600}, 0.1),
    "notified, at first": (FIRST, NOTIFIED, {}, 0.1),
    "notified, later": (FIRST, NOTIFIED, {"waited_s": 600}, 0.5),
    "far back, it rests": (FAR_BACK, NOTIFIED, {}, 0.5),
    "but not without notifications": (FAR_BACK, POLLING, {}, 0.005),
    "nor beyond the holder's lease": (replace(FAR_BACK, remaining_s=0.02), NOTIFIED, {"answer_s": 1}, 0.02),
    "slow store": (FIRST, POLLING, {"answer_s": 0.7}, 0.7),
    "the first counts only the first": (FIRST, POLLING, {"first": 40, "others": 200}, 0.2),
    "the others count each other": (SECOND, NOTIFIED, {"first": 40, "others": 200}, 1.0),
    "near the front, only some": (SECOND, POLLING, {"others": 200, "paths": 3}, 0.15),
    "without a place, all": (NO_PLACE, POLLING, {"others": 200}, 1.0),
    "the place must not expire": (SECOND, NOTIFIED, {"others": 2000}, 1.5),
    "sparing, at first": (SECOND, SPARING, {}, 0.2),
    "sparing, doubles": (replace(SECOND, remaining_s=0.02), SPARING, {"waited_s": 1}, 1.0),
    "sparing, up to a limit": (SECOND, SPARING, {"waited_s": 600, "keep_s": 9}, 3.0),
    "sparing, with a short lease": (SECOND, SPARING, {"waited_s": 600}, 1.5),
}


@pytest.mark.parametrize(("answer", "mode", "given", "expected_s"), PAUSES.values(), ids=PAUSES)
def test_pause(answer, mode, given, expected_s):
    assert pytest.approx(expected_s) == pause_s(answer, mode, **given)


def test_resting_waiter_whose_notification_is_lost_does_not_miss_its_turn():
    assert pause_s(FAR_BACK, NOTIFIED, waited_s=600) < HEAD_WAITER_GRACE_S


@pytest.mark.parametrize(("spares", "expected_s"), [(False, 0.1), (True, 0.2)])
def test_pause_after_an_error(spares, expected_s):
    assert expected_s == polling.pause_after_error_s(saves_connections=spares)
