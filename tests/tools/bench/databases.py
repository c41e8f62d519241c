"""
The cost of a lock on each database, with a new lock object for each cycle, and by default a new path.

``python -m tests.tools.bench.databases [CASE…]`` runs these cases alone, without a ZooKeeper. Each case starts its own
servers. The case ``sql-fsync`` keeps its data in the directory for temporary files: set $TMPDIR to one on the disk that
you want to measure.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib.util import find_spec
from itertools import count, product
from pathlib import Path

import click

from tests.support.faults.distant import Distant
from tests.support.servers.databases import MariaDb, PgBouncer, Postgres
from tests.support.waiting import wait_until
from tests.tools.bench.cases import QUICK, Case, Size, _summed_up
from tests.tools.bench.processes import ROOT, Worker
from tests.tools.bench.report import table
from tests.tools.bench.subjects import AdvisoryLock
from zkcoord import SqlLock, close_connections

THREADS = 30
PROCESSES, CALLERS = 4, 25


class DurablePostgres(Postgres):
    """PostgreSQL with its data on a disk, and not in memory."""

    def __init__(self, fsync):
        super().__init__()
        self._fsync = fsync
        self.folder = Path(shutil.move(self.folder, tempfile.gettempdir()))
        if self.is_other_user:
            shutil.chown(self.folder, self.user)

    def command(self):
        return [*super().command(), "-c", f"fsync={self._fsync}"]


def mysql_drivers():
    modules = {"mysqldb": "MySQLdb", "pymysql": "pymysql"}
    return [driver for driver, module in modules.items() if find_spec(module)]


def url_of(driver, port):
    if driver in ("mysqldb", "pymysql"):
        return f"mysql+{driver}://root@127.0.0.1:{port}/shop?ssl-mode=DISABLED"
    return f"postgresql+{driver}://postgres@127.0.0.1:{port}/postgres"


def cycle(url, path=None):
    with SqlLock(path or f"/orders/{uuid.uuid4().hex}", client=url, timeout=60):
        pass


def rate(cycles, seconds):
    """Run each function again and again on a thread of its own; return the cycles a second of all."""

    def repeat(function):
        for done in count():
            if time.monotonic() > began + seconds:
                return done
            function()

    began = time.monotonic()
    with ThreadPoolExecutor(len(cycles)) as pool:
        return sum(pool.map(repeat, cycles)) / (time.monotonic() - began)


def serve(url, paths):
    """In a process of its own: answer a number of seconds with the `rate` of a thread for each path, 0 with a cycle."""
    cycles = [partial(cycle, url, path) for path in paths]
    cycles[0]()
    print(json.dumps(["ready", 0.0]), flush=True)
    for seconds in map(float, sys.stdin):
        before_s = time.process_time()
        answer = rate(cycles, seconds) if seconds else cycles[0]()
        print(json.dumps([answer, time.process_time() - before_s]), flush=True)


def worker(stack, subject, url, paths):
    """Start a process that runs `serve` until the stack ends. A path of None is a new one in each cycle."""
    program = f"from tests.tools.bench.databases import serve; serve({url!r}, {paths!r})"
    return stack.enter_context(closing(Worker([sys.executable, "-c", program], subject)))


def packets_of(one_cycle, proxy, size):
    """Count the packets of a cycle at a proxy. Each waits for its answer."""
    counts = []
    for _ in range(10 + size.cycles // 3):
        before = proxy.counts().packets
        one_cycle()
        counts.append(proxy.counts().packets - before)
    return {"round trips": counts[10:]}


def round_trips(_lab, _subjects, size):
    found = {}
    with Postgres() as postgres, MariaDb() as mariadb:
        servers = {"psycopg": postgres, "asyncpg": postgres} | dict.fromkeys(mysql_drivers(), mariadb)
        for driver, server in servers.items():
            with Distant(server.port, 0.002) as proxy:
                found[driver] = packets_of(partial(cycle, url_of(driver, proxy.port)), proxy, size)
                close_connections()
    return _summed_up(found)


def rows_read(_lab, _subjects, size):
    """Take one lock after another, after the server has analysed a table of five rows."""
    short, found = size.joining, {}
    for name, paths, is_pooled in ("", short, False), ("", 10 * short, False), (", pgbouncer", short, True):
        with Postgres() as server, server.connect(autocommit=True) as admin:
            with PgBouncer(server) if is_pooled else ExitStack() as pooler:
                url = url_of("psycopg", (pooler if is_pooled else server).port)
                for number in range(60):
                    cycle(url, f"/jobs/{number % 5}")
                admin.execute("VACUUM ANALYZE")
                for _ in range(paths):
                    cycle(url)
                close_connections()
            counts = "SELECT n_tup_ins, seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables"
            # A session reports its counts when it ends.
            wait_until(
                lambda admin=admin, counts=counts, paths=paths: admin.execute(counts).fetchone()[0] > paths
            )
            found[f"{paths} paths{name}"] = {"rows a lock": [admin.execute(counts).fetchone()[1] / paths]}
    return _summed_up(found)


def get_lock(connection, path=None):
    cursor, name = connection.cursor(), path or uuid.uuid4().hex
    cursor.execute("SELECT GET_LOCK(%s, 10)", [name])
    cursor.execute("SELECT RELEASE_LOCK(%s)", [name])


def trips_on_mariadb(_lab, subjects, size):
    import pymysql

    with MariaDb() as server, Distant(server.port, 0.002) as proxy:
        with closing(pymysql.connect(host="127.0.0.1", port=proxy.port, user="root")) as connection:
            found = {"GET_LOCK": packets_of(partial(get_lock, connection, "/orders"), proxy, size)}
        for driver, subject in product(mysql_drivers(), subjects):
            with ExitStack() as stack:
                own = worker(stack, subject, url_of(driver, proxy.port), ["/orders"])
                found[f"{subject}, {driver}"] = packets_of(partial(own.ask, 0), proxy, size)
    return _summed_up(found)


def on_mariadb(_lab, subjects, size, *, reuses_paths=False):
    """Let each thread take free locks. For ``GET_LOCK``, each has a connection of its own, by the fastest driver."""
    connect = __import__("MySQLdb" if find_spec("MySQLdb") else "pymysql").connect
    with MariaDb() as server, Distant(server.port, 0.020) as proxy, ExitStack() as stack:
        connections = [
            stack.enter_context(closing(connect(host="127.0.0.1", port=proxy.port, user="root")))
            for _ in range(THREADS)
        ]
        paths = [f"/orders/{number}" if reuses_paths else None for number in range(THREADS)]
        turns = {"GET_LOCK": [partial(get_lock, *pair) for pair in zip(connections, paths, strict=True)]}
        for driver, subject in product(mysql_drivers(), subjects):
            turns[f"{subject}, {driver}"] = worker(stack, subject, url_of(driver, proxy.port), paths)
        return _rates_in_turns(turns, size)


def free_lock(_lab, subjects, size):
    """Let one thread take a free lock on MariaDB, and on a SQLite file. Both have their data in memory if they can."""
    import pymysql

    with MariaDb() as server, ExitStack() as stack:
        connection = stack.enter_context(
            closing(pymysql.connect(host="127.0.0.1", port=server.port, user="root"))
        )
        turns = {"GET_LOCK": [partial(get_lock, connection, "/orders")]}
        urls = {"MariaDB": url_of("pymysql", server.port), "SQLite": f"sqlite:///{server.folder}/locks.db"}
        for store, subject in product(urls, subjects):
            turns[f"{subject}, {store}"] = worker(stack, subject, urls[store], ["/orders"])
        return _rates_in_turns(turns, size)


def _rates_in_turns(turns, size):
    """Each turn is a `worker`, or a peer's functions for `rate`."""

    def run(turn, seconds):
        return turn.ask(seconds) if isinstance(turn, Worker) else rate(turn, seconds)

    found = {name: {"cycles a second": []} for name in turns}
    for turn in turns.values():
        run(turn, size.contended_s / 4)
    for _ in range(size.contended_rounds):
        for name, turn in turns.items():
            found[name]["cycles a second"].append(run(turn, size.contended_s))
    for name, turn in turns.items():
        found[name]["peak MB"] = turn.peak_mb() if isinstance(turn, Worker) else []
    return _summed_up(found)


def contend(url):
    """In a process of its own: take one lock with many threads. Print the number of grants for each input line."""

    def take_turns():
        while True:
            cycle(url, "/hot")
            grants.append(None)

    grants = []
    cycle(url)
    pool = ThreadPoolExecutor(CALLERS)
    for _ in range(CALLERS):
        pool.submit(take_turns)
    for _ in sys.stdin:
        print(len(grants), flush=True)
    os._exit(0)


@contextmanager
def contender(url):
    """Yield a function that returns the grants of a new process so far."""

    def grants():
        process.stdin.write("\n")
        return int(process.stdout.readline())

    program = f"from tests.tools.bench.databases import contend; contend({url!r})"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([sys.executable, "-c", program], cwd=ROOT, **pipes) as process:
        try:
            yield grants
        finally:
            process.kill()


def hot_lock(_lab, _subjects, size):
    found = {"packets a grant": [], "grants a second": []}
    with Postgres() as server, Distant(server.port, 0.002) as proxy, ExitStack() as stack:
        processes = [stack.enter_context(contender(url_of("psycopg", proxy.port))) for _ in range(PROCESSES)]

        def counts():
            return sum(grants() for grants in processes), proxy.counts().packets, time.monotonic()

        wait_until(lambda: all(grants() for grants in processes))
        for _ in range(size.contended_rounds):
            before = counts()
            time.sleep(size.contended_s)
            grants, packets, seconds = (now - then for now, then in zip(counts(), before, strict=True))
            found["packets a grant"].append(packets / max(1, grants))
            found["grants a second"].append(grants / seconds)
    return _summed_up({"SqlLock": found})


def advisory_lock(connection):
    with AdvisoryLock(connection, uuid.uuid4().hex):
        pass


def durable(_lab, subjects, size):
    """A grant and a release each wait for the disk. An advisory lock does not."""
    turns = {}
    with ExitStack() as stack:
        for fsync in "off", "on":
            server = stack.enter_context(DurablePostgres(fsync))
            url = url_of("psycopg", server.port)
            for threads, subject in product((1, THREADS), subjects):
                name = f"{subject}, fsync {fsync}, {threads} at a time"
                turns[name] = worker(stack, subject, url, [None] * threads)
        connection = stack.enter_context(server.connect(autocommit=True))
        turns["advisory lock, 1 at a time"] = [partial(advisory_lock, connection)]
        return _rates_in_turns(turns, size)


ONLY = ("SqlLock",)
CASES = {
    "sql-trips": Case("round trips of a free lock on a new path, by driver", ONLY, round_trips),
    "sql-rows": Case("rows that PostgreSQL reads for a lock, in a burst of new paths", ONLY, rows_read),
    "sql-free": Case("a free lock on MariaDB and on SQLite", ONLY, free_lock),
    "sql-mariadb-trips": Case(
        "round trips of a free lock with a fixed name on MariaDB", ONLY, trips_on_mariadb
    ),
    "sql-mariadb": Case("30 threads on free locks on MariaDB, at 20 ms", ONLY, on_mariadb),
    "sql-mariadb-used": Case(
        "30 threads on free locks on MariaDB, on used paths, at 20 ms",
        ONLY,
        partial(on_mariadb, reuses_paths=True),
    ),
    "sql-hot": Case("4 processes of 25 threads want one lock on PostgreSQL, at 2 ms", ONLY, hot_lock),
    "sql-fsync": Case("free locks on PostgreSQL, with and without fsync", ONLY, durable),
}


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Turns of the subjects.")
@click.option("--quick", is_flag=True, help="A moment of everything, to see that it works.")
def main(names, rounds, quick):
    """Measure what locks cost on each database, and print medians and ratios."""
    size = QUICK if quick else Size(rounds=3 * rounds)
    for name in names or CASES:
        click.echo(table({"cases": {name: {"figures": CASES[name].run(None, ONLY, size)}}}))


if __name__ == "__main__":
    main()
