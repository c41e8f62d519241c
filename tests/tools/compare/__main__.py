"""
Play faults against the locks that people choose from, and show what each really does.

Whichever of Redis, PostgreSQL, pgbouncer, MariaDB and ZooKeeper are installed are started on free ports of the loopback
interface. Takes about three minutes; progress goes to stderr.
"""

import argparse
import contextlib
import json
import logging
import os
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest import mock

from tests.support.servers.databases import MariaDb, NoServerError, Postgres, Redis
from tests.support.servers.ensemble import Ensemble
from tests.support.servers.zookeeper import NoZooKeeperError, ZooKeeperServer
from tests.tools.compare import faults
from tests.tools.compare.faults import Servers, clock_variables, clocked, make_clock, step
from tests.tools.compare.hung import hung
from tests.tools.compare.ordinary import ORDINARY
from tests.tools.compare.subjects import LEASE_S, SUBJECTS, OursOnMariaDb, postgres

FAULTS = {**faults.FAULTS, "hung": hung, **ORDINARY}

#: The columns of each table.
TABLES = (
    ("partitioned", "paused", "late write"),
    ("hung", "hung, with signs of life"),
    ("killed", "clock jump", "failover"),
    ("pgbouncer", "busy process", "frozen server"),
)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.compare", description=__doc__)
    parser.add_argument(
        "--fault", action="append", choices=sorted(FAULTS), help="only this column; may be repeated"
    )
    parser.add_argument(
        "--lock", action="append", choices=list(SUBJECTS), help="only this row; may be repeated"
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    options = parser.parse_args()
    logging.disable()
    results: dict[str, dict[str, str]] = {}
    with contextlib.ExitStack() as stack:
        locks, played = options.lock or list(SUBJECTS), list(dict.fromkeys(options.fault or FAULTS))
        stores = {SUBJECTS[name].store for name in locks}
        if "paused" in played:
            stores.add("postgres")  # for the late write
        servers = start(stack, stores)
        subjects = [name for name in SUBJECTS if name in locks and SUBJECTS[name].store in servers.ports]
        servers.together = threading.Barrier(len(subjects) or 1)
        pool = stack.enter_context(ThreadPoolExecutor(len(SUBJECTS)))
        for fault in played:
            say(f"{fault}: {FAULTS[fault].__doc__}")
            if fault == "frozen server" and "zookeeper" in servers.ports:
                servers.ensemble = stack.enter_context(Ensemble(tick_time_ms=2000, sync_limit=5))
            for name, found in zip(
                subjects, pool.map(partial(play, fault, servers=servers), subjects), strict=True
            ):
                for row, text in found.items():
                    results.setdefault(row, {})[name] = text
            if servers.clock is not None:
                step(servers.clock, 0)
    print(
        json.dumps({"lease_s": LEASE_S, "results": results}, indent=2, ensure_ascii=False)
        if options.json
        else tables(results)
    )
    sys.stdout.flush()
    if not results:
        say("nothing was played: these faults do not apply to these locks, or their servers are missing")
    has_failed = not results or "not run" in str(results)
    os._exit(has_failed)  # some of the locks compared would keep the process waiting for ever


def play(fault: str, name: str, servers: Servers) -> dict[str, str]:
    try:
        found = FAULTS[fault](name, servers)
    except Exception as error:
        found = {fault: f"not run: {error!r}"[:200]}
    say(f"  {name}: {'; '.join(found.values()) or 'does not apply'}")
    return found


def start(stack: contextlib.ExitStack, stores: set[str]) -> Servers:
    """Start those of the stores that are installed."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zkcoord-compare-")))
    folder.chmod(0o755)
    servers = Servers({}, None, make_clock(folder))
    for kind in (Redis, Postgres, MariaDb):
        if kind.__name__.lower() not in stores:
            continue
        try:
            server = stack.enter_context(clocked(kind(), servers.clock))
        except NoServerError as error:
            say(f"left out: {error}")
            continue
        servers.ports[kind.__name__.lower()] = server.port
        if isinstance(server, Postgres):
            servers.database = server
            with postgres(server.port) as connection:
                connection.execute("CREATE TABLE writes (n INTEGER)")
        if isinstance(server, MariaDb):
            with OursOnMariaDb(server.port).connect() as connection:
                connection.cursor().execute("CREATE TABLE writes (n INTEGER)")
    if "redlock" in stores:
        try:
            three = [stack.enter_context(clocked(Redis(), clock)) for clock in (servers.clock, None, None)]
            servers.ports["redlock"] = faults.ports_of(three)
        except NoServerError as error:
            say(f"left out: {error}")
    if "zookeeper" not in stores:
        return servers
    zookeeper = ZooKeeperServer(tick_time_ms=500)
    try:
        with mock.patch.dict(os.environ, clock_variables(servers.clock)):
            zookeeper.start()
    except NoZooKeeperError as error:
        say(f"left out: {error}")
    else:
        stack.callback(zookeeper.stop)
        servers.ports["zookeeper"] = int(zookeeper.hosts.rpartition(":")[2])
    return servers


def tables(results: dict[str, dict[str, str]]) -> str:
    """Return the tables of docs/concepts/comparison.md, which are narrow enough to read."""
    groups = ({fault: results[fault] for fault in columns if fault in results} for columns in TABLES)
    return "\n\n".join(table(group) for group in groups if group)


def table(results: dict[str, dict[str, str]]) -> str:
    """Return a table in Markdown: a row for each lock."""
    names = [name for name in SUBJECTS if any(name in found for found in results.values())]
    lines = [["lock", *results], ["---"] * (len(results) + 1)]
    lines += [[name, *(found.get(name, "–") for found in results.values())] for name in names]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    raise SystemExit(main())
