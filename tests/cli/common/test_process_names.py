"""Every table identifies a process once in each row, and shortens it by one rule. No server."""

import re
from dataclasses import replace

import pytest
from rich.cells import cell_len
from rich.console import Console

from tests.support.samples.members import HOLDER, NOW
from zkcoord._lock.members import Client, LeaseClient, LockView
from zkcoord._stores.zookeeper.monitoring.deadlocks import DeadlockEdge
from zkcoord.cli.commands.break_revoke import outcomes_view
from zkcoord.cli.commands.elections import ElectionInfo, elections_view
from zkcoord.cli.commands.history import event_row, history_view
from zkcoord.cli.commands.sessions import SessionInfo, sessions_view
from zkcoord.cli.commands.tree import TreeNode, tree_view
from zkcoord.cli.commands.why import deadlocks_view, why_view
from zkcoord.cli.commands.why_chain import WaitLink
from zkcoord.cli.common import render, views
from zkcoord.cli.common.columns import Column, ColumnKind, ProcessCell
from zkcoord.cli.top.screen import top_view

PODS = [f"checkout-worker-7d9f8b6c5d-{end}" for end in ("x2kqp", "m8vtz")]
POD = replace(HOLDER, host=PODS[0], pid=1234567, token=1798806444030904, client=Client(True, 1.0, 10.0))


def locks(members, dialect="curator"):
    return [LockView(one.path, dialect, (one,), 1) for one in members]


def events(members):
    return [
        event_row(one.path, {"at": "2026-11-30", "what": "asked back", "holder": who, "reason": "it hangs"})
        for one in members
        for who in [{"host": one.host, "pid": one.pid, "label": one.label}]
    ]


LISTINGS = {
    "locks": lambda held: views.locks_view(locks(held), "/", NOW),
    "top": lambda held: top_view(locks(held), "/", NOW),
    "top --once": lambda held: top_view(locks(held), "/", NOW, each_holder=True),
    "holders": lambda held: views.queue_view(held, "/a", NOW),
    "why": lambda held: why_view([WaitLink(1, one, (one.path,)) for one in held], "/a", NOW),
    "deadlocks": lambda held: replace(
        deadlocks_view([(DeadlockEdge(one, one, True),) for one in held], "/", NOW), summary=None
    ),
    "elections": lambda held: elections_view([ElectionInfo(one.path, (one,)) for one in held], "/", NOW),
    "sessions": lambda held: sessions_view([SessionInfo(1, (one,), one.client) for one in held], "/", NOW),
    "tree": lambda held: tree_view([TreeNode("/a", 0, members=tuple(held))], "/", NOW),
    "break": lambda held: outcomes_view([(one, "broken") for one in held], "/a", NOW),
    "history": lambda held: history_view(events(held), "/"),
}


@pytest.fixture
def table(capsys, monkeypatch):
    """``table(view, width)`` gives the lines without the title."""

    def lines(view, width, output="table"):
        monkeypatch.setattr(Console, "width", width)
        render.show(view, output)
        return re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out).splitlines()[1:]

    return lines


@pytest.mark.parametrize("listing", LISTINGS)
def test_each_row_has_its_process_once_and_whole_if_there_is_room(table, listing):
    held = [replace(POD, host=host) for host in PODS]
    for width in (50, 80, 120):
        lines = table(LISTINGS[listing](held), width)

        assert max(map(cell_len, lines)) <= width
        for line, host in zip(lines[-2:], PODS, strict=True):
            assert (1, 1) == (line.count("checkout"), line.count("1234567"))
            assert f"{host if width == 120 else host[-5:]}:1234567" in line


@pytest.mark.parametrize("listing", sorted(LISTINGS.keys() - {"history"}))
@pytest.mark.parametrize(
    "client", [Client(True, 8.0, 10.0), Client(False), LeaseClient(True, 19.0, 30.0, 11.0, 10.0)], ids=repr
)
def test_holder_that_is_not_alive_is_visible_at_any_width(table, listing, client):
    for width in (20, 40, 80, 200):
        *_, alive, dead = table(LISTINGS[listing]([POD, replace(POD, client=client)]), width)

        assert (0, 1) == (alive.count(client.state), dead.count(client.state))


@pytest.mark.parametrize("listing", LISTINGS)
def test_wide_table_is_aligned_and_has_all_columns(table, listing):
    label = "export of the monthly invoices of all shops"
    view = LISTINGS[listing](
        [replace(POD, label=label, path="/x" * 60), HOLDER if listing != "sessions" else POD]
    )

    headings, *rows = table(view, 40, "wide")

    assert [column.heading for column in view.columns] == re.split(" {2,}", headings)
    assert f"{PODS[0]}:1234567 " in rows[-2]
    assert headings.index("LABEL") == rows[-2].index(label) == rows[-1].index("nightly")
    assert "…" not in "".join(rows)


@pytest.mark.parametrize(
    ("hosts", "width", "cells"),
    [
        (["ip-10-0-3-17.ec2.internal", "anna.local"], 20, ["ip-10-0-3-17:7", "anna.local:7"]),
        (["db.eu.example.com", "db.us.example.com"], 17, ["db.eu:7", "db.us:7"]),
        (["db", "db.eu.example.com"], 17, ["db:7", "db.eu:7"]),
        (["192.168.100.200"], 16, ["192.168.…0.200:7"]),
        ([f"{PODS[0]}.shop.svc.cluster.local"], 19, ["checkout-wo…x2kqp:7"]),
        (["在庫" * 10], 17, ["在庫在庫 …在庫:7"]),
    ],
)
def test_domain_goes_first_and_then_the_middle(table, hosts, width, cells):
    entries = [views.ViewRow({"P": ProcessCell(host, 7)}, {}) for host in hosts]

    assert cells == table(views.View("", (Column("P", ColumnKind.PROCESS),), entries), width)[1:]


@pytest.mark.parametrize(("width", "operator"), [(80, "ops-laptop.fritz.box"), (120, PODS[1])])
def test_history_names_the_process_that_took_a_lock_back(table, width, operator):
    holder, by = ({"host": host, "pid": 12345, "user": "root"} for host in (PODS[0], operator))
    event = {"at": "2026-11-30", "what": "broken", "holder": holder, "by": by, "reason": "it hangs"}

    events = [event_row("/locks/orders", one) for one in (event, event | {"what": "lost", "by": holder})]

    _, row, lost = table(history_view(events, "/"), width)

    assert re.search("x2kqp:12345 .*(ops-laptop|m8vtz):12345", row)
    assert 1 == lost.count(":12345")


@pytest.mark.parametrize(
    ("pid", "changes", "cell"),
    [(7, {}, "-"), (7, {"label": "mail"}, "mail"), (7, {"pid": 8}, "web:8"), (None, {}, "web")],
    ids=["itself", "another label", "another process", "unknown process"],
)
def test_history_tells_a_successor_from_the_holder(table, pid, changes, cell):
    holder = {"host": "web", "pid": pid, "label": "load"}
    event = event_row("/a", {"what": "lost", "holder": holder, "taken_over_by": holder | changes})

    headings, row = table(history_view([event], "/"), 80, "wide")

    assert cell == row[headings.index("TAKEN OVER BY") :].split()[0]


def test_restarted_container_with_the_same_pid_is_a_successor():
    holder = {"host": "web", "pid": 1, "label": "load"}

    event = event_row("/a", {"what": "died", "holder": holder, "taken_over_by": holder})

    assert "load on web:1" == event.data["taken_over_by"]


def test_columns_go_before_hosts_that_differ_in_the_middle_look_the_same(table):
    held = [replace(POD, host=f"production-frankfurt-web-{number}-large-on-demand") for number in (1, 2)]

    _, first, second = table(LISTINGS["locks"](held), 80)

    assert first != second


@pytest.mark.parametrize("length", [50, 300])
@pytest.mark.parametrize("listing", ["locks", "top"])
def test_one_long_path_does_not_hide_the_ages(table, listing, length):
    lines = table(LISTINGS[listing]([POD, replace(POD, path="/" + "x" * length)]), 80)

    assert ["AGE", "1m15s", "1m15s"] == [line.split()[-1] for line in lines]
    assert max(map(cell_len, lines)) <= 80


def test_later_rows_keep_what_tells_them_from_earlier_ones(table, monkeypatch):
    monkeypatch.setattr(render, "_CHUNK_ROWS", 1)
    hosts = [f"db.{region}.{'x' * 40}.example.com" for region in ("eu", "us")]
    held = [replace(POD, host=hosts[0]), replace(POD, host=hosts[1], client=Client(False))]

    last = table(LISTINGS["top --once"](held), 80)[-1]

    assert "db.us:1234567" in last
    assert "cut off" in last


def test_row_of_several_holders_counts_them_and_names_a_dead_one(table):
    frozen = replace(POD, host=PODS[1], client=Client(True, 8.0, 10.0))

    _, row = table(views.locks_view([LockView("/a", "curator", (POD, frozen), 0)], "/", NOW), 60)

    assert "m8vtz:1234567 +1" in row
    assert "frozen" in row


def test_holder_without_a_host_keeps_its_text_and_only_another_dialect_is_named(table):
    kazoos = replace(POD, host=None, pid=None, label="billing.v2")
    view = views.locks_view([*locks([kazoos], "kazoo"), *locks([POD]), *locks([POD], "redis")], "/", NOW)

    rows = [re.split(" {2,}", line)[1:4] for line in table(view, 160)[1:]]

    ours = ["exclusive", f"{PODS[0]}:1234567", "nightly"]
    assert [["kazoo exclusive", "billing.v2", "-"], ours, ours] == rows


def test_empty_column_is_left_out_only_if_no_later_row_can_fill_it(table, monkeypatch):
    held = [replace(POD, label=None)] * 2

    assert "LABEL" not in table(LISTINGS["locks"](held), 200)[0]
    monkeypatch.setattr(render, "_CHUNK_S", -1.0)
    assert "LABEL" in table(LISTINGS["locks"](held), 200)[0]


def test_tables_use_the_words_of_the_commands(table):
    listening = [replace(POD, listens=True, note="copying")]

    assert "revoke" in table(LISTINGS["history"](listening), 80)[1].split()
    assert {"NOTE"} == {"NOTE", "REVOCABLE"} & set(table(LISTINGS["elections"](listening), 300)[0].split())
    assert table(LISTINGS["elections"](listening), 80, "wide")[1].endswith(" yes")


def test_deadlock_has_a_row_for_each_owner(table):
    north, south = (
        replace(POD, path=path, host=path[1:], token=at) for at, path in enumerate(("/n", "/s"), 1)
    )
    cycle = (
        DeadlockEdge(replace(north, path="/s"), south, True),
        DeadlockEdge(replace(south, path="/n"), north, True),
    )

    _, *rows = table(deadlocks_view([cycle], "/", NOW), 60)

    assert ["1", "n:1234567", "MainThread", "/n", "/s", "1"] == rows[0].split()
    assert ["1", "s:1234567", "MainThread", "/s", "/n", "2"] == rows[1].split()
    assert "  zkcoord break /n --token 1" == rows[-1]


def test_top_counts_all_permits_in_the_row_of_each_holder(table):
    pool = LockView("/a", "semaphore", (replace(POD, kind="permit"),) * 2, 0, 3)

    assert [True, True] == [
        "2/3" in row for row in table(top_view([pool], "/", NOW, each_holder=True), 160)[1:]
    ]
