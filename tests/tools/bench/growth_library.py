"""The rows of `growth` for locks and recipes. A docstring says what the size counts."""

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

import zkcoord
from tests.support.waiting import PATIENCE_S
from tests.tools.bench import scenes
from zkcoord import recipes

STORES = ("zookeeper", "redis", "postgres")
ZOOKEEPER = STORES[:1]

#: On ZooKeeper, a grant gets a watch after 50 ms. Those of both sizes must live long enough for it.
_HOLD_S = 0.15

#: One call is measured so often at both sizes, to rise above the noise.
_CALLS = 20

#: These steps have ten times the calls, and each call reads ten times the places. Their ratios are only printed.
QUADRATIC = ("reservation/fill", "reservation/empty")


@dataclass
class Trial:
    """One measurement. `hosts` lead through the relay, and `direct` past it. ``step(name)`` measures a block."""

    hosts: str
    direct: str
    path: str
    size: int
    step: Callable


@dataclass
class Row:
    """Each of the `parts` gets a `Trial` in a new process, during ``fill(hosts, path, size)`` in another."""

    size: int
    stores: tuple[str, ...]
    parts: dict[str, Callable]
    fill: Callable = lambda hosts, path, size: nullcontext()


@contextmanager
def client_for(hosts):
    if "://" in hosts:
        yield hosts
        zkcoord.close_connections()
    else:
        with zkcoord.Coordinator(hosts, session_timeout=40) as client:
            client.connect(timeout=PATIENCE_S)
            yield client


def make(kind, path, client, prefix="", **options):
    """Return a Lock, Semaphore or ReadWriteLock of the client's store."""
    store = "Zk" if not isinstance(client, str) else "Redis" if client.startswith("redis") else "Sql"
    return getattr(zkcoord, prefix + store + kind)(path, client=client, **options)


def _row(size, play, stores=STORES):
    def warmed(on):
        with client_for(on.hosts) as client:
            play(replace(on, path=f"{on.path}-warm", size=3, step=lambda *_: nullcontext()), client)
            play(on, client)

    return Row(size, stores, {"": warmed})


#: For each kind, the locks of a path that tasks take in turn.
KINDS = {
    "lock": lambda new: [new("Lock")],
    "semaphore": lambda new: [new("Semaphore", permits=7)],
    "read-write": lambda new: [(both := new("ReadWriteLock")).read] * 4 + [both.write],
}


def waiters(kind):
    def play(on, client):
        """tasks that want one path"""

        async def work(lock):
            async with lock:
                await asyncio.sleep(0)

        async def batch():
            locks = KINDS[kind](lambda name, **options: make(name, on.path, client, "Async", **options))
            await asyncio.gather(*(work(locks[number % len(locks)]) for number in range(on.size)))

        with on.step("batch"):
            asyncio.run(batch())

    return play


def held(kind):
    def play(on, client):
        """paths, held at once"""
        with on.step("acquire and release"), ExitStack() as stack:
            for number in range(on.size):
                path = f"{on.path}/{number}"
                locks = KINDS[kind](lambda name, path=path, **options: make(name, path, client, **options))
                stack.enter_context(locks[number % len(locks)])
            time.sleep(_HOLD_S)

    return play


def sharers(kind):
    def play(on, client):
        """holders of one path"""
        with on.step("acquire and release"), ExitStack() as stack:
            for number in range(on.size):
                if kind == "semaphore":
                    grant = make("Semaphore", on.path, client, permits=on.size).acquire()
                else:
                    grant = make("ReadWriteLock", on.path, client, owner=f"reader-{number}").read.acquire()
                stack.callback(grant.release)
            time.sleep(_HOLD_S)

    return play


def run_once(on, client):
    """names of slots"""
    job = recipes.RunOnce(on.path, client=client)
    for name in ("run", "slot is done"):
        with on.step(name):
            for number in range(on.size):
                job.run(lambda grant: None, slot=f"invoice-{number * 7919 % 100_003}")


def scheduler(on, client):
    """jobs that are due at one moment"""
    ran, done = set(), threading.Event()
    due = datetime.now(UTC) + timedelta(seconds=2 + on.size / 100)

    def job(number):
        @recipes.once(f"{on.path}/{number}", slot=f"*-*-* {due:%H:%M:%S} UTC", client=client)
        def work():
            ran.add(number)
            if len(ran) == on.size:
                done.set()

        return work

    with on.step("start, run and stop"):
        running = recipes.Scheduler(*map(job, range(on.size)))
        running.start()
        assert done.wait(100)
        running.stop()


def reservation(on, client):
    """places"""
    places = recipes.Reservation(on.path, places=on.size, client=client)
    with on.step("fill"):
        for number in range(on.size):
            assert places.try_acquire(f"order-{number}", ttl=600)
    with on.step("release, acquire and renew one"):
        for _ in range(_CALLS):
            assert places.release("order-0")
            assert places.try_acquire("order-0", ttl=600)
            assert places.renew("order-0", ttl=600)
    with on.step("holders"):
        assert on.size == len(places.holders())
    with on.step("empty"):
        for number in range(on.size):
            places.release(f"order-{number}")


def elections(on, client):
    """elections"""
    with on.step("lead and resign"), ExitStack() as stack:
        for number in range(on.size):
            stack.enter_context(recipes.LeaderElection(f"{on.path}/{number}", client=client).lead())
        time.sleep(_HOLD_S)


def _scene(size, name):
    """Return the row for a scene of `trips`."""

    def play(on, client):
        with client_for(on.direct) as other:
            other.client.ensure_path(on.path)
            scenes.SCENES[name][0](scenes.Stage(client, other, f"{on.path}/it", on.size, on.step))

    return _row(size, play, ZOOKEEPER)


_SCENES = {"multi-lock": 200, "counter": 20, "order-numbers": 20, "optimistic": 10, "work-queue": 100}
_SCENES |= {"barrier": 50, "double-barrier": 20, "config-watch": 100, "group": 50, "partitioner": 32}
_SCENES |= {"registry": 50, "worker-id": 30}

ROWS = {kind: _row(150, waiters(kind)) for kind in KINDS}
ROWS |= {f"held-{kind}": _row(60, held(kind)) for kind in KINDS}
ROWS |= {f"shared-{kind}": _row(20, sharers(kind)) for kind in ("semaphore", "read-write")}
ROWS |= {"run-once": _row(300, run_once), "scheduler": _row(20, scheduler)}
ROWS |= {"reservation": _row(20, reservation), "elections": _row(30, elections)}
ROWS |= {name: _scene(size, name) for name, size in _SCENES.items()}
