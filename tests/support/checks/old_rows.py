"""
MySQL and MariaDB refuse a session's write that rests on a snapshot from before its lock.

The tests need the fixtures ``engine``, at REPEATABLE READ, and those of `kept_by_sessions`.
"""

import pytest
from sqlalchemy import exc, insert, select, text, update
from sqlalchemy.orm import Session

from tests.support.checks.kept_by_sessions import Wallet, coins, deposit, flush, is_held
from zkcoord import ConfigError

REFUSAL = "keeps reading the rows from before the lock.*READ COMMITTED"


def read(session):
    return session.scalar(select(Wallet.coins))


def deposit_elsewhere(engine):
    with engine.begin() as other:
        other.execute(text("SET innodb_lock_wait_timeout = 1"))
        other.execute(update(Wallet).values(coins=Wallet.coins + 1))


def at_read_committed(session):
    session.connection(execution_options={"isolation_level": "READ COMMITTED"})
    read(session)


WRITES = {
    "pending": deposit,
    "flush": flush,
    "commit": lambda session: (deposit(session), session.commit()),
    "update": lambda session: session.execute(update(Wallet).values(coins=read(session) + 1)),
    "text": lambda session: session.execute(text(f"UPDATE wallet SET coins = {read(session) + 1}")),
    "another row": lambda session: session.execute(insert(Wallet).values(id=2, coins=read(session))),
}

#: What happens before the lock, and under it.
ACCEPTED = {
    "no transaction": (bool, deposit),
    "no table": (lambda session: session.execute(text("SELECT 1")), deposit),
    "a setting": (lambda session: session.execute(text("SET @tenant = 1")), deposit),
    "a commit": (lambda session: (read(session), session.commit()), deposit),
    "a commit under the lock": (read, lambda session: (read(session), session.commit(), deposit(session))),
    "another level": (at_read_committed, deposit),
    "no read": (read, lambda session: session.execute(update(Wallet).values(coins=Wallet.coins + 1))),
    "for update": (read, lambda session: setattr(session.get(Wallet, 1, with_for_update=True), "coins", 1)),
}


class Checks:
    @pytest.mark.parametrize("write", WRITES)
    def test_a_write_after_an_old_read_is_refused_within_the_block(self, engine, session, lock, write):
        read(session)
        deposit_elsewhere(engine)

        with pytest.raises(ConfigError, match=REFUSAL), lock():
            WRITES[write](session)

        assert not is_held(lock())
        deposit_elsewhere(engine)  # no row is locked
        with pytest.raises((ConfigError, exc.PendingRollbackError)):
            session.commit()
        session.rollback()
        with lock():
            deposit(session)
        session.commit()
        assert 3 == coins(engine)

    @pytest.mark.parametrize("program", ACCEPTED)
    def test_a_write_that_rests_on_no_old_row_is_accepted(self, engine, session, lock, program):
        before, under = ACCEPTED[program]
        before(session)
        with lock():
            under(session)
        session.commit()

        assert 1 == coins(engine)

    def test_a_read_and_a_reentry_are_accepted(self, engine, session, lock):
        with lock("outer"):
            read(session)
            with lock("inner"):
                read(session)
            with lock("outer"):
                flush(session)
        session.commit()

        assert 1 == coins(engine)

    def test_the_transaction_of_a_test_is_exempt(self, engine, session, lock):
        with engine.connect() as outer, outer.begin():
            joined = Session(outer, join_transaction_mode="create_savepoint")
            read(joined)
            with lock():
                flush(joined)
            joined.commit()

            assert 1 == read(outer)

    def test_the_programs_own_error_comes_first(self, session, lock):
        read(session)

        with pytest.raises(KeyError), lock():  # noqa: PT012
            deposit(session)
            raise KeyError

        with pytest.raises(ConfigError, match=REFUSAL):
            session.commit()

    @pytest.mark.parametrize("is_older", [False, True])
    def test_it_asks_once_and_only_for_an_older_transaction(self, engine, session, lock, is_older):
        def requests():
            return int(session.execute(text("SHOW SESSION STATUS LIKE 'Com_set_option'")).one()[1])

        lock().acquire().release()  # from now on, transactions have a date
        before = requests()
        if not is_older:
            session.commit()
        with lock():
            for _ in range(3):
                flush(session)

            assert is_older == requests() - before

    def test_a_dead_connection_raises_the_programs_own_error(self, engine, session, lock):
        with engine.connect() as other:
            other.execute(text(f"KILL {session.scalar(text('SELECT connection_id()'))}"))

        with pytest.raises(exc.OperationalError) as caught, lock():
            deposit(session)

        assert caught.value.connection_invalidated

    @pytest.mark.parametrize("sql", ["TRUNCATE TABLE wallet", "RENAME TABLE wallet TO a, a TO wallet"])
    def test_a_statement_that_commits_keeps_no_lock(self, session, lock, sql):
        with lock():
            session.execute(text(sql))

        assert not is_held(lock())
