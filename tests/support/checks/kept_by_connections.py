"""
Which Core connections keep a plain lock. These tests need only SQLAlchemy, so that `lowest` can copy this file.

They need the same fixtures as those of `kept_by_sessions`.
"""

import gc
from contextlib import suppress

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, func, insert, select, text, update
from sqlalchemy.orm import Session

from zkcoord import GrantLostError

purse = Table(
    "purse",
    MetaData(),
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("coins", Integer),
)

DEPOSIT = update(purse).values(coins=purse.c.coins + 1)


@pytest.fixture
def connection(engine):
    purse.drop(engine, checkfirst=True)
    purse.create(engine)
    with engine.connect() as connection:
        connection.execute(insert(purse).values(id=1, coins=0))
        connection.commit()
        yield connection


def state(engine, lock):
    """The committed coins, and whether the lock is held."""
    with engine.connect() as connection:
        return connection.scalar(select(func.sum(purse.c.coins))), bool(lock().queue())


def write_in_a_savepoint(connection):
    connection.execute(update(purse).values(coins=0))  # sqlite3 begins no transaction for a savepoint
    with connection.begin_nested():
        connection.execute(DEPOSIT)


def write_before_a_failed_savepoint(connection):
    connection.execute(DEPOSIT)
    fail_in_a_savepoint(connection)


def fail_in_a_savepoint(connection):
    with suppress(ValueError), connection.begin_nested():
        connection.execute(DEPOSIT)
        raise ValueError


CHANGES = {
    "update": lambda one: one.execute(DEPOSIT),
    "batch": lambda one: one.execute(insert(purse), [{"id": 2, "coins": 1}, {"id": 3, "coins": 0}]),
    "scalar": lambda one: one.scalar(text("INSERT INTO purse VALUES (2, 1) RETURNING id")),
    "scalars": lambda one: one.scalars(text("INSERT INTO purse VALUES (2, 1) RETURNING id")).all(),
    "driver sql": lambda one: one.exec_driver_sql("UPDATE purse SET coins = 1"),
    "by keyword": lambda one: one.execute(statement=DEPOSIT),
    "after a commit": lambda one: (
        one.execute(update(purse).values(coins=0)),
        one.commit(),
        one.execute(DEPOSIT),
    ),
    "savepoint": write_in_a_savepoint,
    "before a savepoint": write_before_a_failed_savepoint,
}

NO_CHANGES = {
    "read": lambda one: one.execute(select(purse)).all(),
    "no row": lambda one: one.execute(DEPOSIT.where(purse.c.id == 9)),
    "committed": lambda one: (one.execute(DEPOSIT), one.commit(), one.execute(select(purse)).all()),
    "committed by hand": lambda one: (one.execute(DEPOSIT), one.execute(text("COMMIT"))),
    "rolled back": lambda one: (one.execute(DEPOSIT), one.rollback(), one.execute(select(purse)).all()),
    "savepoint": fail_in_a_savepoint,
    "autocommit": lambda one: one.execution_options(isolation_level="AUTOCOMMIT").execute(DEPOSIT),
}


class Checks:
    @pytest.mark.parametrize("change", CHANGES)
    def test_a_write_keeps_the_lock_until_the_commit(self, engine, connection, lock, change):
        with lock():
            CHANGES[change](connection)
        assert lock().queue()

        connection.commit()

        assert (1, False) == state(engine, lock)

    @pytest.mark.parametrize("use", NO_CHANGES)
    def test_a_connection_with_nothing_to_commit_keeps_nothing(self, connection, lock, use):
        with lock():
            NO_CHANGES[use](connection)

        assert not lock().queue()

    def test_a_write_before_the_lock_keeps_nothing(self, connection, lock):
        connection.execute(DEPOSIT)
        with lock():
            connection.execute(select(purse)).all()

        assert not lock().queue()

    @pytest.mark.parametrize("fails", [False, True])
    def test_the_block_of_begin_ends_before_the_lock(self, engine, connection, lock, fails):
        with suppress(ValueError), engine.begin() as own:
            for _ in range(2):
                with lock(reentrant=False, timeout=30):
                    own.execute(DEPOSIT)
            assert lock().queue()
            if fails:
                raise ValueError

        assert (0 if fails else 2, False) == state(engine, lock)

    @pytest.mark.parametrize("end", ["rollback", "close"])
    def test_any_end_frees_the_lock(self, engine, connection, lock, end):
        with lock():
            connection.execute(DEPOSIT)
        assert lock().queue()

        getattr(connection, end)()

        assert (0, False) == state(engine, lock)

    def test_a_dropped_connection_frees_its_lock(self, engine, connection, lock):
        other = engine.connect()
        with lock():
            other.execute(DEPOSIT)
        assert lock().queue()

        del other
        gc.collect()

        assert lock(owner="next").acquire(timeout=30).release()

    def test_a_loss_fails_the_commit(self, engine, connection, lock):
        with pytest.raises(GrantLostError, match="roll the connection back"), engine.begin() as own:  # noqa: PT012
            with lock(max_hold=3600) as grant:
                own.execute(DEPOSIT)
            grant._hold.limit_at = 0.0

        assert 0 == state(engine, lock)[0]

    def test_a_transaction_that_a_session_has_joined_keeps_nothing(self, connection, lock):
        with connection.begin(), Session(connection) as session:
            session.execute(select(purse)).all()
            session.commit()
            with lock():
                connection.execute(DEPOSIT)

            assert not lock().queue()
