"""
What is measured. Each case gives figures for each subject; all subjects of a case take turns, round by round.

The machine has other things to do, so absolute times say little: the medians of one run, and their ratios, do.
"""

import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise

from tests.tools.bench.processes import CURATOR, ROOT, Lab, Worker
from tests.tools.bench.subjects import NO_TLS, REDIS, REDIS_LOCKS, SQL, TLS

#: Median, lower and upper quartile, and how many samples.
Figure = dict[str, float]
Figures = dict[str, dict[str, Figure]]

LOCKS = ("kazoo", "zkcoord on kazoo", "zkcoord", CURATOR, *REDIS_LOCKS)


@dataclass(frozen=True)
class Size:
    """How much is measured: rounds, cycles a round, seconds of contention a round, warm-up cycles."""

    rounds: int = 15
    cycles: int = 150
    contended_s: float = 2.0
    warm_up: int = 300
    most_waiters: int = 5_000
    held: int = 10_000
    joining: int = 2_000
    tasks: int = 10_000
    crowd: int = 3_000

    @property
    def contended_rounds(self) -> int:
        """Contended rounds are long."""
        return max(1, self.rounds // 3)


QUICK = Size(
    rounds=1, cycles=20, contended_s=0.3, warm_up=5, most_waiters=10, held=50, joining=10, tasks=50, crowd=50
)


def figure(samples: Sequence[float]) -> Figure:
    """Sum samples up."""
    ordered = sorted(samples)
    low, middle, high = (
        statistics.quantiles(ordered, n=4) if len(ordered) > 1 else (ordered[0], ordered[0], ordered[0])
    )
    return {"median": middle, "low": low, "high": high, "n": len(ordered)}


@dataclass(frozen=True)
class Case:
    """
    One thing to measure.

    Attributes:
        about: for people; what the figures are, with units.
        subjects: who takes part, the first being what others are compared with.
        run: measures.
        program: what has to be installed for it.
    """

    about: str
    subjects: tuple[str, ...]
    run: Callable[[Lab, tuple[str, ...], Size], Figures]
    program: str | None = None


def cycles(lab: Lab, subjects: tuple[str, ...], size: Size, command: str = "cycle") -> Figures:
    """Take the lock and give it back; nobody else wants it."""
    with ExitStack() as stack:
        workers = {subject: stack.enter_context(lab.workers(subject))[0] for subject in subjects}
        return in_turns(workers, size, command)


def in_turns(workers: dict[str, Worker], size: Size, command: str = "cycle") -> Figures:
    """Warm workers up, and give each the command, round by round."""
    found: dict[str, dict[str, list[float]]] = {
        subject: {"us": [], "client CPU us": []} for subject in workers
    }
    for worker in workers.values():
        worker.ask("cycle", size.warm_up)
    for _ in range(size.rounds):
        for subject, worker in workers.items():
            found[subject]["us"] += [1e6 * one for one in worker.ask(command, size.cycles)]
            found[subject]["client CPU us"].append(1e6 * worker.cpu_s / size.cycles)
    for subject, worker in workers.items():
        found[subject]["peak MB"] = worker.peak_mb()
    return _summed_up(found)


def _summed_up(found: dict[str, dict[str, list[float]]]) -> Figures:
    return {
        subject: {name: figure(samples) for name, samples in each.items() if samples}
        for subject, each in found.items()
    }


def system_calls(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Count the system calls of a cycle: what a process with more cycles makes more of them."""
    found: Figures = {}
    for subject in subjects:
        fewer, more = (lab.system_calls(subject, size.warm_up + cycles) for cycles in (0, 5 * size.cycles))
        found[subject] = {"system calls": figure([(more - fewer) / (5 * size.cycles)])}
    return found


def distinct(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """A thousand locks, each used once."""
    many = Size(rounds=1, cycles=min(1_000, size.cycles * 10), warm_up=size.warm_up)
    return cycles(lab, subjects, many, "many")


def giving_way(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Take a lock that lingers with another process, in turn with one that is free."""
    found: Figures = {}
    for subject in subjects:
        path = lab.path()
        wanted, free, pairs = [], [], []
        with (
            lab.workers("zkcoord lingering", path=path) as (holder,),
            lab.workers(subject, path=path) as (other,),
            lab.workers("create+delete own") as (pair,),
        ):
            for worker in (other, pair):
                worker.ask("cycle", size.warm_up)
            for _ in range(size.cycles):
                holder.ask("cycle", 1)
                wanted += other.ask("cycle", 1)
                free += other.ask("cycle", 1)
                pairs += pair.ask("cycle", 1)
        round_trip = statistics.median(pairs) / 2
        found[subject] = {
            "us": figure([1e6 * one for one in wanted]),
            "us when free": figure([1e6 * one for one in free]),
            "round trips more": figure([(statistics.median(wanted) - statistics.median(free)) / round_trip]),
        }
    return found


def contended(count: int) -> Callable[[Lab, tuple[str, ...], Size], Figures]:
    """So many processes want one lock all the time."""

    def run(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
        with ExitStack() as stack:
            workers = {subject: stack.enter_context(lab.workers(subject, count)) for subject in subjects}
            return contend_in_turns(workers, size)

    return run


def contend_in_turns(workers: dict[str, list[Worker]], size: Size) -> Figures:
    """Have each subject's workers contend for their lock, round by round."""
    names = ("grants/s", "hand-overs/s", "hand-over us", "client CPU us")
    rates: dict[str, dict[str, list[float]]] = {subject: {name: [] for name in names} for subject in workers}
    for turn in range(size.contended_rounds + 1):
        for subject, group in workers.items():
            for worker in group:
                worker.send("contend", size.contended_s if turn else size.contended_s / 2)
            holds = [(*hold, who) for who, worker in enumerate(group) for hold in worker.answer()]
            if turn:  # the first one warms up
                _add(rates[subject], sorted(holds), size.contended_s)
                cpu_s = sum(worker.cpu_s for worker in group)
                rates[subject]["client CPU us"].append(1e6 * cpu_s / max(1, len(holds)))
    for subject, group in workers.items():
        rates[subject]["peak MB"] = [mb for worker in group for mb in worker.peak_mb()]
    return _summed_up(rates)


def _add(rate: dict[str, list[float]], holds: list[tuple[int, int, int]], seconds: float) -> None:
    passed = [(then[0] - now[1]) / 1e3 for now, then in pairwise(holds) if now[2] != then[2]]
    rate["grants/s"].append(len(holds) / seconds)
    rate["hand-overs/s"].append(len(passed) / seconds)
    rate["hand-over us"] += passed


def waiting(count: int) -> Callable[[Lab, tuple[str, ...], Size], Figures]:
    """So many wait in line; what one hand-over costs server and client."""

    def run(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
        waiters = min(count, size.most_waiters)
        passed = min(waiters, 300)
        found: Figures = {}
        for subject in subjects:
            with lab.workers(subject) as (worker,):
                worker.ask("queue", waiters)
                received, sent = lab.packets()
                cpu_s, took_s, out, back = worker.ask("drain", passed)
                now_received, now_sent = lab.packets()
            found[subject] = {
                "packets received": figure([(now_received - received) / passed]),
                "packets sent": figure([(now_sent - sent) / passed]),
                "bytes": figure([(out + back) / passed]),
                "client CPU us": figure([1e6 * cpu_s / passed]),
                "us": figure([1e6 * took_s / passed]),
            }
        return found

    return run


def held(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Hold many locks in one process and do nothing else."""
    found: Figures = {}
    for subject in subjects:
        for count in (1, size.held):
            with lab.workers(subject) as (worker,):
                answer = worker.ask("held", count, 20.0 if size.held > 1_000 else 1.0)
            old = (answer["most_left_s"] - answer["least_left_s"]) / answer["session_s"]
            found[f"{subject}, {count:,} held"] = {
                "% of a core": figure([100 * answer["core"]]),
                "bytes sent/s": figure([answer["sent_s"]]),
                "oldest proof, % of T": figure([100 * old]),
            }
    return found


def busy(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Hold locks through back-to-back calls that keep the GIL. The holders need no processor, so all run at once."""
    found: Figures = {subject: {} for subject in subjects}
    with ExitStack() as stack:
        workers = {
            (subject, call_s): stack.enter_context(lab.workers(subject))[0]
            for subject in subjects
            for call_s in (0.3, 0.4, 0.5, 0.6, 0.7)
        }
        for (_, call_s), worker in workers.items():
            worker.send("busy", call_s, 15 * size.contended_s)
        for (subject, call_s), worker in workers.items():
            found[subject][f"least s left, calls of {call_s} s"] = figure([worker.answer()])
    return found


def joining(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Have many threads or tasks of one process take one lock, all at once."""
    found: Figures = {}
    for subject in subjects:
        with lab.workers(subject) as (worker,):
            took = [worker.ask("join", size.joining) for _ in range(min(3, size.rounds))]
        found[subject] = {f"s for {size.joining:,}": figure(took)}
    return found


def crowd(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Have many threads of one process take one lock, round after round, while it holds another one."""
    found: Figures = {}
    for subject in subjects:
        with lab.workers(subject) as (worker,):
            rounds = [worker.ask("crowd", size.joining) for _ in range(10 if size.rounds > 1 else 1)]
        took = [seconds for seconds, _ in rounds]
        found[subject] = {
            f"s for {size.joining:,}": figure(took),
            "longest round / median": figure([max(took) / statistics.median(took)]),
            "rounds with a loss": figure([sum(is_lost for _, is_lost in rounds)]),
        }
    return found


def tasks(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Have many tasks take a lock each; for how long the event loop is blocked meanwhile, the collector aside."""
    found: Figures = {}
    for subject in subjects:
        with lab.workers(subject) as (worker,):
            took = [worker.ask("tasks", size.tasks) for _ in range(min(3, size.rounds))]
        found[subject] = {
            "longest stop, ms": figure([1e3 * stop for _, stop in took]),
            f"s for {size.tasks:,}": figure([seconds for seconds, _ in took]),
        }
    return found


def _children_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


#: What a fresh process runs, with the subject and the figure that its processor time is.
_STARTS = {
    ("kazoo", "library, ms"): ("-c", "import kazoo.client"),
    ("zkcoord", "library, ms"): ("-c", "from zkcoord import ZkLock; ZkLock('/a')"),
    ("kazoo", "command line, ms"): ("-c", "import click, kazoo.client"),
    ("zkcoord", "command line, ms"): ("-m", "zkcoord", "--version"),
    ("pytest", "pytest, ms"): ("-c", "import pytest"),
    ("pytest with our plugin", "pytest, ms"): ("-c", "import pytest, zkcoord.testing.plugin"),
}


def imports(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Run a fresh process, and take its processor time, the interpreter's start included."""
    return _start_in_turns(_STARTS, size, _children_s)


_RUN_WITH_KAZOO = """
import subprocess, sys, click, kazoo.client
client = kazoo.client.KazooClient(sys.argv[1])
client.start()
with client.Lock(sys.argv[2]):
    subprocess.run("true")
client.stop()
"""


def commands(lab: Lab, subjects: tuple[str, ...], size: Size) -> Figures:
    """Time the command from start to exit, beside a script that imports click and kazoo."""
    hosts = lab.server.hosts
    starts = {
        ("kazoo", "--help, ms"): ("-c", "import click, kazoo.client"),
        ("zkcoord", "--help, ms"): ("-m", "zkcoord", "--help"),
        ("kazoo", "run, ms"): ("-c", _RUN_WITH_KAZOO, hosts, lab.path()),
        ("zkcoord", "run, ms"): ("-m", "zkcoord", "run", "--hosts", hosts, lab.path(), "--", "true"),
    }
    wanted = {start: command for start, command in starts.items() if start[0] in subjects}
    return _start_in_turns(wanted, size, time.perf_counter)


def _start_in_turns(
    starts: dict[tuple[str, str], tuple[str, ...]], size: Size, clock: Callable[[], float]
) -> Figures:
    found: dict[tuple[str, str], list[float]] = {start: [] for start in starts}
    with tempfile.TemporaryDirectory() as cache:  # compiled once, for all of them, as an installed package is
        variables = {**os.environ, "PYTHONPYCACHEPREFIX": cache, "PYTHONDONTWRITEBYTECODE": ""}
        for turn in range(max(3, size.rounds) + 1):
            for start, command in starts.items():
                before_s = clock()
                subprocess.run(
                    [sys.executable, *command], check=True, cwd=ROOT, env=variables, stdout=subprocess.DEVNULL
                )
                if turn:
                    found[start].append(1e3 * (clock() - before_s))
    figures: Figures = {}
    for (subject, name), samples in found.items():
        figures.setdefault(subject, {})[name] = figure(samples)
    return figures


CASES = {
    "cycle": Case(
        "lock taken and given back, nobody else wants it",
        (
            *("kazoo", "create+delete", "zkcoord on kazoo", "create+delete own", "zkcoord", CURATOR),
            *("bare socket", "zkcoord lingering", *REDIS_LOCKS),
        ),
        cycles,
    ),
    "system-calls": Case(
        "system calls of such a cycle",
        ("kazoo", "zkcoord on kazoo", "zkcoord", "bare socket"),
        system_calls,
        program="strace",
    ),
    "redis": Case("the same on Redis", tuple(REDIS), cycles),
    "sql": Case("the same on PostgreSQL, beside two statements that commit", tuple(SQL), cycles),
    "giving-way": Case("cycle on a lock that lingers elsewhere", ("kazoo", CURATOR), giving_way),
    "contended-2": Case("2 processes want one lock", LOCKS, contended(2)),
    "contended-8": Case("8 processes want one lock", LOCKS, contended(8)),
    "contended-32": Case("32 processes want one lock", LOCKS, contended(32)),
    "tls-cycle": Case("a free lock, with and without TLS", (*TLS, *NO_TLS), cycles),
    "tls-2": Case("2 processes want one lock, with and without TLS", (*TLS, *NO_TLS), contended(2)),
    "tls-8": Case("8 processes want one lock, with and without TLS", (*TLS, *NO_TLS), contended(8)),
    "busy": Case("a holder whose calls keep the GIL; 0 = lost", ("zkcoord", "zkcoord, TLS"), busy),
    "waiters-10": Case("10 waiters, each hand-over", ("kazoo", "zkcoord on kazoo", "zkcoord"), waiting(10)),
    "waiters-500": Case(
        "500 waiters, each hand-over", ("kazoo", "zkcoord on kazoo", "zkcoord"), waiting(500)
    ),
    "waiters-5000": Case("5,000 waiters, each hand-over", ("kazoo", "zkcoord"), waiting(5_000)),
    "read-mostly": Case("9 reads and a write, alone", ("kazoo read/write", "zkcoord read/write"), cycles),
    "semaphore": Case("one of four permits, alone", ("kazoo semaphore", "zkcoord semaphore"), cycles),
    "distinct": Case("1,000 locks, each used once", LOCKS, distinct),
    "asyncio": Case("a cycle in a task", ("bare asyncio", "kazoo", "zkcoord asyncio", "aiozk"), cycles),
    "joining": Case(
        "2,000 threads or tasks want one lock at once", ("kazoo", "zkcoord", "zkcoord asyncio"), joining
    ),
    "threads": Case("2,000 threads want one lock at once, ten rounds", ("zkcoord",), crowd),
    "tasks": Case("10,000 tasks on as many locks", ("zkcoord asyncio",), tasks),
    "held": Case("one lock and 10,000 held by one process", ("zkcoord",), held),
    "imports": Case("processor time of a program's start", ("kazoo", "zkcoord"), imports),
    "commands": Case("time of `--help` and of `run PATH -- true`", ("kazoo", "zkcoord"), commands),
}
