"""A free lock of the working tree, in turns with that of a git revision."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import click

from tests.tools.bench.cases import Case, Figures, Size, in_turns
from tests.tools.bench.processes import HERE, ROOT, Lab, Worker

WAYS = ("threads", "asyncio", "on kazoo", "on redis", "on postgres")


@contextmanager
def cases_against(revision: str) -> Iterator[dict[str, Case]]:
    """Unpack a revision's package, and yield a case for each way to use a lock; ratios are to the revision."""
    command = ["git", "archive", "--end-of-options", revision, "zkcoord"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise click.BadParameter(archive.stderr.decode().strip(), param_hint="--against")
    with tempfile.TemporaryDirectory(prefix="zkcoord-bench-") as folder:
        subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive.stdout, check=True)
        folders = {f"zkcoord at {revision}": folder, "zkcoord": str(ROOT)}
        yield {
            f"free-{way.replace(' ', '-')}": Case(f"a free lock, {way}", (), partial(_cycles, folders, way))
            for way in WAYS
        }


def _cycles(folders: dict[str, str], way: str, lab: Lab, _: tuple[str, ...], size: Size) -> Figures:
    program = [sys.executable, str(HERE / "revision_worker.py")]
    hosts = lab.server.hosts
    if way == "on redis":
        hosts = f"redis://{lab.redis.hosts}"
    elif way == "on postgres":
        hosts = f"postgresql+psycopg://postgres@{lab.postgres}/postgres"
    with ExitStack() as stack:
        workers = {
            name: stack.enter_context(closing(Worker([*program, folder, way, hosts, lab.path()])))
            for name, folder in folders.items()
        }
        return in_turns(workers, size)
