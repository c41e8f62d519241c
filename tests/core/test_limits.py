"""The recorded limit of a semaphore, as data of its directory."""

import pytest

from zkcoord._core import limits
from zkcoord._core.limits import MAX_PERMITS, bad_limit_error, decode_limit, encode_limit
from zkcoord._core.names import semaphore_rule
from zkcoord._core.names import semaphore_rule as rule_of
from zkcoord.errors import ConfigError, LimitMismatchError


@pytest.mark.parametrize("permits", [1, 4, MAX_PERMITS])
def test_a_limit_is_read_as_it_was_written(permits):
    assert permits == decode_limit(encode_limit(permits))


def test_the_form_on_the_server_stays():
    assert b'{"v":1,"permits":4}' == encode_limit(4)


def test_no_data_hold_no_limit():
    assert None is decode_limit(b"")


@pytest.mark.parametrize(
    "data",
    [
        b"127.0.0.1",
        b"{",
        b"[4]",
        b"4",
        b"null",
        b'{"v":1}',
        b'{"permits":"4"}',
        b'{"permits":true}',
        b'{"permits":0}',
        b'{"permits":-1}',
        b'{"permits":2147483648}',
        b'{"permits":4.0}',
        b"\xff\xfe",
        b"[" * 4_000,
        b'{"permits":4' + b" " * 4_096 + b"}",
    ],
)
def test_data_that_hold_something_else_are_somebody_elses(data):
    assert 0 == decode_limit(data)


@pytest.mark.parametrize(
    ("weight", "asked", "recorded", "kind", "text"),
    [
        (1, None, None, ConfigError, "no limit is recorded at /s"),
        (1, 2, 0, ConfigError, "/s has data of another recipe or library"),
        (1, 2, 3, LimitMismatchError, "has 3 permits, not 2"),
        (5, None, 2, ConfigError, "permits=5 can never be granted by /s, which has 2"),
    ],
)
def test_a_limit_that_does_not_suit_has_an_error_that_says_why(weight, asked, recorded, kind, text):
    error = bad_limit_error("/s", rule_of(weight, asked), recorded)

    assert (kind, True) == (type(error), text in str(error))


def test_the_limit_that_was_seen_longest_ago_makes_room(monkeypatch):
    monkeypatch.setattr(limits, "_MAX_SEEN", 2)
    seen = limits.SeenLimits()

    for path, limit in (("/a", 1), ("/b", 2), ("/a", 3), ("/c", 4)):
        seen.remember(path, limit)
    seen.forget("/c")

    assert [3, None, None] == [seen.get(path) for path in ("/a", "/b", "/c")]


def test_only_a_missing_limit_can_be_restored():
    errors = [limits.bad_limit_error("/a", semaphore_rule(2, None), recorded) for recorded in (None, 0, 1)]
    assert [True, False, False] == [*map(limits.is_missing_limit_error, errors)]
