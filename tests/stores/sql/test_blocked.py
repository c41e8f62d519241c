"""A process keeps to eight connections, as the server counts them, while its statements have to wait."""

import signal
import subprocess
import sys
import time
import uuid
from contextlib import closing, contextmanager
from functools import partial
from subprocess import PIPE

import pytest

from tests.support.checks.guest import (
    ask,
    check_eight_connections,
    locked_table,
    new_user,
    sessions_of,
    url_of,
)
from tests.support.servers.databases import MariaDb, PgBouncer, Postgres
from tests.support.servers.lease_places import make_due
from tests.support.servers.stores import IS_FULL
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConnectionLostError, GrantLostError, SqlLock
from zkcoord.errors import explain

pytestmark = [pytest.mark.timing, pytest.mark.slow]

full = pytest.mark.skipif(not IS_FULL, reason="part of the long run `stores`")
DRIVERS = ["psycopg", *[pytest.param(name, marks=full) for name in ("psycopg2", "asyncpg", "psycopg_async")]]


@pytest.fixture(scope="module")
def postgres(started):
    server = started(Postgres)
    SqlLock("/first", client=server.connect).acquire().release()  # so that the table is the administrator's
    return server


@pytest.fixture(scope="module")
def mariadb(started):
    return started(MariaDb)


@contextmanager
def missing_standby(server):
    def demand(name):
        ask(server, f"ALTER SYSTEM SET synchronous_standby_names = '{name}'", "SELECT pg_reload_conf()")
        wait_until(lambda: [(name,)] == ask(server, "SHOW synchronous_standby_names"))

    demand("standby")
    try:
        yield
    finally:
        demand("")


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize(("obstacle", "cause"), [(locked_table, "LOCK TABLE"), (missing_standby, "standby")])
def test_postgres(postgres, driver, obstacle, cause):
    pytest.importorskip(driver.removesuffix("_async"))
    user = new_user(postgres)
    check_eight_connections(postgres, url_of(postgres, driver, user), user, obstacle(postgres), cause)


@full
@pytest.mark.parametrize("driver", ["pymysql", "mysqldb", "aiomysql"])
def test_mariadb(mariadb, driver):
    pytest.importorskip({"mysqldb": "MySQLdb"}.get(driver, driver))
    user = new_user(mariadb)
    url = url_of(mariadb, driver, user)
    check_eight_connections(mariadb, url, user, locked_table(mariadb), "--single-transaction")


@pytest.mark.parametrize("way", ["role", pytest.param("pooler", marks=full)])
def test_abandoned_statements_are_ended(postgres, started, way):
    """A pooler hides which session a statement has, and a role that is set after the login may not see it."""
    if way == "pooler":
        client = started(PgBouncer, postgres).connect
    else:
        client = partial(postgres.connect, user=new_user(postgres), options="-c role=pg_write_all_data")
        ask(
            postgres, "GRANT pg_write_all_data TO postgres", "GRANT ALL ON zkcoord_locks TO pg_write_all_data"
        )
    lock = SqlLock(f"/{way}", client=client, lease=0.5)
    lock.acquire(timeout=PATIENCE_S).release()
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    with missing_standby(postgres):
        with pytest.raises(ConnectionLostError):
            lock.acquire(timeout=3)
        assert "standby" in lock._renewer().pool.diagnosis.blocked_reason
        wait_until(lambda: not lock._renewer().pool.is_running and [(0,)] == ask(postgres, waiting))


def test_renewal_that_the_standby_has_not_confirmed_does_not_count(postgres):
    """PostgreSQL reports success for a commit whose wait is cancelled."""
    grant = SqlLock("/unconfirmed", client=postgres.connect, lease=4).acquire(timeout=PATIENCE_S)
    with missing_standby(postgres):
        assert grant.lost.wait(PATIENCE_S)
    with pytest.raises(GrantLostError) as caught:
        grant.check()
    assert "standby" in explain(caught.value)
    grant.release()


def test_blocked_rows_delay_no_other_renewal(postgres):
    """Each has a lease of another length, so none is renewed together with another."""
    user, path = new_user(postgres), f"/{uuid.uuid4().hex}"
    url = url_of(postgres, "psycopg", user)
    *blocked, free = grants = [SqlLock(f"{path}/{n}", client=url, lease=600 + n).acquire() for n in range(9)]
    with closing(postgres.connect()) as mine:
        mine.execute(
            "SELECT 1 FROM zkcoord_locks WHERE name = ANY(%s) FOR UPDATE", [[one.path for one in blocked]]
        )
        began = make_due(grants)
        wait_until(lambda: free._lease.lease_began_at > began)
        assert free._lease.lease_began_at < began + 1.0  # for so long, a statement waits for a row
        assert sessions_of(postgres, user) <= 8
    wait_until(lambda: all(grant._lease.lease_began_at > began for grant in blocked))
    assert all(grant.release() for grant in grants)


@full
def test_restart_of_five_seconds_ends_no_elect(started):
    """The server stops just before a renewal, which is the worst moment."""
    server = started(Postgres)
    hosts = url_of(server, "psycopg", "postgres")
    command = [sys.executable, "-m", "zkcoord", "--hosts", hosts, "elect", "/leader", "--"]
    with subprocess.Popen(
        [*command, "sh", "-c", "echo leads; read end"], stdin=PIPE, stdout=PIPE, text=True
    ) as leader:
        assert "leads\n" == leader.stdout.readline()
        lease = partial(ask, server, "SELECT token, until FROM zkcoord_locks WHERE name = '/leader'")
        before = lease()
        wait_until(lambda: lease() != before)
        time.sleep(1.9)
        back = time.monotonic() + 4.0  # and up to a second for the start
        server.signal(signal.SIGINT)
        server.process.wait()
        time.sleep(back - time.monotonic())
        server.start()
        time.sleep(5.0)  # until the lease of before would have ended the command
        assert before[0][0] == lease()[0][0]
        assert ("", 0) == (leader.communicate("now\n", PATIENCE_S)[0], leader.returncode)
