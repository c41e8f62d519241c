"""The sentences below the table of ``zkcoord why`` claim only what is known. No server."""

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.samples.members import HOLDER, NOW
from zkcoord._lock.members import Client, LeaseClient
from zkcoord._stores.zookeeper.monitoring.deadlocks import DeadlockEdge
from zkcoord.cli.commands.break_revoke import describe_holder
from zkcoord.cli.commands.why_chain import WaitLink
from zkcoord.cli.commands.why_summary import summarize_chain, summarize_cycles, summarize_transaction

ALIVE, FROZEN = Client(True, 1.0, 10.0), Client(True, 8.0, 10.0)
REVOKE, BREAK = "zkcoord revoke /a --token 4020", "zkcoord break /a --token 4020"
BROKEN = {"client": LeaseClient(True, 1.0, 30.0, 29.0, 10.0), "lost_since": NOW}
LOST = "has lost /a, and its lease ends in 29 s."
WHO = "nightly on node-1, pid 123"


def link(*waits_for, step=1, met_at=None, is_certain=None, is_possible=False, nearby=(), **changes):
    holder = replace(HOLDER, **{"path": "/a", "client": ALIVE, "listens": True, **changes})
    return WaitLink(step, holder, waits_for, met_at, is_certain, is_possible, nearby)


def cycle(is_certain, **first):
    return [link("/b", **first), link("/a", path="/b"), link("/b", met_at=1, is_certain=is_certain, **first)]


CASES = {
    "alive": (
        [link()],
        f"Blocked by {WHO}. It is alive and has held /a for at most 1m15s; its thread MainThread waits for no lock.",
        REVOKE,
    ),
    "no label": ([link(label=None)], "Blocked by node-1, pid 123. It", REVOKE),
    "unknown state": ([link(client=Client())], ". It has held /a for at most 1m15s; its", REVOKE),
    "chain": (
        [link("/b c"), link(path="/b c", label="x")],
        "Blocked by x on",
        "zkcoord revoke '/b c' --token 4020",
    ),
    "uncertain chain": (
        [link("/a", path="/b", is_possible=True), link()],
        f"Perhaps blocked by {WHO}.",
        REVOKE,
    ),
    "waits nearby": (
        [link(nearby=("/b",))],
        "and has a thread or task that waits for /b.",
        REVOKE,
    ),
    "does not listen": ([link(listens=None)], "It is alive", BREAK),
    "was asked already": ([link(raw=b'{"v":1,"revoked":{"host":"ops","pid":1}}')], "It is alive", BREAK),
    "was asked by Curator": ([link(raw=b"__REVOKE__")], "It is alive", BREAK),
    "lost, but still in its block": ([link(lost_since=NOW)], "Blocked by", BREAK),
    "lease": ([link(client=LeaseClient(True, 1.0, 30.0, 29.0, 10.0), listens=None)], "It is alive", BREAK),
    "silent lease": (
        [link(client=LeaseClient(True, 19.0, 30.0, 11.0, 10.0))],
        "It has been silent for 19 s, and loses /a in 11 s, unless it recovers.",
        "zkcoord holders /a",
    ),
    "broken lease": ([link(**BROKEN)], LOST, "zkcoord holders /a"),
    "broken and silent lease": (
        [link(client=LeaseClient(True, 61.0, 90.0, 29.0, 30.0), lost_since=NOW)],
        LOST,
        "zkcoord holders /a",
    ),
    "broken reader": ([*[link(kind="read")] * 3, link(kind="read", **BROKEN)], LOST, "zkcoord holders /a"),
    "broken chain": ([link("/b", **BROKEN), link(path="/b")], LOST, "zkcoord holders /a"),
    "broken deadlock": (cycle(True, **BROKEN), LOST, "zkcoord holders /a"),
    "broken deadlock behind another lock": (
        [link("/b", path="/c"), *cycle(True, **BROKEN)[1:]],
        LOST,
        "zkcoord holders /a",
    ),
    "frozen": (
        [link(client=FROZEN)],
        "frozen for 8 s, and loses /a when its session ends",
        "zkcoord holders /a",
    ),
    "cut off": ([link(client=Client(False))], "It is cut off, and loses /a", "zkcoord holders /a"),
    "no session": ([link(session=0)], "It has no session", BREAK),
    "key": ([link(kind="key")], "has held /a", ""),
    "of kazoo": ([link(host=None, pid=None)], "has held /a", ""),
    "readers": ([link(kind="read")] * 2, f"Blocked by 2 readers: - {WHO} is alive", REVOKE),
    "many permits": ([link(kind="permit")] * 5, "waits for no lock. - and 2 more.", REVOKE),
    "deadlock": (cycle(True), f"Blocked by a deadlock. One process in it is {WHO}. It holds /a", BREAK),
    "possible deadlock": (cycle(False), "Perhaps blocked by a deadlock", BREAK),
    "two ways into a deadlock": ([*cycle(True), cycle(True)[-1]], "a deadlock", "zkcoord deadlocks"),
    "deadlock of a dead holder": (cycle(True, client=FROZEN), "It has been frozen", "zkcoord holders /a"),
    "cycle without a deadlock": (cycle(None), "no deadlock is known", "zkcoord why /a"),
}


@pytest.mark.parametrize(("links", "text", "command"), CASES.values(), ids=CASES)
def test_each_cause_has_its_sentence_and_command(links, text, command):
    answer = summarize_chain(links, NOW, has_waiters=True, is_complete=True)

    assert text in " ".join(answer.sentences)
    assert command == answer.command


@pytest.mark.parametrize(
    ("changes", "age"),
    [
        ({}, "at most 1m15s"),  # it may have got the lock a moment ago, and not have recorded that yet
        ({"kind": "read"}, "at most 1m15s"),
        ({"kind": "write"}, "at most 1m15s"),
        ({"kind": "permit"}, "at most 1m15s"),
        ({"host": None, "pid": None}, "at most 1m15s"),
        ({"held_since": NOW - timedelta(seconds=5)}, "5s"),
        ({"client": LeaseClient()}, "1m15s"),
        ({"kind": "key"}, "1m15s"),
    ],
)
def test_waiting_does_not_count_as_holding(changes, age):
    one = link(**changes)

    assert (
        f"has held /a for {age};"
        in summarize_chain([one], NOW, has_waiters=True, is_complete=True).sentences[1]
    )
    assert f"has held /a for {age} " in describe_holder(one.holder, NOW)
    assert f" for {age}, " in one.text(NOW)


def test_deadlock_with_a_broken_lock_needs_no_other_break():
    broken, intact = (
        (DeadlockEdge(HOLDER, HOLDER, True), DeadlockEdge(HOLDER, link(**changes).holder, True))
        for changes in (BROKEN, {})
    )

    for steps in (broken, broken[::-1]):
        answer = summarize_cycles([steps])
        assert (f"In cycle 1, {WHO} {LOST}", "zkcoord holders /a") == (*answer.sentences, answer.command)
    answer = summarize_cycles([broken, intact])
    assert answer.sentences[0].startswith("Cycle 2 is a deadlock")
    assert BREAK == answer.command


def test_nobody_is_blocked_without_waiters_and_unread_locks_are_admitted():
    first, second = summarize_chain([link()], NOW, has_waiters=False, is_complete=False).sentences

    assert f"Nobody waits for it. Held by {WHO}." == first
    assert second.endswith("waits for no lock among those that were read.")


@pytest.mark.parametrize(("pid", "command"), [(77, "SELECT pg_terminate_backend(77)"), (None, "")])
def test_open_transaction_is_ended_on_the_database(pid, command):
    answer = summarize_transaction(HOLDER, pid)

    assert (f"The last holder was {WHO}.", command) == (answer.sentences[1], answer.command)
