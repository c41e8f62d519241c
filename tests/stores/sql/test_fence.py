"""`SqlGrant.fence`: what commits in the lock's database was committed while the lock was held."""

import re
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from tests.support.servers import stores
from tests.support.servers.stores import LEASE_S, Place
from tests.support.subprocesses.doc_pages import read_blocks
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import ConfigError, GrantLostError, NotHeldError, hold_until_commit
from zkcoord._stores.leases.lease import Renewer
from zkcoord._stores.sql.backend import _LOCKS
from zkcoord._stores.sql.client import driver_name_of

SQL = [kind for kind in stores.KINDS if kind not in (*stores.ZOOKEEPERS, "redis", "redlock", "memory")]
pytestmark = pytest.mark.parametrize("place", SQL, indirect=True)

#: Of SQLAlchemy, where it is not that of PostgreSQL.
DIALECTS = {"sqlite": "sqlite", "mariadb": "mysql+pymysql"}


def run(connection: Any, statement: str) -> Any:
    cursor = connection.cursor()
    cursor.execute(statement)
    return cursor


@pytest.fixture
def data(place: Place) -> Callable[[], int]:
    """A table with one number in the lock's database; returns what it is."""
    table = f"stock{abs(hash(place.path))}"

    def read() -> int:
        with closing(place.client()) as connection:
            return int(run(connection, f"SELECT n FROM {table}").fetchone()[0])

    with closing(place.client()) as connection:
        run(connection, f"CREATE TABLE {table} (n INTEGER)")
        run(connection, f"INSERT INTO {table} VALUES (5)")
        connection.commit()
    read.table = table  # type: ignore[attr-defined]
    return read


def stop_renewing(grant: Any) -> None:
    """Have the holder's process do nothing more, as if it were paused."""
    renewer: Renewer = grant._renewer
    renewer.leases.clear()


@pytest.mark.timing
def test_nobody_gets_the_lock_before_the_fenced_transaction_has_ended(place: Place, data: Any) -> None:
    grant = place.lock(lease=LEASE_S).acquire()
    with closing(place.client()) as mine:
        run(mine, f"UPDATE {data.table} SET n = n - 1")
        grant.fence(mine)
        stop_renewing(grant)
        next_one = in_thread(place.lock(client=place.clients()).acquire)
        time.sleep(1.5 * LEASE_S)
        assert not next_one.done()
        mine.commit()
        committed = time.monotonic()

    following = next_one.result(PATIENCE_S)

    assert time.monotonic() - committed < PATIENCE_S
    assert following.token > grant.token
    assert 4 == data()
    following.release()
    grant.release()


def test_fence_keeps_no_other_lock_from_being_made(place: Place) -> None:
    """A new client's first lock also clears the table of old ones."""
    if place.kind == "sqlite":
        pytest.skip("it has one writer at a time")
    with place.lock() as grant, closing(place.client()) as mine:
        grant.fence(mine)
        another = place.lock(f"{place.path}/new", client=place.clients()).acquire(timeout=PATIENCE_S)
        assert another.release()
        mine.rollback()


def test_old_locks_are_found_without_reading_all(place: Place) -> None:
    """They are deleted now and then, also if there are millions of others."""
    if place.kind == "mariadb":
        pytest.skip("it reads a small table at once")
    place.lock().acquire().release()  # makes the table
    with closing(place.client()) as mine:
        if place.kind != "sqlite":
            run(mine, "SET enable_seqscan = off")  # as for a large table
        explain = "EXPLAIN QUERY PLAN" if place.kind == "sqlite" else "EXPLAIN"
        plan = run(mine, f"{explain} {_LOCKS.text(driver_name_of(mine), 'forget', True)}").fetchall()
    assert re.search(r"\(token\s?<", str(plan))


@pytest.mark.timing
def test_late_writer_is_refused_by_the_database(place: Place, data: Any) -> None:
    late = place.lock(lease=LEASE_S).acquire()
    stop_renewing(late)
    with place.lock(client=place.clients(), timeout=PATIENCE_S), closing(place.client()) as mine:
        late._lease.lease_began_at += 60.0  # as if it had just looked at its grant, and been paused since
        late._hold._loss_reason = None
        run(mine, f"UPDATE {data.table} SET n = 99")
        with pytest.raises(GrantLostError):
            late.fence(mine)
        mine.rollback()
    assert 5 == data()
    late.release()


@pytest.mark.timing
def test_fence_that_is_called_by_hand_lets_a_reader_write(place: Place, data: Any) -> None:
    """Where the docs say. On SQLite a renewal between reading and writing would make the writing fail."""
    is_first = place.kind != "mariadb"
    with place.lock(lease=LEASE_S) as grant, closing(place.client()) as mine:
        if is_first:
            grant.fence(mine)
        (count,) = run(mine, f"SELECT n FROM {data.table}").fetchone()
        time.sleep(LEASE_S / 2)  # a renewal is due
        run(mine, f"UPDATE {data.table} SET n = {count - 1}")
        if not is_first:
            grant.fence(mine)
        mine.commit()
    assert 4 == data()


def test_hold_until_commit_has_the_database_see_to_it(place: Place, data: Any) -> None:
    with closing(place.client()) as mine:
        with hold_until_commit(place.lock(), mine):
            run(mine, f"UPDATE {data.table} SET n = n - 1")
        assert 4 == data()

        def sell_late() -> None:
            with hold_until_commit(place.lock(), mine) as grant:
                run(mine, f"UPDATE {data.table} SET n = 99")
                grant.token -= 1  # as if somebody else had been granted it since

        with pytest.raises(GrantLostError):
            sell_late()
    assert 4 == data()


def test_hold_until_commit_refuses_an_open_transaction(place: Place, data: Any) -> None:
    """What that has read may be older than the lock."""
    with closing(place.client()) as mine:
        run(mine, f"UPDATE {data.table} SET n = 99")
        with (
            pytest.raises(ConfigError, match="a transaction is open already"),
            hold_until_commit(place.lock(), mine),
        ):
            raise AssertionError("a body that ran in an older transaction")
        mine.rollback()
    assert 5 == data()


def test_hold_until_commit_takes_turns(place: Place, data: Any) -> None:
    """On SQLite, others that wait for the lock write to the same file meanwhile."""

    def sell() -> None:
        with closing(place.client()) as mine:
            for _ in range(3):
                with hold_until_commit(place.lock(client=place.clients(), timeout=PATIENCE_S), mine):
                    (count,) = run(mine, f"SELECT n FROM {data.table}").fetchone()
                    time.sleep(0.01)
                    run(mine, f"UPDATE {data.table} SET n = {count + 1}")

    for done in [in_thread(sell) for _ in range(4)]:
        done.result(PATIENCE_S)
    assert 5 + 12 == data()


def test_fence_needs_a_transaction_and_a_held_grant(place: Place) -> None:
    grant = place.lock().acquire()
    with closing(place.client()) as mine:
        if place.kind == "sqlite":
            mine.isolation_level = None
        elif callable(mine.autocommit):
            mine.autocommit(True)
        else:
            mine.autocommit = True
        with pytest.raises(ConfigError, match="begin a transaction"):
            grant.fence(mine)
    grant.release()
    with closing(place.client()) as mine, pytest.raises(NotHeldError):
        grant.fence(mine)


def test_fence_in_another_database_says_so_and_ends_no_transaction(place: Place) -> None:
    elsewhere = {
        "postgres": {"dbname": "template1"},
        "mariadb": {"database": "mysql"},
        "sqlite": {"uri": True},
    }
    if place.kind not in elsewhere:
        pytest.skip("the pooler leads to one database")
    client = place.client if place.kind != "sqlite" else partial(sqlite3.connect, "file::memory:")
    with place.lock() as grant, closing(client(**elsewhere[place.kind])) as other:
        run(other, "CREATE TEMPORARY TABLE stock (n INTEGER)")
        with pytest.raises(ConfigError, match="another database"):
            grant.fence(other)
        run(other, "INSERT INTO stock VALUES (1)")
        other.rollback()


def test_fence_in_an_older_transaction_says_so(place: Place) -> None:
    if place.kind not in ("postgres", "pgbouncer"):
        pytest.skip("others read the newest row, or refuse by themselves")
    with closing(place.client()) as mine:
        place.lock().acquire().release()  # makes the table
        run(mine, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        run(mine, "SELECT 1")
        with place.lock() as grant, pytest.raises(ConfigError, match="began before the lock was acquired"):
            grant.fence(mine)


def test_new_connection_may_have_begun_a_transaction(place: Place) -> None:
    """An engine's listener makes settings so, and SQLAlchemy does not mind."""
    engine = sqlalchemy.create_engine(
        f"{DIALECTS.get(place.kind, 'postgresql+psycopg')}://", creator=place.client
    )
    sqlalchemy.event.listen(engine, "connect", lambda connection, _: run(connection, "SELECT 1"))
    assert place.lock(client=engine).acquire(timeout=PATIENCE_S).release()
    engine.dispose()
    if place.kind in ("postgres", "pgbouncer"):

        def connect() -> Any:
            connection = place.client()
            run(connection, "SELECT 1")
            return connection

        with pytest.raises(ConfigError, match="without an open transaction"):
            place.lock(client=connect).acquire()


def test_fence_takes_what_sqlalchemy_has(place: Place) -> None:
    engine = sqlalchemy.create_engine(
        f"{DIALECTS.get(place.kind, 'postgresql+psycopg')}://", creator=place.client
    )
    with place.lock(client=engine) as grant:
        with engine.begin() as connection:
            grant.fence(connection)
        with Session(engine) as session:
            session.execute(sqlalchemy.text("SELECT 1"))
            grant.fence(session)
            session.commit()
        of_tables = Session(binds={sqlalchemy.table("stock"): engine})
        with of_tables as session, pytest.raises(ConfigError, match="as the default"):
            grant.fence(session)
        committing = engine.execution_options(isolation_level="AUTOCOMMIT")
        with committing.connect() as connection, pytest.raises(ConfigError, match="AUTOCOMMIT"):
            grant.fence(connection)
    engine.dispose()


def test_statement_of_the_docs_that_compares_tokens(place: Place) -> None:
    """Without names of tables, PostgreSQL calls its columns ambiguous."""
    if place.kind == "mariadb":
        pytest.skip("it has no ON CONFLICT")
    page = Path(__file__).parents[3] / "docs/concepts/session-loss.md"
    code = next(block.code for block in read_blocks(page) if "RAISE_FENCE" in block.code)
    table, statement = re.findall(r"CREATE TABLE IF NOT EXISTS fence [^\"]*|INSERT INTO fence [^\"]*", code)
    if place.kind == "sqlite":
        statement = statement.replace("%s", "?")
    with closing(place.client()) as mine:
        run(mine, table.replace("TABLE", "TEMPORARY TABLE"))
        tokens = (2**40, 2**40, 2**41, 2**40)
        counts = [mine.execute(statement, ("/a", token)).rowcount for token in tokens]
    assert [1, 1, 1, 0] == counts
