"""`Semaphore` and `ReadWriteLock` follow the configured store. Their rules are in ``tests/lock/test_any_*.py``."""

import asyncio
import copy
import pickle
import re
import sqlite3
from contextlib import closing
from functools import partial
from itertools import takewhile

import psycopg
import pytest
import redis

import zkcoord as library
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import (
    AsyncReadWriteLock,
    AsyncSemaphore,
    ConfigError,
    Coordinator,
    GrantLostError,
    ReadWriteLock,
    Semaphore,
    ZkMultiLock,
    configure,
    hold_until_commit,
    locked,
)
from zkcoord.testing import fake_store

each_kind = pytest.mark.parametrize("kind", ["Semaphore", "ReadWriteLock"])


def make(name, path, **options):
    """Return a lock of that class which admits one holder."""
    if name.endswith("Semaphore"):
        return getattr(library, name)(path, permits=1, **options)
    lock = getattr(library, name)(path, **options)
    return getattr(lock, "write", lock)


def store_of(hosts):
    return "Redis" if "redis" in hosts else "Sql" if "://" in hosts else "Zk"


@each_kind
def test_it_follows_a_later_configure_and_is_the_lock_of_that_store(anywhere, use, path, tmp_path, kind):
    use(f"sqlite:///{tmp_path}/wrong.db")
    lock, of_tasks = make(kind, path, label="orders"), make(f"Async{kind}", path)
    configure(anywhere)
    own = make(store_of(anywhere) + kind, path, owner="other")

    with lock as grant:
        assert own.try_acquire() is None
        assert asyncio.run(of_tasks.try_acquire()) is None
        assert (grant.token, "orders") in [(one.token, one.label) for one in own.queue()]
        assert not hasattr(grant, "fence")
    with own:
        assert lock.try_acquire() is None
    assert not (tmp_path / "wrong.db").exists()


def test_a_later_configure_sets_the_lease_of_a_given_client(hosts_of, path):
    url = hosts_of("redis")
    pool = Semaphore(path, permits=1, client=url)
    configure(url, session_timeout=300)
    with pool as grant:
        assert grant.remaining() > 100


@pytest.mark.system
def test_run_takes_the_same_locks(anywhere, path, spawn):
    with Semaphore(f"{path}-a", permits=2).acquire(permits=2), ReadWriteLock(f"{path}-b").write:
        for words in (["--permits", "1/2", f"{path}-a"], ["--shared", f"{path}-b"]):
            assert 1 == spawn(anywhere, "run", "--wait", "0", *words, "true").wait(PATIENCE_S)


@each_kind
def test_a_lock_that_was_used_follows_the_fixtures(anywhere, path, kind):
    lock = make(kind, path)
    with lock:
        pass
    for _ in range(2):
        with fake_store() as store, pytest.raises(GrantLostError), lock:
            store.lose(path)
    with lock:
        assert make(store_of(anywhere) + kind, path, owner="other").try_acquire() is None


@pytest.mark.parametrize("clone", [copy.copy, lambda lock: pickle.loads(pickle.dumps(lock))])
def test_a_copy_has_the_settings_and_holds_nothing(anywhere, path, clone):
    pool, pair = Semaphore(f"{path}-a", permits=1, label="orders"), ReadWriteLock(path, label="orders")
    for lock, other_of in (pool, clone), (pair.write, clone), (pair.write, lambda _: clone(pair).read):
        with lock:
            other = other_of(lock)
            assert in_thread(other.try_acquire).result(PATIENCE_S) is None
        with other:
            assert {"orders"} == {one.label for one in other.queue()}
    stored = pickle.dumps([pool, pair, AsyncSemaphore(path, permits=1), AsyncReadWriteLock(path).read])
    assert b"zkcoord._" not in stored


@each_kind
def test_it_is_held_until_the_commit(anywhere, path, tmp_path, kind):
    other = make(kind, path, owner="other")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("CREATE TABLE orders (id)")
        with hold_until_commit(make(kind, path), connection):
            connection.execute("INSERT INTO orders VALUES (1)")
            assert other.try_acquire() is None
        assert not connection.in_transaction
    assert other.acquire(timeout=PATIENCE_S).release()


def test_locked_takes_a_permit(anywhere, path):
    assert 2 == locked(path, lock=partial(Semaphore, permits=3))(Semaphore(path, permits=3).available)()


@pytest.mark.timing  # a pause would add a renewal
@each_kind
def test_a_free_one_sends_the_same_requests_as_the_stores_class(hosts_of, use, path, kind):
    url = use(hosts_of("redis"))

    def commands_for(lock, server):
        lock.acquire().release()  # connects, and loads the scripts
        with server.monitor() as monitor:
            lock.acquire().release()
            server.echo("end")
            seen = takewhile(lambda one: one["command"] != "ECHO end", monitor.listen())
            return [one["command"].split()[:2] for one in seen if path in one["command"]]

    with redis.Redis.from_url(url) as server:
        assert (
            [] != commands_for(make(f"Redis{kind}", path), server) == commands_for(make(kind, path), server)
        )


@pytest.mark.timing  # a pause would add a renewal
@each_kind
def test_a_free_one_sends_the_same_statements_as_the_stores_class(hosts_of, path, kind):
    url, statements = hosts_of("postgres"), []

    class Counting(psycopg.Cursor):
        def execute(self, query, *given, **named):
            statements.append(query)
            return super().execute(query, *given, **named)

    def connect():
        return psycopg.connect(url, cursor_factory=Counting)

    def statements_for(name):
        make(name, path, client=connect).acquire().release()  # connects, and makes the table
        statements.clear()
        make(name, path, client=connect).acquire().release()
        return list(statements)

    assert [] != statements_for(f"Sql{kind}") == statements_for(kind)


@pytest.mark.parametrize("side", ["read", "write"])
@pytest.mark.parametrize("store", ["", "Zk", "Redis", "Sql"])
def test_messages_name_a_side_as_programs_do(store, side):
    name = f"Async{store}ReadWriteLock"
    lock = getattr(getattr(library, name)("/a"), side)
    assert f"<{name}.{side} /a>" == repr(lock)

    def call_locked():
        decorated = locked("/a", lock=lambda path, **options: lock)(lambda: None)
        decorated()

    for mistake in (lambda: lock.release, lambda: hold_until_commit(lock, None), call_locked):
        with pytest.raises((AttributeError, ConfigError), match=rf"\b{name}\.{side}\b"):
            mistake()


@each_kind
@pytest.mark.parametrize("front_name", ["", "Async"])
@pytest.mark.parametrize(
    "options",
    [
        {"client": "nats://a"},
        {"client": 7},
        {"client": ["redis://a", "redis://b", "redis://c"]},
        {"label": ""},
    ],
)
def test_wrong_arguments_and_redlock_are_refused_at_once(front_name, kind, options):
    with pytest.raises(ConfigError):
        make(front_name + kind, "/a", **options)


# --- the classes of one store, on another


def refusal(name, **options):
    """Return the message and the notes of the error that the first use of a class raises."""
    run = asyncio.run if name.startswith("Async") else bool
    with pytest.raises(ConfigError) as caught:
        run(make(name, "/a", **options).try_acquire())
    return " ".join([str(caught.value), *getattr(caught.value, "__notes__", ())])


@pytest.mark.parametrize("is_default", [True, False])
@pytest.mark.parametrize(("store", "other"), [("Redis", "zookeeper"), ("Sql", "redis"), ("Zk", "sqlite")])
def test_the_error_names_the_class_that_works(store, other, is_default, use, hosts_of):
    hosts = use(hosts_of(other))
    client = None if is_default else Coordinator.of() if other == "zookeeper" else hosts
    for front_name in ("", "Async"):
        for kind in ("Lock", "Semaphore", "ReadWriteLock"):
            said = refusal(front_name + store + kind, client=client)
            assert re.search(rf"\b{front_name}{kind}\b", said), said
            assert "Side" not in said


def test_the_fake_store_names_the_class_that_works():
    with fake_store():
        assert re.search(r"\bAsyncSemaphore\b", refusal("AsyncZkSemaphore"))


def test_a_multi_lock_names_the_sides_that_it_takes():
    with pytest.raises(ConfigError, match="sides of a ZkReadWriteLock, not ReadWriteLock"):
        ZkMultiLock([ReadWriteLock("/a").read])
