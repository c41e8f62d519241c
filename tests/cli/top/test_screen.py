"""What `zkcoord top` shows, and what keys do, without any server or terminal."""

import io
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from rich.cells import cell_len
from rich.console import Console

from zkcoord._lock.members import Member
from zkcoord._stores.zookeeper.monitoring.deadlocks import WaitGraph
from zkcoord._stores.zookeeper.monitoring.table import LockRow
from zkcoord.cli.commands.history import event_row
from zkcoord.cli.common.liveness import ClientConnection, ClientConnections
from zkcoord.cli.top.keys import HELP, Controls, Page, PendingAction, ordered
from zkcoord.cli.top.screen import ScreenData, ScreenLine, compose
from zkcoord.cli.top.terminal import Terminal, keys

NOW = datetime(2026, 11, 30, 12, 0, 0, tzinfo=UTC)
HOLDER = Member(
    path="/a", name="x-lock-0000000001", kind="exclusive", sequence=1, token=20, holds=True, session=7,
    host="node-1", pid=123, thread="main", task=None, owner=None, label="nightly", since=NOW - timedelta(hours=2),
    held_since=None, raw=b"",
)  # fmt: skip
WAITER = replace(
    HOLDER, name="x-lock-0000000002", token=21, holds=False, session=8, host="node-2", label="在庫"
)
ALIVE = ClientConnections(
    {session: ("zk1:2181", ClientConnection(session, "", 10.0, None, None, 2.0)) for session in (7, 8, 9)},
    is_complete=True,
)


def lock(path="/a", waiters=0, hours=1.0):
    since = NOW - timedelta(hours=hours)
    members = [replace(HOLDER, path=path, since=since)]
    members += [
        replace(WAITER, path=path, name=f"x-lock-{at:010}", token=20 + at) for at in range(2, 2 + waiters)
    ]
    return LockRow(path, "curator", 1, waiters, since, NOW if waiters else None, 9, tuple(members))


def free(path="/a"):
    return LockRow(path, "curator", 0, 0, None, None, 9)


def seen(*rows, **more):
    return ScreenData("/locks", NOW, rows, **{"took_s": 0.012, "connections": ALIVE, **more})


def console(*pressed, rows=(), width=80, height=24, controls=None, **more):
    """Press keys, with the screen drawn after each; the controls, and the texts on the screen."""
    controls = controls or Controls(pages=[Page("locks", "/locks")])
    what = seen(*rows, **more)
    lines = compose(what, controls, width, height)
    for key in pressed:
        controls.press(key)
        lines = compose(what, controls, width, height)
    return controls, [line.text.rstrip() for line in lines if line.text.strip()]


def listed(*pressed, **more):
    """The first words of the rows."""
    return [line[2:].split()[0] for line in console(*pressed, **more)[1][3:-1]]


# --- the list


def test_orders():
    rows = [lock("/b", 2, 1), lock("/a", 2, 3), lock("/c/x", 5, 0), lock("/c", 0, 9), free("/d")]

    def paths(order, **options):
        return [one.path for one in ordered(rows, order, **options)]

    assert ["/c/x", "/a", "/b", "/c", "/d"] == paths("waiters")
    assert ["/c", "/a", "/b", "/c/x", "/d"] == paths("age")
    assert ["/a", "/b", "/c", "/c/x", "/d"] == paths("path")
    assert ["/d", "/c/x", "/c", "/b", "/a"] == paths("path", is_reversed=True)


@pytest.mark.parametrize("text", ["orders", "NIGHT", "node-1", "在庫", "Node-2"])
def test_search_finds_paths_and_whatever_holders_and_waiters_are_notified(text):
    assert ["/Orders"] == listed("/", *text, rows=[lock("/Orders", 1), free("/b")])


def test_eighty_columns_show_what_matters():
    rows = [lock("/app/orders/" + "x" * 300, 3), free("/b")]

    _, lines = console(rows=rows, height=8)

    assert "12:00:00Z  /locks: 2 locks, 1 held, 1 contended, 3 waiters" == lines[0]
    assert "by waiters, read in 12 ms" == lines[1]
    assert ["LOCK", "HOLDER", "WAITERS", "AGE"] == lines[2].split()
    mark, path, *others = lines[3].split()
    assert (">", ["node-1:123", "3", "1h00m"]) == (mark, others)
    assert path.startswith("…xxxx")
    assert ["/b", "-", "0", "-"] == lines[4].split()
    short = console(rows=[lock("/b", 3)])[1]
    assert ["node-1:123", "nightly", "3", "1h00m", "2/10s", "20"] == short[3].split()[3:9]


def test_of_a_long_path_as_much_is_shown_as_there_is_room_for():
    _, lines = console(rows=[lock("/" + "長" * 100)], width=200)

    assert cell_len(lines[3]) >= 195
    assert "長 " in lines[3]


def test_foreign_text_is_escaped_and_problems_are_told():
    problem = "not up to date since 11:59:00Z: there is no connection"

    lines = compose(seen(lock("/\x1b[2J\n"), problem=problem), Controls(), 80, 6)

    assert "\\x1b[2J" in lines[3].text
    assert ("warning", problem) == (lines[1].style, lines[1].text)
    assert all(line.text.isprintable() for line in lines)


def test_root_that_does_not_exist_is_told():
    assert "by waiters, none: there is no such path now, read in 12 ms" == console(is_missing=True)[1][1]


def test_moving_sorting_and_what_is_told_of_them():
    rows = [lock(f"/a/{number:02}", number) for number in range(20)] + [free("/z")]

    def at(*pressed):
        controls, lines = console(*pressed, rows=rows, height=9)
        (chosen,) = [line.split()[1] for line in lines if line.startswith(">")]
        return chosen, lines[3][2:].split()[0], controls

    assert ("/a/19", "/a/19") == at()[:2]
    assert ("/a/18", "/a/19") == at("down")[:2]
    assert ("/a/14", "/a/18") == at("pagedown")[:2]
    assert ("/z", "/a/03") == at("end")[:2]
    assert ("/a/00", "/a/03") == at("end", "up")[:2]
    assert ("/a/19", "/a/19") == at("end", "home")[:2]
    assert ("/a/00", "/z") == (at("p")[0], at("p", "p")[0])
    assert "by path reversed, 1 to 5 of 21, read in 12 ms" == console("p", "p", rows=rows, height=9)[1][1]
    assert (
        "by waiters, contended, with 'z', none, read in 12 ms"
        == console("c", "/", "z", "enter", rows=rows)[1][1]
    )
    assert 21 == len(listed("c", "/", "z", "enter", "escape", "escape", rows=rows, height=30))


def test_chosen_lock_stays_chosen_when_others_come_and_go():
    controls, _ = console("down", rows=[lock("/a", 3), lock("/b", 2)])

    _, lines = console(controls=controls, rows=[lock("/c", 9), lock("/d", 8), lock("/b", 2)])

    assert ["/b"] == [line.split()[1] for line in lines if line.startswith(">")]


def test_locks_in_a_deadlock_are_marked_also_without_colours():
    rows = [lock("/a", 3), lock("/b", 2), lock("/c")]
    stuck = frozenset({"/b"})

    _, lines = console(rows=rows, deadlocked=stuck)

    assert lines[0].endswith("5 waiters, 1 in a deadlock?")
    assert console(rows=rows, deadlocked=stuck, is_certain=True)[1][0].endswith("5 waiters, 1 in a deadlock")
    assert lines[4].startswith("! /b")
    assert ["/b"] == listed("d", rows=rows, deadlocked=stuck)


def test_locks_of_frozen_holders_are_marked_too():
    frozen = ClientConnections({7: ("zk1:2181", ClientConnection(7, "", 10.0, None, None, 8.0))})

    _, lines = console(rows=[lock("/a", 3), lock("/b", 2)], connections=frozen)

    assert lines[4].startswith("! /b")
    assert " frozen 8/10s " in lines[4]


# --- the other pages


def test_enter_opens_the_queue_with_its_chain_and_escape_leaves_it():
    there = replace(HOLDER, path="/b", session=9, host="node-3", token=50)
    behind = replace(
        HOLDER, path="/b", name=WAITER.name, holds=False, token=51
    )  # the holder of /a waits for /b
    a, b = lock("/a", 1), LockRow("/b", "curator", 1, 1, NOW, NOW, 9, (there, behind))
    graph = WaitGraph([(a.members, None), (b.members, None)])

    controls, lines = console("/", "/", "a", "enter", "enter", rows=[a, b], graph=graph)

    assert "12:00:00Z  /a: 1 hold, 1 wait" == lines[0]
    assert "held by node-1:123 for at most 1h00m, which waits for /b" == lines[2]
    assert "/b is held by node-3:123 for at most 2h00m, which waits for no lock" == lines[3]
    assert [[">", "1", "holds", "exclusive", "node-1:123"], ["2", "waits", "exclusive", "node-2:123"]] == [
        lines[5].split()[:5],
        lines[6].split()[:4],
    ]
    assert ["2"] == [
        line.split()[1] for line in console("/", *"在庫", controls=controls, rows=[a, b])[1][4:-1]
    ]
    controls.press("enter")
    assert ["queue", "queue", "locks"] == [
        (controls.press("escape"), controls.page.kind)[1] if step else controls.page.kind for step in range(3)
    ]


def test_lock_that_lingered_when_it_was_read_is_not_said_to_be_unused():
    row = replace(lock(), members=(replace(HOLDER, lingering_since=NOW),))

    assert "holds" == console("enter", rows=[row])[1][-2].split()[2]


def test_history_is_searched_and_help_names_every_key():
    events = (event_row("/a", {"at": "2026-12-01", "what": "broken", "reason": "hangs", "token": 1}),)

    assert "broken" in console("h", events=events)[1][3]
    assert "none" in console("h", "/", "x", events=events)[1][1]
    assert len(HELP) + 2 == len(console("?")[1])
    assert "…" not in "".join(console("?")[1])
    assert "locks" == console("?", "?")[0].page.kind


# --- revoke and break


def test_nothing_is_broken_before_the_user_has_seen_whether_the_holder_lives():
    controls, lines = console("x", rows=[lock("/a", 1)])

    assert [
        "Break nightly on node-1, pid 123?",
        "it has held this for at most 1h00m: /a",
        "nightly is alive: its server heard from it 2 s ago",
        "next waiter: 在庫 on node-2, pid 123",
        "y yes  n no",
    ] == lines[-5:]
    for key in ("enter", "x", " "):
        controls.press(key)
    assert (None, None) == (controls.confirmed_action, controls.input_text)

    console("y", *"hangs", controls=controls, rows=[lock("/a", 1)])
    assert controls.confirmed_action is None
    controls.press("enter")
    assert PendingAction("break", lock("/a").members[0], "hangs") == controls.confirmed_action


def test_holder_that_is_cut_off_is_told_although_nobody_else_is_connected():
    lines = console("x", rows=[lock()], connections=ClientConnections(is_complete=True))[1]

    assert "nightly is cut off: it has no connection, and loses the lock when its session ends" in " ".join(
        lines
    )


def test_next_in_line_is_said_to_be_dead_as_well():
    silent = {8: ("zk1:2181", ClientConnection(8, "", 10.0, None, None, 7.0))}
    lines = console("x", rows=[lock("/a", 1)], connections=ClientConnections(silent, is_complete=True))[1]

    assert "next waiter: 在庫 on node-2, pid 123, which is frozen" in lines


@pytest.mark.parametrize("label", ["nightly export " * 8, "長" * 119])
def test_state_of_a_holder_with_a_long_name_is_not_cut_off(label):
    row = replace(lock(), members=(replace(HOLDER, label=label),))

    lines = console("x", rows=[row])[1]
    assert "isalive:itsserverheardfromit2sago" in "".join(lines).replace(" ", "")


@pytest.mark.parametrize("pressed", [["x", "n"], ["x", "escape"], ["r", "q"], ["x", "y", "a", "escape"]])
def test_every_way_out_of_the_question_does_nothing(pressed):
    controls, lines = console(*pressed, rows=[lock()])

    assert (None, None, None, False) == (
        controls.confirmed_action,
        controls.pending_action,
        controls.input_text,
        controls.has_quit,
    )
    assert "nothing was done" == lines[-2]


def test_only_one_holder_is_taken_at_a_time_and_no_waiter():
    both = replace(lock(), holders=2, members=(HOLDER, replace(HOLDER, name="x", token=22)))

    assert "the lock has 2 holders: open it with Enter, and choose one" == console("x", rows=[both])[1][-2]
    assert "nobody holds a lock here" == console("x")[1][-2]
    assert "this is a waiter: choose a holder" == console("enter", "down", "x", rows=[lock("/a", 1)])[1][-2]


def test_member_without_a_session_never_goes_by_itself():
    row = replace(lock(), members=(replace(HOLDER, session=0),))

    assert "nightly has no session: its znode stays until it is deleted" in console("x", rows=[row])[1]


def test_question_about_a_holder_that_has_gone_says_so():
    controls, _ = console("x", rows=[lock()])

    assert (
        "the holder has already released the lock; press Esc"
        == console(controls=controls, rows=[free()])[1][-1]
    )
    controls.press("y")
    assert controls.pending_action is not None


# --- any terminal


@pytest.mark.parametrize(("width", "height"), [(1, 1), (20, 4), (80, 24), (119, 5), (200, 50)])
def test_screen_fits_any_terminal(width, height):
    rows = [lock(f"/locks/{number}/büro/{'長' * 300}", 60 - number) for number in range(60)]
    events = (event_row(rows[0].path, {"at": "2026-11-30", "what": "broken", "reason": "長" * 99}),) * 60
    for pressed in ([], ["x"], ["x", "y"], ["enter"], ["enter", "x"], ["h"], ["?"]):
        controls = Controls(pages=[Page("locks", "/locks")])
        for key in ["", *pressed]:
            controls.press(key)
            lines = compose(seen(*rows, events=events), controls, width, height)

            assert height == len(lines)
            assert [] == [line.text for line in lines if cell_len(line.text) > width]


def test_keys_are_told_from_what_terminals_send():
    assert ["w", "up", "down", "pageup", "home", "end", "enter", "backspace", "ü"] == list(
        keys("w\x1b[A\x1bOB\x1b[5~\x1b[H\x1bOF\r\x7fü")
    )
    assert ["escape"] == list(keys("\x1b"))
    assert ["a", "b"] == list(keys("a\x1b[C\x1b[15~b"))
    assert ["escape", "/", "z"] == list(keys("\x1b/z"))  # typed fast, or over a slow line


# --- the terminal


def xterm(written: str, width: int, height: int) -> list[str]:
    """What a terminal shows: as xterm's, its cursor stays on the last character of a line that is full."""
    screen = [[" "] * width for _ in range(height)]
    row = column = 0
    for place, code, text in re.findall(r"\x1b\[(\d*)(?:;1)?([HJKm])|([^\x1b])", written):
        if code == "H":
            row, column = int(place) - 1, 0
        elif code == "J":
            screen = [[" "] * width for _ in range(height)]
        elif code == "K":
            at = min(column, width - 1)
            screen[row][at:] = [" "] * (width - at)
        elif text:
            screen[row][column] = text
            column += 1
    return ["".join(line).rstrip() for line in screen]


@pytest.mark.parametrize("style", ["", "bold"])
def test_full_lines_are_shown_to_their_last_character(style):
    out = io.StringIO()
    terminal = Terminal(Console(file=out, width=10, height=3, force_terminal=True, no_color=False))

    terminal.draw([ScreenLine("0123456789", style), ScreenLine("longer"), ScreenLine("x")])
    terminal.draw([ScreenLine("exclusive!", style), ScreenLine("short"), ScreenLine("x")])

    assert ["exclusive!", "short", "x"] == xterm(out.getvalue(), 10, 3)


@pytest.mark.parametrize("pressed", [(), ("enter",)], ids=["locks", "queue"])
def test_narrow_screen_keeps_read_or_write_and_drops_empty_columns(pressed):
    row = replace(lock(), members=(replace(HOLDER, kind="write"),))
    _, lines = console(*pressed, rows=[row], connections=ClientConnections())

    headings, cells = lines[-3].split(), lines[-2].split()
    assert "write" in cells
    assert "-" not in cells
    assert "KIND" in headings
