"""``acquire(until=…)`` on every store, for threads and asyncio: it ends that one wait, and leaves nothing."""

import asyncio
import re
import sys
import threading

import pytest

import zkcoord
from tests.support.servers.stores import MAIN
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, AcquireTimeoutError, ConfigError, Status
from zkcoord._core.limits import bad_limit_error
from zkcoord._runtime import shared_worker, shared_worker_async
from zkcoord._stores.zookeeper.session.acquire import ZkAcquire

pytestmark = pytest.mark.fronts("threads", "asyncio")

on_main_stores = pytest.mark.parametrize("place", MAIN, indirect=True)

LOCKS = {
    "plain": lambda place, **options: place.lock(**options),
    "permit": lambda place, **options: place.semaphore(1, **options),
    "write": lambda place, **options: place.read_write(**options).write,
    "read": lambda place, **options: place.read_write(**options).read,
}


class SetAfter:
    """An event that counts as set once it was checked so many times."""

    def __init__(self, checks):
        self.checks_left = checks

    def is_set(self):
        self.checks_left -= 1
        return self.checks_left < 0


def watchers():
    """Return the running watchers of ``until=``, of threads and of event loops."""
    workers = shared_worker._workers | shared_worker_async._workers_async
    return [worker for (_, _, purpose), worker in workers.items() if purpose == "until"]


@pytest.mark.parametrize("lock_kind", LOCKS)
def test_event_ends_one_wait_of_a_shared_lock_object(place, lock_kind):
    holder = LOCKS["write" if lock_kind == "read" else lock_kind](place, client=place.clients())
    lock = LOCKS[lock_kind](place)
    stop = threading.Event()
    with holder:
        ended = in_thread(lambda: lock.acquire(until=stop))
        wait_until(watchers)
        other = in_thread(lambda: lock.acquire(until=threading.Event()))

        stop.set()

        with pytest.raises(AcquireCancelledError, match="its until= is set") as raised:
            ended.result(PATIENCE_S)
        assert ("cancelled", place.path) == (raised.value.reason, raised.value.path)
        assert not other.done()
    assert other.result(PATIENCE_S).release()
    wait_until(lambda: () == lock.queue())
    wait_until(lambda: not watchers())  # although `raised` still has the traceback


def test_set_event_gets_no_grant_even_of_a_free_or_own_lock(place):
    lock = place.lock()
    stop = threading.Event()
    with lock.acquire(until=stop) as grant:
        stop.set()
        with pytest.raises(AcquireCancelledError):
            lock.acquire(until=stop)
        assert Status.LOST is not grant.status
    for timeout in (None, 0):
        with pytest.raises(AcquireCancelledError):
            lock.acquire(timeout=timeout, until=stop)
    assert place.is_free()


@pytest.mark.parametrize("lock_kind", ["plain", "permit"])
def test_event_that_is_set_at_any_point_of_an_acquire_leaves_nothing(place, lock_kind):
    """The last of these points lies between the grant and the return."""
    lock = LOCKS[lock_kind](place)
    for checks in range(100):
        stop = SetAfter(checks)
        try:
            grant = lock.acquire(until=stop)
        except AcquireCancelledError:
            assert LOCKS[lock_kind](place, owner="next").acquire(timeout=PATIENCE_S / 2).release()
        else:
            break
    assert checks > 2
    assert grant.release()
    wait_until(lambda: () == lock.queue())


@on_main_stores
def test_grant_that_comes_between_two_polls_is_released(place, monkeypatch):
    for module in ("until", "until_async"):
        monkeypatch.setattr(f"zkcoord._lock.{module}.POLL_S", 10 * PATIENCE_S)
    lock = place.lock()
    is_granted = type("Granted", (), {"is_set": lambda _: any(map(lock._is_held_by, ["name:late"]))})()

    with pytest.raises(AcquireCancelledError):
        place.lock(owner="late").acquire(until=is_granted)

    wait_until(place.is_free)


@on_main_stores
@pytest.mark.parametrize("name", ["Lock", "Semaphore", "ReadWriteLock"])
def test_classes_for_any_store_pass_it_on(place, name):
    def make():
        permits = {"permits": 1} if name == "Semaphore" else {}
        lock = place.locks[name](place.path, client=place.clients(), **permits)
        return lock.write if name == "ReadWriteLock" else lock

    with make(), pytest.raises(AcquireCancelledError):
        in_thread(lambda: make().acquire(until=SetAfter(6))).result(PATIENCE_S)


@pytest.mark.parametrize("place", ["embedded"], indirect=True)
def test_multi_lock_leaves_the_queue_of_each_path(place):
    paths = [f"{place.path}-a", f"{place.path}-b"]
    stop = threading.Event()
    with place.lock(paths[1], client=place.clients()):
        waiting = in_thread(
            lambda: place.locks["ZkMultiLock"](paths, client=place.client).acquire(until=stop)
        )
        wait_until(lambda: 2 == len(place.lock(paths[1]).queue()))
        stop.set()
        with pytest.raises(AcquireCancelledError):
            waiting.result(PATIENCE_S)
        wait_until(lambda: [0, 1] == [len(place.lock(path).queue()) for path in paths])


@on_main_stores
def test_loss_of_another_lock_ends_the_wait(place):
    with place.lock(client=place.clients(), owner="other"):
        outer = place.lock(f"{place.path}-outer", max_hold=0.05).acquire()
        with pytest.raises(AcquireCancelledError):
            place.lock().acquire(until=outer.lost)
        outer.release()


@pytest.mark.timing
@on_main_stores
def test_timeout_still_ends_the_wait(place):
    with place.lock(client=place.clients(), owner="other"), pytest.raises(AcquireTimeoutError):
        place.lock().acquire(timeout=0.3, until=threading.Event())


@on_main_stores
def test_error_of_the_event_reaches_the_caller(place):
    class Broken:
        def is_set(self):
            return watchers() and 1 / 0

    with place.lock(client=place.clients(), owner="other"), pytest.raises(ZeroDivisionError):
        place.lock().acquire(until=Broken())
    wait_until(place.is_free)


@pytest.mark.parametrize("name", ["RedisLock", "RedisSemaphore", "SqlLock", "ZkLock", "ZkSemaphore", "Lock"])
def test_wrong_event_is_refused_before_any_request(front, name, monkeypatch):
    options = {"permits": 1} if "Semaphore" in name else {}
    options |= (
        {} if "Zk" in name else {"client": "sqlite:///unused" if "Sql" in name else "redis://redis.invalid"}
    )
    lock = front.locks[name]("/a", **options)
    monkeypatch.setattr(
        type(getattr(lock, "_inner", lock)), "_acquire", lambda *_, **__: pytest.fail("asked")
    )
    for wrong in (5.0, True, False, "stop", threading.Event, lambda: True, threading.Event().is_set):
        with pytest.raises(ConfigError, match="until must be an event"):
            lock.acquire(until=wrong)


@pytest.mark.fronts("threads")
@on_main_stores
def test_lock_without_the_options_runs_none_of_their_code(place):
    called = set()
    sys.setprofile(lambda frame, *_: called.add(f"{frame.f_globals['__name__']}:{frame.f_code.co_name}"))
    try:
        with place.lock().acquire() as grant:
            grant.check()
    finally:
        sys.setprofile(None)

    assert "zkcoord._lock.grant:check" in called
    assert [] == [name for name in called if re.search(r"_lock\.until:|:_acquire_until|:record_check", name)]


@pytest.mark.fronts("threads")
@pytest.mark.parametrize("fixture", ["zk_default", "zk_fake_store"])
def test_it_holds_under_the_fixtures_for_tests(request, fixture):
    async def wait_in_a_task():
        stop = asyncio.Event()
        asyncio.get_running_loop().call_later(0.01, stop.set)
        await zkcoord.AsyncLock("/a", owner="task").acquire(until=stop)

    request.getfixturevalue(fixture)
    with zkcoord.Lock("/a"):
        with pytest.raises(AcquireCancelledError):
            zkcoord.Lock("/a", owner="thread").acquire(until=SetAfter(5))
        with pytest.raises(AcquireCancelledError):
            asyncio.run(wait_in_a_task())
    wait_until(lambda: () == zkcoord.Lock("/a").queue())


@pytest.mark.fronts("threads")
@pytest.mark.parametrize("place", ["embedded"], indirect=True)
def test_second_acquire_of_one_call_is_stopped_too(place, monkeypatch):
    """A semaphore acquires again after it has restored its limit. The first acquire has left its `Stop` unread."""

    def find_the_limit_missing(acquire):
        monkeypatch.undo()
        stop.set()
        yield None, 1
        raise bad_limit_error(place.path, acquire.spec.rule, None)

    stop = threading.Event()
    with place.semaphore(1, client=place.clients()):
        semaphore = place.semaphore(None)
        assert 0 == semaphore.available()
        monkeypatch.setattr(ZkAcquire, "run", find_the_limit_missing)
        with pytest.raises(AcquireCancelledError):
            semaphore.acquire(timeout=PATIENCE_S / 2, until=stop)
