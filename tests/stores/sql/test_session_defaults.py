"""Locks and jobs do not depend on a server's session defaults. ``real_mysql.py`` repeats this on MySQL itself."""

from contextlib import closing
from functools import cache, partial

import pymysql
import pytest

from tests.support.checks import session_defaults
from tests.support.checks.guest import ask
from tests.support.checks.session_defaults import HARMLESS, OF_COMMITS, check_all_works, database_with
from tests.support.servers.databases import MariaDb, PgBouncer, Postgres
from tests.support.waiting import ANSWER_S, PATIENCE_S
from zkcoord import ConfigError, ConnectionLostError, SqlLock, close_connections
from zkcoord._stores.sql.backend import SqlBackend
from zkcoord.errors import explain

pytestmark = pytest.mark.system

DRIVERS = {Postgres: "psycopg", MariaDb: "pymysql"}


@pytest.fixture(scope="module")
def server_of(started):
    return cache(started)


@pytest.mark.parametrize(("kind", "settings"), [(kind, one) for kind in DRIVERS for one in HARMLESS[kind]])
def test_default_does_no_harm(server_of, kind, settings):
    session_defaults.check_default(server_of(kind), settings, DRIVERS[kind])


@pytest.mark.parametrize("settings", OF_COMMITS)
def test_each_kind_of_client_commits(server_of, settings):
    session_defaults.check_commits_with_each_client(server_of(MariaDb), settings, "pymysql")


def test_defaults_do_no_harm_behind_a_pooler(server_of):
    postgres = server_of(Postgres)
    for setting in "extra_float_digits = -15", "default_transaction_isolation = serializable":
        ask(postgres, f"ALTER ROLE postgres SET {setting}")
    try:
        check_all_works(server_of(PgBouncer, postgres).connect)
    finally:
        close_connections()
        ask(postgres, "ALTER ROLE postgres RESET ALL", "DROP TABLE IF EXISTS zkcoord_locks, zkcoord_records")


@pytest.mark.timing
@pytest.mark.parametrize(
    ("kind", "settings", "error", "cause"),
    [
        (Postgres, "default_transaction_read_only = on", ConnectionLostError, "read-only transaction"),
        (Postgres, "search_path = missing", ConfigError, "search_path"),
        (MariaDb, "tx_read_only = 1", ConnectionLostError, "READ ONLY"),
    ],
)
def test_default_that_forbids_writes_is_named(server_of, kind, settings, error, cause):
    with database_with(server_of(kind), settings, DRIVERS[kind]) as url, pytest.raises(error) as caught:
        SqlLock("/a", client=url).acquire(timeout=ANSWER_S)
    assert cause in explain(caught.value)


def test_autocommit_is_set_although_the_driver_takes_it_for_on(server_of, monkeypatch):
    """As on MySQL itself with ``autocommit = 0``."""
    connect = partial(server_of(MariaDb).connect, init_command="SET autocommit = 0")
    monkeypatch.setattr(pymysql.Connection, "get_autocommit", lambda _: True)
    with closing(SqlBackend(connect).connect()) as session:
        assert [[1]] == session.rows("SELECT @@autocommit")


def test_server_that_lacks_a_setting_still_grants_locks(server_of):
    class Cursor(pymysql.cursors.Cursor):
        def execute(self, text, values=None):
            return super().execute(text.replace("sql_big_selects", "unknown"), values)

    server = server_of(MariaDb)
    with SqlLock("/a", client=partial(server.connect, cursorclass=Cursor), timeout=PATIENCE_S) as grant:
        assert [(grant.token,)] == ask(server, "SELECT token FROM zkcoord_locks WHERE name = '/a'")
