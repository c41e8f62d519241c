"""
``python -m tests.tools.bench.work_queues``: real processes in ``run``, in a loop over ``claim``, and on kazoo's queue.

Requests are the packets that the server receives, so they include the producer's and all heartbeats.
"""

import statistics
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

import click

from tests.support.faults.trips import ListingProxy
from tests.support.waiting import wait_until
from tests.tools.bench.cases import QUICK, Case, figure
from tests.tools.bench.processes import HERE, ROOT, Lab, Worker
from tests.tools.bench.report import table
from tests.tools.bench.revisions import unpacked
from zkcoord import Coordinator
from zkcoord.recipes import WorkQueue


@dataclass
class Stage:
    """A new queue for one subject. `scale` is 1, or less to see that it works."""

    lab: Lab
    client: Coordinator
    folder: str
    way: str
    scale: float

    def __post_init__(self):
        self.path = self.lab.path()
        if self.way == "kazoo":
            self._put = self.client.connect().LockingQueue(self.path).put_all
        else:
            self._put = WorkQueue(self.path, client=self.client).put_many

    def scaled(self, count):
        return max(1, int(count * self.scale))

    def put(self, count, **options):
        for done in range(0, count, 1000):
            self._put([b"%f" % time.time()] * min(1000, count - done), **options)

    def requests(self):
        return self.lab.packets()[0]

    @contextmanager
    def consumers(self, count, hosts=None):
        command = [
            sys.executable,
            str(HERE / "work_queue_worker.py"),
            self.folder,
            self.way,
            hosts or self.lab.server.hosts,
            self.path,
        ]
        with ExitStack() as stack:
            yield [stack.enter_context(closing(Worker(command))) for _ in range(count)]


def waits_of(consumers):
    return [wait for one in consumers for wait in one.ask("waits")]


def trickle(on, processes):
    """20 items a second for idle processes with one worker each."""

    def put_slowly(count):
        before, began, waits = on.requests(), time.monotonic(), []
        for number in range(1, count + 1):
            on.put(1)
            time.sleep(max(0.0, began + number / 20 - time.monotonic()))
        wait_until(lambda: waits.extend(waits_of(consumers)) or len(waits) >= count)
        return {
            "requests an item": (on.requests() - before) / count,
            "median wait, ms": 1e3 * statistics.median(waits),
        }

    with on.consumers(on.scaled(processes)) as consumers:
        for one in consumers:
            one.ask("start", 1, 0)
        put_slowly(on.scaled(80))  # warms up
        return put_slowly(on.scaled(160))


def idle(on, processes):
    """Processes with eight workers each, after some items."""
    with on.consumers(processes) as consumers:
        for one in consumers:
            one.ask("start", 8, 100)
        on.put(on.scaled(16 * processes))
        time.sleep(4 * on.scale)
        first, before = consumers[0].ask("size"), on.requests()
        time.sleep(15 * on.scale)
        rate, last = (on.requests() - before) / (15 * on.scale), consumers[0].ask("size")
        return {"packets a second each": rate / processes} | {
            f"more {name}": last[name] - first[name] for name in first
        }


def rate(on, processes, work_ms):
    """Processes with eight workers each, on a backlog."""
    on.put(on.scaled(20_000))
    with on.consumers(processes) as consumers:
        for one in consumers:
            one.ask("start", 8, work_ms)
        time.sleep(on.scale)
        waits_of(consumers)
        began = time.monotonic()
        time.sleep(4 * on.scale)
        return {"items a second": len(waits_of(consumers)) / (time.monotonic() - began)}


def backlog(on, items, delayed):
    """One thread takes items from a backlog, behind delayed ones."""
    on.put(int(delayed * on.scale), delay=3600)
    on.put(on.scaled(items))
    count = on.scaled(20 if on.way == "kazoo" else 800)
    with on.consumers(1) as (consumer,):
        consumer.ask("do", 1)
        before = on.requests()
        consumer.ask("do", count)
        return {
            "requests an item": (on.requests() - before) / count,
            "CPU ms an item": 1e3 * consumer.cpu_s / count,
        }


def first(on, threads):
    """The threads of a new process each claim one of 100,000 items."""
    on.put(on.scaled(100_000))
    with ListingProxy("127.0.0.1", on.lab.server.port) as proxy, on.consumers(1, proxy.hosts) as (consumer,):
        began = time.monotonic()
        consumer.ask("first", threads)
        return {
            "s": time.monotonic() - began,
            "MB of replies": proxy.reply_bytes / 1e6,
            "MB of memory": consumer.ask("size")["MB at most"],
        }


def rate_in_turns(lab, _subjects, size):
    """Measure ``rate-most`` as a case of the main benchmark."""
    rates = {"kazoo": [], "run": []}
    with Coordinator(lab.server.hosts, session_timeout=40) as client:
        for way in [*rates] * size.contended_rounds:
            stage = Stage(lab, client, str(ROOT), way, 0.02 if size is QUICK else 1)
            rates[way].append(rate(stage, 2, 0)["items a second"])
    return {way: {"items a second": figure(samples)} for way, samples in rates.items()}


RATE = Case("2 processes of 8 workers on a backlog of 20,000 items", ("zkcoord",), rate_in_turns)

ALL = "claim", "run", "kazoo"

#: The ways to consume, the measurement and its arguments.
CASES = {
    "rate-10ms": (ALL, rate, 1, 10),
    "rate-most": (ALL, rate, 2, 0),
    "trickle-4": (ALL, trickle, 4),
    "trickle-40": (ALL, trickle, 40),
    "idle": (ALL, idle, 8),
    "backlog-1000": (("claim", "kazoo"), backlog, 1_000, 0),
    "backlog-100000": (("claim", "kazoo"), backlog, 100_000, 0),
    "backlog-delayed": (("claim",), backlog, 1_000, 10_000),
    "first-1": (("claim",), first, 1),
    "first-40": (("claim",), first, 40),
}


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--against", metavar="REVISION", help="Also a loop over claim of this git revision.")
@click.option("--rounds", default=1, help="How often the subjects take turns.")
@click.option("--quick", is_flag=True, help="A moment of everything, to see that it works.")
def main(names, against, rounds, quick):
    """Measure work queues; by default, all cases."""
    with ExitStack() as stack:
        earlier = (
            {f"claim at {against}": (next(iter(stack.enter_context(unpacked(against)).values())), "claim")}
            if against
            else {}
        )
        lab = stack.enter_context(Lab())
        client = stack.enter_context(Coordinator(lab.server.hosts, session_timeout=40))
        if not quick:
            rate(Stage(lab, client, str(ROOT), "run", 1), 2, 0)  # warms the server up
        for name in names or CASES:
            ways, measure, *arguments = CASES[name]
            subjects = {way: (str(ROOT), way) for way in ways} | earlier
            runs = {subject: [] for subject in subjects}
            for subject in [*subjects] * rounds:
                runs[subject].append(
                    measure(Stage(lab, client, *subjects[subject], 0.02 if quick else 1), *arguments)
                )
            found = {
                subject: {unit: figure([one[unit] for one in each]) for unit in each[0]}
                for subject, each in runs.items()
            }
            click.echo(table({"cases": {name: {"figures": found}}}))


if __name__ == "__main__":
    main()
