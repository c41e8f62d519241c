"""Time in the pool's queue is no outage, a silent server is, and polls wait for all other requests."""

import asyncio
from collections import Counter
from queue import SimpleQueue

import pytest

from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, MemoryLock, memory_lock
from tests.support.waiting import in_thread
from zkcoord import AcquireTimeoutError, ConnectionLostError
from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import RequestPriority
from zkcoord._stores.leases.pool import MAX_CALLER_THREADS

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")

each_kind = pytest.mark.parametrize("kind", EXCLUSIVE_KINDS)


@pytest.fixture
def at_once(virtual, memory):
    """Runs a coroutine function on many free locks, 20 ms from the store. Gives each outcome, and when it came."""
    memory.latency_s = 0.01

    def run(kind, count, use, before=lambda: None):
        async def outcome(number):
            try:
                result = await use(memory_lock(kind, f"/{number}", client=memory.url, is_async=True))
            except (AcquireTimeoutError, ConnectionLostError) as error:
                result = type(error)
            return result, virtual.now - began

        async def main():
            return await asyncio.gather(*map(outcome, range(count)))

        MemoryLock("/first", client=memory.url).acquire().release()
        before()
        began = virtual.now
        return asyncio.run(main())

    return run


async def try_and_release(lock):
    grant = await lock.try_acquire()
    return grant and await grant.release()


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "count"), [("plain", 1000), ("permit", 300), ("write", 300)])
def test_tries_on_free_locks_are_all_granted_and_released(at_once, memory, kind, count):
    outcomes = at_once(kind, count, try_and_release)

    assert {True: count} == Counter(result for result, _ in outcomes)
    assert max(took_s for _, took_s in outcomes) > 3  # so most of them have waited for longer than a try does
    assert min(took_s for _, took_s in outcomes) < 0.5  # and no release has waited for the other tries


@each_kind
def test_silent_server_is_reported_to_all_tries_after_their_second(at_once, virtual, kind):
    outcomes = at_once(kind, 300, try_and_release, lambda: virtual.host.cut(60))

    assert {ConnectionLostError} == {result for result, _ in outcomes}
    assert max(took_s for _, took_s in outcomes) < 1.1


def test_server_that_falls_silent_is_reported_a_second_later(at_once, virtual):
    host = virtual.host

    def cut_later():
        virtual.sleep(1.5)
        host.cut(60)

    outcomes = at_once("plain", 600, lambda lock: lock.try_acquire(), lambda: in_thread(cut_later))

    failed = [took_s for result, took_s in outcomes if result is ConnectionLostError]
    assert len(failed) > 300
    assert 2.4 < min(failed) <= max(failed) < 2.7


@each_kind
def test_timeout_that_ends_in_the_queue_does_not_blame_the_server(at_once, kind):
    async def take(lock):
        try:
            return await lock.acquire(timeout=0.5)
        except ConnectionLostError as error:
            return str(error).partition(": ")[2]

    outcomes = at_once(kind, 300, take)

    errors = {result for result, _ in outcomes if isinstance(result, type | str)}
    assert {"the server answers, but this process was too busy"} == errors
    assert max(took_s for _, took_s in outcomes) < 0.7


def test_read_whose_timeout_ends_in_the_queue_does_not_blame_the_server(at_once):
    async def read(lock):
        try:
            return await lock.queue(timeout=0.5)
        except ConnectionLostError as error:
            return str(error).startswith("the server answers, but")

    assert {(), True} == {result for result, _ in at_once("plain", 300, read)}


@pytest.fixture
def renewer(virtual, memory):
    """A renewer all of whose threads for callers are busy for the next 0.1 s."""
    renewer = MemoryLock("/a", client=memory.url)._renewer()
    for _ in range(MAX_CALLER_THREADS):
        renewer.pool.start_operation(lambda _: virtual.sleep(0.1), virtual.now + 2)
    virtual.sleep(0.01)
    return renewer


def poll(renewer, step):
    mailbox = SimpleQueue()
    call = renewer.run_operation(
        mailbox, step, clock.now() + 2, latest=float("inf"), priority=RequestPriority.POLL
    )
    return renewer.pool.run(mailbox, call)


def test_other_requests_go_before_the_polls_that_were_there_first(virtual, renewer):
    order = []
    polls = [
        in_thread(poll, renewer, lambda _: order.append("poll") or virtual.sleep(0.1)) for _ in range(20)
    ]
    virtual.sleep(0.01)
    renewer.pool.start_operation(lambda _: order.append("other"), virtual.now + 2)

    for call in polls:
        call.result()
    assert order.index("other") < MAX_CALLER_THREADS


@pytest.mark.slow
def test_polls_are_not_starved_by_a_process_that_is_always_busy(virtual, renewer):
    def go_on(_=None):
        renewer.pool.start_operation(lambda _: virtual.sleep(0.02), virtual.now + 2, go_on)

    for _ in range(20):
        go_on()
    assert "answer" == in_thread(poll, renewer, lambda _: "answer").result(1.0)


def test_release_in_the_background_is_sent_once_however_long_it_waits(virtual, renewer):
    sent = []
    for _ in range(300):
        renewer.pool.start_operation(lambda _: virtual.sleep(0.1), virtual.now + 2)
    for _ in range(3):  # as the renewer does when no answer has come
        renewer.pool.start_operation(sent.append, virtual.now + 2, dedup_key="lease")
        virtual.sleep(2)
    assert not sent

    virtual.sleep(10)
    assert 1 == len(sent)
