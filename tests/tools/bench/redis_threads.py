"""The cases for many threads on Redis: in a long line for one lock, and on free locks as in a web server."""

import time
from contextlib import ExitStack, nullcontext
from functools import partial
from itertools import pairwise
from statistics import mean, median

from tests.support.faults.distant import Distant
from tests.tools.bench.cases import Case, _summed_up
from tests.tools.bench.loops import port_of

ROUND_TRIP_S = 0.001
THREADS_IN_LINE = 8


def in_turns(measure, lab, subjects, rounds, seconds, processes=1, round_trip_s=ROUND_TRIP_S):
    """Measure each subject's workers round by round. The order alternates, so that none always follows another."""
    found = {subject: {} for subject in subjects}
    link = Distant(port_of(lab.redis.hosts), round_trip_s) if round_trip_s else nullcontext()
    with link as proxy, ExitStack() as stack:
        via = proxy and f"127.0.0.1:{proxy.port}"
        groups = {name: stack.enter_context(lab.workers(name, processes, via=via)) for name in subjects}
        for group in groups.values():
            measure(group, min(seconds, 0.3))  # warms up
        for turn in range(rounds):
            for subject in subjects[:: -1 if turn % 2 else 1]:
                for name, value in measure(groups[subject], seconds).items():
                    found[subject].setdefault(name, []).append(value)
        for subject, group in groups.items():
            found[subject]["peak MB"] = [mb for worker in group for mb in worker.peak_mb()]
    return _summed_up(found)


def holds_of(group):
    """Wait for the workers. Return when each hold was taken and given back, and by which thread, in their order."""
    threads = [holds for worker in group for holds in worker.answer()]
    return sorted((taken, given, who) for who, holds in enumerate(threads) for _, taken, given, _ in holds)


def scripts_of_a_line(lab, subjects, size):
    """Count at the server, and only while the line has its full length."""
    import redis

    def scripts():
        stats = admin.info("commandstats")
        return sum(stats.get(f"cmdstat_{name}", {}).get("calls", 0) for name in ("eval", "evalsha"))

    def measure(group, seconds):
        for worker in group:
            worker.send("turns", THREADS_IN_LINE, seconds, 0.030)
        time.sleep(seconds / 3)
        began, before = time.monotonic(), scripts()
        time.sleep(seconds * 2 / 3)
        ended, after = time.monotonic(), scripts()
        grants = sum(began <= taken < ended for taken, _, _ in holds_of(group))
        return {"scripts for a grant": (after - before) / max(1, grants)}

    with redis.Redis.from_url(f"redis://{lab.redis.hosts}") as admin:
        return in_turns(
            measure, lab, subjects, size.contended_rounds, 2 * size.contended_s, 4, round_trip_s=0
        )


def cost_of_a_line(lab, subjects, size):
    """A hand-over lasts from the start of a release to another thread's grant. The mean shows a lost wake-up, too."""

    def measure(group, seconds):
        for worker in group:
            worker.send("turns", THREADS_IN_LINE, seconds, 0.005)
        holds = holds_of(group)
        gaps = [then[0] - now[1] for now, then in pairwise(holds) if now[2] != then[2]]
        return {
            "client CPU us a grant": 1e6 * sum(worker.cpu_s for worker in group) / len(holds),
            "mean hand-over us": 1e6 * mean(gaps),
            "median hand-over us": 1e6 * median(gaps),
        }

    return in_turns(measure, lab, subjects, size.rounds, size.contended_s / 2, 8)


def free_locks(threads, hold_s, pause_s, lab, subjects, size):
    """The time of a lock is that of its acquire and its release, without the hold."""

    def measure(group, seconds):
        (worker,) = group
        holds = [hold for each in worker.ask("requests", threads, seconds, hold_s, pause_s) for hold in each]
        asked, *_, released = zip(*holds, strict=True)
        rate = {} if pause_s else {"cycles a second": len(holds) / (max(released) - min(asked))}
        return rate | {
            "us": 1e6 * median(taken - began + ended - given for began, taken, given, ended in holds),
            "client CPU us": 1e6 * worker.cpu_s / len(holds),
        }

    return in_turns(measure, lab, subjects, size.rounds, size.contended_s / 4)


IN_LINE, FREE = ("python-redis-lock", "RedisLock"), ("redis-py", "RedisLock")
CASES = {
    "redis-waiters-32": Case("4 processes of 8 threads hold one lock for 30 ms", IN_LINE, scripts_of_a_line),
    "redis-waiters-64": Case(
        "8 processes of 8 threads hold one lock for 5 ms, at 1 ms", IN_LINE, cost_of_a_line
    ),
    "redis-threads-busy": Case("4 busy threads on free locks, at 1 ms", FREE, partial(free_locks, 4, 0, 0)),
    "redis-threads-idle": Case(
        "32 threads hold a free lock for 5 ms about every 0.1 s, at 1 ms",
        FREE,
        partial(free_locks, 32, 0.005, 0.1),
    ),
}
