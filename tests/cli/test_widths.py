"""Every table of every command fits 80 columns, with one line for each row and whole paths."""

import os
import re
import sys
from contextlib import ExitStack
from itertools import takewhile

import click
import pytest

from tests.support.servers.databases import Redis
from tests.support.servers.kept import forget_servers
from tests.support.servers.sites import deadlock, lock_at
from zkcoord import RedisReadWriteLock, ZkLock, ZkReadWriteLock, close_connections
from zkcoord._lock import identity
from zkcoord._stores.zookeeper.coordinator import default as _default
from zkcoord.cli.app import cli, run
from zkcoord.recipes import LeaderElection, RunOnce, WorkQueue
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.system

HOST, LABEL = "billing-worker-7d9f8c6b5d-x2x9q", "export of the monthly invoices"
JOB, LOCK, POOL = "/jobs/billing/nightly-report", "/locks/orders/customer-123456", "/pools/gpu/training"

#: The arguments of each command that prints a table.
TABLES = {
    "locks": [""],
    "holders": [LOCK, POOL, "/locks/inventory/a"],
    "top": ["--once"],
    "why": ["/locks/inventory/a", POOL],
    "deadlocks": [""],
    "elections": [""],
    "jobs": ["", JOB, "--check"],
    "doctor": [""],
    "tree": [""],
    "sessions": [""],
    "gc": ["/old --older-than 0"],
    "revoke": [LOCK],
    "history": [""],
    "break": [f"{LOCK} --yes --token TOKEN"],
}
OF_ZOOKEEPER = {"tree", "sessions", "gc", "revoke", "history"}
OF_WORK_QUEUES = ("queues", "dead")
WITHOUT_TABLE = "cron demo elect exporter forget lock-hold pause reschedule resize resume run serve".split()
WITHOUT_TABLE += ["reserve", "unreserve"]


def test_no_command_is_left_out():
    assert set(cli.list_commands(click.Context(cli))) == {*TABLES, *OF_WORK_QUEUES, *WITHOUT_TABLE}


@pytest.fixture(params=["zookeeper", "redis"])
def busy_store(request, monkeypatch):
    """A store with something for each table. Gives its hosts, and the token of `LOCK`."""

    def fail(grant):
        raise RuntimeError("could not connect to the server of the accounting department")

    monkeypatch.setattr("zkcoord._lock.identity._host_name", lambda: HOST)
    identity._data_prefix.cache_clear()  # it has the host's name
    with ExitStack() as stack:
        stack.callback(identity._data_prefix.cache_clear)
        if request.param == "redis":
            hosts = f"redis://127.0.0.1:{stack.enter_context(Redis()).port}"
        else:
            hosts = stack.enter_context(EmbeddedServer()).hosts
        _default.reset()
        for reset in (forget_servers, close_connections, _default.reset):
            stack.callback(reset)
        monkeypatch.setenv("ZKCOORD_HOSTS", hosts)
        with pytest.raises(RuntimeError):
            RunOnce(JOB, keep_output=True).run(fail, slot="CRON_TZ=Europe/Berlin 30 1 * * 1-5")
        RunOnce("/jobs/report").run(id, slot="30 1 * * *")
        if request.param == "zookeeper":
            ZkLock("/old/orders/customer-654321", dialect="kazoo", identifier="x").acquire().release()
        grant = lock_at(hosts, LOCK, label=LABEL).acquire()
        stack.callback(lambda: grant.lost.is_set() or grant.release())
        stack.enter_context(lock_at(hosts, POOL, permits=4, label=LABEL))
        stack.enter_context(deadlock(hosts, "/locks/inventory"))
        stack.enter_context(LeaderElection("/services/scheduler/leader", name=LABEL).lead())
        yield hosts, grant.token


def test_every_table_fits_80_columns(busy_store, capsys, monkeypatch):
    hosts, token = busy_store
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for command, variants in TABLES.items():
        for arguments in () if "://" in hosts and command in OF_ZOOKEEPER else variants:
            words = [command, *arguments.replace("TOKEN", str(token)).split()]
            run(words)
            out, err = capsys.readouterr()
            _title, _headings, *rows = lines = re.sub(r"\x1b\[[\d;]*m", "", out).splitlines()

            assert rows, words
            assert max(map(len, lines)) <= 80, out
            assert "in full" not in err, out
            rows = list(takewhile(bool, rows))  # Long findings follow the table.
            if command not in (
                "break",
                "revoke",
                "tree",
            ):  # These change the store, or the store changes them.
                run([*words, "-o", "plain"])
                assert len(rows) == len(capsys.readouterr().out.splitlines()) - 1, out


@pytest.mark.parametrize("command", OF_WORK_QUEUES)
def test_tables_of_work_queues_keep_whole_paths_and_ids(zkcoord, coordinator, path, monkeypatch, command):
    with WorkQueue(path, client=coordinator, max_attempts=1) as queue:
        item_id = queue.put(LABEL.encode() * 10)
        queue.claim().nack()
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    _title, _headings, row = zkcoord(command, path)[1].splitlines()

    assert len(row) <= 80
    assert (item_id if command == "dead" else path) == row.split()[0]


def test_top_keeps_read_or_write_and_why_the_process_id(busy_store, capsys, monkeypatch):
    def table(*words):
        run(words)
        return [
            line.split() for line in re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out).splitlines()[1:]
        ]

    kind = RedisReadWriteLock if "://" in busy_store[0] else ZkReadWriteLock
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    with kind("/locks/catalog/prices", label=LABEL).read, kind("/locks/catalog/stock", label=LABEL).write:
        top = {row[0]: row[1] for row in table("top", "--once")}

    assert ("read", "write") == (top["/locks/catalog/prices"], top["/locks/catalog/stock"])
    for path in ("/locks/inventory/a", POOL, LOCK):
        rows = list(takewhile(bool, table("why", path)[1:]))
        assert {True} == {row[1].endswith(f"{HOST[-5:]}:{os.getpid()}") for row in rows}
