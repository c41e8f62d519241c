"""A lock that is lost while a SQLAlchemy session flushes for its commit."""

import asyncio
import gc
import sqlite3
from contextlib import closing, nullcontext, suppress

import pytest
from sqlalchemy import NullPool, create_engine, event, orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from werkzeug.local import LocalProxy

import zkcoord
from tests.support.servers.databases import Postgres
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    AsyncZkLock,
    GrantLostError,
    SqlLock,
    SqlReadWriteLock,
    SqlSemaphore,
    ZkLock,
    hold_until_commit,
    hold_until_commit_async,
    release_after_commit,
)
from zkcoord._core.status import LossReason

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]


class Base(orm.DeclarativeBase):
    pass


class Sale(Base):
    __tablename__ = "flushed_sale"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    outlasts = None  # a grant whose deadline passes during the INSERT


@event.listens_for(Sale, "after_insert")
def pass_deadline(mapper, connection, sale):
    if sale.outlasts is not None:
        sale.outlasts._hold.lose(LossReason.DEADLINE)


class Wrapper:
    def __init__(self, session):
        self._session = session

    def __getattr__(self, name):
        return getattr(self._session, name)


class WrapperWithBegin(Wrapper):
    def begin(self):
        return self._session.begin()


@pytest.fixture(scope="module")
def url(started):
    return f"postgresql+psycopg://postgres@127.0.0.1:{started(Postgres).port}/postgres"


@pytest.fixture
def engine(url):
    engine = create_engine(url, poolclass=NullPool)
    Base.metadata.drop_all(engine)
    Base.metadata.create_all(engine)
    yield engine
    zkcoord.close_connections()


@pytest.fixture
def session(engine):
    with orm.Session(engine) as session:
        yield session


@pytest.fixture
def lock(coordinator, path):
    return ZkLock(path, client=coordinator, timeout=PATIENCE_S)


def sales(engine):
    with orm.Session(engine) as session:
        return session.query(Sale).count()


def hold(lock, session):
    with hold_until_commit(lock, session) as grant:
        session.add(Sale(outlasts=grant))


def hold_and_retry(lock, session):
    with hold_until_commit(lock, session) as grant:
        session.rollback()
        session.add(Sale(outlasts=grant))


def hold_in_savepoint(lock, session):
    with hold_until_commit(lock, session) as grant:
        session.begin_nested()
        session.add(Sale(outlasts=grant))


async def hold_async(lock, url):
    async with (
        AsyncSession(create_async_engine(url, poolclass=NullPool)) as session,
        hold_until_commit_async(lock, session) as grant,
    ):
        session.add(Sale(outlasts=grant))


def release_after(lock, session):
    with session.begin():
        grant = lock.acquire()
        release_after_commit(grant, session, refresh=())
        session.add(Sale(outlasts=grant))


WAYS = "session scoped proxy wrapper wrapped-scoped retry savepoint other-database async release-after"


@pytest.mark.parametrize("way", WAYS.split())
def test_loss_during_the_flush_commits_nothing(lock, coordinator, engine, session, tmp_path, way):
    scoped = orm.scoped_session(lambda: session)
    elsewhere = SqlLock(lock.path, client=f"sqlite:///{tmp_path}/locks.db", lease=600)
    for_tasks = AsyncZkLock(lock.path, client=coordinator, on_lost="signal")

    with pytest.raises(GrantLostError):
        {
            "session": lambda: hold(lock, session),
            "scoped": lambda: hold(lock, scoped),
            "proxy": lambda: hold(lock, LocalProxy(lambda: session)),
            "wrapper": lambda: hold(lock, Wrapper(session)),
            "wrapped-scoped": lambda: hold(lock, Wrapper(scoped)),
            "retry": lambda: hold_and_retry(lock, session),
            "savepoint": lambda: hold_in_savepoint(lock, session),
            "other-database": lambda: hold(elsewhere, session),
            "async": lambda: asyncio.run(hold_async(for_tasks, engine.url)),
            "release-after": lambda: release_after(lock, session),
        }[way]()

    assert 0 == sales(engine)
    with session.begin():  # the lost grant no longer concerns the session
        session.add(Sale())
    assert 1 == sales(engine)


def test_fenced_flush_commits_after_the_deadline(engine, session, path):
    hold(SqlLock(path, client=engine, lease=600), session)

    assert 1 == sales(engine)


KINDS = {
    "lock": SqlLock,
    "write": lambda path, **options: SqlReadWriteLock(path, **options).write,
    "permit": lambda path, **options: SqlSemaphore(path, permits=1, **options),
}


def attaching(engine):
    other = create_engine("sqlite://", poolclass=NullPool)
    event.listen(other, "connect", lambda raw, _: raw.execute("ATTACH ? AS shop", [engine.url.database]))
    return other


def binding(engine):
    return orm.Session(create_engine("sqlite://", poolclass=NullPool), binds={Base: engine})


def connecting_at_begin(engine):
    session = binding(engine)
    event.listen(session, "after_transaction_create", lambda *_: session.connection({"bind": engine}))
    return session


SESSIONS = {
    "default": orm.Session,
    "second-engine": binding,
    "connected-at-begin": connecting_at_begin,
    "proxy": lambda engine: closing(Wrapper(connecting_at_begin(engine))),
    "own-begin": lambda engine: closing(WrapperWithBegin(binding(engine))),
    "attached": lambda engine: orm.Session(attaching(engine)),
}


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize("connect", SESSIONS.values(), ids=SESSIONS)
@pytest.mark.parametrize(("file", "count"), [("shop.db", 1), ("locks.db", 0)])
def test_flush_that_blocks_the_locks_sqlite_file_commits_after_the_deadline(
    tmp_path, make, connect, file, count
):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)
    Base.metadata.create_all(engine)

    with connect(engine) as session, nullcontext() if count else pytest.raises(GrantLostError):
        hold(make("/a", client=f"sqlite:///{tmp_path}/{file}", lease=600), session)

    assert count == sales(engine)


def test_write_of_another_client_to_the_locks_sqlite_file_does_not_count(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)
    locks = create_engine(f"sqlite:///{tmp_path}/locks.db?timeout=0", poolclass=NullPool)
    Base.metadata.create_all(engine)

    with orm.Session(engine) as session, closing(sqlite3.connect(locks.url.database)) as other:
        event.listen(session, "before_flush", lambda *_: session.connection({"bind": locks}))
        event.listen(session, "before_flush", lambda *_: other.execute("BEGIN EXCLUSIVE"))
        event.listen(session, "after_transaction_end", lambda *_: other.rollback())
        with pytest.raises(GrantLostError):
            hold(SqlLock("/a", client=locks, lease=600), session)

    assert 0 == sales(engine)


def test_session_that_is_never_closed_returns_its_connection_when_it_is_collected(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    session = orm.Session(engine)
    with hold_until_commit(SqlLock("/a", client=f"sqlite:///{tmp_path}/locks.db", lease=600), session):
        pass
    session.connection()

    del session
    gc.collect()

    assert 0 == engine.pool.checkedout()
    engine.dispose()


def test_session_without_a_default_database_may_block_the_locks_sqlite_file_too(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)
    Base.metadata.create_all(engine)

    with orm.Session(binds={Base: engine}) as session:
        hold(KINDS["write"]("/a", client=engine, lease=600), session)

    assert 1 == sales(engine)


def test_listener_that_drops_errors_of_its_savepoint_gets_no_half_commit(lock, engine, session):
    def audit(_):
        with suppress(Exception), session.begin_nested():
            session.add(Sale(outlasts=grant))

    event.listen(session, "before_commit", audit, once=True)
    with pytest.raises(GrantLostError), hold_until_commit(lock, session) as grant:
        session.add(Sale())

    assert 0 == sales(engine)


@pytest.mark.parametrize("way", ["threads", "asyncio"])
def test_before_commit_listeners_see_pending_objects(lock, coordinator, engine, session, way):
    sale, pending = Sale(), []
    tasks_session = AsyncSession(create_async_engine(engine.url, poolclass=NullPool))
    session = session if way == "threads" else tasks_session.sync_session
    event.listen(session, "before_commit", lambda _: pending.extend(session.new))

    async def sell():
        async with (
            tasks_session,
            hold_until_commit_async(AsyncZkLock(lock.path, client=coordinator), tasks_session),
        ):
            session.add(sale)

    if way == "threads":
        with hold_until_commit(lock, session):
            session.add(sale)
    else:
        asyncio.run(sell())

    assert ([sale], 1) == (pending, len(session.dispatch.before_commit))


def test_loss_in_a_flush_after_the_commit_is_no_error(lock, engine):
    class Auditing(orm.Session):
        def commit(self):
            super().commit()
            self.add(Sale(outlasts=grant))
            super().commit()

    with Auditing(engine) as session, hold_until_commit(lock, session) as grant:
        session.add(Sale())

    assert 2 == sales(engine)


def test_listener_may_release_an_inner_grant(lock, engine, session):
    with lock, hold_until_commit(lock, session) as grant:
        event.listen(session, "before_commit", lambda _: grant.release())
        session.add(Sale())

    assert 1 == sales(engine)
