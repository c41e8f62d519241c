"""
The working tree in turns with a git revision.

The cases of `cases_against` run on any release. Those in `COMPARABLE` are the usual ones, with their peers: they run on
a revision that has the names which the benchmark imports from it.
"""

import compileall
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import product

import click

from tests.support.servers.databases import MariaDb
from tests.tools.bench.cases import Case, Figures, Size, contend_in_turns, in_turns
from tests.tools.bench.databases import url_of
from tests.tools.bench.processes import HERE, ROOT, AtRevision, Lab, Worker
from tests.tools.bench.report import OURS

PROGRAM = (sys.executable, str(HERE / "revision_worker.py"))
WAYS = ("threads", "asyncio", "on kazoo", "on redis", "on postgres", "on mariadb", "on sqlite")

#: The worker's command for each kind of case, and what it means.
USES = {"free": ("cycle", "a free lock"), "new": ("new", "a free lock with a new object each time")}

#: The workers import these, and they import private names of zkcoord. So they come from the revision, too.
HELPERS = ("tests/support", "tests/promises")

#: The cases that start all processes of a subject in its environment, see `AtRevision`.
COMPARABLE = (
    *("cycle", "distinct", "contended-2", "contended-8", "contended-32", "batch", "batch-tries"),
    *("redis", "redis-waiters-32", "redis-waiters-64", "redis-threads-busy", "redis-threads-idle"),
    *("sql", "sql-free", "sql-fsync", "sql-mariadb", "sql-mariadb-used", "sql-mariadb-trips"),
    *("stores-2", "stores-8", "stores-held", "stores-order", "stores-pooler", "stores-wake"),
    *("usage-new-redis", "usage-new-postgres", "usage-tasks", "usage-threads"),
)


@contextmanager
def unpacked(revision: str, *more: str) -> Iterator[dict[str, str]]:
    """Unpack a revision's package, and yield its folder and that of the working tree, by the names of subjects."""
    command = ["git", "archive", "--end-of-options", revision, "zkcoord", *more]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise click.BadParameter(archive.stderr.decode().strip(), param_hint="--against")
    with tempfile.TemporaryDirectory(prefix="zkcoord-bench-") as folder:
        subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive.stdout, check=True)
        yield {f"zkcoord at {revision}": folder, "zkcoord": str(ROOT)}


@contextmanager
def beside(revision: str, cases: dict[str, Case]) -> Iterator[dict[str, Case]]:
    """Yield these cases with each of zkcoord's subjects twice: the revision's, and then the working tree's."""
    if others := [name for name in cases if name not in COMPARABLE]:
        raise click.UsageError(
            f"--against goes with these cases, not with {others[0]}: {', '.join(COMPARABLE)}"
        )
    with unpacked(revision, *HELPERS) as folders:
        # Or else the first process compiles, which counts as its memory.
        for folder, part in product(folders.values(), ("zkcoord", *HELPERS)):
            compileall.compile_dir(f"{folder}/{part}", quiet=1)
        earlier = partial(AtRevision, revision=revision, folder=folders[f"zkcoord at {revision}"])
        yield {name: replace(case, run=partial(_with_earlier, earlier, case)) for name, case in cases.items()}


def _with_earlier(
    earlier: Callable[[str], str], case: Case, lab: Lab, subjects: tuple[str, ...], size: Size
) -> Figures:
    both: list[str] = []
    for subject in subjects:
        both += [earlier(subject), subject] if subject.startswith(OURS) else [subject]
    return case.run(lab, tuple(both), size)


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
