"""Only a few waiters of a process queue on the store. The others wait in the process, and notice no difference."""

import asyncio
import os
from collections import Counter
from contextlib import suppress

import pytest

from tests.support.servers.stores import KINDS, ZOOKEEPERS
from tests.support.virtual_time.faulty_store import EXCLUSIVE_KINDS, MemoryReadWriteLock, memory_lock
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    GrantLostError,
    LimitMismatchError,
    QueueConflictError,
    RedisLock,
    UpgradeError,
)
from zkcoord._stores.leases.acquire import LeaseAcquire
from zkcoord._stores.leases.local_queue import MAX_ACTIVE

CROWD = MAX_ACTIVE + 6

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")

each_kind = pytest.mark.parametrize("kind", EXCLUSIVE_KINDS)


@pytest.fixture
def lock(memory):
    """Makes a new lock object of the calling thread's host."""
    return lambda kind, **options: memory_lock(kind, "/a", **{"client": memory.url_of(), **options})


@pytest.fixture
def held_elsewhere(virtual, lock):
    return lambda kind, **options: virtual.new_host().run(lambda: lock(kind, **options).acquire()).result()


@pytest.fixture
def crowd(virtual, lock):
    """Starts threads that wait one after the other; gives their calls, and the list of those that were granted."""

    def start(kind, count=CROWD, **options):
        granted, calls = [], []

        def turn(number):
            with lock(kind, **options):
                granted.append(number)

        for number in range(count):
            calls.append(in_thread(turn, number))
            virtual.sleep(0.01)
        return calls, granted

    return start


def on_store(memory):
    """Return how many holders and waiters the store knows."""
    entry = memory.lock_state("/a")
    return len(entry.descriptions) or len(entry.waiters) + bool(entry.holder)


# --- cost and order


@each_kind
def test_threads_are_granted_in_order_and_only_a_few_wait_on_the_store(virtual, memory, lock, crowd, kind):
    with lock(kind) as grant:
        calls, granted = crowd(kind)
        virtual.sleep(5.0)
        assert 1 + MAX_ACTIVE == on_store(memory)
    for call in calls:
        call.result(1.0)
    assert ([*range(CROWD)], {}) == (granted, grant._renewer.local_queues)


@each_kind
def test_gathered_tasks_are_granted_in_order_at_a_constant_cost(memory, lock, kind):
    async def requests_each(count):
        granted, before = [], memory.steps.total()

        async def turn(number):
            async with lock(kind, is_async=True):
                granted.append(number)
                await asyncio.sleep(0.01)

        await asyncio.gather(*map(turn, range(count)))
        assert [*range(count)] == granted
        return (memory.steps.total() - before) / count

    assert asyncio.run(requests_each(100)) < 1.3 * asyncio.run(requests_each(20))


@pytest.mark.slow
@each_kind
def test_idle_waiters_cost_no_more_than_a_few(virtual, memory, held_elsewhere, crowd, kind):
    def requests(count):
        crowd(kind, count)
        virtual.sleep(10.0)
        before = memory.steps.total()
        virtual.sleep(10.0)
        return memory.steps.total() - before

    held_elsewhere(kind)
    assert requests(MAX_ACTIVE) * 1.1 >= requests(CROWD)


@each_kind
def test_another_process_waits_only_for_a_few_of_a_crowd(virtual, lock, crowd, kind):
    def turn():
        with lock(kind):
            return len(granted)

    with lock(kind):
        _, granted = crowd(kind)
        other = virtual.new_host().run(turn)
        virtual.sleep(0.1)
    assert MAX_ACTIVE == other.result()


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "options"), [("permit", {"permits": 200}), ("read", {})])
def test_free_permits_and_readers_let_many_ask_at_once(memory, lock, kind, options):
    async def main():
        locks = [lock(kind, is_async=True, **options) for _ in range(200)]
        return await asyncio.gather(*(one.acquire() for one in locks))

    renewer, front_sizes = lock(kind, **options)._renewer(), []
    memory.before = lambda _: front_sizes.extend(len(queue.active) for queue in renewer.local_queues.values())
    assert 200 == len(asyncio.run(main()))
    assert max(front_sizes) > 100


@pytest.mark.parametrize("is_weighted", [True, False], ids=["weight", "writer"])
def test_heavy_acquire_is_not_overtaken(virtual, lock, is_weighted):
    granted, end = [], virtual.now + 5.0

    def light():
        while virtual.now < end:
            with lock("permit", permits=3) if is_weighted else lock("read"):
                granted.append(virtual.sleep(0.1))

    for _ in range(CROWD):
        in_thread(light)
        virtual.sleep(0.013)
    before = len(granted)
    assert lock("permit", permits=3).acquire(permits=3) if is_weighted else lock("write").acquire()
    assert len(granted) <= before + CROWD


@pytest.mark.slow
@each_kind
def test_overload_with_one_timeout_still_uses_the_lock(virtual, memory, lock, kind):
    """The oldest waiter is always about to give up."""
    memory.latency_s, outcomes = 0.01, Counter()

    async def request():
        try:
            async with lock(kind, is_async=True, timeout=1.0):
                outcomes["granted"] += 1
                await asyncio.sleep(0.02)
        except AcquireTimeoutError:
            outcomes["busy"] += 1

    async def main():
        async with asyncio.TaskGroup() as requests:
            for _ in range(400):
                requests.create_task(request())
                await asyncio.sleep(0.01)

    asyncio.run(main())
    assert outcomes["granted"] >= 30, outcomes


# --- timeouts, cancellation and errors


@each_kind
@pytest.mark.parametrize("timeout_s", [0.05, 5.0])
def test_timeout_is_kept_and_names_the_holder(virtual, lock, held_elsewhere, crowd, kind, timeout_s):
    held_elsewhere(kind, label="nightly")
    crowd(kind)
    virtual.sleep(1.0)
    began = virtual.now
    with pytest.raises(AcquireTimeoutError, match="nightly") as caught:
        lock(kind).acquire(timeout=timeout_s)
    assert timeout_s == pytest.approx(virtual.now - began, abs=0.001)
    assert 1 + CROWD == caught.value.position


@each_kind
@pytest.mark.parametrize("fault", ["cut", "down"])
@pytest.mark.parametrize(("begins_s", "timeout_s"), [(0.0, 0.05), (0.0, 3.0), (2.0, 5.0)])
def test_outage_is_no_busy_lock(
    virtual, memory, lock, held_elsewhere, crowd, kind, fault, begins_s, timeout_s
):
    def fail():
        virtual.sleep(begins_s)
        (virtual.host.cut if fault == "cut" else memory.go_down)(60.0)

    held_elsewhere(kind)
    crowd(kind)
    virtual.sleep(1.0)
    in_thread(fail)
    with pytest.raises(ConnectionLostError):
        lock(kind).try_acquire(timeout=timeout_s)


@each_kind
def test_outage_from_the_start_is_reported_to_all(virtual, crowd, kind):
    virtual.host.cut(60.0)
    calls, _ = crowd(kind, timeout=1.0)
    assert {ConnectionLostError} == {type(call.exception()) for call in calls}


@each_kind
def test_outage_that_is_over_is_not_reported(virtual, memory, lock, held_elsewhere, crowd, kind):
    held_elsewhere(kind)
    crowd(kind)
    memory.go_down(3.0)
    assert None is lock(kind).try_acquire(timeout=6.0)


@each_kind
def test_requests_for_other_locks_make_no_outage(virtual, memory, lock, held_elsewhere, crowd, kind):
    held_elsewhere(kind)
    crowd(kind)
    memory.latency_s = 0.05
    for number in range(60):
        in_thread(memory_lock("plain", f"/{number}", client=memory.url_of()).acquire)
    virtual.sleep(0.3)
    assert None is lock(kind).try_acquire(timeout=0.3)


@each_kind
def test_cancelled_waiters_make_room(virtual, memory, lock, crowd, kind):
    with lock(kind):
        doomed = lock(kind)
        cancelled = [in_thread(doomed.acquire) for _ in range(CROWD)]
        virtual.sleep(1.0)
        calls, granted = crowd(kind, 2)
        doomed.cancel()
        assert {AcquireCancelledError} == {type(call.exception(1.0)) for call in cancelled}
        virtual.sleep(0.5)
        assert 3 == on_store(memory)
    assert (None, [0, 1]) == (calls[-1].result(0.1), granted)


@each_kind
def test_cancelled_tasks_make_room(lock, kind):
    async def main():
        grant = await lock(kind, is_async=True).acquire()
        *doomed, last = [asyncio.create_task(lock(kind, is_async=True).acquire()) for _ in range(CROWD)]
        await asyncio.sleep(1.0)
        await grant.release()
        for task in doomed:
            task.cancel()
        await (await asyncio.wait_for(last, 1.0)).release()
        return grant._renewer.local_queues

    assert {} == asyncio.run(main())


@each_kind
def test_exit_ends_all_waiters(virtual, memory, lock, held_elsewhere, crowd, kind):
    held_elsewhere(kind)
    calls, _ = crowd(kind)
    lock(kind)._renewer().close()
    assert {AcquireCancelledError} == {type(call.exception(2.0)) for call in calls}
    assert 1 == on_store(memory)


@each_kind
def test_tasks_of_a_stopped_loop_keep_no_thread_waiting(virtual, lock, kind):
    async def start():
        tasks = [asyncio.create_task(lock(kind, is_async=True).acquire()) for _ in range(CROWD)]
        await asyncio.sleep(1.0)
        return tasks

    with asyncio.Runner() as runner:
        with lock(kind):
            tasks = runner.run(start())
        assert lock(kind).acquire(timeout=20.0).release()
        assert not any(task.done() for task in tasks)


@each_kind
def test_task_that_moves_up_as_its_loop_stops_keeps_no_thread_waiting(virtual, lock, kind):
    """That task has not asked the store, so the process has no lease that would need the renewer."""

    async def start():
        tasks = [asyncio.create_task(lock(kind, is_async=True).acquire()) for _ in range(2)]
        await asyncio.sleep(0)
        tasks[0].cancel()
        await asyncio.sleep(0)
        asyncio.get_running_loop().stop()

    with asyncio.Runner() as runner:
        runner.get_loop().call_soon(runner.get_loop().create_task, start())
        runner.get_loop().run_forever()
        virtual.sleep(0.2)
        assert lock(kind).acquire(timeout=20.0).release()


@each_kind
def test_waiter_whose_admission_is_interrupted_keeps_nobody_waiting(
    virtual, lock, crowd, held_elsewhere, kind
):
    """Ctrl-C comes when the waiter is in the front, but has not been told."""
    grant = held_elsewhere(kind)
    first = lock(kind)
    interrupted = in_thread(first.acquire)
    virtual.sleep(0.01)
    _, granted = crowd(kind)
    (queue,) = first._renewer().local_queues.values()
    following = next(iter(queue.parked))

    def interrupt(event):
        del following.post
        raise KeyboardInterrupt

    following.post = interrupt
    first.cancel()
    virtual.sleep(1.0)
    with pytest.raises(KeyboardInterrupt):
        interrupted.result(1.0)
    grant.release()
    virtual.sleep(20.0)
    assert [*range(CROWD)] == granted


# --- acquires that must not wait behind the others


@pytest.mark.parametrize("kind", ["plain", "write", "read"])
def test_holder_reenters(lock, crowd, kind):
    with lock(kind):
        crowd("write" if kind == "read" else kind)
        assert lock(kind).acquire(timeout=0.01).release()


def test_writer_downgrades(lock, crowd):
    with lock("write"):
        crowd("write")
        assert lock("read").acquire(timeout=0.1).release()


def test_waiting_reader_is_granted_when_its_owner_becomes_the_writer(virtual, lock, crowd):
    with lock("write"):
        writer = in_thread(lock("write", owner="one").acquire)
        crowd("write")
        reader = in_thread(lock("read", owner="one").acquire)
        virtual.sleep(1.0)
    assert reader.result(0.1).token == writer.result().token


def test_reader_is_told_at_once_that_it_cannot_upgrade(memory, crowd):
    sides = MemoryReadWriteLock("/a", client=memory.url_of())
    with sides.read:
        crowd("write")
        assert None is sides.try_upgrade()
        with pytest.raises(UpgradeError):
            sides.write.acquire(timeout=0.1)


@pytest.mark.parametrize("kind", ["plain", "write"])
def test_holder_through_another_client_is_told_of_the_deadlock(memory, lock, crowd, kind):
    with lock(kind, client=f"{memory.url}/other"):
        crowd(kind)
        with pytest.raises(AlreadyHeldError, match="another client"):
            lock(kind).acquire(timeout=0.1)


@each_kind
def test_call_that_blocks_the_holders_loop_is_told_of_the_deadlock(lock, crowd, kind):
    async def block():
        with pytest.raises(AlreadyHeldError, match="event loop"):
            lock(kind, owner="other").acquire(timeout=0.1)

    async def main():
        async with lock(kind, is_async=True):
            crowd(kind)
            await asyncio.create_task(block())

    asyncio.run(main())


@pytest.mark.parametrize(
    ("kind", "options", "weight", "error"),
    [
        ("plain", {}, {}, QueueConflictError),
        ("read", {}, {}, QueueConflictError),
        ("permit", {"permits": 2}, {}, LimitMismatchError),
        ("permit", {"permits": None}, {"permits": 2}, ConfigError),
    ],
)
def test_acquire_that_can_never_be_granted_fails_at_once(lock, crowd, kind, options, weight, error):
    with lock("permit"):
        crowd("permit")
        crowd("permit", permits=None)
        with pytest.raises(error):
            lock(kind, **options).acquire(timeout=0.1, **weight)


# --- faults


@pytest.mark.slow
@pytest.mark.parametrize("virtual", [{"seed": seed} for seed in range(2)], indirect=True, ids=str)
@pytest.mark.parametrize("kind", ["plain", "permit", "read/write"])
def test_random_faults_make_no_second_holder_and_leave_no_waiter_behind(virtual, memory, lock, kind):
    random, end, lease_s = virtual.random, virtual.now + 12.0, 1.5
    held, wrong, queued, renewers = {}, [], [], set()

    async def turn():
        weight = 3 if kind == "plain" else random.choice([1, 1, 1, 3])
        side = kind if kind != "read/write" else "write" if weight == 3 else "read"
        made = lock(side, is_async=True, lease=lease_s, **({"permits": 3} if kind == "permit" else {}))
        renewers.add(renewer := made._renewer())
        queued.extend(len(queue.parked) for queue in renewer.local_queues.values())
        options = {"permits": weight} if kind == "permit" else {}
        if grant := await made.try_acquire(timeout=random.choice([0, 0.3, 3, 600]), **options):
            async with grant:
                held[grant] = weight
                inside = [taken for one, taken in held.items() if one._hold.remaining()]
                if sum(inside) > 3 and (kind != "read/write" or 3 in inside):
                    wrong.append(inside)
                await asyncio.sleep(random.choice([0.01, 0.05]))

    async def work():
        while virtual.now < end:
            with suppress(GrantLostError, ConnectionLostError, TimeoutError):
                await asyncio.wait_for(turn(), random.choice([0.2, None, None]))  # which cancels it
            await asyncio.sleep(0.2)

    async def main():
        await asyncio.gather(*(work() for _ in range(CROWD)))

    def fault(_):
        if random.random() < 0.03 and virtual.now < end:
            raise ConnectionResetError

    memory.before = memory.after = fault
    hosts = [virtual.new_host() for _ in range(2)]
    calls = [host.run(lambda: asyncio.run(main())) for host in hosts]
    while virtual.now < end:
        virtual.sleep(random.uniform(0, 3))
        host = random.choice(hosts)
        random.choice([host.pause, host.cut, memory.go_down])(random.uniform(0, 2 * lease_s))
    for call in calls:
        call.result(60.0)
    assert ([], [{}, {}]) == (wrong, [renewer.local_queues for renewer in renewers])
    assert (True, True) == (len(held) > 10, max(queued) > 0)


# --- on real stores


@pytest.mark.timing  # a waiter that misses its turn is overtaken
@pytest.mark.fronts("threads", "asyncio")
@pytest.mark.parametrize(
    "place", [kind for kind in KINDS if kind not in (*ZOOKEEPERS, "memory")], indirect=True
)
@each_kind
def test_order_and_number_of_waiters_on_each_store(place, kind):
    make = {
        "plain": place.lock,
        "permit": lambda: place.semaphore(1),
        "write": lambda: place.read_write().write,
    }
    granted, calls = [], []

    def turn(number, lock):
        with lock:
            granted.append(number)

    with make[kind]() as grant:
        renewer = getattr(grant, "_inner", grant)._renewer
        for number in range(MAX_ACTIVE + 4):
            calls.append(in_thread(turn, number, make[kind]()))
            wait_until(
                lambda: (
                    len(calls)
                    == sum(len(one.active) + len(one.parked) for one in [*renewer.local_queues.values()])
                )
            )
        wait_until(
            lambda: (
                MAX_ACTIVE
                == sum(bool(waiter._waiter_entry.sequence) for _, waiter in [*renewer.waiters.by_id.values()])
            )
        )
        assert MAX_ACTIVE == len(renewer.waiters.by_id)
    for call in calls:
        call.result(PATIENCE_S)
    assert [*range(MAX_ACTIVE + 4)] == granted


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.fronts("threads")
@pytest.mark.parametrize("place", ["redis"], indirect=True)
def test_forked_child_does_not_wait_for_its_parents_local_queue(place):
    lock = RedisLock(place.path, client=place.client, timeout=PATIENCE_S)
    with lock as grant:
        calls = [in_thread(lambda: lock.acquire().release()) for _ in range(CROWD)]
        wait_until(
            lambda: (
                [CROWD - MAX_ACTIVE] == [len(queue.parked) for queue in grant._renewer.local_queues.values()]
            )
        )
        if (child := os.fork()) == 0:
            try:
                os._exit(int(not lock.acquire().release()))
            finally:
                os._exit(2)
    assert (0, {True}) == (os.waitpid(child, 0)[1], {call.result(PATIENCE_S) for call in calls})


# --- crowds


@pytest.mark.slow
@each_kind
def test_each_timeout_of_a_crowd_costs_the_same(virtual, memory, lock, held_elsewhere, kind, monkeypatch):
    def looks_for_each(size):
        async def request():
            with pytest.raises(AcquireTimeoutError):
                await lock(kind, is_async=True).acquire(timeout=1.0)

        async def main():
            await asyncio.gather(*(request() for _ in range(size)))

        looks.clear()
        asyncio.run(main())
        return len(looks) / size

    def until(acquire):
        looks.append(None)
        return vars(acquire)["until"]

    looks, _held = [], held_elsewhere(kind)
    counted = property(until, lambda acquire, value: vars(acquire).update(until=value))
    monkeypatch.setattr(LeaseAcquire, "until", counted, raising=False)
    assert looks_for_each(1000) < 1.5 * looks_for_each(200)


@pytest.mark.slow
@each_kind
def test_dead_waiters_of_many_paths_block_nobody_for_more_than_a_lease(virtual, memory, kind, monkeypatch):
    monkeypatch.setattr(
        "zkcoord._stores.leases.polling._PAUSE_PER_WAITER_S", 0.5
    )  # each waiter stands for a hundred
    paths, crawler = [f"/{number}" for number in range(5)], virtual.new_host()
    held = [memory_lock(kind, path, client=memory.url).acquire() for path in paths]
    for path in paths * MAX_ACTIVE:
        crawler.run(lambda path: memory_lock(kind, path, client=memory.url_of()).acquire(), path)
    virtual.sleep(30)
    waiting = [len(entry.waiters) or len(entry.descriptions) - 1 for entry in map(memory.lock_state, paths)]
    assert [MAX_ACTIVE] * len(paths) == waiting  # a living waiter keeps its place
    crawler.kill()
    for grant in held:
        grant.release()

    virtual.sleep(10)
    assert all(memory_lock(kind, path, client=memory.url).try_acquire().release() for path in paths)
