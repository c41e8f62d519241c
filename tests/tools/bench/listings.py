"""
The round trips and the time of commands that list many locks, semaphores or running jobs, 20 ms from the store.

``python -m tests.tools.bench.listings [STORE…]`` runs this alone. A round trip is counted for each packet that the
command sends, so pipelined requests can count more than once.

With ``--load``, it measures commands on ZooKeeper beside a work queue's backlog, and at a crowded semaphore.
"""

import json
import re
import subprocess
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

import click

import zkcoord
from tests.support.faults.distant import Distant
from tests.support.samples.members import identity
from tests.support.servers.databases import Postgres, Redis
from tests.support.subprocesses.exporter import Exporter
from tests.tools.bench.cases import Case, Size, _summed_up
from tests.tools.bench.report import table
from zkcoord._stores.choose import store_for
from zkcoord.recipes import WorkQueue, once
from zkcoord.recipes._jobs.slots import RECIPE, JobAttempt, JobHistory, SlotState, slot_at
from zkcoord.recipes._work_queue.items import item_prefix
from zkcoord.server import EmbeddedServer
from zkcoord.znodes import Deadline, Record

#: The server of each store, and its hosts for a port.
STORES = {
    "zookeeper": (EmbeddedServer, "127.0.0.1:{}"),
    "redis": (Redis, "redis://127.0.0.1:{}"),
    "postgres": (Postgres, "postgres://postgres@127.0.0.1:{}/postgres"),
}

#: The commands that list each kind.
COMMANDS = {"locks": ("locks", "top"), "semaphores": ("locks", "top"), "running jobs": ("jobs",)}

#: Runs a command, and reports its memory. ``ru_maxrss`` would include that of the parent, with the server's znodes.
_WITH_STATUS = """
import sys
from zkcoord.cli.app import run
code = run(sys.argv[1:])
print(open("/proc/self/status").read(), file=sys.stderr)
sys.exit(code)
"""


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
    run = JobAttempt(slot.name, slot.due, slot.asked, 1, SlotState.RUNNING, "host", slot.asked)
    data = Record(path, RECIPE).encode(**JobHistory().add(run, slot.schedule, slot.plan).fields())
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
                if kind == "locks":
                    found["locks: scrape"] = _scrapes(form.format(proxy.port), f"/{number}", proxy, size.held)
    return _summed_up(found)


def _scrapes(hosts, root, proxy, locks):
    found, exporter = defaultdict(list), Exporter(hosts, "--timeout", "60", root=root)
    try:
        for _ in range(5):
            before, began = proxy.counts().packets, time.monotonic()
            text = exporter.fetch()
            found["round trips"].append(proxy.counts().packets - before)
            found["s"].append(time.monotonic() - began)
            assert locks == exporter.read(text)["locks", ""]
    finally:
        exporter.end()
    return found


def _create_all(client, nodes, **options):
    """Create sequential znodes from pairs of path and data."""
    for first in range(0, len(nodes), 500):
        writes = client.transaction()
        for path, data in nodes[first : first + 500]:
            writes.create(path, data, sequence=True, **options)
        assert all(isinstance(outcome, str) for outcome in writes.commit())


def _peak_mb(status):
    return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) / 1024


def _command(hosts, line):
    words, began = [*line.split(), "--hosts", hosts, "--timeout", "60"], time.monotonic()
    done = subprocess.run([sys.executable, "-c", _WITH_STATUS, *words], capture_output=True, text=True)
    assert 0 == done.returncode, done.stderr
    return {"s": time.monotonic() - began, "MB": _peak_mb(done.stderr)}


def _scrape(hosts, root, items):
    exporter = Exporter(hosts, root=root)
    try:
        began = time.monotonic()
        assert items == exporter.scrape()["queue_items", "/mail"]
        took_s = time.monotonic() - began
        return {"s": took_s, "MB": _peak_mb(Path(f"/proc/{exporter.process.pid}/status").read_text())}
    finally:
        exporter.end()


def _fill_under_load(client, backlogs, waiters):
    for root, items in backlogs.items():
        once(f"{root}/job", slot="day", client=client)(lambda: None)()
        with WorkQueue(f"{root}/mail", client=client) as queue:
            queue.put(b"")
            queue.claim().ack()
        names = (item_prefix(100, 0, 0, f"{number:024x}") for number in range(items))
        _create_all(client.client, [(f"{root}/mail/items/0100/{name}", b"x" * 100) for name in names])
    client.client.create("/crowd", json.dumps({"v": 1, "permits": 4}).encode())
    threads = (identity(host="h", boot="b", pid=1, thread={"key": f"{one}/1"}) for one in range(4 + waiters))
    _create_all(client.client, [("/crowd/x-permit-", data) for data in threads], ephemeral=True)


def measure_under_load(size):
    """Measure, in turns, the commands whose times are to be compared."""
    found, backlogs = defaultdict(lambda: defaultdict(list)), {"/empty": 0, "/full": 10 * size.held}

    def add(row, figures):
        for name, value in figures.items():
            found[row][name].append(value)

    with (
        EmbeddedServer() as server,
        Distant(server.port, 0.020) as proxy,
        zkcoord.Coordinator(f"127.0.0.1:{server.port}", session_timeout=40) as client,
    ):
        _fill_under_load(client, backlogs, size.crowd)
        hosts = f"127.0.0.1:{proxy.port}"
        for _ in range(size.contended_rounds):
            for command in ("locks", "jobs --check", "queues"):
                for root, items in backlogs.items():
                    add(f"{command}: {items:,} items", _command(hosts, f"{command} {root}"))
            for root, items in backlogs.items():
                add(f"scrape: {items:,} items", _scrape(hosts, root, items))
            for command in ("holders", "deadlocks"):
                add(f"{command}: {size.crowd:,} waiters", _command(hosts, f"{command} /crowd"))
    return _summed_up(found)


def _case(store):
    def run(_lab, _subjects, size):
        return measure(store, tuple(COMMANDS), size)

    return Case("commands that list 10,000 of a kind, at 20 ms", ("zkcoord",), run)


CASES = {f"listings-{store}": _case(store) for store in STORES}
CASES["listings-load"] = Case(
    "commands beside a backlog and at a crowded semaphore, at 20 ms",
    ("zkcoord",),
    lambda _lab, _subjects, size: measure_under_load(size),
)


@click.command()
@click.argument("stores", nargs=-1, type=click.Choice(list(STORES)))
@click.option(
    "--kind", "kinds", multiple=True, type=click.Choice(list(COMMANDS)), help="Only this one; repeatable."
)
@click.option("--count", type=click.IntRange(2), default=10_000, show_default=True)
@click.option(
    "--load", is_flag=True, help="Instead, measure beside ten times --count items, and 3,000 waiters."
)
def main(stores, kinds, count, load):
    """Measure the commands that list locks and jobs."""
    if load:
        click.echo(table({"cases": {"listings-load": {"figures": measure_under_load(Size(held=count))}}}))
        return
    for store in stores or STORES:
        figures = measure(store, kinds or tuple(COMMANDS), Size(held=count))
        click.echo(table({"cases": {f"listings-{store}": {"figures": figures}}}))


if __name__ == "__main__":
    main()
