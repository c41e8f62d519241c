"""``max_check_interval=`` on every store, for threads and asyncio: a holder that hangs loses its lock, and no other."""

import asyncio
import pickle
import sqlite3
import time
from contextlib import closing
from datetime import timedelta
from unittest import mock

import pytest
import sqlalchemy
from django.db import connection as django_connection
from django.db import transaction
from sqlalchemy.orm import Session

import zkcoord
from tests.support.servers.django_site import database as database
from tests.support.servers.stores import MAIN
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, GrantLostError, NotHeldError, Status, hold_until_commit, locked
from zkcoord._lock.spec import as_plain

pytestmark = pytest.mark.fronts("threads", "asyncio")

REASON = "max_check_interval"

#: An interval that never passes in a test.
LONG_S = 1000.0

on_main_stores = pytest.mark.parametrize("place", MAIN, indirect=True)

LOCKS = {
    "plain": lambda place, **options: place.lock(**options),
    "permit": lambda place, **options: place.semaphore(1, **options),
    "write": lambda place, **options: place.read_write(**options).write,
    "read": lambda place, **options: place.read_write(**options).read,
}


def limit_of(grant):
    """Return when the grant is lost unless it is checked. On asyncio, too."""
    return grant._hold.limit_at


@pytest.mark.parametrize("lock_kind", LOCKS)
def test_hung_holder_is_marked_lost_before_the_next_is_granted(place, lock_kind):
    grant = LOCKS[lock_kind](place, max_check_interval=0.05).acquire()
    reasons = []
    grant.on_lost(lambda _, reason: reasons.append(reason))

    # Nothing reads the grant meanwhile, which would notice the loss itself.
    following = LOCKS["write" if lock_kind == "read" else lock_kind](
        place, client=place.clients(), owner="next"
    )
    with following.acquire(timeout=PATIENCE_S / 2):
        assert grant._hold.is_released_or_lost

    with pytest.raises(GrantLostError, match=r"check\(\) was not called within") as raised:
        grant.check()
    assert (REASON, Status.LOST, 0.0) == (raised.value.reason, grant.status, grant.remaining())
    assert not grant.release()
    wait_until(lambda: [REASON] == reasons)


@pytest.mark.timing
@pytest.mark.fronts("threads")
@on_main_stores
def test_holder_that_checks_keeps_its_lock_until_it_hangs(place):
    grant = place.lock(max_check_interval=0.5).acquire()
    following = in_thread(place.lock(client=place.clients()).acquire)
    for _ in range(35):
        time.sleep(0.02)
        grant.check()
    assert not following.done()

    assert following.result(PATIENCE_S).release()
    assert (REASON, False) == (grant.loss_reason, grant.release())


@on_main_stores
@pytest.mark.parametrize("name", ["Lock", "Semaphore", "ReadWriteLock"])
def test_classes_for_any_store_pass_it_on(place, name):
    permits = {"permits": 1} if name == "Semaphore" else {}
    lock = place.locks[name](place.path, client=place.client, max_check_interval=0.01, **permits)

    grant = (lock.write if name == "ReadWriteLock" else lock).acquire()

    assert grant.lost.wait(PATIENCE_S)
    assert (REASON, False) == (grant.loss_reason, grant.release())


@pytest.mark.parametrize("place", ["embedded"], indirect=True)
def test_multi_lock_frees_all_its_paths(place):
    paths = [f"{place.path}-a", f"{place.path}-b"]
    grant = place.locks["ZkMultiLock"](paths, client=place.client, max_check_interval=0.01).acquire()

    following = place.locks["ZkMultiLock"](paths, client=place.clients(), owner="next")
    assert following.acquire(timeout=PATIENCE_S).release()
    assert (REASON, False) == (grant.loss_reason, grant.release())


def test_only_a_check_of_an_unreleased_grant_counts(place):
    lock = place.lock(max_check_interval=LONG_S)
    with lock as grant:
        limit = limit_of(grant)
        with lock.acquire() as inner:
            assert (Status.LOST is not grant.status, False) == (True, grant.lost.wait(0))
            assert (None, True) == (grant.loss_reason, grant.remaining() > 0)
        with pytest.raises(NotHeldError):
            inner.check()
        assert limit == limit_of(grant)

        in_thread(grant.check).result(PATIENCE_S)
        assert limit < limit_of(grant)


@pytest.mark.parametrize("place", ["embedded"], indirect=True)
def test_requests_of_a_zookeeper_grant_are_no_progress(place):
    with place.lock(max_check_interval=LONG_S) as grant:
        limit = limit_of(grant)
        grant.verify()
        grant.note("waiting")
        with grant.transaction() as writes:
            writes.create(f"{place.path}-result", b"")
        assert limit == limit_of(grant)


def commit_with_a_driver(grant, file):
    with closing(sqlite3.connect(file)) as connection, hold_until_commit(grant, connection):
        pass


def fence(grant, file):
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("BEGIN")
        grant.fence(connection)
        connection.commit()


def new_session():
    return Session(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool))


def commit_a_session(grant, _):
    with new_session() as session, hold_until_commit(grant, session):
        session.execute(sqlalchemy.text("SELECT 1"))


def release_after_commit(grant, _):
    with new_session() as session:
        session.execute(sqlalchemy.text("SELECT 1"))
        zkcoord.release_after_commit(grant, session, refresh=())
        session.commit()


def commit_inside_atomic(grant, _):
    with (
        mock.patch(
            "zkcoord._lock.transactions.commit_django._check_sees_new_commits"
        ),  # which refuses SQLite
        transaction.atomic(),
        hold_until_commit(grant, django_connection),
    ):
        pass


@pytest.mark.fronts("threads")
@pytest.mark.parametrize(
    "step", [commit_with_a_driver, fence, commit_a_session, release_after_commit, commit_inside_atomic]
)
def test_commits_and_fences_are_no_progress(step, tmp_path):
    file = tmp_path / "locks.db"
    grant = zkcoord.SqlLock("/a", client=f"sqlite:///{file}", max_check_interval=LONG_S).acquire()
    limit = limit_of(grant)

    step(grant, file)

    assert limit == limit_of(grant)
    grant.release()


@on_main_stores
def test_the_first_acquire_of_an_owner_decides(place):
    with place.lock() as unlimited, place.lock(max_check_interval=0.001):
        assert not unlimited.lost.wait(0.01)
    with place.lock(max_check_interval=LONG_S) as limited, place.lock() as inner:
        limit = limit_of(limited)
        inner.check()
        assert limit < limit_of(limited) < limit + PATIENCE_S


@on_main_stores
def test_read_grant_and_write_grant_have_their_own_limits(place):
    lock = place.read_write(max_check_interval=LONG_S)
    with lock.read as reading, lock.try_upgrade() as writing:
        read_limit, write_limit = limit_of(reading), limit_of(writing)
        writing.check()
        assert read_limit == limit_of(reading)
        assert write_limit < limit_of(writing)


@pytest.mark.parametrize("place", ["embedded"], indirect=True)
def test_lingering_hold_is_not_entered_without_the_limit(place):
    with place.lock(linger=LONG_S) as lingering:
        pass

    grant = place.lock(max_check_interval=0.01).acquire()

    assert grant.token > lingering.token
    assert grant.lost.wait(PATIENCE_S)
    grant.release()


@pytest.mark.fronts("threads")
@on_main_stores
def test_locked_function_that_hangs_loses_its_lock(place):
    @locked(place.path, client=place.client, grant="grant", max_check_interval=0.01)
    def hang(grant):
        grant.lost.wait(PATIENCE_S)

    @locked(place.path, client=place.client, grant="grant", max_check_interval=0.01)
    async def hang_in_a_task(grant):
        await asyncio.Event().wait()

    with pytest.raises(GrantLostError, match=REASON):
        hang()
    with pytest.raises(GrantLostError, match=REASON):
        asyncio.run(asyncio.wait_for(hang_in_a_task(), PATIENCE_S))


@pytest.mark.fronts("threads")
def test_steps_of_a_locked_generator_are_no_progress(zk_fake_store):
    @locked("/a", grant="grant", max_check_interval=LONG_S)
    async def limits(grant):
        for _ in range(3):
            yield limit_of(grant)

    async def collect():
        return {limit async for limit in limits()}

    assert 1 == len(asyncio.run(collect()))


@pytest.mark.fronts("threads")
@pytest.mark.parametrize("fixture", ["zk_default", "zk_fake_store"])
def test_it_holds_under_the_fixtures_for_tests(request, fixture):
    request.getfixturevalue(fixture)
    grant = zkcoord.Lock("/a", max_check_interval=0.01).acquire()

    assert zkcoord.Lock("/a", owner="next").acquire(timeout=PATIENCE_S).release()
    assert (REASON, False) == (grant.loss_reason, grant.release())


# --- arguments, which need no server


def no_database():
    raise AssertionError("a wrong argument must be refused before any request")


CLIENTS = {"": None, "Zk": None, "Redis": "redis://redis.invalid", "Sql": no_database}
CLASSES = [store + kind for store in CLIENTS for kind in ("Lock", "Semaphore", "ReadWriteLock")]


@pytest.mark.parametrize("name", [*CLASSES, "ZkMultiLock"])
def test_wrong_interval_is_refused_by_name(front, name):
    path = ["/a", "/b"] if name == "ZkMultiLock" else "/a"
    options = {"client": next((CLIENTS[store] for store in ("Redis", "Sql") if store in name), None)}
    options |= {"permits": 1} if "Semaphore" in name else {}
    for wrong in (0, -1, "5", True, float("nan"), float("inf"), timedelta(0)):
        with pytest.raises(ConfigError, match=REASON):
            front.locks[name](path, max_check_interval=wrong, **options)
    for right in (5, 0.5, timedelta(minutes=1), 1e30, None):
        front.locks[name](path, max_check_interval=right, **options)


def test_linger_is_refused(front):
    with pytest.raises(ConfigError, match="linger and max_check_interval cannot be combined"):
        front.locks["ZkLock"]("/a", linger=1.0, max_check_interval=1.0)


@pytest.mark.fronts("threads")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_check_interval": 5}, "max_check_interval needs grant="),
        ({"max_check_interval": 0, "grant": "grant"}, "max_check_interval must be positive"),
    ],
)
def test_locked_refuses_a_wrong_use_at_decoration(options, message):
    with pytest.raises(ConfigError, match=message):
        locked("/a", **options)(lambda grant=None: None)


@pytest.mark.fronts("threads")
def test_only_a_lock_with_the_option_has_it_in_its_pickle():
    """Earlier releases refuse a field that they do not know."""
    assert REASON.encode() not in pickle.dumps(zkcoord.ZkLock("/a", max_hold=5))
    limited = pickle.loads(pickle.dumps(zkcoord.ZkLock("/a", max_check_interval=5)))
    assert 5 == as_plain(limited._spec)["max_check_interval_s"]
