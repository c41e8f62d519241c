"""While its file is locked, SQLite says "no such table" of a table that another connection has just made."""

import sqlite3
from contextlib import closing

import pytest

from zkcoord._stores.sql.backend import SqlBackend
from zkcoord._stores.sql.records import SqlRecords

OWNER = "o" * 32

STEPS = {
    "release": lambda backend, link: backend.release(link, "/a", OWNER),
    "renew": lambda backend, link: backend.renew(link, "/a", OWNER, 600.0),
    "holder": lambda backend, link: backend.holder(link, "/a"),
    "record": lambda _, link: SqlRecords().read(link, "/a", ["/a/done"])[0],
    "listing": lambda _, link: SqlRecords().read_many(link, {"/a": ["/a/done"]}),
}


@pytest.mark.parametrize("step", STEPS.values(), ids=STEPS)
def test_locked_file_is_not_taken_for_a_missing_table(tmp_path, step):
    backend = SqlBackend(f"sqlite:///{tmp_path}/locks.db")
    with closing(backend.connect()) as early, closing(backend.connect()) as other:
        assert not step(backend, early)
        for _ in range(2):  # the first makes the table
            backend.acquire(other, "/a", OWNER, 600.0, "{}", False)
        assert SqlRecords().put(other, "/a", "/a/done", 0, 1, b"{}")

        other.execute("BEGIN EXCLUSIVE")
        with pytest.raises(sqlite3.OperationalError, match="database is locked"):
            step(backend, early)
        other.execute("ROLLBACK")

        assert step(backend, early)
