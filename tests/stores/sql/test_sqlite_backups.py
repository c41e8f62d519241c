"""Locks leave no idle connection in the program's own SQLite file, so that a copy of it has all rows."""

import shutil
import sqlite3
import time
from contextlib import closing
from functools import partial

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord import SqlLock, SqlReadWriteLock, SqlSemaphore
from zkcoord._stores.sql import sqlite_file
from zkcoord._stores.sql.backend import SqlBackend
from zkcoord.recipes import once

TABLE = "CREATE TABLE IF NOT EXISTS sales (article)"


def run(file, *statements):
    with closing(sqlite3.connect(file, isolation_level=None, timeout=PATIENCE_S)) as connection:
        return [connection.execute(statement).fetchall() for statement in statements][-1]


def rows_in_a_copy(file):
    return run(shutil.copy(file, file.with_name("backup.db")), "SELECT * FROM sales")


@pytest.fixture
def file(tmp_path):
    run(tmp_path / "shop.db", "PRAGMA journal_mode = WAL")
    return tmp_path / "shop.db"


def under(make):
    def use(client, work):
        with make("/a", client=client, timeout=PATIENCE_S, lease=600):
            work()

    return use


USES = {
    "lock": under(SqlLock),
    "semaphore": under(partial(SqlSemaphore, permits=2)),
    "writer": under(lambda path, **options: SqlReadWriteLock(path, **options).write),
    "job": lambda client, work: once("/job", slot="day", client=client)(work)(),
}


@pytest.mark.smoke
@pytest.mark.parametrize("has_table", [True, False], ids=["old table", "new table"])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_copy_after_a_lock_has_its_rows(file, use, has_table):
    if has_table:
        run(file, TABLE)
    use(f"sqlite:///{file}", lambda: run(file, TABLE, "INSERT INTO sales VALUES ('tea')"))
    assert [("tea",)] == rows_in_a_copy(file)


def test_table_that_comes_after_many_locks_is_found(file):
    for _ in range(sqlite_file._EAGER_CHECKS):
        USES["lock"](f"sqlite:///{file}", lambda: None)
    run(file, TABLE, "INSERT INTO sales VALUES ('tea')")
    USES["lock"](f"sqlite:///{file}", lambda: time.sleep(2 * sqlite_file._CHECK_INTERVAL_S))
    assert [("tea",)] == rows_in_a_copy(file)


def test_connection_that_was_idle_before_the_first_table_is_closed_too(file):
    store = SqlBackend(f"sqlite:///{file}")
    with closing(store.connect()) as idle, closing(store.connect()) as used:
        idle.execute("SELECT * FROM sqlite_master")
        run(file, TABLE, "INSERT INTO sales VALUES ('tea')")
        used.execute("SELECT * FROM sqlite_master")
        assert [("tea",)] == rows_in_a_copy(file)


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_file_of_its_own_is_not_opened_again(file, mode, monkeypatch):
    run(file, f"PRAGMA journal_mode = {mode}")
    lock = SqlLock("/a", client=f"sqlite:///{file}?zkcoord_prefix=shop", timeout=PATIENCE_S, lease=600)
    assert lock.acquire().release()
    run(file, "ANALYZE")
    opened, connect = [], sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda *a, **k: opened.append(a) or connect(*a, **k))
    assert lock.acquire().release()
    assert [] == opened
