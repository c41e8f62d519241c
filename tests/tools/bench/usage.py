"""
The cases for locks as applications use them, a network's round trip away from the store.

``python -m tests.tools.bench.usage [CASE…]`` runs them alone, without a ZooKeeper. Each subject of each round has a
new process, and the subjects take turns.
"""

import asyncio
import json
import resource
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from itertools import count

import click

import zkcoord
from tests.support.faults.distant import Distant
from tests.support.servers.databases import Postgres
from tests.tools.bench.cases import QUICK, Case, Size, _summed_up
from tests.tools.bench.processes import ROOT, RedisServer, environment_of, kind_of
from tests.tools.bench.report import table
from tests.tools.bench.subjects import REDIS, SQL, AdvisoryLock

PERMITS = 20
WORK_S = 0.1

# --- in the process of a subject


@contextmanager
def locks_of(subject, port):
    """Yield a function that makes a new lock object for a path. The clients are made once, as applications do."""
    if subject in ("redis-py", "RedisLock"):
        import redis

        with redis.Redis("127.0.0.1", port) as client:
            if subject == "redis-py":
                yield partial(client.lock, timeout=10)
            else:
                yield partial(zkcoord.RedisLock, client=client)
    elif subject == "advisory lock":
        from psycopg_pool import ConnectionPool

        @contextmanager
        def lock(path):
            with pool.connection() as connection, AdvisoryLock(connection, path):
                yield

        with ConnectionPool(postgres_url(port), min_size=30, kwargs={"autocommit": True}) as pool:
            pool.wait()
            yield lock
    else:
        import sqlalchemy

        engine = sqlalchemy.create_engine(postgres_url(port).replace("://", "+psycopg://"))
        yield partial(zkcoord.SqlLock, client=engine)


def postgres_url(port):
    return f"postgresql://postgres@127.0.0.1:{port}/postgres"


@contextmanager
def measured(found):
    """Add the block's time and processor time to `found`. The parent reads the proxy's counts at both ends."""
    print("begin", flush=True)
    input()
    began, used = time.monotonic(), time.process_time()
    yield
    found |= {"s": time.monotonic() - began, "cpu_s": time.process_time() - used}
    found["peak_mb"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(json.dumps(found), flush=True)
    input()


def one_caller(subject, port, path, cycles):
    """Take a new lock object in each cycle, with a pause between two, as a quiet web worker does."""

    def cycle():
        began = time.monotonic()
        with new_lock(path):
            pass
        took = time.monotonic() - began
        time.sleep(0.02)
        return took

    with locks_of(subject, port) as new_lock:
        for _ in range(5):
            cycle()
        with measured(found := {"cycles": cycles}):
            found["each_s"] = [cycle() for _ in range(cycles)]


def threads(subject, port, path, callers, seconds):
    """Let each thread take a free lock of its own, again and again."""

    def caller(until, number):
        for cycles in count():
            if time.monotonic() >= until:
                return cycles
            with new_lock(f"{path}/{number}"):
                pass

    def run(seconds):
        return sum(pool.map(partial(caller, time.monotonic() + seconds), range(callers)))

    with locks_of(subject, port) as new_lock, ThreadPoolExecutor(callers) as pool:
        run(seconds / 4)
        with measured(found := {}):
            found["cycles"] = run(seconds)


async def tasks(subject, port, path, callers, seconds):
    """Let each task take a free lock of its own, again and again."""
    import redis.asyncio

    async def caller(until, number):
        for cycles in count():
            if time.monotonic() >= until:
                return cycles
            async with new_lock(f"{path}/{number}"):
                pass

    async def run(seconds):
        return sum(await asyncio.gather(*map(partial(caller, time.monotonic() + seconds), range(callers))))

    async with redis.asyncio.Redis(host="127.0.0.1", port=port) as client:
        if subject == "redis-py":
            new_lock = partial(client.lock, timeout=10)
        else:
            new_lock = partial(zkcoord.AsyncRedisLock, client=client)
        await run(seconds / 4)
        with measured(found := {}):
            found["cycles"] = await run(seconds)


async def crowd(subject, port, path, callers):
    """Gather tasks behind one semaphore. After three times the ideal time, only those that have finished count."""

    async def work():
        async with semaphore:
            await asyncio.sleep(WORK_S)

    if subject == "RedisSemaphore":
        semaphore = zkcoord.AsyncRedisSemaphore(path, permits=PERMITS, client=f"redis://127.0.0.1:{port}")
    else:
        semaphore = zkcoord.AsyncSqlSemaphore(path, permits=PERMITS, client=postgres_url(port))
    await work()
    with measured(found := {}):
        started = [asyncio.create_task(work()) for _ in range(callers)]
        done, _ = await asyncio.wait(started, timeout=5 + 3 * callers * WORK_S / PERMITS)
        found["cycles"] = sum(task.exception() is None for task in done)


def work_as_subject(name, *arguments):
    running = globals()[name](*arguments)
    if running is not None:
        asyncio.run(running)


# --- in the benchmark's process


def in_turns(lab, subjects, rounds, round_trip_s, work, *arguments):
    """Yield each subject with the results of one round, which include the packets and logins at the proxy."""
    for _ in range(rounds):
        for subject in subjects:
            hosts = lab.postgres if kind_of(subject) in SQL else lab.redis.hosts
            with Distant(int(hosts.rpartition(":")[2]), round_trip_s) as proxy:
                order = [work.__name__, kind_of(subject), proxy.port, lab.path(), *arguments]
                yield subject, _run(order, proxy, environment_of(subject))


def _run(order, proxy, environment):
    program = f"from tests.tools.bench.usage import work_as_subject; work_as_subject(*{order!r})"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([sys.executable, "-c", program], cwd=ROOT, env=environment, **pipes) as process:
        try:
            if not process.stdout.readline():
                raise RuntimeError(f"a subject has ended: {order}")
            before = proxy.counts()
            process.stdin.write("\n")
            found = json.loads(process.stdout.readline())
            after = proxy.counts()
        finally:
            process.kill()
    return found | {
        "packets": after.packets - before.packets,
        "logins": after.accepted - before.accepted,
        "connections": after.open,
    }


def _figures(rounds, figures_of):
    samples = {}
    for subject, found in rounds:
        found["cycles"] = max(1, found["cycles"])
        figures = figures_of(found) | {
            "packets a cycle": [found["packets"] / found["cycles"]],
            "client CPU us a cycle": [1e6 * found["cpu_s"] / found["cycles"]],
        }
        for name, values in figures.items():
            samples.setdefault(subject, {}).setdefault(name, []).extend(values)
    return _summed_up(samples)


def new_objects(lab, subjects, size):
    return _figures(
        in_turns(lab, subjects, size.contended_rounds, 0.002, one_caller, size.cycles // 3),
        lambda found: {
            "us": [1e6 * seconds for seconds in found["each_s"]],
            "logins a cycle": [found["logins"] / found["cycles"]],
        },
    )


def concurrent(work, callers, round_trip_s, lab, subjects, size):
    return _figures(
        in_turns(lab, subjects, size.contended_rounds, round_trip_s, work, callers, size.contended_s),
        lambda found: {
            "cycles a second": [found["cycles"] / found["s"]],
            "connections": [found["connections"]],
        },
    )


def behind_a_semaphore(lab, subjects, size):
    return _figures(
        in_turns(lab, subjects, 1, 0.002, crowd, size.crowd),
        lambda found: {
            "time, ideal = 1": [found["s"] / (found["cycles"] * WORK_S / PERMITS)],
            "tasks done": [found["cycles"]],
            "peak MB": [found["peak_mb"]],
        },
    )


CASES = {
    "usage-new-redis": Case(
        "a new lock object for each cycle, at 2 ms", ("redis-py", "RedisLock"), new_objects
    ),
    "usage-new-postgres": Case(
        "a new lock object for each cycle, at 2 ms", ("advisory lock", "SqlLock"), new_objects
    ),
    "usage-tasks": Case(
        "50 asyncio tasks on free locks, at 2 ms",
        ("redis-py", "RedisLock"),
        partial(concurrent, tasks, 50, 0.002),
    ),
    "usage-threads": Case(
        "30 threads on free locks, at 10 ms",
        ("advisory lock", "SqlLock"),
        partial(concurrent, threads, 30, 0.010),
    ),
    "usage-crowd-redis": Case(
        "3,000 tasks of 0.1 s behind 20 permits, at 2 ms", ("RedisSemaphore",), behind_a_semaphore
    ),
    "usage-crowd-postgres": Case(
        "3,000 tasks of 0.1 s behind 20 permits, at 2 ms", ("SqlSemaphore",), behind_a_semaphore
    ),
}


class Servers(ExitStack):
    """The part of a `Lab` that these cases need."""

    paths = count()

    def path(self):
        return f"/bench-{next(self.paths)}"

    @cached_property
    def redis(self):
        self.callback((server := RedisServer()).close)
        return server

    @cached_property
    def postgres(self):
        return f"127.0.0.1:{self.enter_context(Postgres()).port}"


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Turns of the subjects.")
@click.option(
    "--crowd", "callers", type=click.IntRange(1), help="Tasks behind the semaphore, in place of 3,000."
)
@click.option("--quick", is_flag=True, help="A moment of everything, to see that it works.")
def main(names, rounds, callers, quick):
    """Measure locks as applications use them, beside their peers, and print medians and ratios."""
    size = QUICK if quick else Size(rounds=3 * rounds)
    size = replace(size, crowd=callers or size.crowd)
    with Servers() as servers:
        for name in names or CASES:
            subjects = tuple(subject for subject in CASES[name].subjects if subject in REDIS | SQL)
            click.echo(table({"cases": {name: {"figures": CASES[name].run(servers, subjects, size)}}}))


if __name__ == "__main__":
    main()
