"""When a silent server is pinged, and left."""

from zkcoord._stores.zookeeper.rules.silence import Silence


def test_a_server_gets_its_time_from_when_the_ping_was_sent():
    silence = Silence(12.0)
    assert (102.0, 104.0) == (silence.due(100.0, True), silence.due(100.0, False))
    silence.pinged(100.0, 107.0)  # after a stall
    assert (True, 109.0) == (silence.is_pinged(100.0), silence.due(100.0, True))
    assert (False, 110.0) == (silence.is_pinged(108.0), silence.due(108.0, True))
