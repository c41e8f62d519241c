"""Trees, sessions and elections as they are shown, without any server."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from zkcoord._lock.members import Member
from zkcoord.cli.commands.elections import election, elections_view, is_election, term_since
from zkcoord.cli.commands.sessions import collect_sessions, sessions_view
from zkcoord.cli.commands.tree import TreeNode, tree_view
from zkcoord.cli.common import views
from zkcoord.cli.common.liveness import (
    ClientConnection,
    ClientConnections,
    _newest_by_session,
    _with_silences,
    ensemble_size,
    parse_cons,
)

NOW = datetime(2026, 11, 30, 12, 0, 0, tzinfo=UTC)
UUID = "01234567-89ab-4cde-8f01-23456789abcd"
HOLDER = Member(
    path="/a", name=f"_c_{UUID}-lock-0000000001", kind="exclusive", sequence=1, token=20, holds=True, session=7,
    host="node-1", pid=123, thread="main", task=None, owner=None, label=None, since=NOW - timedelta(hours=2),
    held_since=None, raw=b'{"v":1}',
)  # fmt: skip
WAITER = replace(HOLDER, holds=False, token=21, session=8, pid=124)


def rows(view):
    return [tuple(view.plain_fields(entry)) for entry in view.rows]


def objects(view):
    return [entry.data for entry in view.rows]


# --- tree


def test_tree_indents_and_cuts_long_queues():
    nodes = [
        TreeNode("/a", 0, False, 0, b"", 1),
        TreeNode("/a/b", 1, False, 0, b"", 5, (HOLDER, WAITER), 5, ("curator exclusive",)),
        TreeNode("/a/c", 1, False, 30, b'{"v":1,"recipe":"counter"}', 3, is_at_max_depth=True),
        TreeNode("/a/\x1b[2J", 1, True),
    ]

    view = tree_view(nodes, "/a", NOW)

    shown = rows(replace(view, rows=list(view.rows)))
    assert [
        ("/a", "-"),
        ("  b", "curator exclusive, 5 in the queue"),
        ("    lock-0000000001", "holds"),
        ("    lock-0000000001", "waits"),
        ("    … 3 more", "-"),
        ("  c", "recipe counter, 3 below"),
        ("  \\x1b[2J", "ephemeral"),
    ] == [row[:2] for row in shown]


def test_tree_objects_tell_what_they_are():
    view = tree_view([TreeNode("/a", 0, False, 0, b"", 3, (HOLDER,), 3, ("curator exclusive",))], "/", NOW)

    found = objects(view)
    assert [("lock", 3, None), ("member", 3, 20), ("more", 2, None)] == [
        (one["what"], one["children"], one["member"] and one["member"]["token"]) for one in found
    ]


# --- sessions

CONS = """\
 /10.0.0.1:46834[1](queued=0,recved=7,sent=7,sid=0x7,lop=PING,est=1796140177450,to=10000,lcxid=0x2,lat=0)
 /[0:0:0:0:0:0:0:1]:46836[1](queued=0,recved=7,sent=7,sid=0xffffffffffffffff,lop=PING,est=x,to=,llat=0)
 /127.0.0.1:1[0](queued=0,recved=1,sent=0)

garbage(sid=zz)
"""


def test_cons_is_taken_apart():
    assert [
        ClientConnection(7, "10.0.0.1:46834", 10.0, 1796140177450),
        ClientConnection(-1, "[0:0:0:0:0:0:0:1]:46836", None, None),
    ] == parse_cons(CONS)


def test_sessions_hold_wait_and_are_connected():
    connections = ClientConnections(
        {one.session: ("zk1:2181", replace(one, silent_s=7.0)) for one in parse_cons(CONS)}, (), True
    )

    found = collect_sessions([WAITER, HOLDER, replace(HOLDER, path="/b", token=1, holds=False)], connections)

    assert [7, 8, -1] == [session.number for session in found]
    assert [True, False, True] == [session.client.is_connected for session in found]
    assert ["frozen", "cut off", "unknown"] == [session.client.state for session in found]
    assert "frozen" == objects(sessions_view(found, "/", NOW))[0]["holds"][0]["client"]
    assert [["/a"], [], []] == [[member.path for member in session.holds] for session in found]
    assert [["/b"], ["/a"], []] == [[member.path for member in session.waits] for session in found]
    first, second, third = rows(sessions_view(found, "/", NOW))
    assert (
        "0x7",
        "node-1",
        "123",
        "/a",
        "/b",
        "2h00m",
        "10.0.0.1:46834",
        "node-1:123",
        "10s",
        "zk1:2181",
        "frozen 7/10s",
    ) == first
    assert ("no", "?") == (
        second[6],
        rows(sessions_view(collect_sessions([WAITER], ClientConnections()), "/", NOW))[0][6],
    )
    assert ("0xffffffffffffffff", "-", "-", "-", "-", "-", "[0:0:0:0:0:0:0:1]:46836") == third[:7]
    assert "2026-12-01T" in objects(sessions_view(found, "/", NOW))[0]["connected_since"]


def test_persistent_members_have_no_session():
    found = collect_sessions([replace(HOLDER, session=0)], ClientConnections(is_complete=True))

    assert [(0, None)] == [(session.number, session.client.is_connected) for session in found]
    assert ("none", "-") == rows(sessions_view(found, "/", NOW))[0][::10]
    (member,) = ClientConnections().with_client_states([replace(HOLDER, session=0)])
    assert "no session" == views.member_cells(member, NOW)["SILENT"]


def test_client_that_has_just_connected_again_is_not_frozen():
    """A server counts from 0 until it has answered the client's next request or ping."""
    own, mute, silent = (
        ClientConnection(at, "", 10.0, None, heard) for at, heard in ((1, 90_000), (7, 0), (8, 82_000))
    )

    found = ClientConnections(
        _newest_by_session(("zk1:2181", one) for one in _with_silences([own, mute, silent], 1))
    )

    assert ["unknown", "frozen"] == [found.client_state(session).state for session in (7, 8)]


@pytest.mark.parametrize("silent_s", [1.0, None])
def test_connection_that_a_client_has_left_does_not_count(silent_s):
    """A server that is cut off from a client lists it until the session timeout, wherever the client is by then."""
    left, new = (ClientConnection(7, "", 10.0, None, None, silence) for silence in (8.0, silent_s))

    for told in ([("zk1:2181", left), ("zk2:2181", new)], [("zk2:2181", new), ("zk1:2181", left)]):
        assert {7: ("zk2:2181", new)} == _newest_by_session(told)


def test_client_that_came_after_the_question_is_not_cut_off():
    """`top` asks the servers every few seconds, and looks at the locks each second."""
    connections = ClientConnections(is_complete=True, newest_zxid=20)

    before, after = connections.with_client_states([HOLDER, replace(HOLDER, token=21)])

    assert ["cut off", "unknown"] == [before.client.state, after.client.state]


def test_server_that_is_down_is_not_told_to_allow_cons():
    """Its settings are not what is wrong."""
    assert ClientConnections().hint() is None
    hint = ClientConnections(unlisting_servers=("zk2:2181",), unreachable_servers=("zk3:2181",)).hint()
    assert hint.startswith("zk3:2181 cannot be reached, ")
    assert "; zk2:2181 does not list its clients" in hint
    assert ClientConnections(unasked=2).hint().startswith("--hosts leaves out 2 of the servers, ")


def test_size_of_an_ensemble():
    config = b"server.1=a:1:2:participant;x\nserver.2=b:1:2:observer;x\nserver.3=c:1:2:participant\nversion=0"

    assert (2, None) == (ensemble_size(config), ensemble_size(b"version=0"))
    assert 3 == ensemble_size(config, with_observers=True)  # clients are connected to them, too


# --- elections

CANDIDATE = replace(HOLDER, owner=f"election-{UUID}", label="one")
RECORD = json.dumps({"v": 1, "recipe": "leader-election", "token": 20, "value": "http://one"}).encode()


@pytest.mark.parametrize(
    ("members", "data", "expected"),
    [
        ((HOLDER, WAITER), b"", False),
        ((HOLDER, replace(WAITER, owner=f"election-{UUID}")), b"", True),
        ((replace(HOLDER, owner="election-night"),), b"", False),
        ((replace(HOLDER, kind="latch"),), b"", True),
        ((HOLDER,), RECORD, True),
        ((HOLDER,), b'{"v":1,"recipe":"counter"}', False),
        ((HOLDER,), b"[" * 5000, False),
        ((replace(CANDIDATE, kind="write"),), b"", False),
        ((replace(HOLDER, kind="permit"),), RECORD, False),
    ],
)
def test_an_election_is_told_by_what_only_elections_have(members, data, expected):
    assert expected == is_election(members, data)


def test_what_was_proclaimed_counts_for_one_term_only():
    later = replace(CANDIDATE, token=22)

    assert "http://one" == election((CANDIDATE, WAITER), RECORD).value
    assert election((later,), RECORD).value is None
    assert election((replace(CANDIDATE, holds=False),), RECORD).value is None


def test_term_is_known_only_where_it_was_recorded():
    recorded = replace(CANDIDATE, held_since=NOW - timedelta(minutes=5))

    assert (recorded.held_since, True) == term_since(recorded)
    assert (CANDIDATE.since, True) == term_since(CANDIDATE)
    assert (CANDIDATE.since, False) == term_since(replace(CANDIDATE, raw=b"instance-7"))


def test_elections_are_shown():
    foreign = replace(HOLDER, kind="latch", raw=b"x", name="x-latch-0000000001")
    view = elections_view([election((CANDIDATE, WAITER), RECORD), election((foreign,), b"")], "/", NOW)

    first, second = rows(replace(view, rows=list(view.rows)))
    assert (
        "/a",
        "one",
        "node-1",
        "123",
        "2h00m",
        "2",
        "node-1:124",
        "http://one",
        "20",
        "curator exclusive",
        "-",
        "-",
    ) == first
    assert ("<2h00m", "1", "-", "-") == second[4:8]
    (nobody,) = objects(elections_view([election((WAITER,), b"")], "/", NOW))
    assert (None, None, False) == (nobody["leader"], nobody["term_since"], nobody["term_since_known"])
