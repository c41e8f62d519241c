"""Fixtures for the tests of what a failed call leaves in SQLAlchemy's transactions."""

import asyncio
import itertools
import threading
from contextlib import ExitStack, asynccontextmanager

import pytest
from sqlalchemy import ForeignKey, create_engine, insert, orm, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Mapped, Session, mapped_column

from tests.support.servers.databases import Postgres
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import recipes
from zkcoord.recipes import Scheduler, WorkQueue, once

LOOPS = "job", "scheduler", "queue", "nack", "leader", "shard"
ROLLED_BACK, STAYS, DROPPED = "sqlalchemy.rolled_back", "sqlalchemy.not_rolled_back", "job.retries_dropped"

each_loop = pytest.mark.parametrize("loop", LOOPS)
each_kind = pytest.mark.parametrize("kind", ["Session", "scoped_session", "AsyncSession"])


class Base(orm.DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entry"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    parent_id: Mapped[int | None] = mapped_column(ForeignKey("entry.id"))
    children: Mapped[list["Entry"]] = orm.relationship(lazy="raise")
    rank = orm.query_expression()


class OutageError(Exception):
    pass


def write(session, name):
    session.execute(insert(Entry).values(name=name))


def read(session):
    session.scalars(select(Entry)).all()


def failing_once(change=write):
    def work(session, number):
        change(session, f"attempt {number}")
        if number == 1:
            raise OutageError
        session.commit()

    return work


@pytest.fixture(scope="module")
def postgres(started):
    server = started(Postgres)
    engine = create_engine(f"postgresql+psycopg://postgres:hush@127.0.0.1:{server.port}/postgres")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def engine(postgres):
    yield postgres
    orm.close_all_sessions()
    with postgres.begin() as connection:
        connection.execute(text("DELETE FROM entry"))


@pytest.fixture
def session(engine):
    return Session(engine)


@pytest.fixture
def rows(engine):
    def stored():
        with engine.connect() as connection:
            return sorted(connection.scalars(select(Entry.name)))

    return stored


@pytest.fixture
def events(caplog):
    def logged():
        names = (getattr(one, "zkcoord_event", None) for one in caplog.records)
        return [name for name in names if name in (ROLLED_BACK, STAYS, DROPPED)]

    return logged


@asynccontextmanager
async def async_session(engine, driver="asyncpg"):
    own = create_async_engine(engine.url.set(drivername=f"postgresql+{driver}"))
    try:
        async with AsyncSession(own, expire_on_commit=False) as session:
            yield session
    finally:
        await own.dispose()


class Loops:
    """Calls a function in one of zkcoord's loops, with the number of the call, until it returns."""

    def __init__(self, client, root):
        self.client, self.root = client, root

    def job(self, name="job", **options):
        options = {"slot": "day", "retry_delay": 0, "client": self.client} | options
        return once(f"{self.root}/{name}", **options)

    def queue(self, *items, kind=WorkQueue):
        with WorkQueue(f"{self.root}/queue", client=self.client) as producer:
            producer.put_many(items)
        return kind(f"{self.root}/queue", client=self.client)

    def owner(self, loop, front=""):
        if loop == "leader":
            return getattr(recipes, f"{front}LeaderElection")(f"{self.root}/leader", client=self.client)
        if loop == "shard":
            return getattr(recipes, f"{front}Partitioner")(f"{self.root}/shards", 1, client=self.client)
        return self.queue(b"work", kind=getattr(recipes, f"{front}WorkQueue"))

    def run(self, loop, function, decorator=lambda job: job):
        numbers, is_over = itertools.count(1), threading.Event()

        def call(given=None):
            try:
                if not is_over.is_set():
                    function(next(numbers))
                    is_over.set()
            except OutageError:
                if loop != "nack":
                    raise
                given.nack(delay=0)

        if loop == "job":
            self.job()(call)()
        elif loop == "scheduler":
            with Scheduler(decorator(self.job(slot="1s")(call))):
                assert is_over.wait(PATIENCE_S)
        else:
            owner = self.owner(loop)
            running = in_thread(owner.run, call)
            is_over.wait(PATIENCE_S)
            owner.stop()
            running.result(PATIENCE_S)
            getattr(owner, "close", int)()

    async def run_async(self, loop, function):
        numbers, is_over = itertools.count(1), asyncio.Event()

        async def call(given=None):
            try:
                if not is_over.is_set():
                    await function(next(numbers))
                    is_over.set()
            except OutageError:
                if loop != "nack":
                    raise
                await given.nack(delay=0)

        if loop == "job":
            await self.job()(call)()
        elif loop == "scheduler":
            async with recipes.AsyncScheduler(self.job(slot="1s")(call)):
                await asyncio.wait_for(is_over.wait(), PATIENCE_S)
        else:
            owner = self.owner(loop, "Async")
            running = asyncio.create_task(owner.run(call))
            await asyncio.wait_for(is_over.wait(), PATIENCE_S)
            await owner.stop()
            await running
            if loop in ("queue", "nack"):
                await owner.close()


@pytest.fixture
def loops(coordinator, root):
    return Loops(coordinator, root)


@asynccontextmanager
async def async_connection(engine):
    async with async_session(engine) as session, session.bind.connect() as connection:
        yield connection


@pytest.fixture
def play(loops, engine):
    """Runs `before`, `work` in a loop, and `after` with one session or connection. Returns a direct call's error."""

    def run(loop, kind, work, before=lambda session: None, after=lambda session: None):
        async def main():
            async with (async_session if kind == "AsyncSession" else async_connection)(engine) as session:
                await session.run_sync(before)
                try:
                    await loops.run_async(loop, lambda number: session.run_sync(work, number))
                finally:
                    await session.run_sync(after)

        try:
            if kind.startswith("Async"):
                return asyncio.run(main())
            if kind == "Connection":
                session = connections.enter_context(engine.connect())
            else:
                session = (
                    Session(engine) if kind == "Session" else orm.scoped_session(orm.sessionmaker(engine))
                )
            before(session)
            try:
                return loops.run(loop, lambda number: work(session, number))
            finally:
                after(session)
        except OutageError as error:
            return error

    with ExitStack() as connections:
        yield run
