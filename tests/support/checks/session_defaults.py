"""The session defaults that an administrator can set, and the check that locks and jobs work under each."""

from contextlib import closing, contextmanager
from functools import partial

import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.checks.guest import ask, new_user, url_of
from tests.support.servers.databases import MariaDb, MySql, Postgres
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import SqlLock, SqlSemaphore, close_connections
from zkcoord._stores.sql.backend import SqlBackend, _run, _waiter_values
from zkcoord._stores.sql.records import SqlRecords
from zkcoord._stores.sql.session import next_row
from zkcoord.recipes import RunOnce

_LABEL = "it's \\ 100% ü"

OF_COMMITS = [
    "autocommit = 0",
    "init_connect = 'SET autocommit = 0'",
    "completion_type = CHAIN",
    "completion_type = 'RELEASE'",
]
_OF_BOTH = [
    *OF_COMMITS,
    "sql_safe_updates = 1",
    "sql_select_limit = 1",
    "max_join_size = 1",
    "sql_auto_is_null = 1; unique_checks = 0; foreign_key_checks = 0",
    "sql_mode = ''",
    "sql_mode = 'ANSI,TRADITIONAL,ONLY_FULL_GROUP_BY,NO_BACKSLASH_ESCAPES,HIGH_NOT_PRECEDENCE'",
    "time_zone = '+13:00'; lc_messages = 'de_DE'; div_precision_increment = 0",
    "character_set_server = latin1",
    "character_set_server = utf16",
    "character_set_server = 'binary'",
    "default_storage_engine = MyISAM",
    "default_storage_engine = MEMORY",
    "wait_timeout = 30",
]
_LEVELS = "READ-UNCOMMITTED", "READ-COMMITTED", "SERIALIZABLE"

HARMLESS = {
    MySql: [
        *_OF_BOTH,
        *(f"transaction_isolation = '{level}'" for level in _LEVELS),
        "sql_require_primary_key = 1; max_execution_time = 30000",
    ],
    MariaDb: [
        *_OF_BOTH,
        *(f"tx_isolation = '{level}'" for level in _LEVELS),
        "default_storage_engine = Aria",
        "sql_mode = 'ORACLE'",
        "sql_mode = 'EMPTY_STRING_IS_NULL'",
        "sql_mode = 'SIMULTANEOUS_ASSIGNMENT'; max_statement_time = 30",
    ],
    Postgres: [
        "default_transaction_isolation = 'repeatable read'",
        "default_transaction_isolation = serializable; default_transaction_deferrable = on",
        "extra_float_digits = -15",
        "standard_conforming_strings = off; backslash_quote = off",
        "client_encoding = SQL_ASCII",
        "client_encoding = SJIS",
        "client_min_messages = debug1",
        "timezone = 'Pacific/Chatham'; datestyle = German; intervalstyle = iso_8601; bytea_output = escape",
        "transform_null_equals = on; array_nulls = off; quote_all_identifiers = on; row_security = off",
        "plan_cache_mode = force_generic_plan; enable_indexscan = off; synchronous_commit = off",
        "statement_timeout = '30s'; lock_timeout = 1; idle_session_timeout = '30s'",
    ],
}


@contextmanager
def database_with(server, settings, driver):
    """Give the URL of a new, empty database whose sessions begin with these settings."""
    name, settings = new_user(server), settings.split("; ")
    url = url_of(server, driver, name)
    with closing(server.connect(autocommit=True)) as admin:
        run = admin.cursor().execute
        if isinstance(server, Postgres):
            run(f"CREATE SCHEMA {name}")
            for setting in settings:
                run(f"ALTER ROLE {name} SET {setting}")
            settings = []
        else:
            for number, setting in enumerate(settings):
                run(f"SET @was{number} = @@global.{setting.split()[0]}, GLOBAL {setting}")
            run("SET character_set_server = DEFAULT")
            run(f"CREATE DATABASE {name}")
            run(f"GRANT ALL ON {name}.* TO {name}@'%'")
            url = url.replace("/shop", f"/{name}")
            if driver == "pymysql":
                url += "?ssl-mode=DISABLED"  # each connection would set up TLS
        try:
            yield url
        finally:
            close_connections()
            for number, setting in enumerate(settings):
                run(f"SET GLOBAL {setting.split()[0]} = @was{number}")


def check_all_works(client):
    options = {"client": client, "timeout": PATIENCE_S, "lease": 600, "label": _LABEL}
    check_turns(SqlLock("/plain", **options))
    check_turns(SqlSemaphore("/permit", permits=1, **options))
    check_steps(client)
    check_fence(client)
    assert RunOnce("/job", client=client).run(id, slot="1000d").ran
    close_connections(PATIENCE_S)
    assert not RunOnce("/job", client=client).run(id, slot="1000d").ran


def check_turns(lock):
    """A grant outlives its connection, and the waiters get their turns."""

    def turn():
        with lock as grant:
            return grant.token

    with lock as first:
        close_connections(PATIENCE_S)
        assert None is in_thread(lock.try_acquire).result(PATIENCE_S)
        assert [_LABEL] == [one.label for one in lock.queue()]
        waiters = [in_thread(turn) for _ in range(2)]
        wait_until(lambda: 2 == sum(bool(one._waiter_entry.sequence) for one in list(lock._waiting)))
    assert 3 == len({first.token, *(one.result(PATIENCE_S) for one in waiters)})
    wait_until(lambda: not lock.queue())


def check_steps(client):
    """What a short use of a lock does not reach: renewals, the time left, and reads of several rows."""
    backend, records, names = SqlBackend(client), SqlRecords(), {"a" * 32: "/a", "b" * 32: "/b"}
    data = b"it's \\ \xff"
    with closing(backend.connect()) as connection:
        for owner, name in names.items():
            assert isinstance(backend.acquire(connection, name, owner, 600.0, "{}", False), int)
            assert backend.renew(connection, name, owner, 700.0)
            assert records.put(connection, "/a", name, 0, 1, data)
        assert set(names) == backend.renew_many(connection, names, 800.0)
        assert 700 < records.read_queues(connection, ["/a"])["/a"][0][0].remaining_s <= 800
        first, second = (backend.acquire(connection, "/b", one * 32, 600.0, "{}", True) for one in "cd")
        assert first.sequence < second.sequence
        if connection.can_batch and not connection.is_postgres:  # `take` would hide a refusal
            values = {**_waiter_values("/a", "e" * 32), "lease_s": 600.0, "data": "{}"}
            assert "a" * 32 == next_row(_run(connection, "survey_and_take", values))[0]
        assert {"/a", "/b"} <= records.list_held(connection, "/")
        assert [data, data] == [one.data for one in records.read(connection, "/a", ["/a", "/b"])]


def check_fence(client):
    """The table has the row locks that a fence needs."""
    backend = SqlBackend(client)
    with closing(backend.connect()) as fenced, closing(backend.connect()) as other:
        share = "FOR KEY SHARE" if fenced.is_postgres else "LOCK IN SHARE MODE"
        row = "SELECT token FROM zkcoord_locks WHERE name = '/plain'"
        fenced.rows("START TRANSACTION")
        assert fenced.rows(f"{row} {share}")
        assert not other.rows(f"{row} FOR UPDATE SKIP LOCKED")


def check_default(server, settings, driver):
    with database_with(server, settings, driver) as url:
        check_all_works(url)


def check_commits_with_each_client(server, settings, driver):
    """On MySQL, each kind of client has its own way to autocommit."""
    with database_with(server, settings, driver) as url:
        url = sqlalchemy.make_url(url).set(query={})
        make = create_async_engine if driver == "aiomysql" else sqlalchemy.create_engine
        function = partial(server.connect, user=url.username, database=url.database, autocommit=True)
        for number, client in enumerate([url, make(url), make(url, isolation_level="AUTOCOMMIT"), function]):
            with SqlLock(f"/{number}", client=client, timeout=PATIENCE_S, lease=600) as grant:
                row = f"SELECT token FROM {url.database}.zkcoord_locks WHERE name = '/{number}'"
                assert [(grant.token,)] == ask(server, row)
