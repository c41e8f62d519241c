"""
``python -m tests.tools.bench.growth``: what each lock, recipe and command costs at a usual size, and at ten times that.

Each measurement has a new process, which reaches its server through a relay that counts. The rows are in
`growth_library` and `growth_commands`.
"""

import gc
import itertools
import logging
import multiprocessing
import socket
import threading
import time
import traceback
from contextlib import ExitStack, contextmanager, suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from statistics import median

import click

from tests.support.servers.databases import Postgres, Redis
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.tools.bench import growth_commands, growth_library
from tests.tools.bench.giving_up_worker import resident_kb
from tests.tools.bench.growth_library import QUADRATIC, STORES, Trial
from tests.tools.bench.processes import JAVA_OPTIONS

ROWS = growth_library.ROWS | growth_commands.ROWS

#: The most that ten times the work may cost.
MOST = 13

#: The figures. A smaller value than this one is mostly noise, so a ratio takes this one in its place.
FLOORS = {"CPU ms": 10, "added MB": 2, "requests": 10, "KB": 10}

#: Bytes do not count for the worst ratio: whoever joins a queue reads it, and so each of many holders reads them all.
_RANKED = ("CPU ms", "added MB", "requests")

#: A shared core can be much faster for a moment. A short measurement fits into such a moment and a long one does not,
#: so the least of several rounds would overstate the ratio. A figure is therefore their median.
_ROUNDS = 3

#: Among hundreds of steps, noise lifts a few medians above the limit. Their rows get more rounds, up to this factor.
_MORE_ROUNDS = 5

#: Seconds after which a measurement fails.
_LONGEST_S = 120

_HOSTS = {
    "zookeeper": "127.0.0.1:{}",
    "redis": "redis://127.0.0.1:{}",
    "postgres": "postgresql+psycopg://postgres@127.0.0.1:{}/postgres",
}


class StepFailedError(Exception):
    """Its arguments are the part's title, the size, and what went wrong."""


class Relay:
    """Counts the bytes of both directions, and the requests: ZooKeeper's frames, else the clients' packets."""

    def __init__(self, port, has_frames):
        self._listener, self._target, self._has_frames = (
            socket.create_server(("127.0.0.1", 0)),
            port,
            has_frames,
        )
        self._counts = []  # for each thread, so that none needs a lock
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def counts(self):
        return {name: sum(one[name] for one in self._counts) for name in ("requests", "KB")}

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                ends = self._listener.accept()[0], socket.create_connection(("127.0.0.1", self._target))
                for way in ((*ends, True), (*ends[::-1], False)):
                    threading.Thread(target=self._pass_on, args=way, daemon=True).start()

    def _pass_on(self, source, target, is_client):
        counts, rest = {"requests": 0, "KB": 0}, bytearray()
        self._counts.append(counts)
        with source, suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 18):
                counts["KB"] += len(data) / 1000
                if is_client and self._has_frames:
                    rest += data
                    while len(rest) >= (end := 4 + int.from_bytes(rest[:4])):
                        counts["requests"] += 1
                        del rest[:end]
                else:
                    counts["requests"] += is_client
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def _play(name, part, where, size, pipe):
    """Runs in the new process. It tells the pipe when a step begins, and its figures when it ends."""

    @contextmanager
    def step(title=part, calls=1):
        gc.collect()
        gc.freeze()  # else only the large size pays for a pass over all that is imported
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM, the peak of resident memory
        pipe.send(None)
        pipe.recv()
        before_kb, before_s = resident_kb("VmRSS"), time.process_time()
        yield
        used_ms = 1e3 * (time.process_time() - before_s)
        pipe.send((title, {"CPU ms": used_ms, "added MB": max(0, resident_kb("VmHWM") - before_kb) / 1024}))
        pipe.recv()

    logging.disable()
    try:
        ROWS[name].parts[part](Trial(*where, size, step))
    except BaseException:
        pipe.send(traceback.format_exc())
    pipe.close()


def _steps(context, relay, *arguments):
    """Return the figures of each step of one part of a row."""
    (ours, theirs), found, until = context.Pipe(), {}, time.monotonic() + _LONGEST_S
    process = context.Process(target=_play, args=(*arguments, theirs))
    process.start()
    theirs.close()
    try:
        while ours.poll(max(0, until - time.monotonic())):
            try:
                said = ours.recv()
            except EOFError:
                return found
            if isinstance(said, str):
                raise RuntimeError(said)
            if said is None:
                before = relay.counts()
            elif said[0]:  # a step without a name warms up
                found[said[0]] = said[1] | {name: now - before[name] for name, now in relay.counts().items()}
            ours.send(None)
        raise RuntimeError(f"no end after {_LONGEST_S} s")
    finally:
        process.kill()
        process.join()
        ours.close()


def _chosen(patterns, store):
    for name, row in ROWS.items():
        titles = {part: f"{name}/{part}" if part else name for part in row.parts}
        parts = [
            part
            for part in titles
            if any(fnmatch(at, one) for one in patterns for at in (name, titles[part]))
        ]
        if parts and store in row.stores:
            yield name, parts


def medians_of_rounds(name, measure_round, rounds):
    """Return each step's median figures at both sizes. `measure_round` returns each step's title and figures."""
    samples = {}
    for done in range(1, _MORE_ROUNDS * rounds + 1):
        for title, figures in measure_round():
            samples.setdefault(f"{name}/{title}", []).append(figures)
        medians = {
            title: [_medians(of_one_size) for of_one_size in zip(*of_all_rounds, strict=True)]
            for title, of_all_rounds in samples.items()
        }
        is_within_limit = all(
            ratio <= MOST for title, figures in medians.items() for ratio, _ in _ranked(title, figures)
        )
        if done % rounds == 0 and is_within_limit:
            break
    return medians


def _medians(samples):
    return {unit: median(sample[unit] for sample in samples) for unit in FLOORS}


def sweep(store, patterns, rounds, is_quick):
    """Yield each step's title, sizes, and its figures at each size; for a failure, its text."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([growth_commands.__name__, "psycopg", "redis.asyncio", "sqlalchemy"])
    with ExitStack() as stack:
        logging.disable()  # of the fills, which make dead letters, for example
        stack.callback(logging.disable, logging.NOTSET)
        if store == "zookeeper":
            server = ZooKeeperServer(java_options=JAVA_OPTIONS)
            server.start()
            stack.callback(server.stop)
        else:
            server = stack.enter_context({"redis": Redis, "postgres": Postgres}[store]())
        relay = Relay(server.port, store == "zookeeper")
        stack.callback(relay.close)
        hosts, direct = (_HOSTS[store].format(port) for port in (relay.port, server.port))
        turns = itertools.count()

        def measure_size(name, parts, size):
            path = f"/growth/{name}-{next(turns)}"
            steps = {}
            with ROWS[name].fill(direct, path, size):
                for part in parts:
                    try:
                        steps |= _steps(context, relay, name, part, (hosts, direct, path), size)
                    except RuntimeError as error:
                        raise StepFailedError(f"{name}/{part}", size, str(error)) from None
            return steps

        def measure_round(name, parts, sizes):
            usual, large = (measure_size(name, parts, size) for size in sizes)
            return [(title, (usual[title], large[title])) for title in usual]

        for name, parts in _chosen(patterns, store):
            sizes = (3, 6) if is_quick else (ROWS[name].size, 10 * ROWS[name].size)
            try:
                medians = medians_of_rounds(name, partial(measure_round, name, parts, sizes), rounds)
            except StepFailedError as error:
                yield error.args
                continue
            for title, figures in medians.items():
                yield title, sizes, figures


def ratios(usual, large):
    return {unit: large[unit] / max(usual[unit], floor) for unit, floor in FLOORS.items()}


def _ranked(title, figures):
    """Return the ratios of a step that must stay within the limit, each with its unit."""
    if title in QUADRATIC:
        return []
    times = ratios(*figures)
    return [(times[unit], unit) for unit in _RANKED]


@click.command(epilog=f"The rows: {', '.join(ROWS)}.")
@click.argument("names", nargs=-1)
@click.option(
    "--store", "stores", multiple=True, type=click.Choice(STORES), help="Only this one; repeatable."
)
@click.option(
    "--rounds",
    type=click.IntRange(1),
    default=_ROUNDS,
    help="Measure so often, and take the median. A row above the limit gets up to five times as many.",
)
@click.option("--quick", is_flag=True, help="Tiny sizes and one round, to see that it works.")
def main(names, stores, rounds, quick):
    """
    Print each figure at both sizes, and their ratio. The exit code is 1 if the worst is above 13, or a row fails.
    Filling and emptying a reservation do not count: one call does.

    NAMES select rows or commands, as in: semaphore 'held-*' '*/why'
    """
    stores, found, has_failed = stores or STORES, [], False
    for name in names:
        if not any(any(_chosen([name], store)) for store in stores):
            raise click.BadParameter(f"no row is named {name}", param_hint="NAMES")
    click.echo(f"| what | store | sizes | {' | '.join(FLOORS)} |\n" + "|---" * (3 + len(FLOORS)) + "|")
    for store in (one for one in stores if any(_chosen(names or ["*"], one))):
        for title, sizes, figures in sweep(store, names or ["*"], 1 if quick else rounds, quick):
            if isinstance(figures, str):
                click.echo(f"{title} failed on {store} at {sizes}: {figures}", err=True)
                has_failed = True
                continue
            times = ratios(*figures)
            cells = (f"{figures[0][unit]:.0f} / {figures[1][unit]:.0f} ×{times[unit]:.1f}" for unit in FLOORS)
            click.echo(f"| {title} | {store} | {sizes[0]} / {sizes[1]} | {' | '.join(cells)} |")
            found += [(ratio, f"{unit} of {title} on {store}") for ratio, unit in _ranked(title, figures)]
    found.sort(reverse=True)
    click.echo("\nThe worst ratios:")
    for ratio, what in [one for one in found if one[0] > MOST] or found[:3]:
        click.echo(f"{ratio:5.1f} {what}")
    raise SystemExit(1 if has_failed or (not quick and found[0][0] > MOST) else 0)


if __name__ == "__main__":
    main()
