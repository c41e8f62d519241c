"""A free lock and hand-overs of the working tree, in turns with those of a git revision."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import click

from tests.support.servers.databases import MariaDb
from tests.tools.bench.cases import Case, Figures, Size, contend_in_turns, in_turns
from tests.tools.bench.databases import url_of
from tests.tools.bench.processes import HERE, ROOT, Lab, Worker

PROGRAM = (sys.executable, str(HERE / "revision_worker.py"))
WAYS = ("threads", "asyncio", "on kazoo", "on redis", "on postgres", "on mariadb", "on sqlite")

#: The worker's command for each kind of case, and what it means.
USES = {"free": ("cycle", "a free lock"), "new": ("new", "a free lock with a new object each time")}


@contextmanager
def unpacked(revision: str) -> Iterator[dict[str, str]]:
    """Unpack a revision's package, and yield its folder and that of the working tree, by the names of subjects."""
    command = ["git", "archive", "--end-of-options", revision, "zkcoord"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise click.BadParameter(archive.stderr.decode().strip(), param_hint="--against")
    with tempfile.TemporaryDirectory(prefix="zkcoord-bench-") as folder:
        subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive.stdout, check=True)
        yield {f"zkcoord at {revision}": folder, "zkcoord": str(ROOT)}


@contextmanager
def cases_against(revision: str) -> Iterator[dict[str, Case]]:
    """Yield a case for each way to use a lock; ratios are to the revision."""
    with unpacked(revision) as folders:
        yield {
            f"{use}-{way.replace(' ', '-')}": Case(
                f"{about}, {way}", (), partial(_cycles, folders, way, command)
            )
            for use, (command, about) in USES.items()
            for way in WAYS
        } | {
            f"contended-{count}": Case(
                f"{count} processes want one lock", (), partial(_contended, folders, count)
            )
            for count in (2, 8)
        }


def _contended(folders: dict[str, str], count: int, lab: Lab, _: tuple[str, ...], size: Size) -> Figures:
    with ExitStack() as stack:
        workers = {}
        for name, folder in folders.items():
            command = [*PROGRAM, folder, "threads", lab.server.hosts, lab.path()]
            workers[name] = [stack.enter_context(closing(Worker(command))) for _ in range(count)]
        return contend_in_turns(workers, size)


def _hosts(way: str, lab: Lab, stack: ExitStack) -> str:
    if way == "on redis":
        return f"redis://{lab.redis.hosts}"
    if way == "on postgres":
        return f"postgresql+psycopg://postgres@{lab.postgres}/postgres"
    if way == "on mariadb":
        return url_of("pymysql", stack.enter_context(MariaDb()).port)
    if way == "on sqlite":
        return f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/locks.db"
    return lab.server.hosts


def _cycles(
    folders: dict[str, str], way: str, command: str, lab: Lab, _: tuple[str, ...], size: Size
) -> Figures:
    with ExitStack() as stack:
        hosts = _hosts(way, lab, stack)
        workers = {
            name: stack.enter_context(closing(Worker([*PROGRAM, folder, way, hosts, lab.path()])))
            for name, folder in folders.items()
        }
        return in_turns(workers, size, command)
