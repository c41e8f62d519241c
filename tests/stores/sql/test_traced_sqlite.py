"""Transactions on SQLite commit and roll back as usual if a tracer lets `sqlite3.connect` return proxies."""

import pytest

pytestmark = pytest.mark.servers("embedded")

TRACE_SQLITE = """
from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor
SQLite3Instrumentor().instrument()
"""

HEAD = """
import contextlib, os, sqlite3, sqlalchemy, sqlalchemy.orm
from zkcoord import SqlLock, hold_until_commit, release_after_commit
os.chdir(os.environ["FOLDER"])
engine = sqlalchemy.create_engine("sqlite:///shop.db")
database = sqlite3.connect("shop.db")
assert type(database) is not sqlite3.Connection
database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE sales (article)")
SELL = "INSERT INTO sales VALUES ('tea')"
"""

SALES = {
    "release_after_commit": """
def sell(lock, then):
    with sqlalchemy.orm.Session(engine) as session, session.begin():
        release_after_commit(lock.acquire(), session, refresh=())
        session.execute(sqlalchemy.text(SELL))
        then()
""",
    "session": """
def sell(lock, then):
    with sqlalchemy.orm.Session(engine) as session, hold_until_commit(lock, session):
        session.execute(sqlalchemy.text(SELL))
        then()
""",
    "connection": """
def sell(lock, then):
    with hold_until_commit(lock, database):
        database.cursor().execute(SELL)
        then()
""",
}

USE = """
for file in "locks.db", "shop.db":
    lock = SqlLock("/sales", client=f"sqlite:///{file}", lease=600, timeout=30)
    sell(lock, lambda: None)
    with contextlib.suppress(ZeroDivisionError):
        sell(lock, lambda: 1 / 0)
    print(*database.execute("SELECT count(*) FROM sales").fetchone(), lock.queue())
"""


@pytest.mark.parametrize("sale", SALES.values(), ids=SALES)
def test_only_the_sale_without_an_error_is_stored_and_the_lock_is_free(run_script, tmp_path, sale):
    assert "1 ()\n2 ()\n" == run_script(TRACE_SQLITE + HEAD + sale + USE, FOLDER=str(tmp_path))
