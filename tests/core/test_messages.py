"""Messages are values."""

from zkcoord._core.messages import Cancelled, Stop, TimedOut


def test_messages_are_equal_by_kind_and_fields():
    assert Cancelled("closed") != Stop("closed")
    assert Cancelled("closed") != Cancelled("cancelled")
    assert {Stop(TimedOut())} == {Stop(TimedOut()), Stop(TimedOut())}


def test_a_message_shows_its_fields():
    (field,) = Stop.__match_args__

    assert f"Stop({field}=TimedOut())" == repr(Stop(TimedOut()))
