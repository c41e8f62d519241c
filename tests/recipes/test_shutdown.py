"""A shutdown is ordinary: signal handlers end what they may end, and nothing has failed."""

import asyncio
import signal
import subprocess
import sys
import threading
from contextlib import suppress

import pytest

from tests.support.waiting import PATIENCE_S, frame_of, in_thread, wait_until
from zkcoord import AcquireCancelledError, AsyncZkLock, GrantLostError, ZkLock
from zkcoord.cli.app import run as command
from zkcoord.recipes import (
    AsyncLeaderElection,
    AsyncPartitioner,
    AsyncScheduler,
    AsyncWorkQueue,
    Group,
    LeaderElection,
    Partitioner,
    WorkQueue,
    once,
)

pytestmark = [pytest.mark.servers("embedded"), pytest.mark.filterwarnings("error::RuntimeWarning")]


@pytest.fixture
def signal_when():
    """``signal_when(condition, handler)``: signal the main thread then. A handler of None leaves the present one."""
    before, sent = signal.getsignal(signal.SIGUSR1), []

    def send(condition):
        wait_until(condition)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    def begin(condition, handler):
        if handler is not None:
            signal.signal(signal.SIGUSR1, lambda *_: handler())
        sent.append(in_thread(send, condition))

    yield begin
    for one in sent:
        one.result(PATIENCE_S)
    signal.signal(signal.SIGUSR1, before)


def is_loop_asleep():
    return "select" == frame_of(threading.main_thread()).f_code.co_name


def is_refused(run):
    store = run.joining and run.joining._joined
    return store and store.persistent_entry._refused


@pytest.mark.parametrize(
    "way", ["threads", "signal.signal", "add_signal_handler", "task in a handler", "made in advance"]
)
@pytest.mark.parametrize("state", ["leading", "waiting", "owning", "joining"])
def test_a_signal_handler_stops_it(coordinator, make_coordinator, zk, path, signal_when, state, way):
    began, other = threading.Event(), make_coordinator()
    is_ready, is_async = began.is_set, way != "threads"
    if state in ("leading", "waiting"):
        recipe = (AsyncLeaderElection if is_async else LeaderElection)(path, client=coordinator)
    else:
        recipe = (AsyncPartitioner if is_async else Partitioner)(path, 2, "me", client=coordinator)
    if state == "waiting":
        ahead = ZkLock(path, client=other).acquire()
        is_ready = lambda: len(zk.get_children(path)) == 2  # noqa: E731
    if state == "joining":
        twin = Partitioner(path, 2, "me", client=other)
        in_thread(twin.run, lambda shard: shard.lost.wait())
        wait_until(Group(f"{path}/members", client=other).members)
        is_ready = lambda: any(map(is_refused, recipe._runs.values()))  # noqa: E731

    async def ignore_lost(_):
        began.set()
        await asyncio.Future()

    async def main():
        if way == "add_signal_handler":
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, recipe.stop)
        if way == "made in advance":
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, asyncio.create_task, recipe.stop())
        handlers = {
            "signal.signal": recipe.stop,
            "task in a handler": lambda: asyncio.create_task(recipe.stop()),
        }
        signal_when(lambda: is_ready() and is_loop_asleep(), handlers.get(way))
        await recipe.run(ignore_lost)
        assert began.is_set() == (state in ("leading", "owning"))
        assert await asyncio.create_task(recipe.stop())

    if is_async:
        asyncio.run(main())
    else:
        signal_when(is_ready, recipe.stop)
        recipe.run(lambda term: (began.set(), term.lost.wait()))

    assert not coordinator.session().state.holds
    if state == "waiting":
        ahead.release()
    if state == "joining":
        assert twin.stop(PATIENCE_S)


def test_stop_in_another_thread_takes_effect_although_its_result_is_kept(coordinator, path):
    election = AsyncLeaderElection(path, client=coordinator)
    kept = in_thread(election.stop).result(PATIENCE_S)
    asyncio.run(election.run(pytest.fail))
    assert asyncio.run(kept)


def test_stop_of_a_scheduler_takes_effect_although_its_result_is_kept(coordinator, path):
    async def main():
        scheduler = AsyncScheduler(once(path, slot="@yearly", client=coordinator)(lambda: None))
        running = asyncio.create_task(scheduler.run())
        await asyncio.sleep(0)
        kept = scheduler.stop()
        await asyncio.wait_for(running, PATIENCE_S)
        assert await kept

    asyncio.run(main())


def test_stop_needs_no_loop_and_still_gives_a_coroutine(coordinator, path):
    election = AsyncLeaderElection(path, client=coordinator)
    election.stop()
    asyncio.run(election.run(pytest.fail))
    assert asyncio.run(election.stop())


@pytest.mark.slow
def test_a_handler_that_closes_the_coordinator_wakes_a_sleeping_loop(
    make_coordinator, make_client, path, signal_when
):
    client = make_coordinator(kazoo=make_client())  # whose end wakes no loop by chance
    lock = ZkLock(path, client=make_coordinator())
    signal_when(lambda: len(lock.queue()) == 2 and is_loop_asleep(), client.close)
    with lock, pytest.raises(AcquireCancelledError):
        asyncio.run(AsyncZkLock(path, client=client).acquire())


@pytest.mark.parametrize("is_async", [False, True])
def test_revoke_moves_the_leader_of_run(hosts, coordinator, make_coordinator, path, is_async, caplog):
    tokens = []

    async def ignore_lost(term):
        tokens.append(term.token)
        await asyncio.Future()

    first = (AsyncLeaderElection if is_async else LeaderElection)(path, client=coordinator)
    if is_async:
        running = in_thread(asyncio.run, first.run(ignore_lost))
    else:
        running = in_thread(first.run, lambda term: (tokens.append(term.token), term.lost.wait()))
    wait_until(lambda: tokens)
    second = ZkLock(path, client=make_coordinator(), owner="second")
    waiting = in_thread(second.acquire)
    wait_until(lambda: len(second.queue()) == 2)

    assert 0 == command(["revoke", path, "--hosts", hosts, "--wait", str(PATIENCE_S)])

    waiting.result(PATIENCE_S).release()
    wait_until(lambda: len(tokens) == 2)
    first.stop()
    running.result(PATIENCE_S)
    assert "election.failed" not in caplog.text


def by_close(path, client):
    with WorkQueue(path, client=client, max_attempts=2) as queue:
        item = queue.claim(timeout=PATIENCE_S)
    assert item.lost


def by_ctrl_c(path, client):
    queue = WorkQueue(path, client=client, max_attempts=2)
    with queue, suppress(KeyboardInterrupt), queue.claim(timeout=PATIENCE_S):
        raise KeyboardInterrupt


def by_sigterm(path, client):
    before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(143))
    with (
        WorkQueue(path, client=client, max_attempts=2) as queue,
        suppress(SystemExit),
        queue.claim(timeout=PATIENCE_S),
    ):
        signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)


def by_cancellation(path, client):
    async def work():
        async with (
            AsyncWorkQueue(path, client=client, max_attempts=2) as queue,
            await queue.claim(timeout=PATIENCE_S),
        ):
            asyncio.current_task().cancel()
            await asyncio.Future()

    with suppress(asyncio.CancelledError):
        asyncio.run(work())


def by_close_in_the_background(path, client):
    queue = WorkQueue(path, client=client, max_attempts=2)
    item = queue.claim(timeout=PATIENCE_S)
    queue.close(timeout=0)
    assert item.lost


@pytest.mark.parametrize(
    "end", [by_close, by_ctrl_c, by_sigterm, by_cancellation, by_close_in_the_background]
)
def test_an_item_that_is_handed_back_has_not_failed(coordinator, path, end):
    with WorkQueue(path, client=coordinator, max_attempts=2) as queue:
        queue.put(b"work")
        for _ in range(3):
            end(path, coordinator)
        for _ in range(2):
            assert [] == queue.dead()
            item = queue.claim(timeout=PATIENCE_S)
            assert (b"work", True) == (item.data, item.redelivered)
            item.nack()
        assert [2] == [item.attempts for item in queue.dead()]


@pytest.mark.parametrize(("error", "claims"), [(SystemExit(1), 2), (KeyboardInterrupt(), 5)])
def test_an_item_that_always_ends_its_worker_is_put_aside(coordinator, path, monkeypatch, error, claims):
    monkeypatch.setattr("zkcoord.recipes._work_queue.claims.MAX_HAND_BACKS", 3)
    with WorkQueue(path, client=coordinator, max_attempts=2) as queue:
        queue.put(b"work")
        for _ in range(claims):
            with suppress(type(error)), queue.claim(timeout=PATIENCE_S):
                raise error
        assert queue.try_claim() is None
        assert 1 == len(queue.dead())


def test_work_that_returns_because_the_queue_closes_is_not_acknowledged(coordinator, path):
    queue = WorkQueue(path, client=coordinator)
    inside = threading.Barrier(9)

    def work():
        with queue.claim(timeout=PATIENCE_S) as item:
            inside.wait(PATIENCE_S)
            item.lost.wait()

    for _ in range(8):
        queue.put(b"work")
    workers = [in_thread(work) for _ in range(8)]
    inside.wait(PATIENCE_S)
    queue.close()

    assert all(isinstance(one.exception(PATIENCE_S), GrantLostError) for one in workers)
    assert 8 == WorkQueue(path, client=coordinator).size()


BUSY = """
import logging, sys, threading, zkcoord
from kazoo.client import KazooClient

def coordinator():
    if not IS_BORROWED:
        return zkcoord.Coordinator(HOSTS, session_timeout=40)
    client = KazooClient(HOSTS, timeout=40)
    client.start()
    return zkcoord.Coordinator(kazoo=client)

def block(*_):
    busy.release()
    threading.Event().wait()

busy, kept = threading.Semaphore(0), []
for number in range(3):
    one = coordinator()
    kept.append(zkcoord.ZkLock(f"{ROOT}/{number}", client=one).acquire())
    kept[-1].on_lost(block)
    one.client.exists(f"{ROOT}/setting-{number}", watch=block)
    one.client.create(f"{ROOT}/setting-{number}")
    busy.acquire()
print(flush=True)
raise RuntimeError
"""


@pytest.mark.system
@pytest.mark.parametrize("is_borrowed", [False, True])
def test_exit_frees_locks_whatever_callbacks_do(hosts, root, coordinator, is_borrowed):
    program = f"HOSTS, ROOT, IS_BORROWED = {hosts!r}, {root!r}, {is_borrowed}\n{BUSY}"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            for number in range(3):
                assert ZkLock(f"{root}/{number}", client=coordinator).acquire(timeout=20).release()
            assert is_borrowed or 1 == process.wait(PATIENCE_S)  # the program's own client waits, as in kazoo
        finally:
            process.kill()
