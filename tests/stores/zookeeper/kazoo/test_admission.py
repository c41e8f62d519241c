"""When a client gives up a session that is not served, and when it keeps one through an outage."""

from contextlib import suppress
from functools import partial
from itertools import cycle, islice

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionDropped, SessionExpiredError
from kazoo.handlers.threading import KazooTimeoutError

from zkcoord._stores.zookeeper.kazoo import admission

TIMEOUT_S = 10.0


def refuses(client):
    raise ConnectionDropped("socket connection error") from ConnectionRefusedError()


def is_unreachable(client):
    raise KazooTimeoutError("Connection time-out")


def closes(client):
    client._connection._socket = object()
    raise ConnectionDropped("socket connection broken")


def hangs(client):
    """The attempt takes a session timeout."""
    client._connection._socket = object()
    raise KazooTimeoutError("socket time-out during read")


def connects(client):
    """The connection ends before a request is served."""


def serves(client):
    """As `connects`, but a heartbeat is answered."""


def attempts(count, *answers, every_s=1.0):
    """Return attempts that get these answers in turn. A pair names the server, as HOST or HOST@ADDRESS."""
    pairs = [one if isinstance(one, tuple) else ("a", one) for one in answers]
    return [(every_s, *pair) for pair in islice(cycle(pairs), count)]


def given_up_at(script, monkeypatch):
    """Return the seconds from the last served request until the session is given up; None if it is kept."""
    client, rule = KazooClient("a,b,c"), admission.Admission()
    clock_s = served_at = 1000.0
    client._session_id = 1
    monkeypatch.setattr(admission, "now", lambda: clock_s)
    monkeypatch.setattr(admission, "log_later", lambda *_, **__: None)

    def attempt(answer):
        nonlocal clock_s
        clock_s += TIMEOUT_S if answer is hangs else 0.0
        answer(client)

    for pause_s, host, answer in [(0.0, "a", serves), *script]:
        clock_s += pause_s
        client._connection._socket = None
        try:
            with suppress(ConnectionDropped, KazooTimeoutError):
                server = *host.partition("@")[::2], 1
                rule.connect(client._connection, server, TIMEOUT_S, partial(attempt, answer))
        except SessionExpiredError:
            return clock_s - served_at
        if answer is serves:
            rule.record_admitted()
            served_at = clock_s
    return None


OUTAGE = attempts(60, refuses)
ALL_CLOSE = [(host, closes) for host in "abc"]
ALL_REFUSE = [(host, refuses) for host in "abc"]

RESTARTS = {
    "clean": OUTAGE,
    "the dying server accepts": attempts(2, closes) + OUTAGE,
    "the starting server accepts, too": attempts(2, closes) + OUTAGE + attempts(3, closes),
    "the starting server never answers": attempts(2, closes) + OUTAGE + attempts(1, hangs),
    "the dying server resumes the session": attempts(1, connects) + OUTAGE,
    "the first new connection ends": OUTAGE + attempts(1, connects),
    "the host then reboots": attempts(1, closes) + attempts(1, refuses) + attempts(60, is_unreachable),
    "the client backs off": attempts(1, closes) + [(2.0**power, "a", refuses) for power in range(6)],
    "of an ensemble": attempts(3, *ALL_CLOSE) + attempts(60, *ALL_REFUSE) + attempts(3, *ALL_CLOSE),
    "of localhost": attempts(2, ("a@6", refuses), ("a@4", closes))
    + attempts(60, ("a@6", refuses), ("a@4", refuses)),
    "of an ensemble with one name": attempts(3, *[(f"a@{one}", closes) for one in "123"])
    + attempts(60, *[(f"a@{one}", refuses) for one in "123"]),
    "again and again": (attempts(6, closes) + OUTAGE + attempts(1, serves)) * 3,
}


@pytest.mark.parametrize("restart", RESTARTS)
def test_restart_costs_no_session(restart, monkeypatch):
    assert None is given_up_at(RESTARTS[restart] + attempts(1, serves), monkeypatch)


#: Each with the time at which the session is given up.
DEAD_ENDS = {
    "one server": (attempts(60, closes), 11),
    "the client backs off": ([(2.0**power, "a", closes) for power in range(6)], 15),
    "the others are down": (attempts(60, closes, ("b", refuses), ("c", refuses)), 11),
    "the others are unreachable": (attempts(60, closes, ("b", is_unreachable), ("c", is_unreachable)), 11),
    "a balancer has unreachable servers": (attempts(60, closes, is_unreachable, is_unreachable), 11),
    "a balancer has a server that is down": (attempts(60, connects, refuses), 11),
    "a proxy is in a crash loop": (attempts(600, connects, *[refuses] * 5), 15),
    "it comes back at new addresses": (
        [
            one
            for new in range(99)
            for one in attempts(3, *[(f"a@{new}", way) for way in (connects, refuses, refuses)])
        ],
        12,
    ),
    "another address refuses first": (attempts(9, ("b", refuses), hangs), 13),
    "no connect is answered": (attempts(9, hangs), 12),
    "no connect is answered after an outage": (OUTAGE + attempts(9, hangs), 83),
    "no request is answered": (attempts(9, connects, every_s=6.0), 12),
    "after an outage": (OUTAGE + attempts(60, closes), 71),
}


@pytest.mark.parametrize("dead_end", DEAD_ENDS)
def test_session_is_given_up_behind_a_dead_end(dead_end, monkeypatch):
    script, expected_s = DEAD_ENDS[dead_end]
    assert expected_s == given_up_at(script, monkeypatch)
