"""`hold_until_commit` inside Django's ``atomic``, on PostgreSQL and MariaDB: the lock lasts until the outermost end."""

import asyncio
import gc
import sys
import unittest
from contextlib import closing, contextmanager, nullcontext, suppress
from types import SimpleNamespace

import django
import pymysql
import pytest
from asgiref.sync import sync_to_async
from django.core.handlers.asgi import ASGIHandler
from django.db import IntegrityError, OperationalError, connection, connections, models, transaction
from django.db.models.signals import pre_save
from django.http import HttpResponse
from django.test import Client, TestCase, override_settings
from django.urls import path as route
from httpx import ASGITransport, AsyncClient
from psycopg import IsolationLevel

import zkcoord
from tests.support.servers.databases import MariaDb, Postgres
from tests.support.servers.django_site import forget_clients
from tests.support.servers.stores import Apart
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import (
    AcquireTimeoutError,
    ConfigError,
    GrantLostError,
    NotHeldError,
    SqlLock,
    SqlReadWriteLock,
    SqlSemaphore,
    ZkLock,
    hold_until_commit,
)
from zkcoord._runtime import private_names
from zkcoord.testing import fake_store

pytestmark = pytest.mark.system


class Tree(models.Model):
    id = models.IntegerField(primary_key=True)
    moves = models.IntegerField()

    class Meta:
        app_label = "garden"
        db_table = "tree"


@pytest.fixture(scope="module", params=[Postgres, MariaDb], ids=["postgres", "mariadb"])
def server(request, started):
    return started(request.param)


@pytest.fixture(autouse=True)
def site(server, monkeypatch):
    """Django's default database is the server, with one tree. Returns its settings."""
    own = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
    if isinstance(server, MariaDb):
        monkeypatch.setitem(sys.modules, "MySQLdb", pymysql)
        own = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root"}
    own |= {"HOST": "127.0.0.1", "PORT": server.port, "OPTIONS": {}}
    settings, before = connections.settings["default"] | own, connections["default"]
    monkeypatch.setitem(connections.settings, "default", settings)
    del connections["default"]
    with closing(server.connect(autocommit=True)) as admin:
        admin.cursor().execute("DROP TABLE IF EXISTS tree")
        admin.cursor().execute("CREATE TABLE tree (id INTEGER PRIMARY KEY, moves INTEGER)")
        admin.cursor().execute("INSERT INTO tree VALUES (1, 0)")
    yield settings
    connection.close()
    connections["default"] = before
    zkcoord.close_connections()
    forget_clients()
    gc.collect()


@pytest.fixture
def outside(server):
    """What another process sees."""

    def moves():
        with closing(server.connect()) as other:
            cursor = other.cursor()
            cursor.execute("SELECT moves FROM tree WHERE id = 1")
            return cursor.fetchone()[0]

    def is_held(path="/tree"):
        return bool(SqlLock(path, client=client).queue())

    client = Apart(server.connect)
    return SimpleNamespace(moves=moves, is_held=is_held, state=lambda: (moves(), is_held()), client=client)


def tree_lock(path="/tree"):
    return SqlLock(path, client=connection, timeout=PATIENCE_S)


def add():
    Tree.objects.filter(id=1).update(moves=Tree.objects.get(id=1).moves + 1)


def move(lock=None):
    with hold_until_commit(lock or tree_lock(), connection) as grant:
        add()
    return grant


@pytest.fixture
def move_and_lose(coordinator, path):
    def run():
        grant = move(lock := ZkLock(path, client=coordinator))
        lock.break_holder(grant.token)
        assert grant.lost.wait(PATIENCE_S)

    return run


def serving(view):
    urls = type("Urls", (), {"urlpatterns": [route("", view)]})
    return override_settings(ROOT_URLCONF=urls, ALLOWED_HOSTS=["*"], MIDDLEWARE=[])


def in_test_case(body):
    class Case(TestCase):
        def runTest(self):
            body()

    result = unittest.TestResult()
    unittest.TestSuite([Case()]).run(result)
    assert (1, []) == (result.testsRun, [text for _, text in result.errors + result.failures])


@pytest.mark.parametrize(
    ("end", "moves"), [("commit", 2), ("raise", 0), ("set_rollback", 0), ("close", 0), ("interrupt", 0)]
)
def test_the_lock_lasts_until_the_outermost_block_ends(outside, end, moves, caplog):
    attributes = set(vars(connections["default"]))
    with suppress(ValueError, KeyboardInterrupt), transaction.atomic():
        with transaction.atomic(), transaction.atomic(savepoint=False):
            move()
        move()
        assert (0, True) == outside.state()
        match end:
            case "raise" | "interrupt":
                raise ValueError if end == "raise" else KeyboardInterrupt
            case "set_rollback":
                transaction.set_rollback(True)
            case "close":
                connection.close()
                assert not outside.is_held()
    assert ((moves, False), []) == (outside.state(), caplog.messages)
    assert not {"commit", "rollback", "close"} & (set(vars(connections["default"])) - attributes)
    with transaction.atomic():
        move()
    assert (moves + 1, False) == outside.state()


@pytest.mark.parametrize("kind", ["zookeeper", "semaphore", "writer", "grant"])
def test_any_lock_will_do(kind, outside, coordinator, path):
    lock = {
        "zookeeper": lambda: ZkLock(path, client=coordinator),
        "semaphore": lambda: SqlSemaphore(path, permits=1, client=connection),
        "writer": lambda: SqlReadWriteLock(path, client=connection).write,
        "grant": lambda: tree_lock().acquire(),
    }[kind]()
    with transaction.atomic():
        grant = move(lock)
        assert not grant.is_released
    assert (1, True) == (outside.moves(), grant.is_released)


def test_a_savepoint_that_is_rolled_back_keeps_the_lock(outside):
    with transaction.atomic():
        with suppress(ValueError), transaction.atomic():
            move()
            raise ValueError
        with suppress(IntegrityError), hold_until_commit(tree_lock(), connection):
            add()
            Tree.objects.create(id=1, moves=7)
        assert outside.is_held()
        add()
    assert (1, False) == outside.state()


@pytest.mark.parametrize("method", ["commit", "rollback"])
def test_a_call_that_django_refuses_does_not_release(outside, method):
    with transaction.atomic():
        move()
        with pytest.raises(transaction.TransactionManagementError):
            getattr(transaction, method)()
        assert (0, True) == outside.state()
    assert (1, False) == outside.state()


@pytest.mark.parametrize("how", ["noticed", "only the database knows", "released"])
@pytest.mark.parametrize("outer", ["atomic", "hold_until_commit"])
def test_a_lock_that_is_gone_prevents_the_commit(outside, how, outer, move_and_lose):
    called = []
    block = transaction.atomic() if outer == "atomic" else hold_until_commit(tree_lock("/a"), connection)
    with pytest.raises(NotHeldError if how == "released" else GrantLostError), block:  # noqa: PT012
        transaction.on_commit(lambda: called.append(True))
        grant = move(SqlLock("/tree", client=connection, lease=600))
        move(tree_lock("/b"))
        if how == "noticed":
            move_and_lose()
        elif how == "released":
            grant.release()
        else:
            grant.token -= 1  # that of an earlier holder
    assert (0, [], []) == (outside.moves(), called, [*filter(outside.is_held, ["/tree", "/a", "/b"])])
    with transaction.atomic():
        move()
    assert (1, []) == (outside.moves(), called)


def test_a_loss_that_the_caller_catches_still_prevents_the_commit(outside):
    with fake_store() as store, pytest.raises(GrantLostError), transaction.atomic():  # noqa: PT012
        add()
        with pytest.raises(GrantLostError), hold_until_commit(tree_lock(), connection):
            store.lose("/tree")
    assert 0 == outside.moves()


def test_a_commit_that_the_database_refuses_releases(outside, server):
    if isinstance(server, MariaDb):
        pytest.skip("it has no deferred constraints")
    connection.cursor().execute("ALTER TABLE tree ADD UNIQUE (moves) DEFERRABLE INITIALLY DEFERRED")
    with pytest.raises(IntegrityError), transaction.atomic():  # noqa: PT012
        move()
        Tree.objects.create(id=2, moves=1)
    assert (0, False) == outside.state()


def test_a_busy_lock_leaves_the_transaction_usable(outside):
    with SqlLock("/tree", client=outside.client, owner="another"), transaction.atomic():
        with pytest.raises(AcquireTimeoutError):
            move(SqlLock("/tree", client=connection, timeout=0))
        add()
    assert (1, False) == outside.state()


def test_callbacks_run_after_the_release_and_can_lock_again(outside):
    seen = []
    with transaction.atomic():
        move()
        transaction.on_commit(lambda: seen.append(outside.state()))
        transaction.on_commit(transaction.atomic(move))
    assert ([(1, False)], (2, False)) == (seen, outside.state())


def test_a_signal_handler_can_lock_whoever_saves(outside):
    def on_save(**_):
        move()

    pre_save.connect(on_save, sender=Tree)
    try:
        Tree.objects.create(id=2, moves=0)
        assert (1, False) == outside.state()
        with transaction.atomic():
            Tree.objects.get_or_create(id=3, moves=0)
            assert (1, True) == outside.state()
    finally:
        pre_save.disconnect(on_save, sender=Tree)
    assert (2, False) == outside.state()


def moving_view(request):
    Tree.objects.get(id=1)  # as a check of permissions would
    move()
    move()
    if "fail" in request.GET:
        raise ValueError
    return HttpResponse()


QUERIES = ["/", "/", "/?fail", "/"]


def test_requests_under_atomic_requests_lose_no_update(site, outside):
    def visit():
        with closing(connection):
            client = Client(raise_request_exception=False)
            return [client.get(query).status_code for query in QUERIES]

    site["ATOMIC_REQUESTS"] = True
    with serving(moving_view):
        visits = [in_thread(visit) for _ in range(6)]
        assert [[200, 200, 500, 200]] * 6 == [one.result(4 * PATIENCE_S) for one in visits]
    assert (36, False) == outside.state()


@pytest.mark.parametrize("kind", ["async view", "ATOMIC_REQUESTS"])
def test_requests_under_asgi_lose_no_update(site, outside, kind):
    async def async_view(request):
        return await sync_to_async(transaction.atomic(moving_view))(request)

    async def visit():
        async with AsyncClient(transport=ASGITransport(ASGIHandler()), base_url="http://garden") as client:
            return [one.status_code for one in await asyncio.gather(*map(client.get, QUERIES * 3))]

    site["ATOMIC_REQUESTS"] = kind == "ATOMIC_REQUESTS"
    with serving(async_view if kind == "async view" else moving_view):
        assert [200, 200, 500, 200] * 3 == asyncio.run(visit())
    assert (18, False) == outside.state()


@pytest.fixture
def repeatable_read(site, server):
    level = "repeatable read" if isinstance(server, MariaDb) else IsolationLevel.REPEATABLE_READ
    site["OPTIONS"]["isolation_level"] = level


@pytest.mark.parametrize("given", ["lock", "grant"])
def test_a_snapshot_from_before_the_lock_is_refused(repeatable_read, outside, given):
    with transaction.atomic():
        Tree.objects.get(id=1)
        with pytest.raises(ConfigError, match=r"READ COMMITTED.*non_atomic_requests"):
            move(tree_lock().acquire() if given == "grant" else None)
        assert not outside.is_held()
        add()
    assert 1 == outside.moves()


@pytest.mark.parametrize("outer", [transaction.atomic, lambda: hold_until_commit(tree_lock(), connection)])
def test_a_snapshot_from_under_the_lock_is_accepted(repeatable_read, outside, outer):
    with outer():
        move()
        move()
        with pytest.raises(ConfigError, match="READ COMMITTED"):
            move(tree_lock("/another"))
    assert (2, False) == outside.state()


def test_autocommit_that_is_off_is_refused(site):
    site["AUTOCOMMIT"] = False
    with transaction.atomic(), pytest.raises(ConfigError, match="leave AUTOCOMMIT on"):
        move()


@pytest.mark.parametrize("store", [nullcontext, fake_store], ids=["real", "fake"])
def test_in_a_test_case_the_programs_outermost_block_stands_for_the_transaction(
    site, store, caplog, move_and_lose
):
    def body():
        with transaction.atomic():
            grant = move()
            assert not grant.is_released
        assert grant.is_released
        with transaction.atomic(savepoint=False):
            grant = move()
        assert grant.is_released
        with pytest.raises(GrantLostError), transaction.atomic():
            move_and_lose()
        caplog.clear()
        assert 200 == Client().get("/").status_code
        assert [] == [
            text for text in caplog.messages if "grant.lost" not in text
        ]  # another thread logs that
        assert 500 == Client(raise_request_exception=False).get("/?fail").status_code
        assert (4, ()) == (Tree.objects.get(id=1).moves, tree_lock().queue())

    site["ATOMIC_REQUESTS"] = True
    with store(), serving(moving_view):
        in_test_case(body)


def test_a_django_that_does_not_mark_the_blocks_of_tests_is_named(outside, monkeypatch, caplog):
    @contextmanager
    def unmarked():
        block = transaction.atomic()
        del block._from_testcase
        with block:
            yield

    monkeypatch.setattr(private_names, "_warned", set())
    with unmarked():
        move()
        with tree_lock("/another"):
            assert (0, True) == outside.state()
    assert (1, False) == outside.state()
    (message,) = [message for message in caplog.messages if "_from_testcase" in message]
    assert f"django {django.__version__}" in message


@pytest.mark.parametrize("form", ["outermost", "nested", "own fence"])
def test_a_fence_on_a_broken_connection_raises_djangos_error(form, server, outside):
    def add_and_break():
        add()
        with closing(server.connect(autocommit=True)) as admin:
            if connection.vendor == "postgresql":
                pid = connection.connection.info.backend_pid
                admin.execute(f"SELECT pg_terminate_backend({pid}, {int(PATIENCE_S * 1000)})")
            else:
                admin.cursor().execute(f"KILL {connection.connection.thread_id()}")

    def view():
        if form == "outermost":
            with hold_until_commit(tree_lock(), connection):
                add_and_break()
        elif form == "nested":
            with transaction.atomic():
                move()
                add_and_break()
        else:
            with tree_lock() as grant, transaction.atomic():
                add_and_break()
                grant.fence(connection)

    with pytest.raises(OperationalError):
        view()
    assert (0, False) == outside.state()


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_block_of_the_locks_database_may_outlast_that_of_another(
    is_nested, site, outside, monkeypatch, caplog
):
    monkeypatch.setitem(connections.settings, "users", dict(site))
    with closing(connections["users"]) as users, transaction.atomic():
        with (
            transaction.atomic("users") if is_nested else nullcontext(),
            hold_until_commit(tree_lock(), users),
        ):
            Tree.objects.using("users").update(moves=1)
        del connections["users"]
        assert ((1, False), []) == (outside.state(), caplog.messages)
