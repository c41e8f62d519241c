"""
The case for a crowd that gives up: 500 and 5,000 tasks of one session wait for a held lock on ZooKeeper, and leave.

``python -m tests.tools.bench.giving_up`` also counts their requests, and compares them with kazoo or a git revision.
"""

import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from itertools import product

import click

from tests.support.faults.trips import ListingProxy
from tests.tools.bench.cases import QUICK, Case, Size, figure
from tests.tools.bench.processes import HERE, ROOT, Lab, Worker
from tests.tools.bench.report import table
from tests.tools.bench.revisions import unpacked

KINDS = ("lock", "read-write", "semaphore")
WAYS = ("timeout", "cancel")


def one_crowd(lab, hosts, folder, kind, way, count, size):
    """Return the figures of one crowd, during which another client keeps taking another lock."""
    command = [sys.executable, str(HERE / "giving_up_worker.py"), folder, kind, hosts, lab.path()]
    with (
        ThreadPoolExecutor(1) as pool,
        lab.workers("zkcoord") as (other,),
        closing(Worker(command)) as worker,
    ):
        took = other.ask("cycle", 2)[1:]
        answer = pool.submit(worker.ask, way, count, 2 * size.contended_s)
        while not wait([answer], 0.05).done:
            took += other.ask("cycle", 1)
        return answer.result() | {"another client's longest cycle, s": max(took)}


def counted_crowd(lab, *crowd):
    """The same with counts, through a proxy, which takes time."""
    with ListingProxy("127.0.0.1", lab.server.port) as proxy:
        return one_crowd(lab, proxy.hosts, *crowd) | {
            "requests": proxy.requests.total(),
            "listings": proxy.listings,
            "most unanswered listings": proxy.most_unanswered,
            "MB of replies": proxy.reply_bytes / 1e6,
        }


def _counts(size):
    return size.most_waiters // 10, size.most_waiters


def _figures(values):
    return {name: figure([value]) for name, value in values.items()}


def giving_up(lab, subjects, size):
    return {
        f"{kind}, {way}, {count:,}": _figures(
            one_crowd(lab, lab.server.hosts, str(ROOT), kind, way, count, size)
        )
        for _, kind, way, count in product(subjects, KINDS, WAYS, _counts(size))
    }


CASES = {"giving-up": Case("500 and 5,000 tasks give up on one lock after 4 s", ("zkcoord",), giving_up)}


@click.command()
@click.option("--kind", "kinds", multiple=True, default=KINDS, type=click.Choice([*KINDS, "readers"]))
@click.option("--way", "ways", multiple=True, default=WAYS, type=click.Choice([*WAYS, "scattered"]))
@click.option("--against", metavar="REVISION", help="Also this git revision.")
@click.option("--kazoo", is_flag=True, help="Also kazoo, with threads. That can take very long.")
@click.option("--quick", is_flag=True, help="A moment of everything, to see that it works.")
def main(kinds, ways, against, kazoo, quick):
    """Count the requests, listings and bytes of crowds that give up."""
    size = QUICK if quick else Size()
    with ExitStack() as stack:
        folders = stack.enter_context(unpacked(against)) if against else {"zkcoord": str(ROOT)}
        folders |= {"kazoo": "kazoo"} if kazoo else {}
        lab = stack.enter_context(Lab())
        for crowd in product(kinds, ways, _counts(size)):
            found = {
                name: _figures(counted_crowd(lab, folder, *crowd, size)) for name, folder in folders.items()
            }
            click.echo(table({"cases": {", ".join(map(str, crowd)): {"figures": found}}}))


if __name__ == "__main__":
    main()
