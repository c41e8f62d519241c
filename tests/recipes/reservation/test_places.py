"""The promises of a reservation, on every store, with threads and with asyncio."""

import asyncio
import pickle
import threading
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
import redis

import zkcoord as library
from tests.recipes.reservation.conftest import names, on, take
from tests.support.front_ends.fronts import FRONTS, Tasks
from tests.support.front_ends.recipe_helpers import in_tasks
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireTimeoutError,
    ConfigError,
    GrantLostError,
    Lock,
    NotHeldError,
    QueueConflictError,
    RedisSemaphore,
    quote,
)
from zkcoord._lock.reservation_records import name_lock_path
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord._stores.redis.client import KEY_KINDS
from zkcoord.recipes import AsyncReservation, LeaderElection, Reservation, RunOnce
from zkcoord.recipes._reservation.acquire import PlaceAcquisition
from zkcoord.recipes._reservation.acquire_async import AsyncPlaceAcquisition
from zkcoord.recipes._reservation.places import encode_place
from zkcoord.testing import fake_store


@pytest.fixture(params=FRONTS)
def make(request, store, path):
    if request.param == "threads":
        yield partial(Reservation, path)
        return
    with Tasks() as tasks:
        yield partial(in_tasks(tasks), Reservation, path)


def test_a_place_belongs_to_its_name(make):
    key = make()
    token = take(key, "Zoë / 1")

    assert make().try_acquire("other", ttl=600) is None
    assert token == take(make(), "Zoë / 1", timedelta(hours=1))
    assert key.release("other") is False
    ((holder, its_token, places, since, remaining),) = key.holders()
    assert ("Zoë / 1", token, 1) == (holder, its_token, places)
    assert 600 < remaining <= 3600
    assert since.tzinfo is not None
    assert [True, False] == [make().release("Zoë / 1"), key.release("Zoë / 1")]
    assert () == key.holders()
    assert take(key, "Zoë / 1") > token


def test_a_place_ends_by_the_clock_and_a_late_release_frees_nobody(make):
    key = make()
    first = take(key, "a", None)
    ((_, _, _, since, remaining),) = key.holders()
    assert remaining is None
    assert first == take(key, "a")
    assert since == key.holders()[0].since
    assert first == take(key, "a", 0.05)

    assert take(key, "b") > first
    assert key.release("a") is False
    assert ["b"] == names(key)


def test_a_release_after_the_end_says_so(make):
    key = make()
    take(key, "a", 0.01)
    wait_until(lambda: not key.holders())
    assert key.release("a") is False


def test_renew_extends_a_place_and_takes_none(make):
    key = make()
    token = take(make(places=5), "a")
    take(make(places=5), "ended", 0.01)
    wait_until(lambda: ["a"] == names(key))
    since = key.holders()[0].since

    assert [False, False] == [key.renew(name, ttl=600) for name in ("ended", "stranger")]
    assert key.renew("a", ttl=timedelta(hours=2)) is True
    (place,) = key.holders()
    assert (("a", token, 5, since), True) == (place[:4], place.remaining > 7000)
    assert key.renew("a", ttl=None) is True
    assert key.holders()[0].remaining is None


def test_calls_of_one_name_share_one_wait(make, path):
    key, line = make(), Lock(f"{path}/%line")
    take(key, "a")
    calls = [in_thread(take, key, "b")]
    wait_until(Lock(name_lock_path(path, "b")).queue)
    other = in_thread(take, key, "c")
    wait_until(
        lambda: Lock(name_lock_path(path, "c")).queue() and ["b", "c"] == [one.label for one in line.queue()]
    )
    calls.append(in_thread(take, key, "b"))
    wait_until(lambda: 2 == len(Lock(name_lock_path(path, "b")).queue()))

    key.release("a")
    assert 1 == len({one.result(PATIENCE_S) for one in calls})
    assert ["b"] == names(key)
    key.release("b")
    other.result(PATIENCE_S)
    assert [(), ()] == [Lock(name_lock_path(path, name)).queue() for name in "bc"]


def test_a_write_that_is_on_its_way_does_not_land_after_a_release(store, path):
    places, name = reservation_store_for(None, path), "x" * 150  # a member's label is cut short
    data = encode_place(path, 0, f"{name}a", 1, 1)
    grant = places.lock(label=f"{name}a").acquire(timeout=PATIENCE_S)

    assert Reservation(path).release(f"{name}b") is False
    assert grant.token == places.holder(Deadline(PATIENCE_S)).token
    assert Reservation(path).release(f"{name}a") is False
    with pytest.raises(GrantLostError):
        places.add(grant, f"{path}/%place-1", data, Deadline(PATIENCE_S))
    assert [] == names(Reservation(path))
    with suppress(GrantLostError):
        grant.release()


def test_the_smallest_number_of_places_counts(make):
    take(make(places=3), "a")
    assert make().try_acquire("b", ttl=600) is None
    take(make(places=2), "b")

    with pytest.raises(AcquireTimeoutError) as raised:
        make(places=9).acquire("c", ttl=600, timeout=ANSWER_S / 10)
    assert "a, b" == raised.value.holder
    assert "a holder allows only 2 at a time" in raised.value.__notes__[0]
    make().release("b")
    take(make(places=9), "c")


@pytest.mark.timing
def test_a_crowd_gets_exactly_the_places(make):
    ready = threading.Barrier(8)

    def ask(name):
        key = make(places=3)
        key.holders()
        ready.wait(PATIENCE_S)
        return key.try_acquire(name, ttl=600)

    calls = {f"web-{n}": in_thread(ask, f"web-{n}") for n in range(8)}
    tokens = {name: token for name, call in calls.items() if (token := call.result(PATIENCE_S))}
    assert 3 == len(set(tokens.values()))
    assert tokens == {one.holder: one.token for one in make().holders()}


def test_waiters_go_in_order_and_block_no_renewal(make, path, monkeypatch):
    key, line, waiters = make(), Lock(f"{path}/%line"), {}
    # A caller first tries the line, and shows there for a moment. It has its place only after it has read the records.
    has_read = set()
    for cls in (PlaceAcquisition, AsyncPlaceAcquisition):
        monkeypatch.setattr(
            cls,
            "_renew_or_add",
            lambda self, grant, read=cls._renew_or_add: has_read.add(self._holder) or read(self, grant),
        )
    tokens = [take(key, "a")]
    for name in "bcd":
        waiters[name] = in_thread(take, key, name)
        wait_until(lambda: {*waiters} <= has_read and [*waiters] == [one.label for one in line.queue()])

    assert tokens[0] == key.try_acquire("a", ttl=600)
    assert [True, False] == [key.renew(name, ttl=600) for name in "ab"]
    assert key.try_acquire("late", ttl=600) is None
    assert make(places=5).try_acquire("late", ttl=600) is None
    for before, name in zip("abc", "bcd", strict=True):
        key.release(before)
        tokens.append(waiters[name].result(PATIENCE_S))
        assert [name] == names(key)
    assert sorted(set(tokens)) == tokens


def test_a_cancelled_waiter_leaves_the_line(store, path):
    async def main():
        key, waiters = AsyncReservation(path), []
        await key.acquire("a", ttl=600)
        for name in "bcd":
            waiters.append(asyncio.create_task(key.acquire(name, ttl=600)))
            await asyncio.to_thread(wait_until, lambda: len(waiters) == len(Lock(f"{path}/%line").queue()))
        for waiter in waiters[:2]:
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
        await key.release("a")
        await asyncio.wait_for(waiters[2], PATIENCE_S)

    asyncio.run(main())
    assert ["d"] == names(Reservation(path))


@on("zookeeper", "memory")
def test_a_waiter_that_allows_fewer_places_counts_too(store, path):
    wide, line = Reservation(path, places=3), Lock(f"{path}/%line")
    take(wide, "a")
    waiter = in_thread(take, Reservation(path), "b")
    wait_until(line.queue)

    assert wide.try_acquire("c", ttl=600) is None
    with pytest.raises(AcquireTimeoutError, match="the first waiter allows fewer places"):
        wide.acquire("c", ttl=600, timeout=0)
    wide.release("a")
    waiter.result(PATIENCE_S)


def semaphore(hosts, path):
    kind = "Redis" if "redis" in hosts else "Sql" if "://" in hosts else "Zk"
    return getattr(library, f"{kind}Semaphore")(path, permits=2)


@pytest.mark.parametrize("other", ["lock", "semaphore", "job", "election"])
def test_the_path_of_something_else_is_refused(store, path, other):
    def check(*_):
        with pytest.raises(QueueConflictError, match="used for something else"):
            take(Reservation(path), "a")
        assert () == Reservation(path).holders()

    if other == "job":
        RunOnce(path).run(bool, slot="batch-1")
        check()
    elif other == "election":
        with LeaderElection(path).lead(timeout=PATIENCE_S):
            check()
    elif other == "lock":
        with Lock(path):
            check()
        take(Reservation(path), "a")
    elif not store.startswith("memory"):
        semaphore(store, path).resize(3)
        check()


@on("redis")
@pytest.mark.parametrize("prefix", ["", "?zkcoord_prefix=shop"])
def test_on_one_redis_locks_semaphores_and_elections_refuse_too(store, path, prefix):
    url = store + prefix
    key = Reservation(path, client=url)
    token = take(key, "a")
    for call in (
        Lock(path, client=url).try_acquire,
        partial(Lock(path, client=url).acquire, timeout=PATIENCE_S),
        partial(RedisSemaphore(path, permits=2, client=url).acquire, timeout=PATIENCE_S),
        partial(RedisSemaphore(path, permits=None, client=url).resize, 3),
        lambda: LeaderElection(path, client=url).lead(timeout=PATIENCE_S).__enter__(),
    ):
        with pytest.raises(QueueConflictError, match="a reservation"):
            call()
    assert token == take(key, "a")
    key.release("a")
    with Lock(path, client=url, timeout=0):
        pass


@on("redis")
def test_locks_and_jobs_need_no_right_to_the_keys_of_reservations(store, path):
    keys = [f"~zkcoord:{kind}/*" for kind in (*KEY_KINDS, "records:")]
    with redis.Redis.from_url(store) as admin:
        admin.execute_command("ACL", "SETUSER", "narrow", "on", ">a", "+@all", *keys)
    for timeout in (0, PATIENCE_S):
        with Lock(path, client=store.replace("://", "://narrow:a@"), timeout=timeout):
            assert Lock(path, owner="other").try_acquire() is None
    RunOnce(f"{path}-job", client=store.replace("://", "://narrow:a@")).run(bool, slot="batch-1")


@on("zookeeper")
def test_on_zookeeper_a_lock_refuses_too(store, path):
    take(Reservation(path), "a")
    with pytest.raises(QueueConflictError):
        Lock(path).acquire(timeout=PATIENCE_S)
    assert ["a"] == names(Reservation(path))


def test_a_new_job_refuses_a_reserved_path(store, path):
    key, ran = Reservation(path), []
    token = take(key, "a")
    with pytest.raises(QueueConflictError):
        RunOnce(path).run(ran.append, slot="batch-1")
    assert ([], token) == (ran, take(key, "a"))


@on("redis")
def test_on_redis_a_place_that_has_ended_keeps_nothing_out(store, path):
    for name in ("lock", "semaphore", "job"):
        take(key := Reservation(f"{path}-{name}"), "a", 0.01)
        wait_until(lambda: not key.holders())

    with Lock(f"{path}-lock", timeout=0), RedisSemaphore(f"{path}-semaphore", permits=2, timeout=0):
        RunOnce(f"{path}-job").run(bool, slot="batch-1")


def test_paths_are_independent_also_if_nested_long_or_odd(store, path):
    paths = [path, f"{path}/below", f"{path}/{quote('%line')}", f"{path}/東京 {{a}}", f"{path}/{'x' * 300}"]
    for number, one in enumerate(paths):
        take(Reservation(one), f"\"{number}\\ ' é")
    assert [[f"\"{number}\\ ' é"] for number in range(5)] == [names(Reservation(one)) for one in paths]
    assert all(Reservation(one).release(f"\"{number}\\ ' é") for number, one in enumerate(paths))


@on("memory")
def test_bad_input_is_refused_and_stores_nothing(make, path):
    key = make()
    for holder in ("", " ", "a\n", "x" * 201, "\ud800", 7, None, b"a"):
        for call in (partial(key.try_acquire, ttl=1), partial(key.renew, ttl=1), key.release):
            with pytest.raises(ConfigError, match="holder must be"):
                call(holder)
    for ttl in (0, -1, float("nan"), float("inf"), "1h", True, 4e8, timedelta(0)):
        for call in (key.try_acquire, key.renew):
            with pytest.raises(ConfigError, match="ttl"):
                call("a", ttl=ttl)
    with pytest.raises(ConfigError, match="timeout"):
        key.acquire("a", ttl=1, timeout=-1)
    for places in (0, 1001, 1.0, True):
        with pytest.raises(ConfigError, match="places"):
            make(places=places)
    for wrong in ("/", *(f"{path}/%{one}" for one in ("line", "place-1/a", "pause-1", "now", "names/a"))):
        with pytest.raises(ConfigError, match="path"):
            Reservation(wrong)
    assert () == key.holders()


def test_redlock_is_refused():
    with pytest.raises(ConfigError, match="Redlock"):
        Reservation("/a", client=[f"redis://127.0.0.1:{port}" for port in (1, 2, 3)])


def test_the_fake_store_ends_places(path):
    with fake_store() as fake:
        key = Reservation(path, places=3)
        tokens = [take(key, name, ttl) for name, ttl in (("a", 600), ("b", None), ("c", 600))]
        fake.lose(path, token=tokens[0])
        assert (["b", "c"], False) == (names(key), key.renew("a", ttl=600))
        fake.lose(path)
        assert [] == names(key)
        with pytest.raises(NotHeldError):
            fake.lose(path)


def test_it_follows_the_fake_store_and_can_be_pickled(path):
    key = pickle.loads(pickle.dumps(Reservation(path, places=2)))
    for _ in range(2):
        with fake_store():
            assert () == key.holders()
            assert [True, True, False] == [bool(key.try_acquire(name, ttl=None)) for name in "abc"]
    assert 2 == pickle.loads(pickle.dumps(AsyncReservation(path, places=2))).places
