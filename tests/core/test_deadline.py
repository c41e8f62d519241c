"""The deadline rule: which requests prove that the session lives, and until when."""

import pytest

from zkcoord._core.deadline import (
    CATCH_UP_S,
    Proof,
    SessionDeadline,
    heartbeat_s,
    margin_s,
    min_grant_s,
    report_gap_s,
)

NEVER = float("-inf")
HEARD, ORDERED, LED = Proof.HEARD, Proof.ORDERED, Proof.LED
T = 10.0
K = 1.575
MARGIN = 0.2


def until(basis):
    return pytest.approx(basis + T - MARGIN)


def fed(*answers, connect=None, timeout=T, tick=None):
    """A lease after one connection with these answers: (sent, proof) each, answered 0.01 s later."""
    lease = SessionDeadline(timeout, tick)
    lease.connected(connect)
    for sent, proof in answers:
        lease.answered(sent, sent + 0.01, proof)
    return lease


CHAIN = ((100.0, HEARD), (101.6, ORDERED), (101.8, ORDERED), (101.9, LED))


@pytest.mark.parametrize(("timeout", "margin"), [(1.0, 0.1), (5.0, 0.1), (10.0, 0.2), (40.0, 0.8)])
def test_margin_is_a_fiftieth_but_never_less_than_a_tenth_of_a_second(timeout, margin):
    assert margin == pytest.approx(margin_s(timeout))
    assert margin < min_grant_s(timeout) < timeout


@pytest.mark.parametrize(
    ("timeout", "tick", "gap"),
    [(4.0, None, 1.05), (6.0, None, 1.575), (30.0, None, 1.575), (30.0, 4.0, 2.1), (1.0, 2.0, 1.05)],
)
def test_report_gap_is_a_little_more_than_half_a_tick(timeout, tick, gap):
    assert gap == pytest.approx(report_gap_s(timeout, tick))


@pytest.mark.parametrize("timeout", [6.0, 6.001, 10.0, 60.0])
def test_the_default_tick_of_zookeeper_need_not_be_stated(timeout):
    assert report_gap_s(timeout) >= report_gap_s(timeout, 3.0)


@pytest.mark.parametrize(
    ("timeout", "tick", "seconds"),
    [(4.0, None, 0.275), (10.0, None, 0.4167), (10.0, 2.0, 0.4167), (30.0, None, 1.25)],
)
def test_four_heartbeats_cover_the_report_gap(timeout, tick, seconds):
    assert seconds == pytest.approx(heartbeat_s(timeout, tick), abs=1e-4)
    assert report_gap_s(timeout, tick) < 4 * heartbeat_s(timeout, tick)


def test_nothing_is_proved_before_the_first_answer():
    lease = SessionDeadline(T)

    assert (NEVER, NEVER, None) == (lease.deadline, lease.basis, lease.next_proof())


def test_the_first_proof_takes_a_chain_unless_the_connect_was_seen():
    assert pytest.approx(K + CATCH_UP_S) == fed((100.0, HEARD)).unproven_s
    assert 0.0 == fed(*CHAIN).unproven_s == fed(connect=100.0).unproven_s


# --- heard


def test_a_chain_of_four_proves_back_to_its_first_request():
    lease = fed(*CHAIN)

    assert until(100.0) == lease.deadline


@pytest.mark.parametrize("missing", range(4))
def test_each_request_of_the_chain_is_needed(missing):
    lease = fed(*CHAIN[:missing], *CHAIN[missing + 1 :])

    assert NEVER == lease.deadline


@pytest.mark.parametrize("moments", [(100.0, 101.58, 101.8, 101.9), (100.0, 101.6, 101.7, 101.8)])
def test_the_gaps_count_from_the_answer_before(moments):
    lease = fed(*zip(moments, (HEARD, ORDERED, ORDERED, LED), strict=True))

    assert NEVER == lease.deadline


def test_the_last_request_is_sent_after_the_answer_to_the_third():
    lease = fed(*CHAIN[:2])
    lease.answered(101.8, 102.5, ORDERED)
    lease.answered(102.4, 102.6, LED)
    assert NEVER == lease.deadline
    lease.answered(102.5, 102.7, LED)

    assert until(100.0) == lease.deadline


def test_reads_prove_nothing_by_themselves():
    lease = fed(*((moment / 2, HEARD) for moment in range(200, 220)))

    assert (NEVER, NEVER, NEVER) == (lease.deadline, lease.ordered, lease.led)


def test_writes_may_stand_for_syncs():
    lease = fed(*((sent, LED) for sent, _ in CHAIN))

    assert until(100.0) == lease.deadline


def test_each_request_plays_every_part():
    """Heartbeats at a steady pace move the proof on with each of them."""
    lease = fed(*((100 + n / 2, LED) for n in range(20)))

    assert (
        109.5 - (4 + 2) / 2 == lease.basis
    )  # the first one that is K and 0.01 s old, and two heartbeats more


def test_answers_on_an_earlier_connection_prove_nothing():
    lease = fed(*CHAIN[:3])
    lease.connected(None)
    lease.answered(102.0, 102.1, LED)

    assert NEVER == lease.deadline


def test_what_was_proved_before_a_reconnect_stays_proved():
    lease = fed(*CHAIN)
    lease.connected(None)

    assert (100.0, NEVER, NEVER) == (lease.basis, lease.led, lease.heard)


# --- led


def test_a_connect_is_a_chain_by_itself_once_a_write_is_answered():
    lease = fed((100.2, HEARD), (100.3, ORDERED), connect=100.0)
    assert (
        NEVER == lease.deadline
    )  # a leader that was deserted takes sessions back, and answers reads and syncs
    lease.answered(100.4, 100.5, LED)

    assert until(100.0) == lease.deadline


def test_a_connect_that_nobody_saw_proves_nothing():
    lease = fed((100.0, LED))

    assert (NEVER, 100.0) == (lease.deadline, lease.led)


def test_the_newest_write_holds_the_deadline_back():
    lease = fed(*((100 + n / 2, LED if n < 10 else ORDERED) for n in range(20)))

    assert (104.5, 106.5) == (lease.basis, lease.heard)


def test_a_reconnect_does_not_prolong_what_an_earlier_connection_has_proved():
    lease = fed((100.1, LED), connect=100.0)
    lease.connected(105.0)
    assert until(100.0) == lease.deadline
    lease.connected(None)
    lease.answered(106.0, 106.1, LED)

    assert until(100.0) == lease.deadline  # no write had been answered on the connection of 105


# --- the deadline itself


def test_after_the_deadline_only_a_write_completes_a_chain():
    late = ((111.0, HEARD), (113.0, ORDERED), (113.5, ORDERED))
    lease = fed((100.1, LED), *late, (114.0, ORDERED), connect=100.0)
    assert 100.0 == lease.heard
    lease.answered(114.5, 114.6, LED)

    assert 111.0 == lease.basis


def test_the_least_session_time_ever_granted_counts():
    lease = SessionDeadline(12.0)
    lease.connected(100.0, 12.0)
    lease.answered(100.1, 100.2, LED)
    lease.connected(101.0, 4.0)
    assert 103.9 == pytest.approx(
        lease.deadline
    )  # at once: the server counts by the new time from the Connect on
    lease.connected(102.0, 12.0)
    lease.answered(102.1, 102.2, LED)

    assert 105.9 == pytest.approx(lease.deadline)


def test_the_basis_never_moves_back():
    lease = fed((103.0, LED), connect=101.0)
    lease.connected(99.0)
    lease.answered(103.1, 103.2, LED)

    assert 101.0 == lease.basis


def test_a_stated_tick_sets_the_gap():
    assert NEVER == fed(*CHAIN, tick=4.0).basis
    assert 100.0 == fed((100.0, HEARD), (102.2, LED), (102.4, LED), (102.5, LED), tick=4.0).basis


# --- what to send


def test_the_next_proof_is_due_as_soon_as_a_write_can_take_its_place_in_the_chain():
    lease = fed((100.0, HEARD))
    assert 100.01 + K == pytest.approx(lease.next_proof())
    lease.answered(101.6, 101.7, LED)
    assert 101.7 + CATCH_UP_S == pytest.approx(lease.next_proof())
    lease.answered(101.9, 102.0, LED)
    assert 102.0 == pytest.approx(lease.next_proof())
    lease.answered(102.1, 102.2, LED)

    assert (100.0, 101.7 + K) == (lease.basis, pytest.approx(lease.next_proof()))


def test_after_a_connect_any_write_is_the_next_proof():
    assert 100.0 == fed(connect=100.0).next_proof()


def test_a_write_is_needed_where_the_newest_one_would_hold_the_deadline_back():
    lease = fed(*((100 + n / 2, LED) for n in range(10)))
    assert 104.5 == lease.led
    asked = {}
    for moment in (105.0, 105.5, 106.0, 106.5, 107.0, 107.5, 108.0):
        asked[moment] = lease.needs_write(moment)
        lease.answered(moment, moment + 0.01, ORDERED)

    assert [108.0] == [moment for moment, is_needed in asked.items() if is_needed]
    assert 104.5 == lease.basis  # it would have been 105 with a write at 108
    assert lease.needs_write(lease.deadline)


def test_a_write_is_needed_after_a_connect():
    assert fed((100.1, ORDERED), connect=100.0).needs_write(100.2)


# --- many answers


def test_answers_that_come_close_together_take_bounded_room():
    lease = fed(*((100 + n / 1000, LED) for n in range(5000)))

    assert len(lease._answers) < 2 * K / 0.01 + 10
    assert 105 - K - CATCH_UP_S - 0.1 < lease.heard


def test_a_sync_that_comes_close_behind_a_read_keeps_its_place_in_the_chain():
    moments = [100 + n / 2 for n in range(20)]
    lease = fed(*(answer for at in moments for answer in ((at, HEARD), (at + 0.001, LED))))

    assert 106.0 < lease.heard


def test_a_silence_is_outlasted_only_while_a_chain_still_fits():
    lease = fed(*CHAIN)
    assert lease.outlasts_silence(102.0)
    assert not lease.outlasts_silence(lease.deadline - K)


def test_only_a_write_that_completes_a_chain_gains_time():
    assert fed(*CHAIN[:3]).gains_by_write(101.9)
    assert not fed(*CHAIN[:2]).gains_by_write(101.9)
    assert not fed(*CHAIN).gains_by_write(102.0)
