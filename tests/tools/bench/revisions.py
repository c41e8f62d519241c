"""A free lock and hand-overs of the working tree, in turns with those of a git revision."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import click

from tests.tools.bench.cases import Case, Figures, Size, contend_in_turns, in_turns
from tests.tools.bench.processes import HERE, ROOT, Lab, Worker

PROGRAM = (sys.executable, str(HERE / "revision_worker.py"))
WAYS = ("threads", "asyncio", "on kazoo", "on redis", "on postgres")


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
            f"free-{way.replace(' ', '-')}": Case(f"a free lock, {way}", (), partial(_cycles, folders, way))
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


def _cycles(folders: dict[str, str], way: str, lab: Lab, _: tuple[str, ...], size: Size) -> Figures:
    hosts = lab.server.hosts
    if way == "on redis":
        hosts = f"redis://{lab.redis.hosts}"
    elif way == "on postgres":
        hosts = f"postgresql+psycopg://postgres@{lab.postgres}/postgres"
    with ExitStack() as stack:
        workers = {
            name: stack.enter_context(closing(Worker([*PROGRAM, folder, way, hosts, lab.path()])))
            for name, folder in folders.items()
        }
        return in_turns(workers, size)
