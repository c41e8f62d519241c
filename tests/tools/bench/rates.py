"""
The cases for `RateLimit`: eight processes whose threads call as often as they may. On Redis, beside two peers.

The share of the rate is the window, divided by the mean time from a start to the one `count` later. Times are the
callers', so a window can have a start too many, whose answer came late. Requests that are sent together count as one.
"""

import json
import sys
import time
from bisect import bisect_left
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from operator import sub
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

from tests.support.faults.distant import Distant
from tests.support.servers.databases import MariaDb
from tests.tools.bench.cases import QUICK, Case, _summed_up
from tests.tools.bench.processes import Worker
from zkcoord.testing.installed import scratch_parent

PROCESSES, SECONDS = 8, 4.5


def _ours(hosts, path, count):
    import zkcoord
    from zkcoord.recipes import RateLimit

    zkcoord.configure(hosts)
    return RateLimit(path, count, per=1).acquire


def _limits(hosts, path, count):
    """It has no wait of its own, so sleep until the time that it names."""
    import limits

    rate = limits.RateLimitItemPerSecond(count)
    limiter = limits.strategies.MovingWindowRateLimiter(limits.storage.storage_from_string(hosts))

    def acquire():
        while not limiter.hit(rate, path):
            time.sleep(max(0.0, limiter.get_window_stats(rate, path).reset_time - time.time()))

    return acquire


def _pyrate(hosts, path, count):
    import redis
    from pyrate_limiter import Duration, Limiter, Rate, RedisBucket

    bucket = RedisBucket.init([Rate(count, Duration.SECOND)], redis.Redis.from_url(hosts), path)
    return Limiter(bucket).try_acquire


SUBJECTS = {"RateLimit": _ours, "limits": _limits, "pyrate-limiter": _pyrate}


def serve(subject, hosts):
    """Answer each line with the times at which calls began and returned. All processes share the monotonic clock."""

    def call_until(acquire, end):
        calls = []
        while (asked := time.monotonic()) < end:
            acquire()
            calls.append((asked, time.monotonic()))
        return calls

    SUBJECTS[subject](hosts, "/bench-warm-up", 1000)()
    print("[null, 0]", flush=True)
    for path, count, threads, end in map(str.split, sys.stdin):
        acquire = SUBJECTS[subject](hosts, path, int(count))
        with ThreadPoolExecutor(int(threads)) as pool:
            each = [pool.submit(call_until, acquire, float(end)) for _ in range(int(threads))]
        print(json.dumps([[call for one in each for call in one.result()], 0]), flush=True)


def figures_of(calls, count):
    starts = sorted(started for _, started in calls)
    windows = [*map(sub, starts[count:], starts)] or [count * (starts[-1] - starts[0]) / len(starts)]
    return {
        "% of the rate": 100 / fmean(windows),
        "worst window": max(bisect_left(starts, one + 1) - at for at, one in enumerate(starts)),
        "longest wait s": max(started - asked for asked, started in calls),
    }


def _server(stack, lab, store):
    """Return the hosts, with ``{}`` for the port; and the port. SQLite's file lies where the servers' data does."""
    if store == "sqlite":
        return (
            f"sqlite:///{Path(stack.enter_context(TemporaryDirectory(dir=scratch_parent())), 'rates.db')}",
            None,
        )
    if store == "mariadb":
        return "mysql://root@127.0.0.1:{}/shop", stack.enter_context(MariaDb()).port
    if store == "postgres":
        return "postgresql://postgres@127.0.0.1:{}/postgres", int(lab.postgres.rpartition(":")[2])
    if store == "redis":
        return "redis://127.0.0.1:{}", int(lab.redis.hosts.rpartition(":")[2])
    return "127.0.0.1:{}", lab.server.port


def _rounds(lab, size, subject, hosts, loads, proxy=None):
    """Yield the figures of each load, which is a count and a number of threads in each process."""
    processes, seconds = (2, 1.5) if size is QUICK else (PROCESSES, SECONDS)
    command = [sys.executable, "-m", __name__, subject, hosts]
    with ExitStack() as stack:
        workers = [stack.enter_context(closing(Worker(command))) for _ in range(processes)]
        for count, threads in loads * size.contended_rounds:
            path, end, before = lab.path(), time.monotonic() + seconds, proxy and proxy.counts()
            for worker in workers:
                worker.send(path, count, threads, end)
            calls = [call for worker in workers for call in worker.answer()]
            name = f"{subject}, {count} a second, {processes * threads} waiters"
            if proxy:
                yield name, {"requests a start": (proxy.counts().packets - before.packets) / len(calls)}
            else:
                yield name, figures_of(calls, count)


def rate(store, lab, subjects, size):
    """A proxy counts the requests in rounds of their own, since it slows them down. SQLite has none."""
    found = defaultdict(lambda: defaultdict(list))
    counts = (10,) if size is QUICK else (10, 30, 100, 300) if store == "redis" else (10, 30, 100)
    with ExitStack() as stack:
        hosts, port = _server(stack, lab, store)
        for subject in SUBJECTS if store == "redis" else ["RateLimit"]:
            rounds = [*_rounds(lab, size, subject, hosts.format(port), [(count, 1) for count in counts])]
            if port:
                with Distant(port, 0.0) as proxy:
                    loads = [(10, 1)] if size is QUICK else [(10, 1), (10, 10)]
                    rounds += _rounds(lab, size, subject, hosts.format(proxy.port), loads, proxy)
            for name, figures in rounds:
                for unit, value in figures.items():
                    found[name][unit].append(value)
    return _summed_up(found)


PROGRAMS = {
    "zookeeper": None,
    "redis": "redis-server",
    "postgres": "psql",
    "mariadb": "mariadb",
    "sqlite": None,
}
CASES = {
    f"rate-{store}": Case("eight processes share a rate limit", ("zkcoord",), partial(rate, store), program)
    for store, program in PROGRAMS.items()
}

if __name__ == "__main__":
    serve(*sys.argv[1:])
