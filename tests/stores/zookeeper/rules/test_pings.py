"""When a silent server is pinged, and left."""

import pytest

from zkcoord._stores.zookeeper.rules.pings import PingPolicy


def test_a_server_gets_its_time_from_when_the_ping_was_sent():
    silence = PingPolicy(12.0)
    assert (102.0, 104.0) == (
        silence.next_action_at(100.0, 100.0, True),
        silence.next_action_at(100.0, 100.0, False),
    )
    silence.record_ping(100.0, 107.0)  # after a stall
    assert (True, 109.0) == (silence.is_pinged(100.0), silence.next_action_at(100.0, 100.0, True))
    assert (False, 110.0) == (silence.is_pinged(108.0), silence.next_action_at(108.0, 108.0, True))


def test_events_delay_no_ping():
    assert 102.0 == PingPolicy(12.0).next_action_at(100.0, 101.9, True)


@pytest.mark.parametrize(("heard_at", "leaves_at"), [(103.5, 104.0), (104.0, 104.25), (160.0, 160.25)])
def test_a_server_is_left_at_the_first_gap_between_its_events(heard_at, leaves_at):
    silence = PingPolicy(12.0)
    silence.record_ping(100.0, 102.0)
    assert leaves_at == silence.next_action_at(100.0, heard_at, True)


def test_without_events_even_a_short_session_waits_for_no_gap():
    silence = PingPolicy(0.375)
    silence.record_ping(100.0, 100.0625)
    assert 100.125 == silence.next_action_at(100.0, 100.0, True)
