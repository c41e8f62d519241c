"""zkcoord reads the variables of a connect function to tell clients apart. Its locks stay in one database."""

import os
import sqlite3
from functools import partial

import pytest
import sqlalchemy
from django.utils.functional import SimpleLazyObject
from werkzeug.local import LocalProxy

from tests.support.checks.guest import ask
from tests.support.servers.databases import MariaDb, Postgres
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, SqlLock, close_connections, locked
from zkcoord._runtime import settings as zkcoord_settings
from zkcoord._stores.sql import DRIVER
from zkcoord.recipes import LeaderElection, once


def cyclic(**settings):
    settings["root"] = settings
    return settings


VALUES = {
    "unset": lambda: None,
    "cyclic": cyclic,
    "huge number": lambda: 10**5000,
    "lazy string": lambda: SimpleLazyObject(lambda: "shop"),
    "lazy object that fails": lambda: SimpleLazyObject(lambda: 1 / 0),
    "proxy that fails, in a dictionary": lambda: {"tenant": LocalProxy(lambda: 1 / 0)},
}


def connectors(file, value):
    if value is not None:
        unused = value
    return [lambda: sqlite3.connect(file or unused, check_same_thread=False) for _ in range(2)]


@pytest.mark.parametrize("make", VALUES.values(), ids=VALUES)
def test_variable_that_cannot_be_read(tmp_path, make):
    value = make()
    first, second = connectors(tmp_path / "shop.db", value)
    with (
        SqlLock("/a", client=first, timeout=PATIENCE_S) as grant,
        SqlLock("/a", client=second, timeout=0) as again,
    ):
        assert grant.token == again.token
    engines = [sqlalchemy.create_engine("sqlite://", creator=first) for _ in range(2)]
    assert SqlLock("/a", client=engines[0], timeout=PATIENCE_S).acquire().release()
    assert DRIVER.is_same_store(*engines)


def test_cyclic_settings_that_a_loop_changes_lead_to_each_database(tmp_path):
    settings, locks = cyclic(), []
    for name in "ab":
        settings["file"] = tmp_path / name
        locks.append(SqlLock("/a", client=lambda: sqlite3.connect(settings["file"]), timeout=PATIENCE_S))
        assert locks[-1].acquire().release()
        assert settings["file"].exists()


def test_variables_that_are_set_later_lead_to_each_database(tmp_path):
    def lock_of(name):
        lock = SqlLock("/a", client=lambda: sqlite3.connect(file), timeout=PATIENCE_S)
        file = tmp_path / name
        return lock

    for name, lock in {name: lock_of(name) for name in "ab"}.items():
        assert lock.acquire().release()
        assert (tmp_path / name).exists()


def take(lock):
    """Take a lock on a new connection."""
    grant = lock.acquire(timeout=PATIENCE_S)
    assert grant.release()
    grant._renewer.pool.connections.disconnect(0.0)  # only this one: those of other tests may be busy


FILE = None


@pytest.mark.parametrize("was_used", [True, False], ids=["used", "unused"])
@pytest.mark.parametrize("kind", ["closure", "global", "dictionary", "default", "partial", "url", "engine"])
def test_function_that_moves_to_another_file_is_refused(tmp_path, kind, was_used):
    global FILE
    login = {}
    FILE = login["database"] = file = tmp_path / "secret-1"
    moving = {
        "closure": lambda: sqlite3.connect(file),
        "global": lambda: sqlite3.connect(FILE),
        "dictionary": lambda: sqlite3.connect(**login),
    }
    fixed = {
        "default": lambda file=file: sqlite3.connect(file),
        "partial": partial(sqlite3.connect, file),
        "url": f"sqlite:///{file}",
        "engine": sqlalchemy.create_engine(f"sqlite:///{file}"),
    }
    lock = SqlLock("/a", client=(moving | fixed)[kind])
    if was_used:
        take(lock)

    FILE = login["database"] = file = tmp_path / "secret-2"
    if kind in moving:
        with pytest.raises(ConfigError, match=r"test_connect_functions.py.*functools.partial") as caught:
            take(lock)
        assert "secret" not in str(caught.value)
        FILE = login["database"] = file = tmp_path / "secret-1"
    take(lock)


def test_function_that_moves_without_a_variable_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("SHOP_FILE", str(tmp_path / "ada"))
    take(lock := SqlLock("/a", client=lambda: sqlite3.connect(os.environ["SHOP_FILE"])))
    monkeypatch.setenv("SHOP_FILE", str(tmp_path / "bob"))
    with pytest.raises(ConfigError, match="another database"):
        take(lock)


USERS = {
    "lock": lambda client: partial(take, SqlLock("/a", client=client)),
    "locked": lambda client: locked("/a", client=client)(lambda: None),
    "job": lambda client: once("/job", slot="day", client=client)(lambda: None),
    "election": lambda client: LeaderElection("/election", client=client).leader,
}


@pytest.mark.parametrize("make", USERS.values(), ids=USERS)
def test_list_that_a_loop_has_built_works_only_where_it_was_meant(tmp_path, make):
    files = [tmp_path / "ada", tmp_path / "bob"]
    first, last = [make(lambda: sqlite3.connect(files[number])) for number in range(2)]  # noqa: B023
    with pytest.raises(ConfigError, match="a loop variable that has changed"):
        first()
    last()


def test_loop_that_uses_each_lock_at_once_can_run_again(tmp_path):
    def sweep():
        found = []
        for name in "ada", "bob":
            kept.append(SqlLock("/a", client=lambda: sqlite3.connect(tmp_path / name)))  # noqa: B023
            found.append((grant := kept[-1].try_acquire()) is not None and grant.release())
        return found

    kept = []
    assert [True, True] == sweep()
    with SqlLock("/a", client=f"sqlite:///{tmp_path}/ada", owner="rival", timeout=PATIENCE_S):
        close_connections(PATIENCE_S)
        assert [False, True] == sweep()


@pytest.fixture(scope="module", params=[Postgres, MariaDb])
def servers(request, started):
    """Two servers, and the keyword for a database. The first one also has the database ``other``."""
    servers = started(request.param), started(request.param)
    ask(servers[0], "CREATE DATABASE other")
    return *servers, "dbname" if request.param is Postgres else "database"


@pytest.mark.system
def test_other_database_or_schema_on_the_same_server_is_refused(servers):
    server, _, database = servers
    changes = [{database: "other"}]
    if isinstance(server, Postgres):
        ask(server, "CREATE SCHEMA tenant")
        changes.append({"options": "-csearch_path=tenant"})
    options = {}
    take(lock := SqlLock("/a", client=lambda: server.connect(**options)))
    for options in changes:  # noqa: B007
        with pytest.raises(ConfigError, match="another database"):
            take(lock)


@pytest.mark.system
@pytest.mark.parametrize("was_used", [True, False], ids=["used", "unused"])
def test_loop_over_servers_is_refused(servers, was_used):
    locks = []
    for port in servers[0].port, servers[1].port:
        locks.append(SqlLock("/a", client=lambda: servers[0].connect(port)))  # noqa: B023
        if was_used:
            take(locks[-1])
    with pytest.raises(ConfigError, match="a loop variable that has changed"):
        take(locks[0])


SERVER = PORT = None


@pytest.mark.system
@pytest.mark.parametrize("was_used", [True, False], ids=["used", "unused"])
def test_failover_is_followed_and_logged_once(servers, was_used, caplog, monkeypatch):
    def lock_of(path):
        return SqlLock(path, client=lambda _of_this_test=was_used: SERVER.connect(PORT))

    global PORT, SERVER
    monkeypatch.setattr(zkcoord_settings, "_logged_warnings", set())
    close_connections(PATIENCE_S)
    SERVER, PORT = servers[0], servers[0].port
    locks = [lock_of("/a"), lock_of("/b")]
    if was_used:
        take(locks[0])
    PORT = servers[1].port
    for lock in lock_of("/c"), *locks:
        take(lock)
    with locks[0]:
        assert SqlLock("/a", client=partial(servers[1].connect), owner="rival").try_acquire() is None
    assert 1 == caplog.text.count("its locks follow that")


def test_new_password_is_followed_although_an_alike_function_has_missed_it(tmp_path):
    def log_in(password, file):
        if password != valid[0]:
            raise sqlite3.OperationalError("password authentication failed")
        return sqlite3.connect(tmp_path / file)

    def locks_of(password):
        def rotate(new):
            nonlocal password
            password = new

        return [SqlLock("/a", client=lambda file=file: log_in(password, file)) for file in "ab"], rotate

    valid = ["first"]
    (locks, rotate), _kept = locks_of("first"), locks_of("first")
    take(locks[0])
    rotate("second")
    valid[0] = "second"
    for lock in locks:
        take(lock)


def app_with(settings, connect):
    """As a factory of Flask: each request makes a function, and all read the same settings."""

    def view(path):
        return SqlLock(path, client=lambda: connect(**settings))

    def connector():
        return lambda: connect(**settings)

    return {"view": view, "helper": lambda path: SqlLock(path, client=connector())}


@pytest.mark.system
@pytest.mark.parametrize("was_used", [True, False], ids=["used", "unused"])
@pytest.mark.parametrize("maker", ["view", "helper"])
def test_requests_that_share_their_settings_follow_a_failover(servers, maker, was_used):
    settings = {"port": servers[0].port}
    lock_of = app_with(settings, partial(servers[0].connect))[maker]
    older = lock_of("/a")
    if was_used:
        take(older)
    settings["port"] = servers[1].port
    take(lock_of("/b"))
    with older:
        assert SqlLock("/a", client=partial(servers[1].connect), owner="rival").try_acquire() is None


def test_loop_inside_a_request_is_refused(tmp_path):
    def view():
        files = [tmp_path / "ada", tmp_path / "bob"]
        return [*(SqlLock("/a", client=lambda: sqlite3.connect(files[number])) for number in range(2))]  # noqa: B023

    with pytest.raises(ConfigError, match="a loop variable that has changed"):
        take(view()[0])
