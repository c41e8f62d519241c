"""
Which sessions keep a plain lock. These tests need only SQLAlchemy, so that `lowest` can copy this file.

They need the fixtures ``engine``, for an empty database, and ``lock``, which makes the lock of a name.
"""

import gc
import threading
from contextlib import suppress
from contextvars import copy_context

import pytest
from sqlalchemy import event, exc, func, insert, orm, select, text, update
from sqlalchemy.orm import Mapped, Session, mapped_column

from zkcoord import GrantLostError, release_after_commit


class Base(orm.DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallet"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    coins: Mapped[int] = mapped_column(default=0)


@pytest.fixture
def session(engine):
    Base.metadata.drop_all(engine)
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Wallet(id=1))
        session.commit()
        yield session


def is_held(lock):
    return bool(lock.queue())


def coins(engine):
    with engine.connect() as connection:
        return connection.scalar(select(func.sum(Wallet.coins)))


def deposit(session):
    session.get(Wallet, 1).coins += 1


def flush(session):
    deposit(session)
    session.flush()


def on_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    thread.join()


def change_after_a_commit(session):
    session.expire_on_commit = False
    wallet = session.get(Wallet, 1)
    session.commit()
    wallet.coins += 1


def write_in_a_savepoint(session):
    with session.begin_nested():
        deposit(session)


def write_before_a_failed_savepoint(session):
    flush(session)
    fail_in_a_savepoint(session)


def fail_in_a_savepoint(session):
    with suppress(ValueError), session.begin_nested():
        flush(session)
        raise ValueError


def fail_to_flush(session):
    flush(session)
    session.expunge_all()
    session.add(Wallet(id=1))
    with pytest.raises(exc.IntegrityError):
        session.flush()


def write_in_autocommit(session):
    session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    flush(session)


def write_on_an_engine_with_options(session):
    session.bind = session.bind.execution_options(logging_token="shop")
    session.execute(update(Wallet).values(coins=1))


CHANGES = {
    "pending": deposit,
    "flush": flush,
    "add": lambda session: session.add(Wallet(id=2, coins=1)),
    "expression": lambda session: setattr(session.get(Wallet, 1), "coins", Wallet.coins + 1),
    "update": lambda session: session.execute(update(Wallet).values(coins=1)),
    "insert": lambda session: session.execute(insert(Wallet), [{"id": 2, "coins": 1}, {"id": 3, "coins": 0}]),
    "text": lambda session: session.execute(text("/* sale */ UPDATE wallet SET coins = 1")),
    "scalar": lambda session: session.scalar(text("INSERT INTO wallet VALUES (2, 1) RETURNING id")),
    "driver sql": lambda session: session.connection().exec_driver_sql("UPDATE wallet SET coins = 1"),
    "copied context": lambda session: on_thread(copy_context().run, flush, session),
    "after a commit": change_after_a_commit,
    "savepoint": write_in_a_savepoint,
    "before a savepoint": write_before_a_failed_savepoint,
    "options": write_on_an_engine_with_options,
}

NO_CHANGES = {
    "read": lambda session: (session.get(Wallet, 1), session.scalar(select(func.now()))),
    "with": lambda session: session.execute(text("WITH one AS (SELECT abs(1)) SELECT * FROM one")).all(),
    "a word": lambda session: session.execute(
        text("-- last update\nWITH a AS (SELECT 'delete') SELECT 1")
    ).all(),
    "same value": lambda session: setattr(session.get(Wallet, 1), "coins", 0),
    "same object": lambda session: session.merge(Wallet(id=1, coins=0)),
    "no row": lambda session: session.execute(update(Wallet).where(Wallet.id == 9).values(coins=1)),
    "committed": lambda session: (deposit(session), session.commit(), session.get(Wallet, 1)),
    "committed by hand": lambda session: (flush(session), session.execute(text("COMMIT"))),
    "committed below": lambda session: (flush(session), session.connection().commit()),
    "rolled back": lambda session: (flush(session), session.rollback(), session.get(Wallet, 1)),
    "savepoint": fail_in_a_savepoint,
    "failed flush": fail_to_flush,
    "autocommit": write_in_autocommit,
    "another thread": lambda session: on_thread(flush, session),
}


class Checks:
    @pytest.mark.parametrize("change", CHANGES)
    def test_a_change_keeps_the_lock_until_the_commit(self, engine, session, lock, change):
        with lock() as grant:
            CHANGES[change](session)
        assert grant.is_released
        assert is_held(lock())

        on_thread(session.commit)

        assert (1, False) == (coins(engine), is_held(lock()))

    @pytest.mark.parametrize("use", NO_CHANGES)
    def test_a_session_with_nothing_to_commit_keeps_nothing(self, session, lock, use):
        with lock():
            NO_CHANGES[use](session)

        assert not is_held(lock())

    @pytest.mark.parametrize("end", ["rollback", "close", "invalidate"])
    def test_any_end_frees_the_lock(self, engine, session, lock, end):
        with lock():
            flush(session)
        assert is_held(lock())

        getattr(session, end)()

        assert (0, False) == (coins(engine), is_held(lock()))

    def test_a_dropped_session_frees_its_lock_and_its_connection(self, engine, session, lock):
        other = Session(engine)
        with lock():
            flush(other)
        assert is_held(lock())

        del other
        gc.collect()

        assert 0 == engine.pool.checkedout()
        assert lock(owner="next").acquire(timeout=30).release()

    def test_a_loss_fails_each_commit_until_the_rollback(self, engine, session, lock):
        with lock(max_hold=3600) as grant:
            deposit(session)
        grant._hold.limit_at = 0.0

        for _ in range(2):
            with pytest.raises(GrantLostError, match="roll the session back"):
                session.commit()
        session.rollback()
        with lock():
            deposit(session)
        session.commit()

        assert 1 == coins(engine)

    def test_no_class_of_sqlalchemy_gets_a_listener(self, engine, session, lock, monkeypatch):
        targets, listen = [], event.listen
        monkeypatch.setattr(event, "listen", lambda on, *more: (targets.append(on), listen(on, *more)))
        session.bind = engine.execution_options(logging_token="shop")
        release_after_commit(lock("b").acquire(), session, refresh=())
        with lock():
            deposit(session)
        session.commit()

        assert 1 == coins(engine)
        assert not [one for one in targets if isinstance(one, type)]
        assert not engine.dispatch.begin
