"""`Barrier`, for threads and for tasks."""

import asyncio
import time

import pytest

from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    QueueConflictError,
    ZkLock,
)
from zkcoord.recipes import AsyncBarrier, Barrier, Counter, WaitTimeoutError

pytestmark = pytest.mark.servers("embedded", "real")


@pytest.mark.timing
def test_waiters_go_on_when_it_is_opened(make_coordinator, path):
    barrier = Barrier(path, client=make_coordinator())
    barrier.wait(timeout=5.0)  # nobody has shut it
    assert barrier.shut()
    assert not barrier.shut()
    assert barrier.is_shut()
    waiting = [in_thread(Barrier(path, client=make_coordinator()).wait) for _ in range(3)]
    with pytest.raises(WaitTimeoutError):
        barrier.wait(timeout=1.0)
    with pytest.raises(WaitTimeoutError):
        barrier.wait(timeout=0)
    assert not any(one.done() for one in waiting)

    assert barrier.open()

    for one in waiting:
        one.result(PATIENCE_S)
    assert not barrier.open()
    assert not barrier.is_shut()
    barrier.wait(timeout=0)


def test_it_stays_shut_when_its_maker_has_gone_and_a_waiter_survives_its_sessions_end(
    make_coordinator, hosts, path
):
    maker = make_coordinator()
    Barrier(path, client=maker).shut()
    maker.close()
    waiter = make_coordinator()
    waiting = in_thread(Barrier(path, client=waiter).wait)
    wait_until(lambda: waiter.session_id is not None)
    end_session(waiter.client, hosts)
    wait_until(lambda: waiter.session_id is not None)
    assert not waiting.done()

    Barrier(path, client=make_coordinator()).open()

    waiting.result(PATIENCE_S)


def test_what_is_no_barrier_is_refused_and_left_alone(coordinator, zk, path):
    Counter(f"{path}-counter", client=coordinator).add()
    with ZkLock(path, client=coordinator, timeout=10.0):
        for place in (path, f"{path}-counter"):
            barrier = Barrier(place, client=coordinator)
            for use in (barrier.shut, barrier.open, barrier.is_shut, barrier.wait):
                with pytest.raises(QueueConflictError):
                    use()
    assert 1 == Counter(f"{path}-counter", client=coordinator).get()
    with pytest.raises(ConfigError):
        Barrier(path, client=coordinator).wait(timeout=-1)

    zk.create(f"{path}-java", b"10.0.0.1")  # Curator's holds the address of whoever has shut it
    assert Barrier(f"{path}-java", client=coordinator).is_shut()
    assert Barrier(f"{path}-java", client=coordinator).open()


def test_waiters_end_with_their_coordinator_and_leave_no_watch(make_coordinator, path):
    waiter = make_coordinator()
    barrier = Barrier(path, client=waiter)
    barrier.shut()
    for _ in range(5):
        with pytest.raises(WaitTimeoutError):
            barrier.wait(timeout=0)
    wait_until(lambda: path not in waiter.client._data_watchers)
    waiting = in_thread(barrier.wait)
    wait_until(lambda: waiter.client.state_listeners)
    waiter.close()
    assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)


def test_barrier_for_tasks(hosts, path):
    async def work():
        async with Coordinator(hosts) as coordinator:
            barrier = AsyncBarrier(path, client=coordinator)
            await barrier.wait(timeout=0)
            assert await barrier.shut()
            with pytest.raises(WaitTimeoutError):
                await barrier.wait(timeout=0)
            waiting = [asyncio.create_task(barrier.wait()) for _ in range(3)]
            await asyncio.sleep(0)
            assert await barrier.is_shut()
            assert await barrier.open()
            async with asyncio.timeout(PATIENCE_S):
                await asyncio.gather(*waiting)
            return await barrier.open()

    assert not asyncio.run(work())


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server(path):
    began = time.monotonic()
    with Coordinator("127.0.0.1:1") as coordinator, pytest.raises(ConnectionLostError):
        Barrier(path, client=coordinator).wait(timeout=0.2)
    assert time.monotonic() - began < PATIENCE_S
