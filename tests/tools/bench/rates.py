"""
How much of its rate a `RateLimit` uses, and what a start costs: ``python -m tests.tools.bench.rates [ROW ...]``.

A *row* is one load on one subject, such as ``redis/100x80``. All windows are one second long. Times are the callers',
so a window can have a start too many, whose reply came late. The servers count the requests themselves, since a proxy
would slow them down.
"""

import asyncio
import json
import sys
import threading
import time
from bisect import bisect_left
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from fnmatch import fnmatchcase
from functools import partial
from math import inf
from statistics import fmean
from typing import NamedTuple

import click
import limits
import limits.aio.storage
import limits.aio.strategies
import redis
import redis.asyncio

import zkcoord
from tests.support.servers.zookeeper import ZooKeeperServer, four_letter
from tests.tools.bench.databases import url_of
from tests.tools.bench.processes import JAVA_OPTIONS, RedisServer, Worker
from tests.tools.bench.standbys import CountingPostgres
from zkcoord.recipes import AsyncRateLimit, RateLimit


class Size(NamedTuple):
    processes: int
    seconds: float  # for which their threads call
    tasks: int  # in a gather
    lone_starts: int


FULL = Size(processes=8, seconds=6.0, tasks=1000, lone_starts=500)
QUICK = Size(processes=2, seconds=1.5, tasks=250, lone_starts=20)

#: The loads in which threads call in a loop: the starts allowed a second, and the threads of each process.
THREAD_LOADS = {"10x8": (10, 1), "10x80": (10, 10), "100x8": (100, 1), "100x80": (100, 10)}

#: The starts allowed a second in the load "gather".
GATHER_COUNT = 200

#: The count of the load "lone", in which one caller always finds room.
LONE_COUNT = 10_000

LOADS = (*THREAD_LOADS, "lone", "gather")


# --- the worker processes


class ZkcoordCaller:
    def __init__(self, hosts):
        zkcoord.configure(hosts)

    def acquire(self, path, count, stop):
        """Return whether the caller has started before the event `stop` was set."""
        try:
            RateLimit(path, count, per=1).acquire(until=stop)
        except zkcoord.AcquireCancelledError:
            return False
        return True

    async def acquire_async(self, path, count):
        await AsyncRateLimit(path, count, per=1).acquire()


class LimitsCaller:
    """The moving window of the package `limits`. It cannot wait, so a refused caller sleeps until the time it names."""

    def __init__(self, hosts):
        self._limiter = limits.strategies.MovingWindowRateLimiter(limits.storage.RedisStorage(hosts))
        pool = redis.asyncio.BlockingConnectionPool.from_url(hosts)
        storage = limits.aio.storage.RedisStorage(
            f"async+{hosts}", connection_pool=pool, implementation="redispy"
        )
        self._async_limiter = limits.aio.strategies.MovingWindowRateLimiter(storage)

    def acquire(self, path, count, stop):
        rate = limits.RateLimitItemPerSecond(count)
        while not self._limiter.hit(rate, path):
            window = self._limiter.get_window_stats(rate, path)
            if stop.wait(max(0.0, window.reset_time - time.time())):
                return False
        return True

    async def acquire_async(self, path, count):
        rate = limits.RateLimitItemPerSecond(count)
        while not await self._async_limiter.hit(rate, path):
            window = await self._async_limiter.get_window_stats(rate, path)
            await asyncio.sleep(window.reset_time - time.time())


def call_from_threads(caller, path, count, threads, seconds):
    stop = threading.Event()
    starts = []

    def call_in_a_loop():
        while not stop.is_set() and caller.acquire(path, count, stop):
            starts.append(time.monotonic())

    with ThreadPoolExecutor(threads) as pool:
        loops = [pool.submit(call_in_a_loop) for _ in range(threads)]
        time.sleep(seconds)
        stop.set()
    for loop in loops:
        loop.result()
    return starts


def call_alone(caller, path, calls):
    starts = []
    for _ in range(calls):
        caller.acquire(path, LONE_COUNT, threading.Event())
        starts.append(time.monotonic())
    return starts


async def call_from_tasks(caller, path, tasks):
    async def call():
        await caller.acquire_async(path, GATHER_COUNT)
        return time.monotonic()

    return await asyncio.gather(*(call() for _ in range(tasks)))


def serve(subject, hosts):
    """Answer each line with the times of its starts. All processes share the monotonic clock."""
    caller = LimitsCaller(hosts) if subject == "limits" else ZkcoordCaller(hosts)
    call_alone(caller, "/warm-up", 1)
    print("[null, 0]", flush=True)
    with asyncio.Runner() as runner:
        for line in sys.stdin:
            match line.split():
                case "threads", path, count, threads, seconds:
                    starts = call_from_threads(caller, path, int(count), int(threads), float(seconds))
                case "lone", path, calls:
                    starts = call_alone(caller, path, int(calls))
                case "gather", path, tasks:
                    starts = runner.run(call_from_tasks(caller, path, int(tasks)))
            print(json.dumps([starts, 0]), flush=True)


# --- the servers. Each function yields the hosts, and a function that returns the number of requests so far.


@contextmanager
def redis_server():
    with closing(RedisServer()) as server:
        url = f"redis://{server.hosts}"
        with redis.Redis.from_url(url) as client:
            # `total_commands_processed` would also count the commands inside a script.
            yield url, lambda: client.info("stats")["total_reads_processed"]


@contextmanager
def postgres_server():
    with CountingPostgres() as server:
        yield url_of(server.driver, server.port), lambda: server.statements_and_bytes()[0]


@contextmanager
def zookeeper_server():
    def count_requests():
        report = four_letter("127.0.0.1", server.port, "mntr")
        return int(report.partition("zk_packets_received")[2].split()[0])

    server = ZooKeeperServer(java_options=JAVA_OPTIONS)
    server.start()
    try:
        yield server.hosts, count_requests
    finally:
        server.stop()


#: The server of each subject. All subjects but "limits" are a `RateLimit`.
SERVERS = {
    "redis": redis_server,
    "limits": redis_server,
    "postgres": postgres_server,
    "zookeeper": zookeeper_server,
}


# --- the measurement


class Figures(NamedTuple):
    """The figures of one row. None = it does not apply to this load."""

    requests_a_start: float
    share_of_rate: float | None = None
    worst_window: int | None = None
    smallest_share: float | None = None  # the starts of the process with the fewest, as a part of the mean


def share_of_rate(starts, count, seconds):
    """
    Return the part of the rate that a run of this length has used. `starts` is sorted.

    Two measures each flatter some runs, so the smaller counts. The number of starts flatters a short run, whose first
    window is empty. The mean time from a start to the one `count` later misses a stall at either end.
    """
    share_by_number = len(starts) / (count * seconds)
    spans = [later - start for start, later in zip(starts, starts[count:], strict=False)]
    return min(share_by_number, 1 / fmean(spans)) if spans else share_by_number


def worst_window(starts):
    """Return the most starts within one second. `starts` is sorted."""
    return max(bisect_left(starts, start + 1) - index for index, start in enumerate(starts))


def measure_threads(load, workers, count_requests, size):
    count, threads = THREAD_LOADS[load]
    requests_before = count_requests()
    for worker in workers:
        worker.send("threads", f"/{load}", count, threads, size.seconds)
    starts_by_process = [worker.answer() for worker in workers]
    requests = count_requests() - requests_before
    starts = sorted(start for own_starts in starts_by_process for start in own_starts)
    if not starts:
        return Figures(inf, share_of_rate=0.0)
    return Figures(
        requests / len(starts),
        share_of_rate(starts, count, size.seconds),
        worst_window(starts),
        min(map(len, starts_by_process)) * len(workers) / len(starts),
    )


def measure_lone(workers, count_requests, size):
    workers[0].ask("lone", "/lone", 1)  # the first start creates the record
    requests_before = count_requests()
    starts = workers[0].ask("lone", "/lone", size.lone_starts)
    return Figures((count_requests() - requests_before) / len(starts))


def measure_gather(workers, count_requests, size):
    workers[0].ask("gather", "/warm-up", 1)  # the event loop connects
    requests_before = count_requests()
    began = time.monotonic()
    starts = sorted(workers[0].ask("gather", "/gather", size.tasks))
    requests = count_requests() - requests_before
    return Figures(
        requests / len(starts), share_of_rate(starts, GATHER_COUNT, starts[-1] - began), worst_window(starts)
    )


MEASURES = {load: partial(measure_threads, load) for load in THREAD_LOADS}
MEASURES |= {"lone": measure_lone, "gather": measure_gather}


def measure(subject, loads, size):
    """Yield each load with its figures, from a server and processes that serve only this subject."""
    with SERVERS[subject]() as (hosts, count_requests), ExitStack() as stack:
        program = f"from {__spec__.name} import serve; serve({subject!r}, {hosts!r})"
        workers = [stack.enter_context(closing(Worker([sys.executable, "-c", program])))]
        workers[0].ask("lone", "/warm-server", size.lone_starts)  # a new JVM is slow
        for load in loads:
            # Idle processes would add their heartbeats to the requests.
            processes = size.processes if load in THREAD_LOADS else 1
            while len(workers) > processes:
                workers.pop().close()
            while len(workers) < processes:
                workers.append(stack.enter_context(closing(Worker([sys.executable, "-c", program]))))
            yield load, MEASURES[load](workers, count_requests, size)


def percent(share):
    return "" if share is None else f"{100 * share:.0f}"


def is_selected(subject, load, patterns):
    names = subject, load, f"{subject}/{load}"
    return any(fnmatchcase(name, pattern) for name in names for pattern in patterns)


@click.command()
@click.argument("rows", nargs=-1)
@click.option("--quick", is_flag=True, help="Only show that it works, with two processes.")
def main(rows, quick):
    """
    Measure a rate limit on redis, postgres and zookeeper, beside the package limits on Redis.

    ROWS select subjects, loads or both, as in `limits gather 'redis/100x*'`. The load 100x80 allows 100 starts a second
    to 80 threads in eight processes; so do 10x8, 10x80 and 100x8 with their numbers. In gather, 1,000 tasks of one
    process share 200 a second. In lone, one caller always finds room.
    """
    for pattern in rows:
        if not any(is_selected(subject, load, [pattern]) for subject in SERVERS for load in LOADS):
            raise click.UsageError(f"no row is named {pattern}")
    click.echo("| row | % of the rate | requests a start | worst window | smallest share of a process, % |")
    click.echo("|---|---|---|---|---|")
    for subject in SERVERS:
        loads = [load for load in LOADS if is_selected(subject, load, rows or ["*"])]
        if not loads:
            continue
        for load, figures in measure(subject, loads, QUICK if quick else FULL):
            cells = (
                f"{subject}/{load}",
                percent(figures.share_of_rate),
                f"{figures.requests_a_start:.2f}",
                str(figures.worst_window or ""),
                percent(figures.smallest_share),
            )
            click.echo(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
