"""
The round trips and the time of commands that list many locks, semaphores or running jobs, 20 ms from the store.

``python -m tests.tools.bench.listings [STORE…]`` runs this alone. A round trip is counted for each packet that the
command sends, so pipelined requests can count more than once.
"""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime

import click

import zkcoord
from tests.support.databases import Postgres, Redis
from tests.support.distant import Distant
from tests.tools.bench.cases import Case, Size, _summed_up
from tests.tools.bench.report import table
from zkcoord.recipes._jobs.slots import RECIPE, Attempt, History, State, slot_at
from zkcoord.server import EmbeddedServer
from zkcoord.stores.choose import store_for
from zkcoord.znodes import Deadline, Record

#: The server of each store, and its hosts for a port.
STORES = {
    "zookeeper": (EmbeddedServer, "127.0.0.1:{}"),
    "redis": (Redis, "redis://127.0.0.1:{}"),
    "postgres": (Postgres, "postgres://postgres@127.0.0.1:{}/postgres"),
}

#: The commands that list each kind.
COMMANDS = {"locks": ("locks", "top"), "semaphores": ("locks", "top"), "running jobs": ("jobs",)}


@contextmanager
def filled(hosts, root, kind, count):
    """Keep so many of a kind under a path during the block."""
    with ExitStack() as stack:
        if "://" in hosts:
            prefix, options = "Redis" if hosts.startswith("redis") else "Sql", {"client": hosts, "lease": 600}
            stack.callback(zkcoord.close_connections)
        else:
            prefix, options = (
                "Zk",
                {"client": stack.enter_context(zkcoord.Coordinator(hosts, session_timeout=40))},
            )

        def take(number):
            path = f"{root}/{number}"
            if kind == "semaphores":
                return getattr(zkcoord, f"{prefix}Semaphore")(path, permits=3, **options).acquire(permits=2)
            if kind == "running jobs":
                _record_a_run(path, options["client"])
                path += "/lock"
            return getattr(zkcoord, f"{prefix}Lock")(path, **options).acquire()

        with ThreadPoolExecutor(4) as threads:
            grants = list(threads.map(take, range(count)))
        try:
            yield
        finally:
            for grant in grants:
                grant.release()


def _record_a_run(path, client):
    slot = slot_at("day", datetime.now(UTC))
    run = Attempt(slot.name, slot.due, slot.asked, 1, State.RUNNING, "host", slot.asked)
    data = Record(path, RECIPE).encode(**History().add(run, slot.every, slot.plan).fields())
    assert store_for(client, f"{path}/lock", is_job=True).put(path, None, data, Deadline(60))


def measure(store, kinds, size):
    server, form = STORES[store]
    found = {}
    with server() as started, Distant(started.port, 0.020) as proxy:
        for number, kind in enumerate(kinds):
            with filled(form.format(started.port), f"/{number}", kind, size.held):
                for command in COMMANDS[kind]:
                    words = [command, f"/{number}", "--hosts", form.format(proxy.port), "--timeout", "60"]
                    before, began = proxy.counts().packets, time.monotonic()
                    out = subprocess.check_output([sys.executable, "-m", "zkcoord", *words])
                    assert size.held + 1 == len(out.splitlines())
                    figures = {"round trips": proxy.counts().packets - before, "s": time.monotonic() - began}
                    found[f"{kind}: {command}"] = {name: [value] for name, value in figures.items()}
    return _summed_up(found)


def _case(store):
    def run(_lab, _subjects, size):
        return measure(store, tuple(COMMANDS), size)

    return Case("commands that list 10,000 of a kind, at 20 ms", ("zkcoord",), run)


CASES = {f"listings-{store}": _case(store) for store in STORES}


@click.command()
@click.argument("stores", nargs=-1, type=click.Choice(list(STORES)))
@click.option(
    "--kind", "kinds", multiple=True, type=click.Choice(list(COMMANDS)), help="Only this one; repeatable."
)
@click.option("--count", type=click.IntRange(2), default=10_000, show_default=True)
def main(stores, kinds, count):
    """Measure the commands that list locks and jobs."""
    for store in stores or STORES:
        figures = measure(store, kinds or tuple(COMMANDS), Size(held=count))
        click.echo(table({"cases": {f"listings-{store}": {"figures": figures}}}))


if __name__ == "__main__":
    main()
