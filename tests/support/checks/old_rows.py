"""
MySQL and MariaDB refuse a session's write that rests on a snapshot from before its lock.

The tests need the fixtures ``engine``, at REPEATABLE READ, and those of `kept_by_sessions`.
"""

from unittest.mock import Mock

import pytest
from sqlalchemy import NullPool, create_engine, exc, insert, select, text, update
from sqlalchemy.orm import Session

from tests.support.checks.kept_by_sessions import Wallet, coins, deposit, flush, is_held
from zkcoord import ConfigError
from zkcoord._lock.database.sqlalchemy import results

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

    @pytest.mark.parametrize("write", ["pending", "flush"])
    def test_a_refusal_is_logged_once(self, session, lock, caplog, write):
        read(session)
        with pytest.raises(ConfigError) as caught, lock() as grant:
            WRITES[write](session)

        (record,) = [one for one in caplog.records if one.zkcoord_event == "sqlalchemy.write_refused"]
        assert ("ERROR", grant.path) == (record.levelname, record.zkcoord_fields["path"])
        assert str(caught.value) == record.zkcoord_fields["reason"]

    def test_a_path_that_reads_an_expired_attribute_undoes_the_commit_before_it(self, session, lock):
        wallet = session.get(Wallet, 1)
        session.commit()

        with pytest.raises(ConfigError, match=REFUSAL), lock(str(wallet.id)):
            WRITES["update"](session)

    def test_the_question_keeps_a_transaction_read_only(self, session, lock):
        session.execute(text("SET TRANSACTION READ ONLY"))

        with pytest.raises(exc.DBAPIError, match="READ ONLY"), lock():
            session.execute(update(Wallet).values(coins=1))

    def test_the_question_needs_no_privilege(self, engine, session, lock):
        with engine.begin() as admin:
            admin.execute(text("CREATE USER IF NOT EXISTS clerk@'%'"))
            admin.execute(text("GRANT SELECT, UPDATE ON wallet TO clerk@'%'"))
        with Session(create_engine(engine.url.set(username="clerk"), poolclass=NullPool)) as clerk:
            read(clerk)
            with pytest.raises(ConfigError, match=REFUSAL), lock():
                flush(clerk)

    def test_a_load_is_not_followed_by_a_question(self, engine, session, lock, tmp_path, monkeypatch):
        """With mysqlclient, that would replace the load's warnings."""
        (file := tmp_path / "wallets").write_text("2\t5\n")
        monkeypatch.setattr(results, "reports_no_transaction", Mock(side_effect=AssertionError))
        loader = create_engine(engine.url, connect_args={"local_infile": 1}, poolclass=NullPool)
        with loader.connect() as connection:
            connection.execute(text("SET GLOBAL local_infile = 1"))
            with lock():
                connection.execute(text(f"LOAD DATA LOCAL INFILE '{file}' INTO TABLE wallet"))

            assert is_held(lock())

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
