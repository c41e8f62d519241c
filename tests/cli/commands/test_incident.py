"""
The questions of an incident, each answered by one command, among many locks of all libraries.

``ZKCOORD_INCIDENT_LOCKS`` sets how many; ``python -m tests.tools.full incident`` takes 10,000, and looks at the clock
too.
"""

import json
import os
import time

import pytest
from kazoo.client import KazooClient

from tests.support.waiting import ROOM_S
from tests.tools import incident
from zkcoord._stores.zookeeper.monitoring.reading import read_queue
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.server import EmbeddedServer

LOCKS = int(os.environ.get("ZKCOORD_INCIDENT_LOCKS", "300"))

#: For 10,000 locks on a quiet machine; fewer are read on a busy one.
WITHIN_S = 2.0 + ROOM_S if LOCKS >= 10_000 else 30.0

#: A stalled session answers nothing more, so a command waits out ``--timeout 2``, and then a second for the close.
STALLED_S = 2.0 + 1.0 + ROOM_S


@pytest.fixture(scope="module")
def server():
    # Sessions of ten minutes: on a busy machine the frozen holder has to last until it is looked at.
    with (
        EmbeddedServer(tick_time=30.0) as started,
        incident.incident(started.hosts, locks=LOCKS, waiters=30, timeout_s=600.0),
    ):
        yield started


@pytest.fixture
def ask(server, capsys):
    def call(*arguments, within_s=WITHIN_S):
        capsys.readouterr()
        began = time.monotonic()
        code = run(["--hosts", server.hosts, *arguments, "--json"])
        took_s = time.monotonic() - began
        captured = capsys.readouterr()
        assert took_s < within_s, arguments
        return code, json.loads(captured.out), captured.err

    return call


def test_why_follows_a_deadlock(ask):
    code, links, _err = ask("why", incident.DEADLOCK[0])

    assert exit_codes.OK == code
    assert [*incident.DEADLOCK, incident.DEADLOCK[0]][:2] == [link["path"] for link in links][:2]
    assert [1] == [link["same_as_step"] for link in links if link["same_as_step"]]


def test_who_holds_since_when_where_and_whether_it_lives(ask):
    for path, host, states in (
        (incident.FROZEN, "billing-1", {"alive", "frozen"}),  # it turns frozen with time
        (incident.CUT_OFF, "billing-2", {"cut off"}),
    ):
        _code, (holder,), err = ask("holders", path)
        assert (host, 4711, "billing run") == (holder["host"], holder["pid"], holder["label"])
        assert holder["client"] in states
        assert not err


def test_holder_without_a_connection_is_told_below_a_chroot_too(ask, server):
    below = incident.CUT_OFF.removeprefix(incident.ROOT)
    _code, (holder,), err = ask("holders", below, "--hosts", f"{server.hosts}{incident.ROOT}")

    assert ("cut off", "") == (holder["client"], err)


def test_deadlock_is_found_among_all(ask):
    code, steps, _err = ask("deadlocks")

    assert exit_codes.FAILED == code
    assert set(incident.DEADLOCK) == {step["waiter"]["path"] for step in steps}


@pytest.mark.timing
def test_why_tells_the_holder_while_a_server_that_is_down_is_waited_for(ask, server):
    _code, _links, err = ask("why", incident.CROWDED, "--hosts", f"{server.hosts},127.0.0.1:1")

    told, down = err.splitlines()
    assert "held by export part 0 on export-0, process 0" in told
    assert down.startswith("127.0.0.1:1 cannot be reached")


@pytest.mark.timing
def test_when_the_time_is_up_the_rest_is_shown_as_partial(ask, server):
    with server.faults.stall(operation="multiRead", path=f"{incident.ROOT}/orders/*"):
        code, links, err = ask("why", incident.CROWDED, "--timeout", "2", within_s=STALLED_S)
        assert ["export part 0"] == [link["holder"]["label"] for link in links]
        assert exit_codes.UNAVAILABLE == code
        told, partial = err.splitlines()
        assert "held by export part 0 on export-0, process 0" in told
        assert partial.startswith("partial: not all locks could be read within 2 s")


@pytest.mark.timing
def test_deadlock_is_shown_although_the_time_is_up(ask, server):
    client = KazooClient(server.hosts)
    client.start()
    try:
        many = client.transaction()
        many.create("/late")
        for number in range(200):  # so many that the last ones are read by themselves
            many.create(f"/late/{number:03}")
            for _ in range(2):
                many.create(f"/late/{number:03}/{incident.member_name(1)}", ephemeral=True, sequence=True)
        many.commit()
        with server.faults.stall(operation="multiRead", path="/late/199/*"):
            code, steps, err = ask("deadlocks", "--timeout", "2", within_s=STALLED_S)
    finally:
        client.stop()
        client.close()

    assert (exit_codes.FAILED, [False, False]) == (code, [step["certain"] for step in steps])
    assert err.splitlines()[-1].startswith("partial: ")


def test_break_says_whether_the_holder_lives_and_who_is_next(server, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", type("Terminal", (), {"isatty": lambda self: True})())
    monkeypatch.setattr("click.confirm", lambda question, **_: False)
    (token,) = [member.token for member in read(server, incident.CROWDED) if member.holds]

    code = run(["--hosts", server.hosts, "break", incident.CROWDED, "--token", str(token)])

    assert exit_codes.FAILED == code
    state, following, nothing = capsys.readouterr().err.splitlines()
    assert state.startswith(
        ("export part 0 is alive: ", "export part 0 is frozen: ")
    )  # as busy as the machine is
    assert following.startswith("next waiter: export part 1 on export-1, pid 1")
    assert "zkcoord: nothing was done" == nothing


def test_what_happened_then(ask, server):
    path = f"{incident.ROOT}/orders/00003"
    (holder,) = read(server, path)
    assert exit_codes.OK == ask("break", path, "--token", str(holder.token), "--reason", "hangs", "--yes")[0]

    _code, (event,), _err = ask("history", path)

    assert ("broken", "hangs", holder.token) == (event["what"], event["reason"], event["token"])
    assert event["holder"].startswith("order 3 on shop-3")


def read(server, path):
    client = KazooClient(server.hosts)
    client.start()
    try:
        return read_queue(client, path)
    finally:
        client.stop()
        client.close()
