"""
The functions of "Locks and transactions" lose no update.

A second request arrives between the first one's write and its commit. It does not wait for the lock, so that the order
is the same each time. A third one follows the commit.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Annotated

import pytest
from fastapi import BackgroundTasks, Depends, FastAPI
from sqlalchemy import NullPool, create_engine, func, orm, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.support.checks.manual import DOCS
from tests.support.servers.databases import Postgres
from tests.support.subprocesses.doc_pages import python_blocks
from tests.support.waiting import PATIENCE_S
from zkcoord import AcquireTimeoutError, ZkLock, close_connections

pytestmark = pytest.mark.servers("embedded")

STOCK = 5


class Base(orm.DeclarativeBase):
    pass


class Article(Base):
    __tablename__ = "article"
    name: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    count: orm.Mapped[int]


class Sale(Base):
    __tablename__ = "sale"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    running_total: orm.Mapped[int]


def from_page(name, timeout, **replaced):
    """Return a function of the page, with another timeout."""
    blocks = python_blocks(DOCS / "howto/hold-until-commit.md")
    (code,) = (block.code for block in blocks if f"def {name}(" in block.code)
    assert "timeout=5.0" in code
    names = {}
    exec(code.replace("timeout=5.0", f"timeout={timeout}"), names)
    names.update(replaced)
    return names[name]


async def nothing(*_):
    pass


async def count_sales(request):
    """Call ``request(timeout, before_commit)`` three times, and return how often it has succeeded."""
    done = []

    async def second():
        with suppress(AcquireTimeoutError):
            done.append(await asyncio.create_task(request(0, nothing)))

    done.append(await request(PATIENCE_S, second))
    done.append(await request(PATIENCE_S, nothing))
    return len(done)


@pytest.fixture
def sessions(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    Base.metadata.create_all(engine)
    sessions = orm.sessionmaker(engine)
    with sessions.begin() as session:
        session.add(Article(name="tea", count=STOCK))
    yield sessions
    engine.dispose()


@pytest.fixture
def take_tea(coordinator):
    def take_tea(session, timeout):
        take = from_page("take", timeout, ZkLock=partial(ZkLock, client=coordinator))
        take(session, session.get(Article, "tea"))

    return take_tea


def taken(sessions):
    with sessions() as session:
        return STOCK - session.get(Article, "tea").count


async def under_fastapi(sessions, take_tea, timeout, before_commit):
    """A dependency commits after the background tasks, and the pool reuses the endpoint's thread meanwhile."""
    app = FastAPI()

    def transaction():
        with sessions.begin() as session:
            yield session

    @app.post("/sales")
    def endpoint(session: Annotated[orm.Session, Depends(transaction)], tasks: BackgroundTasks):
        take_tea(session, timeout)
        tasks.add_task(before_commit)

    await app(
        {"type": "http", "method": "POST", "path": "/sales", "query_string": b"", "headers": []},
        None,
        nothing,
    )


async def on_one_thread(sessions, take_tea, timeout, before_commit):
    with sessions.begin() as session:
        await asyncio.to_thread(take_tea, session, timeout)
        await before_commit()


async def on_own_threads(scoped, take_tea, timeout, before_commit):
    """All requests pass the same object, a ``scoped_session``."""
    with ThreadPoolExecutor(1) as thread:
        call = partial(asyncio.get_running_loop().run_in_executor, thread)
        try:
            await call(take_tea, scoped, timeout)
            await before_commit()
            await call(scoped.commit)
        finally:
            await call(scoped.remove)


@pytest.mark.parametrize("serve", [under_fastapi, on_one_thread, on_own_threads])
def test_take_loses_no_sale(sessions, take_tea, serve):
    source = orm.scoped_session(sessions) if serve is on_own_threads else sessions

    with asyncio.Runner() as runner:
        runner.get_loop().set_default_executor(ThreadPoolExecutor(1))
        sold = runner.run(count_sales(partial(serve, source, take_tea)))

    assert sold == taken(sessions)


def test_a_session_takes_again_on_another_thread(sessions, take_tea):
    with sessions.begin() as session, ThreadPoolExecutor(1) as thread:
        take_tea(session, PATIENCE_S)
        thread.submit(take_tea, session, 0).result(PATIENCE_S)

    assert 2 == taken(sessions)


@pytest.mark.system
def test_sell_loses_no_sale():
    total = select(func.coalesce(func.max(Sale.running_total), 0))

    async def request(engine, timeout, before_commit):
        class Pausing(AsyncSession):
            async def commit(self):
                await self.flush()
                await before_commit()
                await super().commit()

        async with Pausing(engine) as session:
            await from_page("sell", timeout)(session, Sale(running_total=total.scalar_subquery() + 1))

    async def main(url):
        engine = create_async_engine(url, poolclass=NullPool)
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        sold = await count_sales(partial(request, engine))
        async with engine.connect() as connection:
            return sold, await connection.scalar(total)

    with Postgres() as server:
        sold, counted = asyncio.run(main(f"postgresql+psycopg://postgres@127.0.0.1:{server.port}/postgres"))
        close_connections()

    assert sold == counted
