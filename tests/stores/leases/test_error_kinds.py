"""A refusal ends the wait and says what to do; an outage is waited for."""

import gettext
import io
import re
import sqlite3
from contextlib import closing
from pathlib import Path

import asyncpg
import psycopg
import pymysql
import pytest
from redis._parsers import BaseParser

import zkcoord._stores.redis
from tests.support.checks.guest import ask, check_rights_at_once, url_of
from tests.support.servers.databases import MariaDb, Postgres, Redis
from tests.support.servers.stores import IS_FULL
from tests.support.virtual_time.faulty_store import MemoryLock
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, ConnectionLostError, RedisLock, RedisSemaphore, SqlLock
from zkcoord._stores.leases.error_kinds import ErrorKind
from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord._stores.redis import errors as of_redis
from zkcoord._stores.sql import errors as of_sql
from zkcoord.recipes import RunOnce

WAITED_FOR = (ErrorKind.OUTAGE, ErrorKind.STARTING)


def at_login(text):
    """As libpq reports it, without a code."""
    return psycopg.OperationalError(
        f'connection failed: connection to server at "db", port 5432 failed: {text}'
    )


@pytest.mark.parametrize(
    ("error", "verdict"),
    [
        (psycopg.errors.CannotConnectNow("permission denied"), ErrorKind.STARTING),
        (psycopg.errors.TooManyConnections('role "does not exist"'), ErrorKind.OUTAGE),
        (psycopg.errors.ReadOnlySqlTransaction("…"), ErrorKind.OUTAGE),
        (psycopg.errors.InsufficientPrivilege("…"), ErrorKind.NO_PERMISSION),
        (psycopg.errors.LockNotAvailable("…"), ErrorKind.BLOCKED),
        (psycopg.errors.RaiseException("try again after the timeout"), ErrorKind.UNKNOWN),
        (psycopg.errors.ProtocolViolation("query_wait_timeout"), ErrorKind.OUTAGE),
        (psycopg.errors.ProtocolViolation("SASL authentication failed"), ErrorKind.REFUSED),
        (psycopg.errors.ProtocolViolation("something new"), ErrorKind.UNKNOWN),
        (psycopg.OperationalError("server closed the connection unexpectedly"), ErrorKind.OUTAGE),
        (asyncpg.InvalidPasswordError("…"), ErrorKind.REFUSED),
        (asyncpg.ConnectionDoesNotExistError("…"), ErrorKind.OUTAGE),
        (at_login("Connection refused\n\tIs the server running on that host?"), ErrorKind.OUTAGE),
        (at_login("FATAL:  no more connections allowed (max_client_conn)"), ErrorKind.OUTAGE),
        (at_login("ERROR:  The project has exceeded its quota"), ErrorKind.UNKNOWN),
        (at_login("FATAL:  Datenbank »shop« existiert nicht"), ErrorKind.UNKNOWN),
        (at_login("KATASTROFALNY:  system bazy danych uruchamia się"), ErrorKind.OUTAGE),
        (at_login("ÖLÜMCÜL (FATAL):  veritabanı kapatılıyor"), ErrorKind.OUTAGE),
        (at_login("致命错误:  客户端连接过多"), ErrorKind.OUTAGE),
        (pymysql.OperationalError(1045, "…"), ErrorKind.REFUSED),
        (pymysql.OperationalError(1040, "permission denied"), ErrorKind.OUTAGE),
        (pymysql.OperationalError(1036, "Table 'zkcoord_locks' is read only"), ErrorKind.OUTAGE),
        (pymysql.OperationalError(1005, "Can't create table `shop`.`t` (errno: 165 …)"), ErrorKind.OUTAGE),
        (pymysql.OperationalError(1874, "InnoDB is in read only mode"), ErrorKind.OUTAGE),
        (pymysql.OperationalError(1142, "…"), ErrorKind.NO_PERMISSION),
        (pymysql.OperationalError(1205, "…"), ErrorKind.BLOCKED),
        (pymysql.OperationalError(1129, "Host is blocked because of many errors"), ErrorKind.OUTAGE),
        (psycopg.errors.DiskFull("…"), ErrorKind.OUTAGE),
        (psycopg.errors.OutOfMemory("…"), ErrorKind.OUTAGE),
        (psycopg.errors.IoError("…"), ErrorKind.OUTAGE),
        (at_login("FATAL:  could not write init file: No space left on device"), ErrorKind.OUTAGE),
        *((pymysql.OperationalError(code, "…"), ErrorKind.OUTAGE) for code in (3, 1021, 1037, 1114, 3675)),
        (
            pymysql.OperationalError(1005, "Can't create table `shop`.`zkcoord_locks` (errno: 28)"),
            ErrorKind.OUTAGE,
        ),
        (pymysql.OperationalError(1030, "Got error 28 from storage engine"), ErrorKind.OUTAGE),
        (
            pymysql.OperationalError(1005, "Can't create table `shop`.`zkcoord_locks` (errno: 121)"),
            ErrorKind.UNKNOWN,
        ),
        (pymysql.OperationalError(2003, "Can't connect to MySQL server on 'db1045'"), ErrorKind.OUTAGE),
        (pymysql.OperationalError(2003, "Can't connect (certificate verify failed)"), ErrorKind.REFUSED),
        (pymysql.InterfaceError(0, ""), ErrorKind.OUTAGE),
        (ConnectionRefusedError(111, "Connect call failed"), ErrorKind.OUTAGE),
    ],
    ids=lambda value: value.name if isinstance(value, ErrorKind) else type(value).__name__,
)
def test_code_of_a_database_counts_before_its_text(error, verdict):
    assert verdict is of_sql.classify(error)


def test_what_passes_is_known_in_each_language_of_postgres():
    """Up to version 17, as far as they are installed. Later translations may have words that we do not know."""
    catalogues = [
        catalogue
        for name in "de es fr id it ja ka ko pl pt_BR ru sv tr uk zh_CN zh_TW".split()
        for catalogue in Path("/usr/share/locale", name).glob("LC_MESSAGES/postgres-1[0-7].mo")
    ]
    passing = [
        *(f"the database system is {what}" for what in ("starting up", "shutting down", "in recovery mode")),
        *(f"the database system is not {yet}accepting connections" for yet in ("", "yet ")),
        *(f'too many connections for {what} "%s"' for what in ("role", "database")),
        "sorry, too many clients already",
        "out of memory",
        "out of shared memory",
        "remaining connection slots are reserved for non-replication superuser connections",
        "remaining connection slots are reserved for roles with the %s attribute",
        'remaining connection slots are reserved for roles with privileges of the "%s" role',
        "terminating connection due to administrator command",
    ]
    lasting = [
        'database "%s" does not exist',
        'role "%s" does not exist',
        'role "%s" is not permitted to log in',
    ]
    for catalogue in [None, *catalogues]:
        language = gettext.GNUTranslations(catalogue and io.BytesIO(catalogue.read_bytes()))

        def verdict(text, language=language, is_english=catalogue is None):
            return of_sql.classify(at_login(f"FATAL:  {text if is_english else language.gettext(text)}"))

        assert [] == [text for text in passing if verdict(text) not in WAITED_FOR], catalogue
        assert [] == [text for text in lasting if verdict(text) in WAITED_FOR], catalogue
        assert ErrorKind.REFUSED is verdict('password authentication failed for user "%s"'), catalogue


@pytest.mark.parametrize(
    ("reply", "verdict"),
    [
        ("LOADING unknown command", ErrorKind.STARTING),
        ("READONLY …", ErrorKind.OUTAGE),
        ("ERR Error running script: @user_script:1: -READONLY You can't write", ErrorKind.OUTAGE),
        ("BUSY …", ErrorKind.OUTAGE),
        ("NOREPLICAS …", ErrorKind.OUTAGE),
        ("CLUSTERDOWN …", ErrorKind.OUTAGE),
        ("ERR max number of clients reached", ErrorKind.OUTAGE),
        ("WRONGPASS …", ErrorKind.REFUSED),
        ("DENIED …", ErrorKind.REFUSED),
        ("NOPERM …", ErrorKind.NO_PERMISSION),
        ("WRONGTYPE …", ErrorKind.UNKNOWN),
        ("OOM …", ErrorKind.OUTAGE),
        ("ERR Error running script: @user_script:1: -OOM command not allowed", ErrorKind.OUTAGE),
        ("MISCONF …", ErrorKind.OUTAGE),
        ("ERR scripts are not in your plan", ErrorKind.UNKNOWN),
    ],
)
def test_code_of_redis_counts_before_its_text(reply, verdict):
    assert verdict is of_redis.classify(BaseParser.parse_error(reply))


class OddError(Exception):
    pass


@pytest.fixture
def odd(memory, monkeypatch):
    """Makes the store answer some kinds of steps with an error that nobody knows."""
    verdicts = {OddError: ErrorKind.UNKNOWN}
    monkeypatch.setattr(
        MemoryBackend, "classify", lambda _, error: verdicts.get(type(error), ErrorKind.OUTAGE)
    )
    kinds = set()

    def before(kind):
        if kind in kinds:
            raise OddError("not in your plan")

    memory.before = before
    return kinds


@pytest.mark.parametrize("kind", ["connect", "take"])
def test_unknown_error_that_keeps_coming_ends_the_first_wait(virtual, memory, odd, kind):
    lock = MemoryLock("/a", client=memory.url)
    odd.add(kind)
    if kind == "take":
        assert () == lock.queue()  # a read that works proves little
    began = virtual.now
    with pytest.raises(ConfigError, match="again and again: OddError: not in your plan"):
        lock.acquire()
    assert 3 <= virtual.now - began < 4


def test_unknown_error_ends_the_first_wait_of_a_job(virtual, memory, odd):
    odd.add("read")
    with pytest.raises(ConfigError, match="not in your plan"):
        RunOnce("/a", client=memory.url).run(id, slot="day")


def test_unknown_error_after_a_success_is_an_outage(virtual, memory, odd):
    lock = MemoryLock("/a", client=memory.url)
    lock.acquire().release()
    odd.add("take")
    with pytest.raises(ConnectionLostError):
        lock.acquire(timeout=60)


def test_server_that_is_down_at_first_is_waited_for(virtual, memory):
    memory.go_down(60)
    assert MemoryLock("/a", client=memory.url).acquire().release()


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr("zkcoord._stores.leases.error_kinds._MIN_REPEAT_SPAN_S", 0.0)


def test_trigger_that_rejects_each_lock_is_quoted(tmp_path, impatient):
    url = f"sqlite:///{tmp_path}/locks.db"
    SqlLock("/a", client=lambda: sqlite3.connect(tmp_path / "locks.db")).acquire().release()
    with closing(sqlite3.connect(tmp_path / "locks.db")) as admin:
        admin.execute(
            "CREATE TRIGGER no BEFORE UPDATE ON zkcoord_locks BEGIN SELECT raise(ABORT, 'audit'); END"
        )
    with pytest.raises(ConfigError, match=r"again and again: .*audit"):
        SqlLock("/a", client=url).acquire(timeout=PATIENCE_S)


def test_all_commands_of_the_scripts_are_among_the_rights():
    source = "".join(path.read_text() for path in Path(zkcoord._stores.redis.__file__).parent.glob("*.py"))
    used = set(re.findall(r"redis\.p?call\('(\w+)'", source))
    assert len(used) > 15
    assert set() == used - {command.partition("|")[0] for command in of_redis.COMMANDS}


@pytest.mark.system
@pytest.mark.parametrize(
    "rules", ["", "+@all", "~* +eval +evalsha"], ids=["nothing", "no keys", "no commands"]
)
def test_missing_rights_on_redis_are_named_at_once(started, rules):
    admin = started(Redis).client()
    admin.execute_command(*f"ACL SETUSER app on nopass {rules}".split())
    url = f"redis://app:any@127.0.0.1:{admin.get_connection_kwargs()['port']}/1?zkcoord_prefix=shop"
    with pytest.raises(ConfigError, match=r"(?s)~shop:zkcoord:\*.*&shop:zkcoord:\*") as caught:
        RedisLock("/a", client=url).acquire(timeout=PATIENCE_S)
    for command in str(caught.value).partition("to run: ")[2].splitlines():
        if "~*" not in rules or "~" not in command:
            admin.execute_command(*command.split())
    lock = RedisLock("/a", client=url, timeout=PATIENCE_S)
    with lock:
        waiting = in_thread(lambda: lock.acquire().release())
        wait_until(lambda: lock._renewer().waiters.are_notified)
    assert waiting.result(PATIENCE_S)
    assert RedisSemaphore("/b", permits=2, client=url).acquire(timeout=PATIENCE_S).release()
    assert RunOnce("/c", client=url).run(id, slot="day").ran
    admin.close()


@pytest.fixture(scope="module")
def postgres(started):
    return started(Postgres)


@pytest.mark.system
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("options", ["", "&schema=Closed"])
def test_missing_rights_on_postgres_are_named_at_once(postgres, driver, options):
    user = f"{driver}{len(options)}"
    ask(postgres, f"CREATE ROLE {user} LOGIN", 'CREATE SCHEMA IF NOT EXISTS "Closed"')
    check_rights_at_once(postgres, f"{url_of(postgres, driver, user)}?zkcoord_prefix={user}{options}")


@pytest.mark.system
@pytest.mark.skipif(not IS_FULL, reason="part of the long run `stores`")
def test_missing_rights_on_mariadb_are_named_at_once(started):
    server = started(MariaDb)
    ask(server, "CREATE USER few@'%'")
    check_rights_at_once(server, url_of(server, "pymysql", "few"))


@pytest.mark.system
def test_new_tables_are_closed_to_the_public_key_of_supabase(postgres):
    roles = [f"CREATE ROLE {name}" for name in ("anon", "authenticated", "authenticator")]
    ask(
        postgres,
        *roles,
        "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO anon, authenticated",
    )
    assert RunOnce("/a", client=url_of(postgres, "psycopg", "postgres")).run(id, slot="day").ran
    grants = "SELECT DISTINCT table_name, grantee FROM information_schema.table_privileges"
    found = ask(postgres, f"{grants} WHERE starts_with(table_name, 'zkcoord') ORDER BY 1")
    assert [("zkcoord_locks", "postgres"), ("zkcoord_records", "postgres")] == found
