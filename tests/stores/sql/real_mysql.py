"""
MySQL itself: ``python -m tests.tools.full mysql``.

Unlike MariaDB, it does not notice a closed socket while a statement waits for a table.
"""

import asyncio
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.support.checks import (
    batches,
    guest,
    mysql_tls,
    new_paths,
    old_rows,
    roster_messages,
    safe_commits,
    session_defaults,
    used_paths,
)
from tests.support.checks.guest import ask, locked_table, new_user, url_of
from tests.support.checks.kept_by_sessions import session as session
from tests.support.checks.section import Section
from tests.support.checks.token_floor import check_released_rows
from tests.support.plugins.fixtures import ROOT
from tests.support.servers.databases import MySql, find_program
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncSqlLock, ConfigError, SqlLock

pytestmark = [pytest.mark.timing, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def mysql():
    with MySql() as server:
        yield server


@pytest.fixture(params=["pymysql", "mysqldb", "aiomysql"])
def driver(request):
    pytest.importorskip({"mysqldb": "MySQLdb"}.get(request.param, request.param))
    return request.param


def test_eight_connections_beside_a_dump(mysql, driver):
    user = new_user(mysql)
    url = url_of(mysql, driver, user)
    guest.check_eight_connections(mysql, url, user, locked_table(mysql), "--single-transaction", seconds=10)


def test_waiters_take_turns_with_rising_tokens(mysql, driver):
    url, section, tokens = url_of(mysql, driver, new_user(mysql)), Section(), []

    def take_turns():
        for _ in range(20):
            with SqlLock("/turns", client=url, timeout=PATIENCE_S) as grant:
                section.visit()
                tokens.append(grant.token)

    for thread in [in_thread(take_turns) for _ in range(4)]:
        thread.result(4 * PATIENCE_S)
    section.check()
    assert (80, sorted(set(tokens))) == (len(tokens), tokens)


def test_new_paths(mysql, driver):
    assert 2 == new_paths.count_round_trips(mysql, driver, new_user(mysql))
    new_paths.check_token_of_a_new_row(mysql, driver)
    new_paths.check_path_is_not_taken_twice(mysql, driver)


class TestUsedPaths(used_paths.Checks):
    pass


class TestRosterMessages(roster_messages.Checks):
    pass


class TestOldRows(old_rows.Checks):
    @pytest.fixture
    def engine(self, mysql):
        engine = create_engine(f"mysql+pymysql://root@127.0.0.1:{mysql.port}/shop")
        yield engine
        engine.dispose()

    @pytest.fixture
    def lock(self, tmp_path):
        return lambda name="a": SqlLock(f"/{name}", client=f"sqlite:///{tmp_path}/locks.db", lease=PATIENCE_S)


def test_an_async_driver_may_autocommit_and_be_cancelled_under_a_lock(mysql, tmp_path):
    async def main():
        engine = create_async_engine(f"mysql+aiomysql://root@127.0.0.1:{mysql.port}/shop")
        lock = AsyncSqlLock("/a", client=f"sqlite:///{tmp_path}/locks.db", lease=PATIENCE_S)
        async with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection, lock:
            await connection.execute(text("CREATE TABLE visit (id INTEGER)"))
            await connection.execute(text("INSERT INTO visit VALUES (1)"))
        async with AsyncSession(engine) as session:
            assert 1 == await session.scalar(text("SELECT id FROM visit"))
            with pytest.raises(TimeoutError):
                async with lock, asyncio.timeout(0):
                    await session.execute(text("SELECT id FROM visit"))
        await engine.dispose()

    pytest.importorskip("aiomysql")
    asyncio.run(main())


class TestSafeCommits(safe_commits.Checks):
    @pytest.fixture
    def server(self, mysql):
        return mysql


def test_batches(mysql, driver):
    if driver == "aiomysql":
        pytest.skip("it sends one statement at a time")
    site = partial(batches.Site, driver, mysql)
    for kind in batches.KINDS:
        batches.check_locks_share_round_trips(site(), kind)
    batches.check_records_share_round_trips(site())
    batches.check_blocked_row(site())
    batches.check_breaking_connections(site())


@pytest.mark.parametrize("settings", session_defaults.HARMLESS[MySql])
def test_session_default_does_no_harm(mysql, driver, settings):
    session_defaults.check_default(mysql, settings, driver)
    if settings in session_defaults.OF_COMMITS:
        session_defaults.check_commits_with_each_client(mysql, settings, driver)


def test_released_rows(mysql):
    check_released_rows(mysql.connect)


@pytest.mark.parametrize("has", ["nothing", "another table"])
def test_missing_rights_are_named_at_once(mysql, has):
    name = has.replace(" ", "_")
    ask(mysql, f"CREATE DATABASE {name}", f"CREATE USER {name}@'%'", f"CREATE TABLE {name}.orders (id INT)")
    if has != "nothing":
        ask(mysql, f"GRANT SELECT ON {name}.orders TO {name}@'%'")
    guest.check_rights_at_once(mysql, f"mysql+pymysql://{name}@127.0.0.1:{mysql.port}/{name}")


def test_certificate_of_mysqls_own_authority(mysql):
    url = f"{url_of(mysql, 'pymysql', 'root')}?ssl_ca={mysql.folder}/data/ca.pem&ssl-mode="
    assert SqlLock("/tls", client=f"{url}VERIFY_CA").acquire(timeout=PATIENCE_S).release()
    with pytest.raises(ConfigError):  # the certificate names no host
        SqlLock("/tls", client=f"{url}VERIFY_IDENTITY").acquire(timeout=PATIENCE_S)


#: MySQL 8.4 has no switch for TLS. It offers none without a version of it.
NO_TLS = "--tls-version="


@pytest.fixture(scope="module")
def plain():
    with mysql_tls.serving(MySql, NO_TLS)() as server:
        yield server


@pytest.mark.parametrize("demand", mysql_tls.DEMANDS)
def test_server_without_tls_gets_no_login(mysql, plain, driver, demand):
    mysql_tls.check_refused_before_the_login(plain, driver, demand, mysql.folder / "data/ca.pem")


def test_demand_for_tls_is_met_or_refused(mysql, driver):
    mysql_tls.check_is_encrypted(mysql, driver)
    mysql_tls.check_server_that_loses_its_tls(mysql, driver, [NO_TLS])


def zkcoord(mysql, *words):
    hosts = ["--hosts", url_of(mysql, "pymysql", "root")]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZKCOORD_")}
    command = [sys.executable, "-m", "zkcoord", *hosts, *words]
    return subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )


@pytest.mark.parametrize("is_of_manual", [True, False], ids=["the manual's", "plain"])
def test_backup_that_outlasts_its_lease(mysql, is_of_manual):
    rows = "SELECT repeat('x', 1000) FROM information_schema.columns"
    ask(mysql, "DROP TABLE IF EXISTS orders", "CREATE TABLE orders (note TEXT)", f"INSERT INTO orders {rows}")
    page = (ROOT / "docs/howto/operate-sql.md").read_text()
    (options,) = re.findall(r"-- mysqldump (--\S+)", page)
    program = find_program(str(Path(mysql.program).with_name("mysqldump"))) or find_program("mysqldump")
    dump = f"{program} --no-defaults {options * is_of_manual} -h127.0.0.1 -P{mysql.port} -uroot shop"
    job = "--session-timeout", "6", "--attempts", "1", "--slot", "day", f"/backup/{is_of_manual}"
    with zkcoord(mysql, "run", *job, "--", "sh", "-c", f"{dump} | (sleep 10; tail -n 1)") as run:
        output, errors = run.communicate(timeout=4 * PATIENCE_S)
    assert (is_of_manual, is_of_manual) == (0 == run.returncode, "Dump completed" in output), errors
    assert is_of_manual != bool(re.search("could not be renewed: .*--single-transaction", errors)), errors


def test_leader_outlives_a_restart(mysql):
    url = url_of(mysql, "pymysql", "root")
    with SqlLock("/restart", client=url, lease=120) as grant:
        mysql.signal(15)
        mysql.process.wait()
        grant._lease.lease_began_at -= 45  # the renewal is due
        sent = grant._lease.lease_began_at
        mysql.start()
        wait_until(lambda: grant._lease.lease_began_at > sent)
        grant.check()
