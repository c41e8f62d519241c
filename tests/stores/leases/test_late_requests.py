"""
What its owner has given up changes nothing: such a request is not sent, and one that arrives late is harmless.

``ZKCOORD_LATE_SEEDS=500`` runs more seeds.
"""

import asyncio
import logging
import os
import uuid
from contextlib import suppress
from queue import SimpleQueue

import pytest

from tests.support.servers import lease_places
from tests.support.servers.lease_places import on
from tests.support.virtual_time.faulty_store import FaultyStore, MemoryLock, memory_lock
from tests.support.virtual_time.late_network import LateNetwork
from tests.support.virtual_time.memory_wire import add_wires
from tests.support.virtual_time.virtual import VirtualTime
from zkcoord import ConnectionLostError, GrantLostError
from zkcoord._stores.leases.backend import MAX_LATER_WRITES, SHARED_OWNER, WritingHold
from zkcoord._stores.leases.server import LeaseServer
from zkcoord._stores.leases.shared.participants import Participants
from zkcoord._stores.leases.store_async import run_with_retries_async
from zkcoord._stores.memory import DRIVER
from zkcoord._stores.memory.participants import _snapshot
from zkcoord.recipes import AsyncRunOnce, Outcome, RunOnce, SlotName

SEEDS = int(os.environ.get("ZKCOORD_LATE_SEEDS", "3"))
KINDS = ("plain", "permit", "read", "write")

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")

place = lease_places.place


@pytest.fixture
def network(virtual):
    with LateNetwork(virtual) as made:
        yield made


def once(value):
    values = [value]
    return lambda *_: values.pop() if values else 0.0


def stored(memory, grant):
    """Return the token that the store has for a grant, and for how long it keeps it; None if it has none."""
    entry, owner = memory.lock_state(grant.path), grant._lease.id
    if entry.holder is not None and entry.holder.owner == SHARED_OWNER:
        roster = Participants(grant.path, _snapshot(memory, grant.path))
        return (me := roster.find(owner)) and (int(me.token), roster.remaining_s(me))
    return (entry.token, entry.holder.expires_at - memory._time.now) if entry.is_held_by(owner) else None


def is_backed(memory, grant):
    """Whether the store keeps a grant for at least as long as its holder trusts it."""
    left_s, found = grant._hold.remaining(), stored(memory, grant)
    return not left_s or (found is not None and found[0] == grant.token and found[1] >= left_s)


# --- not sent


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_async", [False, True])
def test_acquire_that_was_asked_again_is_not_sent_after_its_slow_connect(
    virtual, memory, network, kind, is_async
):
    async def hold():
        grant = lock.acquire(timeout=3)
        grant = await grant if is_async else grant
        memory.steps.clear()
        await asyncio.sleep(1.5)
        assert {"connect": 1} == memory.steps
        assert is_backed(memory, grant)

    network.connect_s, lock = once(3.3), memory_lock(kind, "/a", client=memory.url, is_async=is_async)
    asyncio.run(hold())


@pytest.mark.parametrize("way", ["timeout", "cancel"])
def test_step_is_not_sent_once_its_caller_has_left(virtual, memory, network, way):
    async def ask():
        task = asyncio.create_task(run_with_retries_async(server, sent.append, 1.0))
        await asyncio.sleep(0.1)
        if way == "cancel":
            task.cancel()
        with pytest.raises((ConnectionLostError, asyncio.CancelledError)):
            await task
        await asyncio.sleep(5)

    server, sent = LeaseServer(DRIVER, memory.url), []
    network.connect_s = once(0.5 if way == "cancel" else 3.0)
    asyncio.run(ask())
    assert ([], 1) == (sent, memory.steps["connect"])


def test_finished_job_is_recorded_if_its_caller_is_cancelled_during_a_connect(virtual, memory, network):
    async def work(_):
        runs.append(1)
        MemoryLock("/a", client=memory.url)._renewer().pool.connections.disconnect(virtual.now)
        network.connect_s = lambda: 0.1
        asyncio.get_running_loop().call_later(0.03, tasks[0].cancel)

    async def run_twice():
        for _ in range(2):
            job = AsyncRunOnce("/job", client=memory.url)
            tasks.append(asyncio.create_task(job.run(work, slot=SlotName("a"))))
            await asyncio.sleep(5)

    runs, tasks = [], []
    asyncio.run(run_twice())
    assert (True, Outcome.DONE, [1]) == (tasks[0].cancelled(), tasks[1].result().outcome, runs)


def test_connection_of_a_step_that_was_not_sent_serves_the_next(virtual, memory, network):
    network.connect_s = lambda: 5.0
    renewer, mailbox = MemoryLock("/a", client=memory.url)._renewer(), SimpleQueue()
    assert isinstance(
        renewer.pool.run(mailbox, renewer.run_operation(mailbox, id, virtual.now + 1)), TimeoutError
    )
    virtual.sleep(5)
    assert MemoryLock("/a", client=memory.url).try_acquire().release()


@pytest.mark.parametrize("kind", KINDS)
def test_take_that_begins_after_a_later_one_does_nothing(memory, kind):
    """Its thread has passed the pool's check, and was then held up."""
    with memory_lock(kind, "/a", client=memory.url) as grant:
        connection = grant._renewer.store.connect()
        memory.steps.clear()
        assert None is grant._lease.acquire_operation("{}", True, None, 0.0, [])(connection)
        assert not memory.steps


# --- harmless on arrival


@on("redis", "postgres", "sqlite", "mariadb", "memory")
def test_late_write_leaves_what_a_later_one_has_written(place):
    lock, name, owner = place.lock(), place.path, uuid.uuid4().hex
    lock.acquire().release()
    store, records = lock._renewer().store, lock._driver.record_backend(place.client)
    connection, first = store.connect(), 2**52 - 1
    token = store.acquire(connection, name, owner, 600.0, "{}", True)

    def write(version, **values):
        values = {f"/{path}": data for path, data in values.items()}
        assert records.write(connection, name, WritingHold(owner, token, version), values, [])
        return [found.data for found in records.read(connection, name, ["/a", "/b"])]

    assert [b"running", b"running"] == write(first, a=b"running", b=b"running")
    assert [b"done", b"running"] == write(first + 1, a=b"done")
    assert [b"done", b"running"] == write(first, a=b"running", b=b"running")
    assert [b"done", b"running"] == write(first, a=b"running")
    assert [b"another hold", b"running"] == write(first - MAX_LATER_WRITES, a=b"another hold")
    store.close(connection)


def test_late_start_of_an_attempt_does_not_undo_its_end(virtual, memory, network):
    def delay_s(name):
        if name == "release":  # so the late write finds the lock still held
            virtual.sleep(1.5)
        return name == "write" and first_write()

    def run():
        return RunOnce("/job", client=memory.url).run(lambda _: runs.append(1), slot=SlotName("a")).outcome

    runs, first_write, network.delay_s = [], once(0.5), delay_s
    virtual.random.random = lambda: 1.0  # the sender learns of the failure at once
    assert Outcome.RAN is run()
    virtual.sleep(5)
    assert (1, Outcome.DONE, [1]) == (network.late, run(), runs)


@pytest.mark.slow
@pytest.mark.parametrize("kinds", [("plain",), ("permit",), ("read", "write")])
def test_random_slow_connects_and_late_requests_change_no_grant(kinds, caplog):
    caplog.set_level(logging.CRITICAL, "zkcoord")
    for seed in range(SEEDS):
        with VirtualTime(seed=seed) as virtual, LateNetwork(virtual) as network:
            assert [] == play(virtual, network, kinds), f"seed {seed}"


@pytest.mark.slow
def test_random_late_requests_on_the_loop_change_no_grant(caplog, monkeypatch):
    caplog.set_level(logging.CRITICAL, "zkcoord")
    answered = add_wires(monkeypatch)
    for seed in range(SEEDS):
        with VirtualTime(seed=seed) as virtual, LateNetwork(virtual) as network:
            assert [] == play(virtual, network, ("plain",), tasks=3), f"seed {seed}"
    assert answered


def play(virtual, network, kinds, tasks=1):
    """Let threads and tasks of three hosts use one path. Return what was wrong."""
    memory, random, end = FaultyStore(virtual), virtual.random, virtual.now + 90.0
    held, grants, wrong = set(), [], []

    def check(_):
        wrong.extend(stored(memory, grant) for grant in list(held) if not is_backed(memory, grant))

    async def work(is_async):
        while virtual.now < end:
            lock = memory_lock(
                random.choice(kinds), "/a", client=memory.url_of(), is_async=is_async, permits=2
            )
            with suppress(GrantLostError, ConnectionLostError):
                grant = lock.try_acquire(timeout=random.choice([0, 2.5, 3, 10]))
                if grant := await grant if is_async else grant:
                    held.add(grant)
                    grants.append(grant.token)
                    await asyncio.sleep(random.choice([0.01, 1.5, 4.0]))
                    held.discard(grant)
                    await grant.release() if is_async else grant.release()
            if random.random() < 0.5:
                lock._renewer().pool.connections.disconnect(virtual.now)
            await asyncio.sleep(0.1)

    memory.latency_s, memory.after = 0.02, check
    network.connect_s = lambda: random.uniform(2, 4.5) if random.random() < 0.4 else 0.0
    network.delay_s = lambda _: random.uniform(0, 5) if virtual.now < end and random.random() < 0.08 else 0.0
    for call in [virtual.new_host().run(asyncio.run, work(number < tasks)) for number in range(3)]:
        call.result(200.0)
    virtual.sleep(30)
    assert (None, {}) == (memory.lock_state("/a").holder, memory.lock_state("/a").waiters)
    assert len(grants) >= 5
    assert network.late
    return wrong
