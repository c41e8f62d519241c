"""What `RedisLock` and `SqlLock` refuse: by its name, and before anything is locked."""

import contextlib
import datetime
import logging
import os
import re
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import psycopg
import pytest
import redis
import sqlalchemy
from psycopg.errors import InsufficientPrivilege, SerializationFailure
from redis.sentinel import Sentinel

from tests.support.plugins.fixtures import ROOT
from tests.support.servers.stores import Apart
from tests.support.waiting import ANSWER_S, PATIENCE_S, wait_until
from zkcoord import (
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    RedisLock,
    SqlLock,
)
from zkcoord._runtime.callbacks import wait_logged
from zkcoord._runtime.clock import now
from zkcoord._runtime.mail import Procedure
from zkcoord._stores import sql
from zkcoord._stores.leases.acquire import LeaseAcquire
from zkcoord._stores.leases.backend import BusyReply, WorkerGroup
from zkcoord._stores.leases.lease import Renewer
from zkcoord._stores.leases.polling import QueuePosition
from zkcoord._stores.leases.pool import MAX_CALLER_THREADS
from zkcoord._stores.leases.renewal_policy import DEFAULT_POLICY
from zkcoord._stores.redis.backend import RedisBackend
from zkcoord._stores.sql.backend import SqlBackend
from zkcoord.cli.app import run
from zkcoord.errors import explain


@pytest.fixture
def connect(tmp_path: Path) -> Callable[[], sqlite3.Connection]:
    return partial(sqlite3.connect, tmp_path / "locks.db")


@pytest.mark.parametrize(
    "lease",
    [0, None, -1, True, "5", float("nan"), float("inf"), 1e300, datetime.timedelta(days=3)],
    ids=str,
)
def test_lease_is_a_sensible_number_of_seconds(connect: Any, lease: Any) -> None:
    with pytest.raises(ConfigError, match=r"^lease must be"):
        SqlLock("/a", client=connect, lease=lease)


@pytest.mark.timing
def test_processes_that_were_restored_from_one_snapshot_exclude_each_other(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As by AWS Lambda SnapStart. They share all random numbers from the time before it."""
    with monkeypatch.context() as before:
        before.setattr(os, "urandom", bytes)
        one, two = (SqlLock("/a", client=Apart(connect), owner=owner) for owner in "ab")
    with one:
        assert two.try_acquire(timeout=ANSWER_S) is None


def test_connection_of_the_users_is_refused(connect: Any) -> None:
    """What is locked inside an open transaction is seen by others only when that commits."""
    connection = connect()
    for client in (connection, 5, [], {}, redis.Redis(), "nonsense", "foo://bar"):
        with pytest.raises(ConfigError, match=r"^client"):
            SqlLock("/a", client=client)
    connection.close()
    engine = sqlalchemy.create_engine("sqlite://", creator=connect)
    with engine.connect() as begun, pytest.raises(ConfigError, match="your transaction commits"):
        SqlLock("/a", client=begun)
    engine.dispose()
    for client in (connect, "nonsense", "http://x"):
        with pytest.raises(ConfigError, match=r"^client"):
            RedisLock("/a", client=client)


def test_function_that_cannot_connect_is_told_of_at_once() -> None:
    with pytest.raises(ConfigError, match="in-memory"):
        SqlLock("/a", client=partial(sqlite3.connect, ":memory:")).acquire()
    with pytest.raises(ConfigError, match="a connection of"):
        SqlLock("/a", client=lambda: 5).acquire()
    with pytest.raises(NameError):
        SqlLock("/a", client=lambda: misspelled).acquire()  # type: ignore[name-defined]  # noqa: F821
    with pytest.raises(KeyError, match="SHOP_DSN"):
        SqlLock("/a", client=lambda: os.environ["SHOP_DSN"]).acquire(timeout=PATIENCE_S)


@pytest.mark.parametrize(
    "error",
    [
        InsufficientPrivilege("keine Berechtigung für Tabelle zkcoord_locks"),
        RuntimeError('connection to server at "db1" failed: password authentication failed for user "app"'),
        RuntimeError(
            "'cryptography' package is required for sha256_password or caching_sha2_password auth methods"
        ),
        RuntimeError(1046, "No database selected"),
        RuntimeError("SSL error: certificate verify failed"),
        RuntimeError('invalid connection option "schema"'),  # from a URL for Prisma
        RuntimeError('invalid sslmode value: "requird"'),
    ],
    ids=["rights", "password", "module", "no database", "certificate", "option", "value"],
)
def test_what_no_waiting_mends_is_told_of_at_once(error: Exception) -> None:
    def connect() -> None:
        raise error

    with pytest.raises(ConfigError, match="rejects this client") as caught:
        SqlLock("/a", client=connect).acquire(timeout=PATIENCE_S)
    assert str(error) not in str(caught.value)  # which may reach a web page
    assert str(error) in explain(caught.value)


def test_refused_password_is_not_tried_again_in_the_background() -> None:
    """It was, every two seconds for as long as the lease, in order to release the lock."""

    def connect() -> None:
        raise RuntimeError("password authentication failed")

    lock = SqlLock("/a", client=connect, lease=3_600)
    with pytest.raises(ConfigError, match="rejects this client"):
        lock.acquire()
    assert {} == lock._renewer().leases


def test_certificate_that_is_not_trusted_is_told_of_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(_: RedisBackend) -> None:
        raise redis.ConnectionError("Error 1 connecting to a:6379. [SSL: …] certificate verify failed: …")

    monkeypatch.setattr(RedisBackend, "connect", connect)
    with pytest.raises(ConfigError, match="rejects this client"):
        RedisLock("/a", client="rediss://a").acquire(timeout=PATIENCE_S)


def test_function_must_return_a_new_connection_each_time(connect: Any) -> None:
    """Else each attempt would fail as if the server were down."""
    connection = connect()
    with pytest.raises(ConfigError, match=r"^client must return a new connection"):
        SqlLock("/a", client=lambda: connection).acquire()  # of another thread
    connection.close()


def test_server_with_too_few_connections_does_not_fill_the_log(
    connect: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """Then some steps fail and others do not, several times a second."""

    def fail(_: object) -> None:
        raise OSError("too many connections")

    renewer, answers, done = SqlLock("/a", client=connect)._renewer(), list[object](), SimpleQueue[object]()
    for step in [fail, str] * 3:
        renewer.pool.start_operation(step, now() + PATIENCE_S, done.put)
        answers.append(done.get(timeout=PATIENCE_S))
    assert [True, False] * 3 == [isinstance(answer, OSError) for answer in answers]
    wait_logged(PATIENCE_S)
    assert 1 == caplog.text.count("too many connections")


def test_refused_connection_is_closed() -> None:
    made = list[sqlite3.Connection]()

    def connect() -> sqlite3.Connection:
        made.append(sqlite3.connect(":memory:", check_same_thread=False))
        return made[-1]

    with pytest.raises(ConfigError, match="in-memory"):
        SqlLock("/a", client=connect).acquire()
    for connection in made:
        with pytest.raises(sqlite3.ProgrammingError, match="closed"):
            connection.execute("SELECT 1")


def test_url_may_be_an_object_of_sqlalchemys(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'locks.db'}"
    with SqlLock("/a", client=sqlalchemy.make_url(url)) as grant:
        assert [grant.token] == [member.token for member in SqlLock("/a", client=url).queue()]


@pytest.mark.parametrize("name", ["connect", "raw_connection"])
def test_method_of_an_engine_is_refused(connect: Any, name: str) -> None:
    engine = sqlalchemy.create_engine("sqlite:///file", creator=partial(connect, check_same_thread=False))
    with pytest.raises(ConfigError, match="pass the Engine itself"):
        SqlLock("/a", client=getattr(engine, name)).acquire(timeout=PATIENCE_S)
    engine.dispose()


def test_engine_with_a_driver_that_keeps_no_lock_is_told_which_do() -> None:
    connection = type("Connection", (), {"__module__": "pg8000.dbapi", "commit": lambda _: None})
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg2://", module=Mock(__version__="2.9"), creator=connection, _initialize=False
    )
    with pytest.raises(ConfigError, match=r"not of pg8000; choose one of them in the URL"):
        SqlLock("/a", client=engine).acquire(timeout=PATIENCE_S)


def test_coroutine_function_that_connects_is_refused() -> None:
    """It was told that the connection is "of builtins"."""

    async def connect() -> None: ...

    with pytest.raises(ConfigError, match="not a coroutine: the lock connects in its own threads"):
        SqlLock("/a", client=connect).acquire(timeout=PATIENCE_S)


def test_connections_may_be_of_a_subclass_or_traced(connect: Any) -> None:
    """OpenTelemetry and others put a proxy before each connection."""

    class Own(sqlite3.Connection):
        pass

    wrapt = pytest.importorskip("wrapt")
    for client in (partial(connect, factory=Own), lambda: wrapt.ObjectProxy(connect())):
        with SqlLock("/a", client=client, timeout=PATIENCE_S) as grant, contextlib.closing(client()) as data:
            data.execute("BEGIN")
            grant.fence(data)
            data.rollback()


@pytest.mark.parametrize("module", ["mariadb.sync_connection", "mysql.connector.connection"])
@pytest.mark.parametrize("state", [{}, {"autocommit": True, "server_status": 3}], ids=["usual", "begun"])
def test_fence_takes_connections_of_mysqls_own_driver_and_of_mariadbs(
    connect: Any, module: str, state: dict[str, Any]
) -> None:
    statements = []

    class Connection:
        def cursor(self) -> Connection:
            return self

        def execute(self, statement: str, values: dict[str, Any]) -> None:
            statements.append(statement % values)
            self.rows = [("shop", "root@%", 0) if "database()" in statement else (1,)]

        def fetchone(self) -> object:
            return self.rows.pop() if self.rows else None

    connection = type("Connection", (Connection,), {"__module__": module, **state})()
    assert SqlBackend(connect).fence(connection, name="/a", owner="me", token=3)
    assert "name = /a AND token = 3 AND owner = me" in statements[-1]


def test_fence_says_how_to_give_it_a_connection_for_asyncio(connect: Any) -> None:
    connection = psycopg.AsyncConnection.__new__(
        psycopg.AsyncConnection
    )  # SQLAlchemy's have the same methods
    with pytest.raises(ConfigError, match=r"await connection\.run_sync\(grant\.fence\)"):
        SqlBackend(connect).fence(connection, name="/a", owner="me", token=3)


def test_connection_of_djangos_that_has_asked_nothing_has_no_transaction(connect: Any) -> None:
    """It is not one to another database."""
    unused = SimpleNamespace(cursor=None, connection=None)
    with pytest.raises(ConfigError, match="no transaction is open"):
        SqlBackend(connect).fence(unused, name="/a", owner="me", token=3)


@pytest.mark.timing
def test_connections_may_make_dictionaries_of_rows(connect: Any) -> None:
    def connect_for_dictionaries() -> sqlite3.Connection:
        connection: sqlite3.Connection = connect()
        connection.row_factory = lambda cursor, row: {
            column[0]: value for column, value in zip(cursor.description, row, strict=True)
        }
        return connection

    with SqlLock("/a", client=connect_for_dictionaries, timeout=1.0) as grant:
        lock = SqlLock("/a", client=connect_for_dictionaries, owner="another")
        assert [grant.token] == [member.token for member in lock.queue()]
        assert lock.try_acquire() is None


def test_connections_may_make_bytes_of_text(connect: Any) -> None:
    """As psycopg does on a database with the encoding SQL_ASCII."""

    def make() -> sqlite3.Connection:
        connection: sqlite3.Connection = connect()
        connection.text_factory = bytes
        return connection

    lock = SqlLock("/a", client=make, timeout=PATIENCE_S)
    with lock as grant:
        assert [grant.token] == [member.token for member in lock.queue()]


@pytest.mark.timing
def test_question_of_a_given_up_waiter_that_is_answered_late_leaves_nothing(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_asked, has_given_up, take = threading.Event(), threading.Event(), SqlBackend.acquire

    def late(store: SqlBackend, connection: Any, **values: Any) -> Any:
        if "another" in values["data"]:
            is_asked.set()
            assert has_given_up.wait(PATIENCE_S)
        return take(store, connection, **values)

    monkeypatch.setattr(SqlBackend, "acquire", late)
    with pytest.raises(ConnectionLostError):
        SqlLock("/a", client=connect, lease=3_600.0, owner="another").acquire(timeout=ANSWER_S)
    assert is_asked.wait(PATIENCE_S)
    has_given_up.set()
    time.sleep(0.1)
    assert SqlLock("/a", client=connect).acquire(timeout=PATIENCE_S).release()


def test_question_that_arrives_after_the_release_leaves_nothing(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A packet that was lost is sent again by the system, even when its connection was given up long ago."""
    late, take = list[dict[str, Any]](), SqlBackend.acquire

    def lose_first(store: SqlBackend, connection: Any, **values: Any) -> Any:
        if not late:
            late.append(values)
            raise ConnectionResetError("cut")
        return take(store, connection, **values)

    monkeypatch.setattr(SqlBackend, "acquire", lose_first)
    grant = SqlLock("/a", client=connect, lease=3_600.0).acquire()
    assert grant.release()
    store = grant._renewer.store
    with contextlib.closing(store.connect()) as connection:
        assert grant.token < take(store, connection, **late[0])
    assert SqlLock("/a", client=connect, owner="another").acquire(timeout=PATIENCE_S).release()


def test_who_becomes_next_in_line_asks_often_again(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a lock that is held for milliseconds would be free for half a second after each holder."""
    answers = iter([BusyReply(9.0, "other"), BusyReply(9.0, "other", is_next=True)])

    def answer(*_: object, **__: object) -> Procedure[BusyReply]:
        return next(answers)
        yield

    lock = SqlLock("/a", client=connect)
    renewer = lock._renewer()
    monkeypatch.setattr(renewer, "run_operation", answer)
    for module in ("zkcoord._stores.leases.acquire", "zkcoord._lock.acquire"):
        monkeypatch.setattr(f"{module}.clock", SimpleNamespace(now=lambda: 60.0))
    call = LeaseAcquire(renewer, SimpleQueue(), lock._spec, lock._owner(), 10.0, DEFAULT_POLICY, None)
    call._queue_position = QueuePosition(since=0.0)
    steps = call.run()
    assert [(60.5, 1), (60.005, 1)] == [next(steps), next(steps)]
    steps.close()
    call.undo()


def test_interrupt_before_a_release_is_sent_frees_the_lock_at_once(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "zkcoord._stores.leases.lease.REQUEST_TIMEOUT_S", 10 * PATIENCE_S
    )  # the renewer would look again after it
    grant = SqlLock("/a", client=connect, lease=3_600.0).acquire()
    with monkeypatch.context() as patched:
        patched.setattr(grant._renewer, "run_operation", interrupt)
        with pytest.raises(KeyboardInterrupt):
            grant.release()
    assert SqlLock("/a", client=connect, owner="another").acquire(timeout=PATIENCE_S).release()


def interrupt(*_: object, **__: object) -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("columns", ["name TEXT PRIMARY KEY, owner TEXT", "id INT"])
def test_table_of_another_layout_is_neither_busy_nor_an_outage(connect: Any, columns: str) -> None:
    with contextlib.closing(connect()) as connection:
        connection.execute(f"CREATE TABLE zkcoord_locks ({columns})")
    lock = SqlLock("/a", client=connect)
    for ask in (lock.acquire, lock.queue):
        with pytest.raises(ConfigError, match=r"check .* tables (?s:.*)no such column: "):
            ask()


def test_only_an_acquire_makes_the_table(connect: Any) -> None:
    """Who asks in the wrong database for the holder leaves nothing there."""
    lock = SqlLock("/a", client=connect)
    assert () == lock.queue()
    with contextlib.closing(connect()) as connection:
        assert [] == connection.execute("SELECT * FROM sqlite_master").fetchall()
    assert lock.acquire(timeout=0).release()


def test_locks_that_were_not_used_for_a_day_are_deleted_by_new_ones(connect: Any) -> None:
    SqlLock("/young", client=connect).acquire().release()
    with contextlib.closing(connect()) as connection:
        connection.execute("INSERT INTO zkcoord_locks VALUES ('/old', 17, '', 0, '', '', 0)")
        connection.commit()
    SqlLock("/new", client=Apart(connect)).acquire().release()  # as in another process
    with contextlib.closing(connect()) as connection:
        names = connection.execute("SELECT name FROM zkcoord_locks ORDER BY name").fetchall()
    assert [("/new",), ("/young",)] == names


@pytest.mark.timing
def test_a_table_that_is_deleted_takes_the_lock_along(connect: Any) -> None:
    grant = SqlLock("/a", client=connect, lease=1.0).acquire()
    with contextlib.closing(connect(timeout=PATIENCE_S)) as connection:
        connection.execute("DROP TABLE zkcoord_locks")
    assert grant.lost.wait(PATIENCE_S)
    assert "deleted" == grant.loss_reason


@pytest.mark.timing
def test_a_file_that_is_replaced_takes_the_lock_along(connect: Any, tmp_path: Path) -> None:
    """In WAL mode SQLite writes on into the old file, and the next client was granted the lock in the new one."""
    with contextlib.closing(connect()) as first:
        first.execute("PRAGMA journal_mode=WAL")
    grant = SqlLock("/a", client=connect, lease=1.5).acquire(timeout=PATIENCE_S)
    for path in tmp_path.glob("locks.db*"):
        path.rename(tmp_path / f"old-{path.name}")
    assert grant.lost.wait(PATIENCE_S)
    assert "deleted" == grant.loss_reason


def test_name_in_the_table_is_the_same_with_each_character_set(connect: Any) -> None:
    """Else two clients of MySQL whose connections have different ones could both hold it."""
    with SqlLock("/Größe", client=connect) as grant, contextlib.closing(connect()) as connection:
        ((name,),) = connection.execute("SELECT name FROM zkcoord_locks").fetchall()
        assert name.isascii()
        assert [grant.token] == [member.token for member in SqlLock("/Größe", client=connect).queue()]


def test_label_needs_no_character_set_of_the_database(connect: Any) -> None:
    """MySQL refuses what that cannot store, and the lock would wait for ever."""
    lock = SqlLock("/a", client=connect, label="Größe → 5")
    with lock, contextlib.closing(connect()) as connection:
        ((data,),) = connection.execute("SELECT data FROM zkcoord_locks").fetchall()
        assert data.isascii()
        assert ["Größe → 5"] == [member.label for member in lock.queue()]


def test_sqlite_connections_may_be_made_without_autocommit(connect: Any) -> None:
    with SqlLock("/a", client=lambda: connect(autocommit=False), timeout=PATIENCE_S):
        with contextlib.closing(connect(timeout=0.0)) as connection:
            connection.execute("CREATE TABLE stock (count INTEGER)")  # others may write
        assert SqlLock("/a", client=connect).try_acquire() is None


@pytest.mark.timing
def test_conflict_under_a_strict_isolation_level_is_no_outage(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PostgreSQL may be set to it for each transaction."""

    def conflict(*_: object) -> None:
        raise SerializationFailure("could not serialize access due to concurrent update")

    monkeypatch.setattr("zkcoord._stores.sql.backend._run", conflict)
    with contextlib.closing(connect()) as connection:
        answer = SqlBackend(connect).acquire(
            connection, waits=True, name="/a", owner="me", lease_s=1.0, data="{}"
        )
    assert isinstance(answer, BusyReply)


@pytest.mark.timing
def test_open_transaction_that_keeps_a_lock_is_named(connect: Any) -> None:
    """It may well be the caller's own."""
    SqlLock("/a", client=connect).acquire(timeout=PATIENCE_S).release()
    with contextlib.closing(connect()) as data:
        data.execute("BEGIN IMMEDIATE")
        with pytest.raises(AcquireTimeoutError) as caught:
            SqlLock("/a", client=connect).acquire(timeout=3.0)
    assert "an open transaction blocks it" in caught.value.__notes__[0]


@pytest.mark.slow
def test_file_that_a_large_transaction_keeps_others_from_reading_is_busy(connect: Any) -> None:
    SqlLock("/a", client=connect).acquire(timeout=PATIENCE_S).release()
    with contextlib.closing(connect()) as data:
        data.execute("BEGIN EXCLUSIVE")
        assert SqlLock("/a", client=Apart(connect)).try_acquire() is None  # it has to connect


def test_release_that_its_own_repetition_overtakes_reports_no_loss(connect, monkeypatch):
    """As after a pause of the process, when the renewer takes the release for lost."""
    grant = SqlLock("/a", client=connect).acquire(timeout=PATIENCE_S)
    store, repeated, calls = grant._renewer.store, threading.Event(), []
    drop = store.release

    def overtaken(*arguments, **named):
        calls.append(None)
        if len(calls) == 1:
            grant._lease.due = now()
            grant._renewer.urgent_lease_ids.add(grant._lease.id)
            assert repeated.wait(PATIENCE_S)
            return drop(*arguments, **named)
        assert drop(*arguments, **named)
        repeated.set()
        return True

    monkeypatch.setattr(store, "release", overtaken)

    assert (True, None) == (grant.release(), grant.loss_reason)
    assert repeated.wait(PATIENCE_S)


def test_new_path_is_taken_in_one_step(connect: Any) -> None:
    """With hundreds of new paths at once, sweeps deleted the new rows before their second steps, again and again."""
    SqlLock("/a", client=connect).acquire().release()
    store = SqlBackend(connect)
    with contextlib.closing(store.connect()) as connection:
        assert isinstance(store.acquire(connection, "/new", "me", 1.0, "{}", False), int)


def test_table_that_somebody_drops_is_made_again(connect: Any) -> None:
    lock = SqlLock("/a", client=connect)
    lock.acquire().release()
    with contextlib.closing(connect()) as connection:
        connection.execute("DROP TABLE zkcoord_locks")
    assert lock.acquire(timeout=PATIENCE_S).release()


def test_loss_that_is_noticed_after_the_lease_is_logged(
    connect: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """As when the process was paused, and had no other lock."""
    grant = SqlLock("/a", client=connect).acquire()
    grant._lease.lease_began_at -= 60.0
    wait_until(lambda: "grant.lost" in caplog.text)
    assert not grant.release()


def test_connections_that_were_idle_for_long_are_not_used_again(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A firewall may have forgotten them, and then no answer comes."""
    made = list[sqlite3.Connection]()

    def count() -> sqlite3.Connection:
        made.append(connect())
        return made[-1]

    lock = SqlLock("/a", client=count)
    lock.acquire().release()
    before = len(made)
    lock.acquire().release()
    assert before == len(made)
    monkeypatch.setattr("zkcoord._stores.leases.connections.IDLE_TIMEOUT_S", 0.0)
    lock.acquire().release()
    assert before < len(made)


def test_lock_works_again_once_there_are_threads(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    lock = SqlLock("/a", client=connect)
    for _ in range(MAX_CALLER_THREADS + 1):
        with monkeypatch.context() as patched:
            patched.setattr(threading.Thread, "start", refuse)
            with pytest.raises(RuntimeError):
                lock.acquire()
    assert lock.acquire(timeout=PATIENCE_S).release()


@pytest.mark.timing
def test_threads_that_are_stuck_in_a_driver_are_replaced(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failover from a server that fell silent, PyMySQL waits for that one for ever."""
    monkeypatch.setattr("zkcoord._stores.leases.pool._STUCK_S", 0.1)
    gate, silent = threading.Event(), [None] * MAX_CALLER_THREADS

    def connect_to_silent_server_first() -> Any:
        if silent:
            silent.pop()
            gate.wait()
        return connect()

    lock = SqlLock("/a", client=connect_to_silent_server_first)
    for _ in range(MAX_CALLER_THREADS):
        lock._renewer().pool.start_operation(lambda _: None, now() + ANSWER_S, id)
    wait_until(lambda: not silent)
    assert lock.acquire(timeout=PATIENCE_S).release()
    gate.set()


def test_what_is_held_is_renewed_while_others_wait_to_be_served(connect: Any) -> None:
    renewer, done, gate = Renewer(sql.DRIVER, SqlBackend(connect)), list[str](), threading.Event()
    for _ in range(MAX_CALLER_THREADS + 1):
        renewer.pool.start_operation(lambda _: gate.wait(PATIENCE_S), float("inf"), done.append)
    wait_until(lambda: len(renewer.pool.connections.checkouts) == MAX_CALLER_THREADS)
    renewer.pool.start_operation(
        lambda _: done.append("renewal"), float("inf"), worker_group=WorkerGroup.RENEWALS
    )
    wait_until(lambda: ["renewal"] == done)
    gate.set()
    wait_until(lambda: len(done) == MAX_CALLER_THREADS + 2)


def test_functions_that_connect_elsewhere_are_told_apart(tmp_path: Path) -> None:
    def connector(name: str) -> Callable[[], sqlite3.Connection]:
        def connect(*, path: Path = tmp_path / name) -> sqlite3.Connection:
            return sqlite3.connect(path)

        return connect

    with SqlLock("/a", client=connector("one")), SqlLock("/a", client=connector("two"), reentrant=False):
        pass


def test_relative_url_is_another_file_in_another_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lock of the second directory was taken in the file of the first one, where it excluded nobody."""
    for name in ("one", "other"):
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        with SqlLock("/a", client="sqlite:///locks.db", timeout=PATIENCE_S):
            assert (tmp_path / name / "locks.db").exists()


def test_functions_that_read_a_global_are_told_apart_by_it() -> None:
    """Else a script's loop over databases takes all its locks in the first one."""
    values = {"path": "one"}
    connect = eval("lambda: sqlite3.connect(path)", values)
    first = SqlBackend(connect).key
    assert first == SqlBackend(connect).key
    values["path"] = "two"
    assert first != SqlBackend(connect).key


@pytest.mark.timing
@pytest.mark.parametrize("kind", ["lambda", "partial"])
def test_functions_that_are_made_with_equal_text_are_the_same(kind: str, tmp_path: Path) -> None:
    """Else a function that makes a lock, its client included, makes one that its owner cannot re-enter."""

    def make() -> SqlLock:
        path = str(tmp_path / "locks.db")
        client = (
            partial(sqlite3.connect, path, timeout=3) if kind == "partial" else lambda: sqlite3.connect(path)
        )
        return SqlLock("/a", client=client, timeout=PATIENCE_S)

    with make(), make():
        pass


@pytest.mark.parametrize("kind", ["lambda", "partial"])
def test_functions_that_read_a_dictionary_are_told_apart_by_it(kind: str, tmp_path: Path) -> None:
    """Else a loop over databases takes all its locks in the first one."""
    where: dict[str, Any] = {}
    for where["database"] in (tmp_path / "one", tmp_path / "two"):
        client = partial(connect_to, where) if kind == "partial" else lambda: connect_to(where)
        SqlLock("/a", client=client).acquire(timeout=PATIENCE_S).release()
        assert where["database"].exists()


def test_dictionaries_whose_texts_hide_their_values_are_told_apart() -> None:
    """As with pydantic's `SecretStr`. Else a program with several databases takes all its locks in the first one."""

    class Secret:
        def __repr__(self) -> str:
            return "**********"

    def key(where: dict[str, Any]) -> object:
        return SqlBackend(lambda: connect_to(where)).key

    secret = Secret()
    assert key({"database": secret}) == key({"database": secret}) != key({"database": Secret()})


def connect_to(where: dict[str, Any]) -> sqlite3.Connection:
    return sqlite3.connect(**where)


def test_redis_is_the_same_by_its_url_and_by_a_client() -> None:
    same = RedisBackend("redis://127.0.0.1:6379").key
    assert same == RedisBackend(redis.Redis("127.0.0.1")).key == RedisBackend("redis://127.0.0.1:6379/0").key
    assert same != RedisBackend("redis://127.0.0.1:6379/1").key
    assert RedisBackend("redis://localhost").key == RedisBackend(redis.Redis()).key != same


def test_clients_of_one_sentinel_are_the_same() -> None:
    """Else each has connections of its own, and an owner waits for itself instead of re-entering."""

    def key(name: str = "shop", port: int = 1, *, make: Any = Sentinel.master_for) -> str:
        return RedisBackend(make(Sentinel([("127.0.0.1", port)]), name)).key

    assert key() == key()
    assert 4 == len({key(), key("other"), key(port=2), key(make=Sentinel.slave_for)})


@pytest.mark.timing
def test_server_that_hangs_while_a_lock_connects_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else every thread that asks would be stuck for good."""
    monkeypatch.setattr("zkcoord._stores.redis.client._SILENT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as accepted:
        server.setblocking(False)
        lock = RedisLock("/a", client=f"redis://127.0.0.1:{server.getsockname()[1]}")
        connections: list[socket.socket] = []

        def is_asked_by_more_than_all_threads() -> bool:
            with pytest.raises(ConnectionLostError):
                lock.acquire(timeout=0.05)
            with contextlib.suppress(BlockingIOError):
                while True:
                    connections.append(accepted.enter_context(server.accept()[0]))
            return len(connections) > MAX_CALLER_THREADS

        wait_until(is_asked_by_more_than_all_threads)


@pytest.mark.timing
def test_unreachable_server_ends_with_the_timeout() -> None:
    with pytest.raises(ConnectionLostError) as caught:
        RedisLock("/a", client="redis://127.0.0.1:1").acquire(timeout=1.0)
    assert isinstance(caught.value.__cause__, redis.ConnectionError)
    assert "127.0.0.1:1" in caught.value.__notes__[0]


@pytest.mark.parametrize("owner", [None, "job-17"])
def test_owner_does_not_wait_for_itself_through_another_client(connect: Any, owner: str | None) -> None:
    outer, inner = (SqlLock("/a", client=Apart(connect), timeout=PATIENCE_S, owner=owner) for _ in range(2))
    with outer:
        with pytest.raises(AlreadyHeldError, match="through another client"):
            inner.acquire()
        assert inner.try_acquire() is None
    assert inner.acquire().release()


def test_logging_handler_that_blocks_delays_no_lock(connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as one that writes to a pipe that nobody reads."""
    monkeypatch.setattr("zkcoord._stores.leases.diagnosis._LOG_EVERY_S", 0.0)
    gate, failed = threading.Event(), SimpleQueue[object]()
    handler = Mock(level=0, handle=lambda _: gate.wait(PATIENCE_S))
    logger = logging.getLogger("zkcoord.lease")
    logger.addHandler(handler)
    lock = SqlLock("/a", client=connect)
    for _ in range(MAX_CALLER_THREADS):
        lock._renewer().pool.start_operation(lambda _: 1 / 0, now() + PATIENCE_S, failed.put)
        assert isinstance(failed.get(timeout=PATIENCE_S), ZeroDivisionError)
    try:
        assert lock.acquire(timeout=PATIENCE_S / 2).release()
    finally:
        gate.set()
        logger.removeHandler(handler)


@pytest.mark.parametrize(
    ("module", "cure"), [("sqlalchemy", "pip install sqlalchemy"), ("MySQLdb", "pip install mysqlclient")]
)
def test_missing_module_is_named(module: str, cure: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, module, None)  # its import fails
    with pytest.raises(ConfigError, match=f"^client .* needs the module {module}: {re.escape(cure)}"):
        SqlLock("/a", client="mysql+mysqldb://localhost/shop")


@pytest.mark.system
def test_exit_of_a_child_without_fork_hooks_leaves_the_parents_lock_alone(tmp_path: Path) -> None:
    """uWSGI forks like this. A worker that ended without having used a lock released those of its parent."""
    code = f"""
import functools, os, sqlite3, sys
from tests.support.subprocesses.processes import fork_without_hooks
from zkcoord import SqlLock
client = functools.partial(sqlite3.connect, {str(tmp_path / "locks.db")!r}, check_same_thread=False)
kept = SqlLock("/a", client=client).acquire()
pid = fork_without_hooks()
if not pid:
    sys.exit()
os.waitpid(pid, 0)
print(SqlLock("/a", client=client, owner="another").try_acquire())
"""
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True, cwd=ROOT
    )
    assert "None" == done.stdout.strip()


@pytest.mark.system
def test_import_loads_no_driver() -> None:
    code = "import sys, zkcoord; zkcoord.ZkLock, zkcoord.SqlLock; print({'redis', 'sqlalchemy'} & set(sys.modules))"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True
    )
    assert "set()" == done.stdout.strip()


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--hosts", ""], "its list of servers is empty"),
        (["--hosts", "sqlite:////nowhere/typo.db"], "there is no database /nowhere/typo.db"),
        (["--redis", ""], "there is no option --redis: give its URL as --hosts"),
        (["--sql", "sqlite:///locks.db"], "there is no option --sql: give its URL as --hosts"),
    ],
)
def test_command_line_does_not_answer_another_question(
    arguments: list[str], problem: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Such as who holds the lock of that path on ZooKeeper, when the variable with the URL is not set."""
    assert 64 == run(["holders", "/a", *arguments])
    assert problem in capsys.readouterr().err


@pytest.mark.parametrize("variable", ["ZKCOORD_HOLDERS_REDIS", "ZKCOORD_HOLDERS_SQL"])
def test_variable_of_a_removed_store_option_is_not_ignored(variable, hosts, monkeypatch, capsys):
    monkeypatch.setenv(variable, "redis://app:secret@127.0.0.1")

    assert 64 == run(["holders", "/a", "--hosts", hosts])

    error = capsys.readouterr().err
    assert f"unset {variable}, and give its URL as --hosts" in error
    assert "secret" not in error
