"""The URLs, engines and frameworks that people have, on real databases."""

import asyncio
import subprocess
import sys
import time
import traceback
from contextlib import asynccontextmanager
from types import SimpleNamespace

import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.support.faults.link import Link
from tests.support.servers.databases import MariaDb, PgBouncer, Postgres
from tests.support.servers.stores import IS_FULL
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AsyncSqlLock,
    ConfigError,
    ConnectionLostError,
    GrantLostError,
    SqlLock,
    close_connections,
    hold_until_commit_async,
)
from zkcoord._core.status import LossReason
from zkcoord._stores.sql.errors import ErrorKind, classify

pytestmark = pytest.mark.system

MARK = "NotARealSecret"
full = pytest.mark.skipif(not IS_FULL, reason="part of the long run `stores`")


@pytest.fixture(scope="module")
def postgres(started):
    return started(Postgres)


@pytest.fixture(scope="module")
def mariadb(started):
    return started(MariaDb)


def url_of(server, scheme="postgresql+asyncpg", end="postgres"):
    return f"{scheme}://postgres:{MARK}@127.0.0.1:{server.port}/{end}"


def lock_of(client, path="/a", **options):
    return SqlLock(path, client=client, timeout=PATIENCE_S, **options)


def ask(server, statement):
    with server.connect(autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.description and cursor.fetchone()[0]


@pytest.mark.timing
@pytest.mark.parametrize(
    "scheme", ["postgres", "jdbc:postgresql", "postgres+asyncpg", "postgis+psycopg_async"]
)
def test_spellings_lead_to_the_same_lock(postgres, scheme):
    options = (
        "sslmode=disable&pgbouncer=true&connection_limit=1&schema=public&connect_timeout=9&application_name=a"
    )
    lock = lock_of(url_of(postgres, scheme, f"postgres?{options}"), lease=4.5)
    with lock_of(postgres.connect, owner="first") as first:
        assert lock.try_acquire() is None
        waiting = in_thread(lock.acquire)
        wait_until(lambda: lock._renewer().waiters.are_notified)
    with waiting.result(PATIENCE_S) as grant:
        assert grant.token > first.token
        sent = grant._lease.lease_began_at
        wait_until(lambda: "async" not in scheme or grant._lease.lease_began_at > sent)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_schema_of_the_url_has_the_table(postgres, driver):
    ask(postgres, f'CREATE SCHEMA "Of_{driver}"')
    with lock_of(url_of(postgres, f"postgres+{driver}", f"postgres?schema=Of_{driver}")) as grant:
        assert grant.token == ask(
            postgres, f"""SELECT token FROM "Of_{driver}".zkcoord_locks WHERE name = '/a'"""
        )


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize(
    "end",
    [
        "missing",
        "?colour=red",
        "?sslmode=requird",
        "?sslmode=require",
        "?options=-cx%3D1",
        "?connect_timeout=a",
        "?schema=no",
    ],
)
def test_wrong_setting_is_no_outage(postgres, driver, end):
    with pytest.raises(ConfigError) as caught:
        lock_of(url_of(postgres, f"postgres+{driver}", end)).acquire()
    assert MARK not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    "options",
    [
        "service=shpo",
        "service=broken",
        "sslmode=prefer sslrootcert=system",
        "ssl_min_protocol_version=TLSv1.3 ssl_max_protocol_version=TLSv1.2",
        "ssl_min_protocol_version=TLSv9",
        "require_auth=md5,!password",
        "port=1,2",
        "port=many",
        "keepalives_idle=long",
        "scram_client_key=short",
        f"host=/{'long' * 30}",
    ],
)
def test_option_that_libpq_refuses_is_no_outage(postgres, tmp_path, monkeypatch, options):
    (tmp_path / "services").write_text("[broken]\nno option\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    settings = f"host=127.0.0.1 port={postgres.port} user=postgres {options}"

    with pytest.raises(ConfigError):
        lock_of(lambda: psycopg.connect(settings)).acquire()


@pytest.mark.parametrize(
    "demand",
    [
        "channel_binding=require",
        "require_auth=scram-sha-256",
        "require_auth=!none",
        "sslcertmode=require",
        "gssencmode=require",
        "min_protocol_version=3.2",
    ],
)
def test_demand_that_the_server_does_not_meet_is_no_outage(postgres, demand):
    url = f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"
    with psycopg.connect(url) as connection:
        if "protocol" in demand and connection.info.server_version >= 180_000:
            pytest.skip("this server has the newest protocol")

    with pytest.raises(ConfigError, match="the server rejects this client"):
        lock_of(f"{url}?{demand}").acquire()


@pytest.mark.parametrize(("state", "kind"), [("shutting down", "OUTAGE"), ("starting up", "STARTING")])
def test_restart_is_no_refusal_for_a_client_that_falls_back_from_tls(state, kind):
    """With ``sslmode=prefer``, the default, libpq reports its failed handshake along with the real cause."""
    failed = 'connection to server at "127.0.0.1", port 5432 failed:'
    error = psycopg.OperationalError(
        f"connection failed: {failed} SSL error: tlsv1 alert protocol version\n"
        "This may indicate that the server does not support any SSL protocol version between TLSv1.3 and TLSv1.3.\n"
        f"{failed} FATAL:  the database system is {state}"
    )

    assert ErrorKind[kind] is classify(error)


def test_missing_socket_is_an_outage():
    with pytest.raises(psycopg.OperationalError, match="connection is bad") as caught:
        psycopg.connect("host=/no/such/directory")

    assert ErrorKind.OUTAGE is classify(caught.value)


@pytest.mark.parametrize("start", ["postgresql+psycopg://a:{}", "postgres://a:{}%zz", "postgres://a:{} %"])
def test_password_that_the_driver_quotes_is_hidden(postgres, start):
    settings = {"url": f"{start.format(MARK)}@127.0.0.1:{postgres.port}"}
    with pytest.raises(ConfigError) as caught:
        lock_of(lambda: psycopg.connect(settings["url"])).acquire()
    assert MARK not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_database_can_be_dropped_after_closing(postgres, driver):
    ask(postgres, f"CREATE DATABASE {driver}")
    lock = lock_of(url_of(postgres, f"postgres+{driver}", driver))
    with lock:
        waiting = in_thread(lock.acquire)
        wait_until(lambda: lock._renewer().waiters.are_notified)  # on one more connection
    waiting.result(PATIENCE_S).release()
    close_connections()
    ask(postgres, f"DROP DATABASE {driver}")
    with pytest.raises(ConfigError):
        lock.acquire()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_second_host_is_used_if_the_first_is_down(postgres, driver):
    url = f"postgres+{driver}://postgres@127.0.0.1:{free_port()},127.0.0.1:{postgres.port}/postgres"
    assert lock_of(url).acquire().release()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_certificate_is_checked_against_sslrootcert(postgres, driver):
    def certify(folder):
        command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout server.key -out server.crt"
        assert 0 == postgres.run(["sh", "-c", f"mkdir -p {folder}; cd {folder}; {command}"]).wait()
        return f"postgres?sslmode=verify-ca&channel_binding=prefer&sslrootcert={postgres.folder}/{folder}/server.crt"

    right, wrong = certify("data"), certify("other")
    ask(postgres, "ALTER SYSTEM SET ssl = on")
    try:
        ask(postgres, "SELECT pg_reload_conf()")
        wait_until(lambda: postgres.is_ready(sslmode="require"))
        assert lock_of(url_of(postgres, f"postgres+{driver}", right)).acquire().release()
        with pytest.raises(ConfigError):
            lock_of(url_of(postgres, f"postgres+{driver}", wrong)).acquire()
    finally:
        ask(postgres, "ALTER SYSTEM RESET ssl")
        ask(postgres, "SELECT pg_reload_conf()")
        wait_until(lambda: not postgres.is_ready(sslmode="require"))


def test_missing_certificate_for_mysql_is_no_outage(tmp_path):
    with pytest.raises(ConfigError, match="ssl_ca"):
        lock_of(f"mysql+pymysql:///shop?unix_socket={tmp_path}/socket&ssl_ca={tmp_path}/missing").acquire()


def test_try_waits_for_a_database_that_wakes(postgres):
    def wake():
        time.sleep(2.5)
        return postgres.connect()

    assert lock_of(wake).try_acquire().release()


@full
@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async", "asyncpg"])
def test_url_of_a_pooler_is_enough(postgres, started, driver):
    pooler = started(PgBouncer, postgres)

    def work(number):
        lock = lock_of(url_of(pooler, f"postgres+{driver}"), f"/{number % 3}")
        return all(lock.acquire().release() for _ in range(30))

    assert all(one.result(PATIENCE_S) for one in [in_thread(work, number) for number in range(6)])
    assert "prepared statement" not in (postgres.folder / "log").read_text()


def check_timeout(server, url):
    link = Link(server.port)
    try:
        lock = lock_of(url.replace(f":{server.port}", f":{link.port}"), f"/silent/{link.port}")
        lock.acquire().release()
        link.black_hole()
        assert isinstance(
            in_thread(lambda: lock.acquire(timeout=0.5)).exception(PATIENCE_S), ConnectionLostError
        )
    finally:
        link.close()


@pytest.mark.timing
def test_timeout_on_a_silent_network_with_asyncpg(postgres):
    check_timeout(postgres, url_of(postgres))


@pytest.mark.timing
@full
@pytest.mark.parametrize("module", ["MySQLdb", "pymysql", "aiomysql"])
def test_timeout_on_a_silent_network_with_mysql(mariadb, module):
    pytest.importorskip(module)
    check_timeout(
        mariadb, f"mysql2+{module}://root@127.0.0.1:{mariadb.port}/shop?ssl-mode=DISABLED&reconnect=true"
    )


@asynccontextmanager
async def shop(postgres, kind=AsyncSession, **options):
    """Gives a lock, and a session or connection, of one engine."""
    ask(postgres, "DROP TABLE IF EXISTS sales; CREATE TABLE sales (n int)")
    engine = create_async_engine(url_of(postgres), **options)
    lock = AsyncSqlLock("/sales", client=engine, timeout=PATIENCE_S)
    try:
        async with kind(engine) as session:
            yield lock, session
        assert await (await lock.acquire()).release()
        assert () == await lock.queue()
    finally:
        await engine.dispose()


SELL = text("INSERT INTO sales VALUES (1)")


@pytest.mark.parametrize(
    "kind", [AsyncSession, lambda engine: engine.connect()], ids=["session", "connection"]
)
def test_asyncio_commits_only_with_the_lock(postgres, kind):
    async def fail(grant):
        raise ZeroDivisionError

    async def be_overtaken(grant):
        grant.token -= 1  # that of an earlier holder, which only the database notices

    async def lose(grant):
        grant._hold.lose(LossReason.DELETED)
        await asyncio.sleep(PATIENCE_S)

    async def main():
        async def sell(then):
            async with hold_until_commit_async(lock, session) as grant:
                await session.execute(SELL)
                await then(grant)

        async with shop(postgres, kind) as (lock, session):
            for then, error in (
                (fail, ZeroDivisionError),
                (be_overtaken, GrantLostError),
                (lose, GrantLostError),
            ):
                with pytest.raises(error):
                    await sell(then)
            await sell(lambda _: asyncio.sleep(0))
            await session.execute(SELL)
            with pytest.raises(ConfigError, match="open already"):
                await sell(fail)

    asyncio.run(main())
    assert 1 == ask(postgres, "SELECT count(*) FROM sales")


def test_asyncio_refuses_autocommit(postgres):
    async def main():
        async with shop(postgres, isolation_level="AUTOCOMMIT") as (lock, session):
            with pytest.raises(ConfigError, match="AUTOCOMMIT"):
                await hold_until_commit_async(lock, session).__aenter__()

    asyncio.run(main())


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["lost", "cancelled"])
def test_nothing_interrupts_a_commit(postgres, is_cancelled):
    async def sell(lock, session):
        async def commit():
            task.cancel() if is_cancelled else grant._hold.lose(LossReason.DELETED)
            await asyncio.sleep(0.2)
            assert not grant.is_released
            await AsyncSession.commit(session)

        session.commit, task = commit, asyncio.current_task()
        async with hold_until_commit_async(lock, session) as grant:
            await session.execute(SELL)

    async def main():
        async with shop(postgres) as both:
            return await asyncio.gather(sell(*both), return_exceptions=True)

    assert isinstance(asyncio.run(main())[0], asyncio.CancelledError if is_cancelled else type(None))
    assert 1 == ask(postgres, "SELECT count(*) FROM sales")


DJANGO = """
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from zkcoord import SqlLock, hold_until_commit

lock = SqlLock("/tea", client=connection, timeout=20)
lock.queue()  # connects to the real database

class Sales(TestCase):
    def test_twice(self):
        for _ in range(2):
            with hold_until_commit(lock, connection), SqlLock("/tea", client=connection, timeout=20):
                connection.cursor().execute("CREATE TABLE IF NOT EXISTS sales (n int)")
                assert SqlLock("/tea", client=connection, owner="other").try_acquire() is None

class Fence(TransactionTestCase):
    def test_fence(self):
        with lock as grant, transaction.atomic():
            grant.fence(connection)
"""


@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=full)])
@pytest.mark.parametrize("engine", ["postgresql", "sqlite3"])
def test_djangos_connection_under_its_test_runner(postgres, tmp_path, engine, workers):
    where = {"HOST": "127.0.0.1", "PORT": postgres.port, "USER": "postgres", "NAME": "postgres"}
    databases = {"default": {"ENGINE": f"django.db.backends.{engine}", **where}}
    (tmp_path / "settings.py").write_text(f"SECRET_KEY = 'x'\nDATABASES = {databases!r}")
    (tmp_path / "test_shop.py").write_text(DJANGO)
    command = [
        sys.executable,
        "-m",
        "django",
        "test",
        "--noinput",
        "--settings=settings",
        "--parallel",
        workers,
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert 0 == done.returncode, done.stderr
    assert "Ran 2 tests" in done.stderr


def test_an_old_mysqlclient_is_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "MySQLdb", SimpleNamespace(version_info=(2, 1, 1, "final", 0)))
    connection = type("Connection", (), {"__module__": "MySQLdb.connections", "close": lambda self: None})

    with pytest.raises(ConfigError, match="pip install --upgrade mysqlclient"):
        SqlLock("/a", client=connection).acquire(timeout=PATIENCE_S)
