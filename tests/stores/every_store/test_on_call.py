"""The operator's commands show the same on every store."""

import json
import os
import re
import threading
from contextlib import ExitStack, closing

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from rich.console import Console

from tests.support.servers.sites import deadlock, lock_at, look_at
from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    RedisLock,
    RedisReadWriteLock,
)
from zkcoord._lock.members import LeaseClient
from zkcoord._stores.leases.backend import QueueEntry
from zkcoord._stores.leases.listing import members_with_leases
from zkcoord.cli.common.access import make_server
from zkcoord.cli.common.lease_admin import LeaseAdmin
from zkcoord.cli.common.open_admin import open_for_monitoring
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.exporter.metrics import LockCollector
from zkcoord.cli.exporter.scrape import Scraper
from zkcoord.recipes import LeaderElection, RunOnce


@pytest.mark.parametrize("permits", [None, 1])
def test_why_deadlocks_and_top_show_a_deadlock(anywhere, path, zkcoord, permits):
    with deadlock(anywhere, path, permits=permits) as tokens:
        why = json.loads(zkcoord("why", f"{path}/a", "--root", path, "--json")[1])
        code, cycles, _ = zkcoord("deadlocks", path, "--json")
        top = json.loads(zkcoord("top", path, "--json")[1])

    steps = [(step["path"], step["holder"]["token"], step["same_as_step"]) for step in why]
    assert [
        (f"{path}/{name}", tokens[name], same) for name, same in zip("aba", (None, None, 1), strict=True)
    ] == steps
    assert (1, [True, True]) == (code, [step["certain"] for step in json.loads(cycles)])
    assert {(f"{path}/a", 1), (f"{path}/b", 1)} == {(lock["path"], lock["waiters"]) for lock in top}
    assert (0, "[]\n") == zkcoord("deadlocks", path, "--json")[:2]


@pytest.mark.parametrize("width", [80, 100])
def test_why_and_top_have_one_line_for_each_holder_with_its_token(
    anywhere, path, zkcoord, monkeypatch, width
):
    monkeypatch.setattr(Console, "width", width)
    with deadlock(anywhere, path) as tokens, ExitStack() as stack:
        pool = lock_at(anywhere, f"{path}/pool", permits=2, label="a label that is far too long " * 3)
        permits = [stack.enter_context(pool.acquire()).token for _ in range(2)]
        out = zkcoord("why", f"{path}/a", "--root", path, "-o", "table")[1]
        why, answer = out.partition("\n\n")[0].splitlines()[2:], out.partition("\n\n")[2]
        top = zkcoord("top", path, "-o", "table")[1].splitlines()[2:]

    assert max(map(len, why + top)) <= width
    assert all(str(tokens[name]) in line.split() for name, line in zip("aba", why, strict=True))
    assert answer.startswith("Blocked by a deadlock.")
    assert 4 == len(top)
    if width > 80:  # with these long paths, a long host name leaves no room for tokens
        assert sorted([*tokens.values(), *permits]) == sorted(
            token for line in top for token in {*tokens.values(), *permits} if str(token) in line.split()
        )


def test_deadlocks_has_one_line_for_each_step_with_its_token(anywhere, path, zkcoord, monkeypatch):
    monkeypatch.setattr(Console, "width", 80)
    with deadlock(anywhere, path) as tokens:
        lines = zkcoord("deadlocks", path, "-o", "table")[1].splitlines()[2:4]

    assert max(map(len, lines)) <= 80
    assert [1, 1] == [sum(str(token) in line.split() for line in lines) for token in tokens.values()]


def test_holders_shows_each_holder_of_a_semaphore(hosts_of, path, zkcoord):
    for url in (hosts_of("redis"), hosts_of("sqlite")):
        pool = lock_at(url, path, permits=2, client=url, lease=3000)
        with pool.acquire() as first, pool.acquire() as second:
            found = json.loads(zkcoord("holders", path, "--hosts", url, "--json")[1])

        assert [(first.token, "alive"), (second.token, "alive")] == [
            (one["token"], one["client"]) for one in found
        ]


def test_narrow_tables_tell_readers_from_writers_and_have_no_empty_heading(
    hosts_of, path, zkcoord, monkeypatch
):
    monkeypatch.setattr(Console, "width", 80)
    url = hosts_of("redis")
    lock = RedisReadWriteLock(path, client=url, timeout=PATIENCE_S)
    with lock.write, lock.read:
        table = zkcoord("holders", path, "--hosts", url, "-o", "table")[1]

    assert {"read", "write"} <= set(table.split())
    assert "WHERE" not in zkcoord("doctor", "--hosts", url, "-o", "table")[1].splitlines()


def test_why_says_that_a_job_has_failed(anywhere, path, zkcoord):
    with pytest.raises(ZeroDivisionError):
        RunOnce(path).run(lambda grant: 1 / 0, slot="day")

    assert "ZeroDivisionError" in zkcoord("why", path, "--root", path)[2]


def test_elections_shows_the_leader_and_its_value_but_no_lock(anywhere, path, zkcoord):
    with LeaderElection(f"{path}/lead", name="web-1").lead() as term, lock_at(anywhere, f"{path}/plain"):
        term.proclaim("10.0.0.1")
        (found,) = json.loads(zkcoord("elections", path, "--json")[1])

    assert (f"{path}/lead", "web-1", "10.0.0.1") == (found["path"], found["leader"]["label"], found["value"])


@pytest.mark.parametrize("permits", [None, 2])
def test_holders_shows_the_silence_of_a_holder_and_the_end_of_its_lease(url, path, zkcoord, permits):
    with lock_at(url, path, permits=permits, lease=3000):
        (holder,) = json.loads(zkcoord("holders", path, "--json")[1])
        headings, row = (line.split("\t") for line in zkcoord("holders", path)[1].splitlines())

    assert ("alive", 3000) == (holder["client"], holder["session_timeout_s"])
    assert 0 <= holder["silent_s"] < 1000
    assert 3000 == pytest.approx(holder["silent_s"] + holder["lease_left_s"], abs=0.01)
    cells = dict(zip(headings, row, strict=True))
    assert cells["SILENT"].endswith("/3000s")
    assert cells["ENDS"].startswith("in ")


@pytest.mark.parametrize(
    ("fields", "left_s", "state", "silent_s"),
    [
        ({"lease": 30, "renew": 10}, 21.0, "alive", 9.0),
        ({"lease": 30, "renew": 10}, 14.0, "silent", 16.0),
        ({"lease": 60, "renew": 5}, 52.0, "silent", 8.0),
        ({}, 14.0, "unknown", None),  # of an earlier release
        ({"lease": "30", "renew": 10}, 14.0, "unknown", None),
        ({"lease": float("inf"), "renew": 10}, 14.0, "unknown", None),
    ],
)
def test_a_holder_is_silent_once_a_renewal_is_overdue(fields, left_s, state, silent_s):
    data = json.dumps({"v": 1, **fields}).encode()

    holder, waiter = members_with_leases(
        "/a", [QueueEntry("a", data, 7, 0, remaining_s=left_s), QueueEntry("b", data, 0, 9)]
    )

    assert (state, silent_s, left_s) == (holder.client.state, holder.client.silent_s, holder.client.left_s)
    assert LeaseClient() == waiter.client


def test_exporter_has_the_metrics_of_locks(url, path):
    server, registry = make_server(CliSettings(hosts=url)), CollectorRegistry()
    with closing(LeaseAdmin(CliSettings(timeout=PATIENCE_S), server)) as look:
        registry.register(LockCollector(Scraper(look, path, PATIENCE_S), path, None))
        before = generate_latest(registry).decode()
        with deadlock(url, path):
            during = generate_latest(registry).decode()
        wait_until(lambda: "zkcoord_locks 0.0" in generate_latest(registry).decode())

    labels = f'{{dialect="{server.driver.name}",path="{path}/a"}}'
    assert "zkcoord_locks 0.0" in before
    for line in (f"lock_holders{labels} 1.0", f"lock_waiters{labels} 1.0", 'deadlocks{certain="yes"} 1.0'):
        assert f"zkcoord_{line}" in during
    assert f"zkcoord_lock_silence_seconds{labels}" in during


def test_doctor_changes_nothing_and_finds_no_fault_in_a_working_server(url, path, zkcoord):
    RunOnce(path).run(id, slot="day")

    code, out, _ = zkcoord("doctor", "--json")

    assert (0, "ok") == (code, {one["check"]: one["level"] for one in json.loads(out)}["rights"])


@pytest.mark.system
def test_live_view_shows_a_lock_on_a_url_and_breaks_it(hosts_of, path):
    url = hosts_of("redis")
    grant = RedisLock(path, client=url, label="order desk").acquire()
    terminal = cli.on_terminal(url, "top", path, COLUMNS="80")
    try:
        terminal.wait_for(f":{os.getpid()} ".encode())
        terminal.type(b"r")
        terminal.wait_for(b"only ZooKeeper can ask")
        terminal.type(b"x")
        terminal.wait_for(b"it renewed")
        terminal.type(b"y\r")
        terminal.wait_for(b"it is free when the lease ends")
        assert grant.lost.wait(PATIENCE_S)
    finally:
        os.write(terminal.fd, b"q")
        grant.release()
    assert 0 == terminal.finish()[0]


def metrics_of(hosts, root):
    with open_for_monitoring(CliSettings(hosts=hosts, timeout=PATIENCE_S), 15.0) as look:
        registry = CollectorRegistry()
        registry.register(LockCollector(Scraper(look, root, PATIENCE_S), root, None))
        return generate_latest(registry).decode()


@pytest.mark.parametrize("kind", ["job", "election", "kazoo election", "lock"])
def test_exporter_counts_no_standby_host_as_a_waiter(anywhere, path, kind):
    if kind == "kazoo election" and "://" in anywhere:
        pytest.skip("only ZooKeeper has dialects")
    may_end, queued = threading.Event(), lock_at(anywhere, f"{path}/lock" if kind == "job" else path)
    dialect = "kazoo" if kind == "kazoo election" else "curator"
    has_begun = threading.Event()

    def work(*_):
        has_begun.set()
        may_end.wait(PATIENCE_S)

    def host():
        if kind == "job":
            return RunOnce(path, busy="wait").run(work, slot="day")
        with lock_at(anywhere, path) if kind == "lock" else LeaderElection(path, dialect=dialect).lead():
            return work()

    hosts = [in_thread(host) for _ in range(2)]
    try:
        wait_until(lambda: has_begun.is_set() and len(look_at(anywhere, queued.path)) == 2)
        text = metrics_of(anywhere, path)
    finally:
        may_end.set()
        for one in hosts:
            one.result(PATIENCE_S)

    assert (kind == "lock") == ("zkcoord_lock_wait_age_seconds{" in text)
    assert [str(float(kind == "lock"))] == re.findall(r"^zkcoord_lock_waiters\{.*\} (.*)", text, re.MULTILINE)


def test_commands_on_a_url_ask_for_no_more_than_they_did(hosts_of, use, path, zkcoord, monkeypatch):
    """A user of plain locks may lack the permissions for records, and for tracking keys."""
    url = use(hosts_of("redis"))
    monkeypatch.setattr("zkcoord._stores.redis.records.RedisRecords.read_many", None)
    monkeypatch.setattr("zkcoord._stores.redis.search.track", None)

    with lock_at(url, f"{path}/a"):
        assert [0, 0] == [zkcoord(command, path)[0] for command in ("elections", "top")]
