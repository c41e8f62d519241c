"""
The usual calls of each lock and recipe, and those of its peer in kazoo, for `trips.py` and the tests of their costs.

A scene gets a `Stage`, and wraps what is to be measured in its `step`. Its docstring says what the size counts.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Coordinator, ZkLock, ZkMultiLock, ZkReadWriteLock, ZkSemaphore, recipes


@dataclass
class Stage:
    """
    Where a scene plays.

    Attributes:
        client: the one that is measured: a `Coordinator`, or for kazoo's scenes a `KazooClient`.
        other: stands for all other processes.
        path: does not exist; its parent does.
        step: ``step(name, calls=1)`` measures a block that makes so many calls.
    """

    client: Any
    other: Coordinator
    path: str
    size: int
    step: Callable[..., AbstractContextManager[object]]


Scene = Callable[[Stage], None]


def locks(make: Callable[[Any, str], Any]) -> Scene:
    def scene(on: Stage) -> None:
        """locks, held at once"""
        for name in ("new path", "used path"):
            with on.step(name, on.size), ExitStack() as held:
                for number in range(on.size):
                    held.enter_context(make(on.client, f"{on.path}/{number}"))

    return scene


def multi_lock(on: Stage) -> None:
    """paths"""
    lock = ZkMultiLock([f"{on.path}/{number}" for number in range(on.size)], client=on.client)
    for name in ("new paths", "used paths"):
        with on.step(name), lock:
            pass


def busy_semaphore(make: Callable[[Stage], Any], queue: str = "") -> Scene:
    def scene(on: Stage) -> None:
        """permits, and as many waiters"""
        granted: SimpleQueue[Any] = SimpleQueue()

        def take() -> None:
            semaphore = make(on)
            grant = semaphore.acquire()
            granted.put(semaphore if grant is True else grant)

        def join(count: int) -> None:
            for _ in range(count):
                in_thread(take)
            length = on.size if queue else 2 * on.size
            wait_until(lambda: length == on.other.client.exists(on.path + queue).numChildren)

        for _ in range(on.size):
            take()
        held = [granted.get() for _ in range(on.size)]
        join(on.size)
        for name in ("", "release, grant and join"):
            with on.step(name, 10):
                for _ in range(10):
                    held.pop(on.size // 2).release()
                    held.append(granted.get(timeout=PATIENCE_S))
                    join(1)
        for grant in held:
            grant.release()
            granted.get(timeout=PATIENCE_S).release()

    return scene


def counter(on: Stage) -> None:
    """threads"""
    count = recipes.Counter(on.path, client=on.client)
    count.set(0)
    with on.step("read"):
        count.get()
    _adds(on, count.add)


def kazoo_counter(on: Stage) -> None:
    count = on.client.Counter(on.path) + 0
    with on.step("read"):
        assert 0 == count.value
    _adds(on, lambda: count + 1)


def _adds(on: Stage, add: Callable[[], object]) -> None:
    with on.step("add"):
        add()
    with on.step("add, all threads", on.size), ThreadPoolExecutor(on.size) as threads:
        list(threads.map(lambda _: add(), range(on.size)))


def order_numbers(on: Stage) -> None:
    """blocks"""
    recipes.OrderNumbers(on.path, client=on.other).next()
    numbers = recipes.OrderNumbers(on.path, client=on.client)
    with on.step("block", on.size):
        for _ in range(1000 * on.size):
            numbers.next()


def optimistic(on: Stage) -> None:
    """znodes"""
    paths = _children(on)
    with on.step("update"):
        recipes.update_many(paths, lambda found: dict.fromkeys(found, b"1"), client=on.client)


def _children(on: Stage) -> list[str]:
    return [on.other.client.create(f"{on.path}/{number}", b"0", makepath=True) for number in range(on.size)]


def work_queue(on: Stage) -> None:
    """items"""
    with recipes.WorkQueue(on.path, client=on.client) as queue:
        _work(on, queue.put, lambda: queue.claim().ack())
        queue.put(b"work")
        item = queue.claim()
        with on.step("give back"):
            item.nack()


def kazoo_queue(on: Stage) -> None:
    queue = on.client.LockingQueue(on.path)
    _work(on, queue.put, lambda: queue.get() and queue.consume())


def _work(on: Stage, put: Callable[[bytes], object], do: Callable[[], object]) -> None:
    put(b"first")
    do()
    with on.step("put", on.size):
        for _ in range(on.size):
            put(b"work")
    with on.step("claim and ack", on.size):
        for _ in range(on.size):
            do()
    with on.step("put, claim and ack"):
        put(b"work")
        do()


def barrier(on: Stage) -> None:
    """barriers"""
    gates = [recipes.Barrier(f"{on.path}-{number}", client=on.client) for number in range(on.size)]
    _each(on, gates, shut="shut", open="open", wait="wait")


def kazoo_barrier(on: Stage) -> None:
    gates = [on.client.Barrier(f"{on.path}-{number}") for number in range(on.size)]
    _each(on, gates, shut="create", open="remove", wait="wait")


def _each(on: Stage, objects: list[Any], **methods: str) -> None:
    for name, method in methods.items():
        with on.step(name, len(objects)):
            for one in objects:
                getattr(one, method)()


def double_barrier(make: Callable[[Any, str], Any]) -> Scene:
    def scene(on: Stage) -> None:
        """barriers of one member"""
        gates = [make(on.client, f"{on.path}-{number}") for number in range(on.size)]
        for gate in gates:
            gate.enter()
            gate.leave()
        _each(on, gates, enter="enter", leave="leave")

    return scene


def config_watch(on: Stage) -> None:
    """children"""
    paths = _children(on)
    with ExitStack() as stack:
        with on.step("start"):
            watch = stack.enter_context(recipes.ConfigWatch(paths[0], parse=int, client=on.client))
            watch.get()
        with on.step("change"):
            on.other.client.set(paths[0], b"1")
            watch.wait_for(lambda config: config.value == 1, timeout=PATIENCE_S)
        with on.step("start with children"):
            stack.enter_context(recipes.ConfigWatch(on.path, children=True, client=on.client)).get()


def kazoo_watch(on: Stage) -> None:
    paths = _children(on)
    seen: list[bytes] = []
    with on.step("start"):
        on.client.DataWatch(paths[0], lambda data, stat: seen.append(data))
    with on.step("change"):
        on.other.client.set(paths[0], b"1")
        wait_until(lambda: b"1" in seen)


def group(on: Stage) -> None:
    """other members"""
    with ExitStack() as others:
        for number in range(on.size):
            others.enter_context(recipes.Group(on.path, str(number), client=on.other))
        _each(
            on, [recipes.Group(on.path, "me", client=on.client)], join="join", read="members", leave="leave"
        )


def kazoo_party(on: Stage) -> None:
    for number in range(on.size):
        on.other.client.Party(on.path, str(number)).join()
    party = on.client.Party(on.path, "me")
    _each(on, [party], join="join")
    with on.step("read"):
        assert all(party)
    _each(on, [party], leave="leave")


def election(on: Stage) -> None:
    """elections"""
    elections = [recipes.LeaderElection(f"{on.path}/{number}", client=on.client) for number in range(on.size)]
    with on.step("lead and resign", on.size):
        for one in elections:
            with one.lead():
                pass
    with recipes.LeaderElection(f"{on.path}/0", client=on.other).lead(), on.step("leader"):
        assert elections[0].leader()


def kazoo_election(on: Stage) -> None:
    with on.step("lead and resign", on.size):
        for number in range(on.size):
            on.client.Election(f"{on.path}/{number}").run(lambda: None)


def partitioner(on: Stage) -> None:
    """shards"""
    member = recipes.Partitioner(on.path, on.size, "me", client=on.client)
    with on.step("start"):
        running = in_thread(member.run, lambda shard: shard.lost.wait())
        wait_until(lambda: on.size == len(member.owned()))
    with on.step("stop"):
        member.stop()
        running.result(PATIENCE_S)


def kazoo_partitioner(on: Stage) -> None:
    with on.step("start"):
        member = on.client.SetPartitioner(on.path, set(range(on.size)), time_boundary=0.2)
        wait_until(lambda: member.acquired)
    with on.step("stop"):
        member.finish()


def run_once(on: Stage) -> None:
    """slots"""
    job = recipes.RunOnce(on.path, client=on.client)
    job.run(lambda grant: None, slot="first")
    for name in ("run", "slot is done"):
        with on.step(name, on.size):
            for number in range(on.size):
                job.run(lambda grant: None, slot=f"slot-{number:03}")


def rate_limit(on: Stage) -> None:
    """starts"""
    limit = recipes.RateLimit(on.path, on.size + 2, per=3600, client=on.client)
    with on.step("first start"):
        limit.acquire()
    with on.step("second start"):
        limit.acquire()
    with on.step("lone start", on.size):
        for _ in range(on.size):
            limit.acquire()
    with on.step("refused try", on.size):
        for _ in range(on.size):
            assert not limit.try_acquire()


def reservation(on: Stage) -> None:
    """other places"""
    others = recipes.Reservation(on.path, places=on.size + 1, client=on.other)
    for number in range(on.size):
        others.acquire(f"order-{number}", ttl=600)
    places = recipes.Reservation(on.path, places=on.size + 1, client=on.client)
    with on.step("acquire"):
        places.acquire("mine", ttl=600)
    for name in ("first renewal", "repeated renewal"):
        with on.step(name):
            assert places.renew("mine", ttl=600)
    with on.step("holders"):
        places.holders()
    with on.step("release"):
        assert places.release("mine")


def registry(on: Stage) -> None:
    """other instances"""
    with ExitStack() as stack:
        mine, theirs = (
            stack.enter_context(recipes.ServiceRegistry(on.path, client=one)) for one in (on.client, on.other)
        )
        for number in range(on.size):
            stack.enter_context(theirs.register(recipes.ServiceInstance("orders", "host", 1000 + number)))
        with on.step("register"):
            stack.enter_context(mine.register(recipes.ServiceInstance("orders", "host", 80)))
        with on.step("read"):
            mine.instances("orders")
        mine.pick("orders")
        with on.step("pick again"):
            mine.pick("orders")


def worker_id(on: Stage) -> None:
    """other workers"""
    with ExitStack() as others, ExitStack() as mine:
        for _ in range(on.size):
            others.enter_context(recipes.WorkerId(on.path, count=1024, client=on.other))
        with on.step("get"):
            mine.enter_context(recipes.WorkerId(on.path, count=1024, client=on.client))
        with on.step("give back"):
            mine.close()


#: zkcoord's scene and kazoo's, if it has such a recipe.
SCENES: dict[str, tuple[Scene, Scene | None]] = {
    "lock": (locks(lambda zk, path: ZkLock(path, client=zk)), locks(lambda zk, path: zk.Lock(path))),
    "read-lock": (
        locks(lambda zk, path: ZkReadWriteLock(path, client=zk).read),
        locks(lambda zk, path: zk.ReadLock(path)),
    ),
    "write-lock": (
        locks(lambda zk, path: ZkReadWriteLock(path, client=zk).write),
        locks(lambda zk, path: zk.WriteLock(path)),
    ),
    "semaphore": (
        locks(lambda zk, path: ZkSemaphore(path, permits=4, client=zk)),
        locks(lambda zk, path: zk.Semaphore(path, max_leases=4)),
    ),
    "busy-semaphore": (
        busy_semaphore(lambda on: ZkSemaphore(on.path, permits=on.size, client=on.client)),
        busy_semaphore(lambda on: on.client.Semaphore(on.path, max_leases=on.size), "-__lock__"),
    ),
    "multi-lock": (multi_lock, None),
    "stripes": (locks(lambda zk, path: ZkLock(recipes.stripe(path, "key", 8), client=zk)), None),
    "counter": (counter, kazoo_counter),
    "order-numbers": (order_numbers, None),
    "optimistic": (optimistic, None),
    "work-queue": (work_queue, kazoo_queue),
    "barrier": (barrier, kazoo_barrier),
    "double-barrier": (
        double_barrier(lambda zk, path: recipes.DoubleBarrier(path, 1, client=zk)),
        double_barrier(lambda zk, path: zk.DoubleBarrier(path, 1)),
    ),
    "config-watch": (config_watch, kazoo_watch),
    "group": (group, kazoo_party),
    "election": (election, kazoo_election),
    "partitioner": (partitioner, kazoo_partitioner),
    "run-once": (run_once, None),
    "rate-limit": (rate_limit, None),
    "reservation": (reservation, None),
    "registry": (registry, None),
    "worker-id": (worker_id, None),
}
