"""
The cases for locks in an event loop: beside ``redis.asyncio``, at full load, and in a thread that computes.

``python -m tests.tools.bench.loops [CASE…]`` runs them alone. Each cycle has a new lock object and a new path. A busy
loop starves other threads only if a second core is idle, so figures from a crowded machine look too good.

A thread that computes between short system calls starves the heartbeats: with a call every millisecond on any store,
and with one every 4 ms on ZooKeeper. The async locks of an event loop at full load keep more than 6 of their 10 s.
"""

import asyncio
import os
import statistics
import time
from contextlib import asynccontextmanager, contextmanager
from functools import cached_property, partial
from itertools import count

import click

import zkcoord
from tests.support.faults.distant import Distant
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.tools.bench.cases import QUICK, Case, Size, _summed_up
from tests.tools.bench.report import table
from tests.tools.bench.usage import Servers, postgres_url

ROUND_TRIP_S = 0.002

#: For how many times `Size.contended_s` a lock is held: longer than its lease or session timeout of 10 s.
HOLD = 6

LOCKS = {"zkcoord": "ZkLock", "RedisLock": "RedisLock", "SqlLock": "SqlLock"}


def compute(seconds):
    until = time.perf_counter() + seconds
    while time.perf_counter() < until:
        pass


@asynccontextmanager
async def full_load():
    """Let another task always have a millisecond of work."""

    async def work():
        while True:
            compute(0.001)
            await asyncio.sleep(0)

    task = asyncio.create_task(work())
    try:
        yield
    finally:
        task.cancel()


def port_of(hosts):
    return int(hosts.rpartition(":")[2])


@contextmanager
def client_of(lab, subject):
    if subject == "zkcoord":
        with zkcoord.Coordinator(lab.server.hosts) as coordinator:
            yield coordinator
    else:
        yield postgres_url(port_of(lab.postgres)) if subject == "SqlLock" else f"redis://{lab.redis.hosts}"


@asynccontextmanager
async def cycle_of(subject, client, path):
    """Yield a coroutine function that tries a new lock and releases it. On Redis, both have a client of redis-py."""
    import redis.asyncio

    numbers = count()

    async def peer():
        lock = client.lock(f"{path}/{next(numbers)}", timeout=10)
        assert await lock.acquire(blocking=False)
        await lock.release()

    async def own():
        lock = getattr(zkcoord, f"Async{LOCKS[subject]}")(f"{path}/{next(numbers)}", client=client)
        await (await lock.try_acquire()).release()

    if subject in ("redis-py", "RedisLock"):
        async with redis.asyncio.Redis.from_url(client) as client:
            yield peer if subject == "redis-py" else own
    else:
        yield own


async def rate(lab, subject, size, callers):
    async def caller(until):
        for cycles in count():
            if time.monotonic() >= until:
                return cycles
            await cycle()

    async def run(seconds):
        began = time.monotonic()
        cycles = sum(await asyncio.gather(*[caller(began + seconds) for _ in range(callers)]))
        return cycles, time.monotonic() - began

    with Distant(port_of(lab.redis.hosts), ROUND_TRIP_S) as proxy:
        async with cycle_of(subject, f"redis://127.0.0.1:{proxy.port}", lab.path()) as cycle:
            await run(size.contended_s / 4)
            used_s = time.process_time()
            cycles, seconds = await run(size.contended_s)
            used_s = time.process_time() - used_s
    return {"cycles a second": cycles / seconds, "client CPU us a cycle": 1e6 * used_s / cycles}


async def free_lock(lab, subject, size):
    times, errors = [], 0
    with client_of(lab, subject) as client:
        async with cycle_of(subject, client, lab.path()) as cycle:
            await cycle()
            async with full_load():
                until = time.monotonic() + size.contended_s
                while (began := time.monotonic()) < until:
                    try:
                        await cycle()
                    except zkcoord.ZkCoordError:
                        errors += 1
                    times.append(1e3 * (time.monotonic() - began))
    return {"mean ms": statistics.mean(times), "longest ms": max(times), "errors": errors}


async def held_lock(lab, subject, size):
    left = []
    with client_of(lab, subject) as client:
        grant = await getattr(zkcoord, f"Async{LOCKS[subject]}")(lab.path(), client=client).acquire()
        until = time.monotonic() + HOLD * size.contended_s
        while time.monotonic() < until:
            compute(0.001)
            left.append(grant.remaining())
            await asyncio.sleep(0)
        await grant.release()
    return {"least s left of 10": min(left)}


def computing_thread(lab, subject, size, every_s):
    left = []
    with client_of(lab, subject) as client, open(os.devnull, "wb", buffering=0) as sink:
        grant = getattr(zkcoord, LOCKS[subject])(lab.path(), client=client).acquire()
        until = time.monotonic() + HOLD * size.contended_s
        while time.monotonic() < until:
            compute(every_s)
            left.append(grant.remaining())
            sink.write(b".")
        grant.release()
    return {"least s left of 10": min(left)}


def in_turns(work, lab, subjects, size, *, is_long=False):
    samples = {}
    for _ in range(1 if is_long else size.contended_rounds):
        for subject in subjects:
            found = work(lab, subject, size)
            for name, value in (asyncio.run(found) if asyncio.iscoroutine(found) else found).items():
                samples.setdefault(subject, {}).setdefault(name, []).append(value)
    return _summed_up(samples)


_ON_REDIS = ("redis-py", "RedisLock")
CASES = {
    "loop-1": Case("one task on free locks, at 2 ms", _ON_REDIS, partial(in_turns, partial(rate, callers=1))),
    "loop-50": Case(
        "50 tasks on free locks, at 2 ms", _ON_REDIS, partial(in_turns, partial(rate, callers=50))
    ),
    "loop-busy-free": Case("a free lock in a busy loop", ("redis-py", *LOCKS), partial(in_turns, free_lock)),
    "loop-busy-held": Case(
        "a held lock in a busy loop", (*LOCKS,), partial(in_turns, held_lock, is_long=True)
    ),
} | {
    f"thread-busy-{ms}ms": Case(
        f"a held lock in a thread that computes, and writes a byte every {ms} ms",
        (*LOCKS,),
        partial(in_turns, partial(computing_thread, every_s=ms / 1000), is_long=True),
    )
    for ms in (1, 4)
}


class AllServers(Servers):
    """With a ZooKeeper, for those who ask."""

    @cached_property
    def server(self):
        return self.enter_context(ZooKeeperServer())


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Turns of the subjects.")
@click.option("--uvloop", "uses_uvloop", is_flag=True, help="Use uvloop, which must be installed.")
@click.option("--quick", is_flag=True, help="A moment of everything, to see that it works.")
def main(names, rounds, uses_uvloop, quick):
    """Measure locks in an event loop, and print medians and ratios."""
    if uses_uvloop:
        import uvloop

        asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
    size = QUICK if quick else Size(rounds=3 * rounds)
    with AllServers() as servers:
        for name in names or CASES:
            figures = CASES[name].run(servers, CASES[name].subjects, size)
            click.echo(table({"cases": {name: {"figures": figures}}}))


if __name__ == "__main__":
    main()
