"""
How much of its rate a `RateLimit` uses, and what a start costs: ``python -m tests.tools.bench.rates [ROW ...]``.

A *row* is one load on one subject, such as ``redis/100x80``. Times are the callers', so a window can have a start too
many, whose reply came late. The servers count the requests themselves, since a proxy would slow them down.
"""

import asyncio
import json
import random
import sys
import threading
import time
from bisect import bisect_left
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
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
from zkcoord.recipes import AsyncRateLimit, RateLimit, RateLimitError, Window


class Size(NamedTuple):
    processes: int
    seconds: float  # for which their threads call
    tasks: int  # in a gather
    lone_starts: int
    busy_tasks: int  # in the load "quota"
    timeout_s: float  # for which the load "timeout" runs
    settle_s: float  # for which the load "settle" runs


FULL = Size(
    processes=8, seconds=6.0, tasks=1000, lone_starts=500, busy_tasks=10_000, timeout_s=12, settle_s=45
)
QUICK = Size(processes=2, seconds=1.5, tasks=250, lone_starts=20, busy_tasks=250, timeout_s=1, settle_s=1)

#: The loads in which threads call in a loop: the starts allowed a second, and the threads of each process.
THREAD_LOADS = {"10x8": (10, 1), "10x80": (10, 10), "100x8": (100, 1), "100x80": (100, 10)}

#: The starts allowed a second in the load "gather".
GATHER_COUNT = 200

#: The count of the load "lone", in which one caller always finds room.
LONE_COUNT = 10_000

#: In the load "settle", the vendor allows this many tokens in a window of this length. A call really uses 1 to 5 units.
#: Vendors count by the minute. A shorter window saves time and is harder, since each estimate blocks a larger part.
TOKENS = 60_000
TOKEN_WINDOW_S = 15
TOKEN_UNIT = 100

#: The loads that need a refund, which the package `limits` does not have, and the processes of each.
REFUND_LOADS = {"quota": 1, "timeout": 4, "settle": 4}

LOADS = (*THREAD_LOADS, "lone", "gather", *REFUND_LOADS)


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


async def use_up_a_quota(path, tasks):
    """Each task works for 1 ms after its start, so most of a crowd wakes late. The quota has no start to spare."""
    limit = AsyncRateLimit(path, tasks, per=86_400)
    starts = []

    async def call():
        with suppress(RateLimitError):
            await limit.acquire(timeout=60)
            starts.append(time.monotonic())
            done_at = time.thread_time() + 0.001
            while time.thread_time() < done_at:
                pass

    await asyncio.gather(*(call() for _ in range(tasks)))
    return starts


async def call_under_timeouts(path, seconds):
    """Most waits are cancelled, since each is shorter than the time between two starts."""
    limit = AsyncRateLimit(path, 1, per=0.5)
    starts = []
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.4):
                await limit.acquire()
                starts.append(time.monotonic())
    return starts


async def call_and_settle(path, seconds):
    """Return when each request has reached the vendor, with its real tokens."""
    limit = AsyncRateLimit(
        path, 10_000, per=TOKEN_WINDOW_S, also={"tokens": Window(TOKENS, per=TOKEN_WINDOW_S)}
    )
    arrivals = []

    async def call_in_a_loop():
        while True:
            tokens = TOKEN_UNIT * random.randint(1, 5)
            start = await limit.acquire(weight={"tokens": 3 * tokens})
            await asyncio.sleep(random.uniform(0, 0.02))  # the way to the vendor
            arrivals.append((time.monotonic(), tokens))
            await asyncio.sleep(0.1)  # the vendor's work
            await start.settle(weight={"tokens": tokens})

    with suppress(TimeoutError):
        async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
            for _ in range(10):
                group.create_task(call_in_a_loop())
    return arrivals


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
                case "quota", path, tasks:
                    starts = runner.run(use_up_a_quota(path, int(tasks)))
                case "timeout", path, seconds:
                    starts = runner.run(call_under_timeouts(path, float(seconds)))
                case "settle", path, seconds:
                    starts = runner.run(call_and_settle(path, float(seconds)))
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
    refusals: int | None = None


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


def accepted_by_vendor(arrivals):
    """Return the requests that a vendor with a sliding window accepts. `arrivals` are sorted times with tokens."""
    accepted = []
    window = deque()
    for arrived_at, tokens in arrivals:
        while window and window[0][0] <= arrived_at - TOKEN_WINDOW_S:
            window.popleft()
        if tokens + sum(earlier_tokens for _, earlier_tokens in window) <= TOKENS:
            window.append((arrived_at, tokens))
            accepted.append((arrived_at, tokens))
    return accepted


def run_everywhere(workers, count_requests, *words):
    """Give all workers a command at once. Return their answers, and how many requests the server got meanwhile."""
    requests_before = count_requests()
    for worker in workers:
        worker.send(*words)
    answers = [worker.answer() for worker in workers]
    return answers, count_requests() - requests_before


def connect_loops(workers):
    for worker in workers:
        worker.ask("gather", "/warm-up", 1)


def measure_threads(load, workers, count_requests, size):
    count, threads = THREAD_LOADS[load]
    starts_by_process, requests = run_everywhere(
        workers, count_requests, "threads", f"/{load}", count, threads, size.seconds
    )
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
    connect_loops(workers)
    requests_before = count_requests()
    began = time.monotonic()
    starts = sorted(workers[0].ask("gather", "/gather", size.tasks))
    requests = count_requests() - requests_before
    return Figures(
        requests / len(starts), share_of_rate(starts, GATHER_COUNT, starts[-1] - began), worst_window(starts)
    )


def measure_quota(workers, count_requests, size):
    connect_loops(workers)
    (starts,), requests = run_everywhere(workers, count_requests, "quota", "/quota", size.busy_tasks)
    return Figures(requests / len(starts) if starts else inf, len(starts) / size.busy_tasks, len(starts))


def measure_timeout(workers, count_requests, size):
    connect_loops(workers)
    seconds = size.timeout_s
    starts_by_process, requests = run_everywhere(workers, count_requests, "timeout", "/timeout", seconds)
    starts = sorted(start for own_starts in starts_by_process for start in own_starts)
    return Figures(requests / len(starts) if starts else inf, share_of_rate(starts, 2, seconds))


def measure_settle(workers, count_requests, size):
    connect_loops(workers)
    seconds = size.settle_s
    arrivals_by_process, requests = run_everywhere(workers, count_requests, "settle", "/settle", seconds)
    arrivals = sorted(arrival for own_arrivals in arrivals_by_process for arrival in own_arrivals)
    accepted = accepted_by_vendor(arrivals)
    # `share_of_rate` expects starts of one weight, and a window of length 1.
    units = [
        arrived_at / TOKEN_WINDOW_S for arrived_at, tokens in accepted for _ in range(tokens // TOKEN_UNIT)
    ]
    return Figures(
        requests / len(arrivals),
        share_of_rate(units, TOKENS // TOKEN_UNIT, seconds / TOKEN_WINDOW_S),
        refusals=len(arrivals) - len(accepted),
    )


MEASURES = {load: partial(measure_threads, load) for load in THREAD_LOADS}
MEASURES |= {"lone": measure_lone, "gather": measure_gather}
MEASURES |= {"quota": measure_quota, "timeout": measure_timeout, "settle": measure_settle}


def measure(subject, loads, size):
    """Yield each load with its figures, from a server and processes that serve only this subject."""
    with SERVERS[subject]() as (hosts, count_requests), ExitStack() as stack:
        program = f"from {__spec__.name} import serve; serve({subject!r}, {hosts!r})"
        workers = [stack.enter_context(closing(Worker([sys.executable, "-c", program])))]
        workers[0].ask("lone", "/warm-server", size.lone_starts)  # a new JVM is slow
        for load in loads:
            # Idle processes would add their heartbeats to the requests.
            processes = (
                size.processes if load in THREAD_LOADS else min(size.processes, REFUND_LOADS.get(load, 1))
            )
            while len(workers) > processes:
                workers.pop().close()
            while len(workers) < processes:
                workers.append(stack.enter_context(closing(Worker([sys.executable, "-c", program]))))
            yield load, MEASURES[load](workers, count_requests, size)


def percent(share):
    return "" if share is None else f"{100 * share:.0f}"


def is_selected(subject, load, patterns):
    if subject == "limits" and load in REFUND_LOADS:
        return False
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

    Three loads need refunds, so limits has no rows for them. In quota, 10,000 tasks with 1 ms of work each share a
    daily quota of 10,000; its worst window is how many have started. In timeout, four processes share two starts a
    second, and asyncio.timeout ends each wait after 0.4 s. In settle, four processes estimate three times their real
    tokens, and settle.
    """
    for pattern in rows:
        if not any(is_selected(subject, load, [pattern]) for subject in SERVERS for load in LOADS):
            raise click.UsageError(f"no row is named {pattern}")
    click.echo(
        "| row | % of the rate | requests a start | worst window | smallest share of a process, %"
        " | refused by the vendor |"
    )
    click.echo("|---|---|---|---|---|---|")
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
                "" if figures.refusals is None else str(figures.refusals),
            )
            click.echo(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
