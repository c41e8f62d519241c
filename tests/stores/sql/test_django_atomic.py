"""A lock in Django's SQLite file inside ``atomic``: it is refused if it would wait for that transaction."""

import gc
import sqlite3
import unittest
from contextlib import closing, nullcontext
from functools import partial

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, connections, transaction
from django.test import TestCase

import zkcoord
from tests.support.servers.django_site import database as database
from tests.support.servers.django_site import execute, in_stock
from tests.support.servers.kept import forget_servers
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, SqlLock, SqlReadWriteLock, SqlSemaphore, hold_until_commit
from zkcoord._stores.leases import django_atomic as atomic
from zkcoord._stores.zookeeper.coordinator import default as _default
from zkcoord.recipes import once
from zkcoord.testing import fake_store


def sell():
    execute("INSERT INTO stock VALUES (NULL, 5)")


def under(lock):
    with lock:
        sell()


async def sell_async():
    await sync_to_async(sell)()


def by_default(use):
    zkcoord.configure(client=connection)
    use()


WRITERS = {
    "lock": lambda: under(SqlLock("/a", client=connection)),
    "prefix": lambda: under(SqlLock("/a", client=zkcoord.Prefixed(connections["default"], "shop"))),
    "no client": lambda: by_default(lambda: under(SqlLock("/a"))),
    "semaphore": lambda: under(SqlSemaphore("/a", permits=1, client=connection)),
    "writer": lambda: under(SqlReadWriteLock("/a", client=connection).write),
    "locked": lambda: by_default(zkcoord.locked("/a")(sell)),
    "job": lambda: by_default(once("/a", slot="1000d")(sell)),
    "locked coroutine": lambda: by_default(async_to_sync(zkcoord.locked("/a")(sell_async))),
    "coroutine job": lambda: by_default(async_to_sync(once("/a", slot="1000d")(sell_async))),
}
each_writer = pytest.mark.parametrize("use", WRITERS.values(), ids=WRITERS)
each_store = pytest.mark.parametrize("store", [nullcontext, fake_store], ids=["real", "fake"])


@pytest.fixture(autouse=True)
def _afresh():
    _default.reset()
    yield
    _default.reset()
    forget_servers()
    zkcoord.close_connections()
    gc.collect()  # After an error, async_to_sync leaves its thread to the collector.


@each_store
@each_writer
def test_on_sqlite_it_is_refused_at_once(use, store):
    with store():
        with transaction.atomic():
            sell()
            with pytest.raises(ConfigError, match=r"on SQLite, .* inside an atomic block.*hold_until_commit"):
                use()
        use()
    assert [(5,), (5,)] == in_stock()


@each_store
@pytest.mark.parametrize("kind", ["lock", "semaphore", "writer", "locked", "locked coroutine"])
@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_on_sqlite_it_works_if_the_transaction_has_not_used_the_file(kind, journal, store):
    execute(f"PRAGMA journal_mode = {journal}")
    connection.close()  # Each request has a new one.
    with store():
        with transaction.atomic():
            WRITERS[kind]()
        WRITERS[kind]()
    assert [(5,), (5,)] == in_stock()


def read_under(wrap, seen):
    zkcoord.configure(client=connection)
    wrap(lambda: seen.append(execute("SELECT count FROM stock")))()


def as_coroutine(wrap):
    def wrap_async(function):
        async def call():
            await sync_to_async(function)()

        return async_to_sync(wrap(call))

    return wrap_async


WRAPS = {"lock": zkcoord.locked("/a"), "job": once("/a", slot="1000d")}
WRAPS |= {f"coroutine {kind}": as_coroutine(wrap) for kind, wrap in WRAPS.items()}
each_wrap = pytest.mark.parametrize("wrap", WRAPS.values(), ids=WRAPS)


@each_store
@pytest.mark.parametrize("wrap", [WRAPS["lock"], WRAPS["coroutine lock"]], ids=["lock", "coroutine lock"])
def test_under_wal_it_works_in_a_block_that_only_reads(wrap, store, caplog):
    execute("PRAGMA journal_mode = WAL")
    sell()
    seen = []
    with store(), transaction.atomic():
        execute("SELECT * FROM stock")
        read_under(wrap, seen)
        assert () == SqlLock("/a").queue()
    assert ([[(5,)]], []) == (seen, caplog.messages)


@each_wrap
@pytest.mark.parametrize(
    ("journal", "statement"),
    [("DELETE", "SELECT * FROM stock"), ("WAL", "DELETE FROM stock"), ("WAL", "CREATE TABLE shelf (id)")],
)
def test_on_sqlite_it_is_refused_after_what_blocks_writers(wrap, journal, statement):
    execute(f"PRAGMA journal_mode = {journal}")
    seen = []
    with transaction.atomic():
        execute(statement)
        with pytest.raises(ConfigError, match="on SQLite"):
            read_under(wrap, seen)
    assert [] == seen


def test_under_wal_another_writer_is_not_taken_for_the_own_transaction(tmp_path):
    execute("PRAGMA journal_mode = WAL")
    with transaction.atomic(), closing(sqlite3.connect(tmp_path / "stock.db")) as other:
        execute("SELECT * FROM stock")
        other.execute("BEGIN IMMEDIATE")
        assert not atomic.blocks_other_writers(connection)


@pytest.mark.parametrize("kind", ["job", "coroutine job"])
@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_on_sqlite_a_job_is_refused_in_a_block_that_has_not_used_the_file(kind, journal):
    execute(f"PRAGMA journal_mode = {journal}")
    connection.close()  # Each request has a new one.
    with transaction.atomic(), pytest.raises(ConfigError, match=r"inside an atomic block.*on_commit"):
        WRITERS[kind]()
    assert [] == in_stock()
    WRITERS[kind]()
    assert [(5,)] == in_stock()


@pytest.mark.parametrize("wrap", [zkcoord.locked, partial(once, slot="1000d")], ids=["lock", "job"])
def test_a_url_of_the_same_file_is_refused_too_once_it_has_connected(tmp_path, wrap):
    url = f"sqlite:///{tmp_path}/stock.db"
    SqlLock("/first", client=url).acquire().release()
    with transaction.atomic():
        under(SqlLock("/a", client=url))
        with pytest.raises(ConfigError, match="on SQLite"):
            wrap("/b", client=url, timeout=PATIENCE_S)(sell)()
    assert [(5,)] == in_stock()


def test_on_sqlite_a_held_lock_can_be_entered_again(caplog):
    with hold_until_commit(SqlLock("/a", client=connection), connection):
        WRITERS["lock"]()
    assert ([(5,)], "") == (in_stock(), caplog.text)


def test_a_test_case_on_a_sqlite_file_is_sent_to_the_fake_store(caplog):
    class Sales(TestCase):
        def runTest(self):
            sell()
            with pytest.raises(ConfigError, match="fake_store"):
                WRITERS["lock"]()
            with fake_store():
                WRITERS["lock"]()

    result = unittest.TestResult()
    unittest.TestSuite([Sales()]).run(result)
    assert (1, [], "") == (result.testsRun, result.errors + result.failures, caplog.text)
