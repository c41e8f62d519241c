"""A transaction under a lock is safe, or it is refused. ``real_mysql.py`` repeats the class on MySQL itself."""

import asyncio
import sys

import pytest
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.checks import safe_commits
from tests.support.checks.guest import ask
from tests.support.checks.safe_commits import REPEATABLE, Bank, Base, Purse, Receipt, each_way
from tests.support.servers.databases import MariaDb, Postgres
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    AsyncSqlLock,
    ConfigError,
    GrantLostError,
    SqlLock,
    close_connections,
    hold_until_commit_async,
    release_after_commit,
)

pytestmark = pytest.mark.system

on_postgres = pytest.mark.parametrize("server", [Postgres], indirect=True)
each_async_driver = pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])


@pytest.fixture(scope="module", params=[Postgres, MariaDb])
def server(request, started):
    return started(request.param)


@pytest.fixture
def bank(server):
    yield Bank(server)
    close_connections()


class TestSafeCommits(safe_commits.Checks):
    pass


def async_engine(bank, driver, **options):
    return create_async_engine(bank.url.replace("psycopg", driver), poolclass=NullPool, **options)


@on_postgres
@each_async_driver
def test_async_session_with_binds_is_fenced_after_its_listeners(bank, driver):
    async def sell(number, is_late):
        lock = AsyncSqlLock(bank.path, client=bank.url, lease=600, timeout=PATIENCE_S)
        async with AsyncSession(binds={Base: async_engine(bank, driver)}) as session:
            event.listen(session.sync_session, "before_commit", write_receipts)
            async with hold_until_commit_async(lock, session) as grant:
                session.add(Purse(id=number))
                if is_late:
                    bank.take_away(grant)

    def write_receipts(session):
        session.add_all([Receipt(id=purse.id) for purse in session.new])

    asyncio.run(sell(3, is_late=False))
    with pytest.raises(GrantLostError):
        asyncio.run(sell(4, is_late=True))
    assert [(3,)] == ask(bank.server, "SELECT id FROM receipt")


@on_postgres
@each_async_driver
def test_async_session_is_refused_as_a_session_is(bank, driver):
    async def main():
        engine = async_engine(bank, driver, isolation_level=REPEATABLE)
        async with engine.begin() as outer, AsyncSession(outer) as session:
            with pytest.raises(ConfigError, match="create_savepoint"):
                async with hold_until_commit_async(AsyncSqlLock(bank.path, client=bank.url), session):
                    raise AssertionError("the lock would end before the commit")
        async with AsyncSession(engine) as session:
            with pytest.raises(ConfigError, match="READ COMMITTED"):
                await session.run_sync(bank.deposit)

    asyncio.run(main())


@on_postgres
def test_writer_that_has_become_read_only_is_refused(bank):
    with Session(bank.engine) as session:
        release_after_commit(bank.lock().acquire(), session, refresh=())
        session.execute(text("UPDATE purse SET coins = 1"))
        session.execute(text("SET TRANSACTION READ ONLY"))
        with pytest.raises(ConfigError, match="read-only"):
            session.commit()
    assert 0 == bank.coins()


@on_postgres
def test_writer_that_cannot_see_the_locks_row_is_refused(bank):
    teller = bank.teller()
    ask(bank.server, f"GRANT SELECT, UPDATE ON zkcoord_locks TO {teller.url.username}")
    ask(bank.server, "ALTER TABLE zkcoord_locks ENABLE ROW LEVEL SECURITY")
    try:
        with Session(teller) as session:
            bank.deposit(session)
            with pytest.raises(ConfigError, match="cannot see the lock's row"):
                session.commit()
    finally:
        ask(bank.server, "ALTER TABLE zkcoord_locks DISABLE ROW LEVEL SECURITY")
    assert 0 == bank.coins()


FIRST_LOCK = """
import sys, threading
import zkcoord
from zkcoord import SqlLock, release_after_commit
from sqlalchemy import create_engine, event, orm, text

engine = create_engine(sys.argv[1], isolation_level="REPEATABLE READ")
is_inside, may_leave = threading.Event(), threading.Event()

@event.listens_for(orm.Session, "after_begin")
def choose_tenant(*_):
    if not is_inside.is_set():
        is_inside.set()
        may_leave.wait()

def other_request():
    with orm.Session(engine) as session:
        print(session.scalar(text("SELECT 1")))

other = threading.Thread(target=other_request)
other.start()
is_inside.wait()
grant = SqlLock("/first", client=engine).acquire(timeout=30)
may_leave.set()
other.join()
with orm.Session(engine) as session, session.begin():
    session.execute(text("SELECT * FROM purse"))
    release_after_commit(grant, session, refresh=())
"""


@on_postgres
def test_first_lock_dates_transactions_and_disturbs_no_running_listener(bank):
    done = programs.run([sys.executable, "-c", FIRST_LOCK, bank.url])
    assert (0, "1\n", "") == (done.returncode, done.stdout, done.stderr)


@each_way
@pytest.mark.parametrize("place", ["only binds", "second engine", "attached"])
def test_each_writer_to_the_locks_sqlite_file_is_fenced(tmp_path, under, place):
    engine, other = (
        create_engine(url, poolclass=NullPool) for url in (f"sqlite:///{tmp_path}/a.db", "sqlite://")
    )
    if place == "attached":
        event.listen(other, "connect", lambda raw, _: raw.execute("ATTACH ? AS shop", [engine.url.database]))
    Base.metadata.create_all(engine)
    lock = SqlLock("/a", client=engine, lease=600, timeout=PATIENCE_S)
    binds = None if place == "attached" else {Base: engine}

    with Session(None if place == "only binds" else other, binds=binds) as session:
        with under(lock, session):
            session.add(Receipt(id=1))
        with pytest.raises(GrantLostError), under(lock, session) as grant:  # noqa: PT012
            session.add(Receipt(id=2))
            grant.token -= 1
        assert 1 == session.query(Receipt).count()
    close_connections()


def test_sqlalchemy_without_its_list_of_connections_is_refused(tmp_path):
    lock = SqlLock("/a", client=f"sqlite:///{tmp_path}/a.db", timeout=PATIENCE_S)
    with Session(create_engine("sqlite://", poolclass=NullPool)) as session:
        transaction = session.begin()
        del transaction._connections
        with pytest.raises(ConfigError, match="upgrade zkcoord"):
            release_after_commit(grant := lock.acquire(), session, refresh=())
        transaction._connections = {}
    assert grant.is_released
    close_connections()
