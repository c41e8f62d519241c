"""`Lock` and `AsyncLock` are the lock of whichever store is configured. `test_any_kind.py` has the other kinds."""

import asyncio
import copy
import pickle
import sqlite3
from contextlib import closing

import pytest

import zkcoord as library
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AlreadyHeldError,
    AsyncLock,
    ConfigError,
    GrantLostError,
    Lock,
    configure,
    hold_until_commit,
    locked,
)
from zkcoord.testing import fake_store


def own_class(hosts):
    return getattr(library, "RedisLock" if "redis" in hosts else "SqlLock" if "://" in hosts else "ZkLock")


def test_it_follows_a_later_configure_and_is_the_lock_of_that_store(anywhere, use, path, tmp_path):
    use(f"sqlite:///{tmp_path}/wrong.db")
    lock = Lock(path, timeout=PATIENCE_S, label="orders")
    configure(anywhere)

    with lock as grant:
        assert own_class(anywhere)(path, owner="other").try_acquire() is None
        assert grant.token == locked(path, timeout=0, grant="grant")(lambda *, grant: grant.token)()
        assert [(grant.token, "orders")] == [(one.token, one.label) for one in lock.queue()]
    with own_class(anywhere)(path, owner="other"):
        assert lock.try_acquire() is None
    assert not (tmp_path / "wrong.db").exists()


def test_tasks_exclude_each_other(anywhere, path):
    lock = AsyncLock(path)

    async def main():
        async with lock as first:
            assert await asyncio.create_task(lock.try_acquire()) is None
            assert [first.token] == [one.token for one in await lock.queue() if one.holds]
        async with lock as second:
            assert second.token > first.token

    asyncio.run(main())


def test_its_options_apply(anywhere, path):
    lock = Lock(path, reentrant=False)
    with lock, pytest.raises(AlreadyHeldError):
        lock.acquire()
    with pytest.raises(GrantLostError, match="max_hold"), Lock(path, max_hold=0.05) as grant:
        grant.lost.wait(PATIENCE_S)


def test_cancel_ends_a_wait(anywhere, path):
    lock = Lock(path)
    with lock:
        waiter = in_thread(lock.acquire)
        wait_until(lambda: 2 == len(lock.queue()))
        lock.cancel()
        with pytest.raises(AcquireCancelledError):
            waiter.result(PATIENCE_S)


def test_a_lock_that_was_used_follows_the_fixtures(anywhere, path):
    lock = Lock(path)
    with lock:
        pass
    for _ in range(2):
        with fake_store() as store, lock as grant:
            assert [grant.token] == [one.token for one in store.queue(path)]
    with lock:
        assert own_class(anywhere)(path, owner="other").try_acquire() is None


@pytest.mark.parametrize("clone", [copy.copy, lambda lock: pickle.loads(pickle.dumps(lock))])
def test_a_copy_has_the_settings_and_holds_nothing(anywhere, path, clone):
    lock = Lock(path, label="orders")
    with lock:
        other = clone(lock)
        assert in_thread(other.try_acquire).result(PATIENCE_S) is None
    with other:
        assert ["orders"] == [one.label for one in other.queue()]
    assert b"_stores" not in pickle.dumps(lock) + pickle.dumps(AsyncLock(path))


def test_the_database_fences_its_commit(hosts_of, use, path):
    url = use(hosts_of("sqlite"))
    file = url.removeprefix("sqlite:///")
    with closing(sqlite3.connect(file)) as connection, closing(sqlite3.connect(file, timeout=0)) as thief:
        with (
            hold_until_commit(Lock(path), connection),
            pytest.raises(sqlite3.OperationalError, match="locked"),
        ):
            thief.execute("UPDATE zkcoord_locks SET token = token + 1 WHERE name = ?", [path])
        assert () == Lock(path).queue()


@pytest.mark.parametrize("kind", [Lock, AsyncLock])
@pytest.mark.parametrize("options", [{"client": "nats://a"}, {"client": 7}, {"timeout": -1}, {"label": ""}])
def test_wrong_arguments_are_refused_at_once(kind, options):
    with pytest.raises(ConfigError):
        kind("/a", **options)
