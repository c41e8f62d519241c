"""The user's engine, pool and connection behave as if zkcoord were not there."""

import asyncio
import socket
import sqlite3
import threading
import uuid
from contextlib import ExitStack, closing, nullcontext
from contextvars import ContextVar
from functools import partial

import flask
import psycopg
import psycopg_pool
import pytest
import sqlalchemy
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.checks.guest import ask, url_of
from tests.support.servers.databases import Postgres
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    AsyncSqlLock,
    ConfigError,
    GrantLostError,
    SqlLock,
    close_connections,
    hold_until_commit,
    hold_until_commit_async,
)
from zkcoord.recipes import RunOnce


@pytest.fixture(scope="module")
def postgres(started):
    return started(Postgres)


def use(client):
    return SqlLock("/a", client=client).acquire(timeout=PATIENCE_S).release()


def test_engine_is_initialised_by_its_own_first_connection(tmp_path):
    """Else the user's first query could run while a thread of zkcoord is half-way through that."""
    engine, seen = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db"), []

    def note(name):
        return lambda *_: seen.append((name, threading.current_thread()))

    event.listen(engine, "first_connect", note("first_connect"))
    event.listen(engine, "checkin", note("checkin"), once=True)
    event.listen(engine, "connect", note("once"), once=True)
    event.listen(engine, "checkout", note("checkout"), once=True)
    assert use(engine)
    assert ([], None) == (seen, engine.dialect.server_version_info)
    with engine.connect():
        assert {"first_connect", "once", "checkout"} == {name for name, _ in seen}
        assert engine.dialect.server_version_info
    engine.dispose()
    assert use(engine)
    assert {threading.current_thread()} == {thread for _, thread in seen}


@pytest.mark.parametrize("way", ["function", "engine", "method"])
def test_connection_that_the_user_has_too_is_left_alone(tmp_path, way):
    with closing(sqlite3.connect(tmp_path / "shop.db", check_same_thread=False)) as mine:
        mine.execute("CREATE TABLE sales (n int)")
        mine.execute("INSERT INTO sales VALUES (1)")
        clients = {
            "function": lambda: mine,
            "engine": sqlalchemy.create_engine(
                "sqlite://", creator=lambda: mine, poolclass=sqlalchemy.StaticPool
            ),
            "method": partial({"shop": mine}.get, "shop"),
        }
        with pytest.raises(ConfigError, match="a new connection at each call"):
            use(clients[way])
        mine.rollback()
        assert (0,) == mine.execute("SELECT count(*) FROM sales").fetchone()


@pytest.mark.system
@pytest.mark.parametrize("moment", ["connect", "checkout"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_listener_that_sets_up_each_connection_counts(postgres, driver, moment):
    schema = f"{driver}_{moment}"
    ask(postgres, f"CREATE SCHEMA {schema}")
    url = url_of(postgres, driver, "postgres")
    engine = create_async_engine(url).sync_engine if driver == "asyncpg" else sqlalchemy.create_engine(url)

    @event.listens_for(engine, moment)
    def choose_schema(connection, record, proxy=None):
        (proxy or connection).cursor().execute(f"SET search_path = {schema}")
        (proxy or record).info["schema"] = schema

    assert use(engine)
    assert [("/a",)] == ask(postgres, f"SELECT name FROM {schema}.zkcoord_locks")
    assert engine.dialect.server_version_info is None


@pytest.mark.system
@pytest.mark.parametrize("state", ["context_variable", "thread_local", "flask"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_listener_that_needs_a_request_is_skipped(postgres, driver, state, caplog):
    """All tenants share one table of locks, as in 0.3.0. The other listeners still apply."""
    schema = f"{driver}_{state}"
    ask(postgres, f"CREATE SCHEMA {schema}")
    url = url_of(postgres, driver, "postgres")
    engine = create_async_engine(url).sync_engine if driver == "asyncpg" else sqlalchemy.create_engine(url)
    variable, local = ContextVar("tenant"), threading.local()
    reads = {"context_variable": variable.get, "thread_local": lambda: local.tenant}
    read_tenant = reads.get(state, lambda: flask.g.tenant)

    @event.listens_for(engine, "checkout")
    def choose_tenant(connection, *_):
        connection.cursor().execute(f"SET search_path = {read_tenant()}")

    @event.listens_for(engine, "checkout")
    def choose_schema(connection, *_):
        connection.cursor().execute(f"SELECT set_config('search_path', '{schema}', false)")

    with flask.Flask("shop").app_context():
        variable.set("acme")
        local.tenant = flask.g.tenant = "acme"
        assert use(engine)
    assert [("/a",)] == ask(postgres, f"SELECT name FROM {schema}.zkcoord_locks")
    assert (1, True) == (caplog.text.count("lease.listener_skipped"), "choose_tenant" in caplog.text)


@pytest.mark.parametrize("error", [KeyError("schema"), AttributeError("schema"), RuntimeError("not ready")])
def test_listener_with_another_error_is_not_skipped(tmp_path, error):
    """It may work for the next connection, whose locks would then be somewhere else."""
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")

    @event.listens_for(engine, "checkout")
    def choose_schema(*_):
        raise error

    with pytest.raises(
        ConfigError, match=r"^the engine's checkout listener \S+choose_schema .* URL"
    ) as caught:
        use(engine)
    assert error is caught.value.__cause__


def wrapped_twice(error):
    """As requests and httpx report an error of the network."""
    outer, inner = RuntimeError("no answer"), RuntimeError("no connection")
    outer.__context__, inner.__cause__ = inner, error
    return outer


@pytest.mark.parametrize(
    "error",
    [
        sqlite3.OperationalError("gone"),
        sqlalchemy.exc.DisconnectionError(),
        ConnectionResetError(),
        socket.gaierror(),
        wrapped_twice(ConnectionRefusedError()),
    ],
)
def test_listener_that_meets_an_outage_is_called_again(tmp_path, error):
    engine, errors = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db"), [error]

    @event.listens_for(engine, "checkout")
    def ping(*_):
        if errors:
            raise errors.pop()

    assert use(engine)
    assert not errors


@pytest.fixture
def listen_to_all():
    """A function that registers a listener for a class, until the end of the test."""

    def listen(*arguments):
        event.listen(*arguments)
        stack.callback(event.remove, *arguments)

    with ExitStack() as stack:
        yield listen


def test_url_gets_the_listeners_of_classes_except_those_for_checkouts(tmp_path, listen_to_all):
    seen = []

    def choose_file(dialect, record, arguments, options):
        record.info["file"] = arguments[0] = str(tmp_path / "chosen.db")

    listen_to_all(sqlalchemy.Engine, "do_connect", choose_file)
    listen_to_all(sqlalchemy.Pool, "connect", lambda _, record: seen.append(record.info["file"]))
    for name in ("checkout", "checkin"):
        listen_to_all(sqlalchemy.Pool, name, lambda *_, name=name: seen.append(name))

    assert use(f"sqlite:///{tmp_path}/shop.db")
    assert {str(tmp_path / "chosen.db")} == set(seen)
    assert not (tmp_path / "shop.db").exists()


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("ends", ["checkin", "detach", "checkin detach"])
def test_gauge_of_the_pool_returns_to_zero(tmp_path, ends, fails):
    engine, changes = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db"), []
    event.listen(engine, "checkout", lambda *_: 1 / (not fails))
    event.listen(engine, "checkout", lambda *_: changes.append(1))
    for name in ends.split():
        event.listen(engine, name, lambda *_: changes.append(-1))

    with pytest.raises(ConfigError) if fails else nullcontext():
        use(engine)
    close_connections()
    assert (True, 0) == (bool(changes), sum(changes))


@pytest.mark.parametrize("way", ["engine", "URL"])
def test_gauge_of_open_connections_returns_to_zero(tmp_path, listen_to_all, way):
    url, seen, closed = f"sqlite:///{tmp_path}/shop.db", [], []
    for name in ("connect", "close", "detach", "checkout", "checkin"):
        listen_to_all(sqlalchemy.Pool, name, lambda *_, name=name: seen.append(name))
    listen_to_all(sqlalchemy.Pool, "connect", lambda _, record: record.info.update(tunnel="open"))
    listen_to_all(
        sqlalchemy.Pool, "close", lambda connection, record: closed.append((connection, record.info))
    )

    assert use(url if way == "URL" else sqlalchemy.create_engine(url))
    close_connections()
    assert seen.count("connect") == seen.count("close") + seen.count("detach") > 0
    assert seen.count("checkout") == seen.count("checkin") + seen.count("detach")
    # Nothing of a connection that is still in use.
    assert closed[:1] == ([(None, {})] if way == "URL" else [])


def test_detach_listener_gets_the_connection_beside_a_checkin_listener(tmp_path):
    engine, lent, returned = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db"), [], []
    sqlalchemy.event.listen(engine, "checkout", lambda connection, *_: lent.append(connection))
    for name in ("checkin", "detach"):
        sqlalchemy.event.listen(engine, name, lambda connection, _: returned.append(connection))

    assert use(engine)
    close_connections()
    assert lent
    assert set(map(id, lent)) == set(map(id, returned))


@pytest.mark.system
def test_checkin_listener_cannot_undo_the_schema(postgres, caplog):
    ask(postgres, "CREATE SCHEMA undone")
    engine = sqlalchemy.create_engine(url_of(postgres, "psycopg", "postgres"))
    event.listen(engine, "checkout", lambda connection, *_: connection.execute("SET search_path = undone"))
    event.listen(engine, "checkin", lambda connection, _: connection.execute("RESET search_path"))

    assert use(engine)
    assert [("/a",)] == ask(postgres, "SELECT name FROM undone.zkcoord_locks")
    assert "checkin listener has failed" in caplog.text


def test_listener_can_reach_the_pool_through_its_proxy(tmp_path):
    engine, seen = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db"), []

    @event.listens_for(engine, "checkout")
    def measure(connection, record, proxy):
        seen.append((proxy._pool, proxy._connection_record is record))

    assert use(engine)
    assert (engine.pool, True) == seen[0]


def test_listeners_that_count_connections_learn_that_ours_do_not_return(tmp_path):
    engine, seen = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db"), []
    for name in ("detach", "checkout", "connect"):
        event.listen(engine, name, lambda *_, name=name: seen.append(name))

    assert use(engine)
    assert (["connect", "checkout", "detach"], 0) == (seen[:3], engine.pool.checkedout())


@pytest.mark.system
@pytest.mark.parametrize("close_returns", [False, True])
@pytest.mark.parametrize("way", ["method", "function", "engine", "engine with a function"])
def test_pool_of_psycopg_is_refused_and_stays_as_it_was(postgres, way, close_returns):
    url = f"postgresql://postgres@127.0.0.1:{postgres.port}"
    with psycopg_pool.ConnectionPool(url, min_size=1, close_returns=close_returns) as pool:
        client = (lambda: pool.getconn(PATIENCE_S)) if "function" in way else pool.getconn
        if "engine" in way:
            client = sqlalchemy.create_engine(
                "postgresql+psycopg://", poolclass=sqlalchemy.NullPool, creator=client
            )
        with pytest.raises(ConfigError, match="from a pool"):
            use(client)
        with pool.connection(PATIENCE_S) as connection:
            assert (False, ("0",)) == (
                connection.autocommit,
                connection.execute("SHOW lock_timeout").fetchone(),
            )
        assert use(lambda: psycopg.connect(pool.conninfo))  # as the error says


@pytest.mark.system
def test_pool_of_psycopg2_gets_its_connection_back(postgres):
    pools = pytest.importorskip("psycopg2.pool")
    pool = pools.ThreadedConnectionPool(1, 1, host="127.0.0.1", port=postgres.port, user="postgres")
    with pytest.raises(ConfigError, match="from a pool"):
        use(lambda: pool.getconn("key"))
    assert not pool.getconn().autocommit
    pool.closeall()


@pytest.mark.system
@pytest.mark.parametrize("way", ["method", "function"])
def test_pool_for_asyncio_is_refused_and_stays_as_it_was(postgres, way):
    async def main():
        url = f"postgresql://postgres@127.0.0.1:{postgres.port}"
        async with psycopg_pool.AsyncConnectionPool(url, min_size=1, close_returns=True, open=False) as pool:
            await pool.wait()
            creator = pool.getconn if way == "method" else lambda: pool.getconn(PATIENCE_S)
            engine = create_async_engine(
                "postgresql+psycopg://", poolclass=sqlalchemy.NullPool, async_creator=creator
            )
            with pytest.raises(ConfigError, match="from a pool"):
                await AsyncSqlLock("/a", client=engine).acquire(timeout=PATIENCE_S)
            async with pool.connection(PATIENCE_S) as connection:
                assert not connection.autocommit

    asyncio.run(main())


def test_a_job_on_a_pool_is_told_what_a_database_takes():
    with pytest.raises(ConfigError, match="returns a new connection, not ConnectionPool"):
        RunOnce("/a", client=psycopg_pool.ConnectionPool(open=False)).run(id, slot="day")


@pytest.mark.slow
def test_a_job_does_not_wait_for_a_table_that_cannot_be_created(tmp_path):
    """SQLite reserves the names that begin with ``sqlite_``. The job's first step, a read, succeeds."""
    job = RunOnce("/a", client=f"sqlite:///{tmp_path}/shop.db?zkcoord_prefix=sqlite", timeout=PATIENCE_S)
    with pytest.raises(ConfigError, match=r"again and again.*reserved"):
        job.run(id, slot="day")


@pytest.mark.system
@pytest.mark.parametrize("way", ["Connection", "Session", "AsyncSession", "function", "URL"])
def test_tenant_is_fenced_with_each_kind_of_client(postgres, way):
    ask(postgres, "CREATE SCHEMA IF NOT EXISTS tenant")
    url = url_of(postgres, "psycopg", "postgres") + f"?application_name={uuid.uuid4().hex}"
    engine = (create_async_engine if way == "AsyncSession" else sqlalchemy.create_engine)(
        url, poolclass=sqlalchemy.NullPool
    )
    choose_schema = "SET LOCAL search_path = tenant"

    async def in_task():
        async with (
            AsyncSession(engine) as session,
            hold_until_commit_async(AsyncSqlLock("/a", client=engine), session) as grant,
        ):
            await session.execute(sqlalchemy.text(choose_schema))
            grant.token -= 1

    if way == "AsyncSession":
        with pytest.raises(GrantLostError):
            asyncio.run(in_task())
    else:
        function = partial(psycopg.connect, url.replace("+psycopg", ""))
        lock = SqlLock("/a", client={"function": function, "URL": url}.get(way, engine))
        connect = {"Session": partial(Session, engine), "function": function}.get(way, engine.connect)
        with closing(connect()) as mine:  # noqa: SIM117
            with pytest.raises(GrantLostError), hold_until_commit(lock, mine) as grant:  # noqa: PT012
                mine.execute(choose_schema if way == "function" else sqlalchemy.text(choose_schema))
                grant.token -= 1
