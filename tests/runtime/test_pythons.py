"""What differs between versions of Python, on each supported one that is installed: threads, signals and the exit."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import kazoo
import pytest
import structlog
from kazoo.client import KazooClient

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]

#: Ends while it holds a lock and while somebody waits, as scripts and workers do.
PROGRAM = """
import asyncio, sys, threading
from contextlib import suppress
from zkcoord import AcquireCancelledError, AsyncZkLock, ZkLock, ZkReadWriteLock, ZkSemaphore, configure

configure(hosts=sys.argv[1])

async def in_a_task():
    async with AsyncZkLock("/task") as grant:
        return grant.token

assert asyncio.run(in_a_task())
with ZkReadWriteLock("/shared").read, ZkSemaphore("/permits", permits=2):
    pass
held = ZkLock("/held").acquire()
held.on_lost(lambda grant, reason: None)

def wait():
    with suppress(AcquireCancelledError):
        ZkLock("/held").acquire()

threading.Thread(target=wait, daemon=True).start()
while len(ZkLock("/held").queue()) < 2:
    pass
print("held by", sys.version_info[:2])
"""


def interpreter(minor: int) -> str | None:
    """Return a Python 3 of this minor version: the running one, one on the path, or one that pyenv has."""
    if sys.version_info.minor == minor:
        return sys.executable
    kept = sorted(
        Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")).glob(f"versions/3.{minor}.*/bin/python")
    )
    return str(kept[0]) if kept else shutil.which(f"python3.{minor}")


@pytest.mark.parametrize("minor", [11, 12, 13, 14, 15])
def test_a_program_that_ends_holding_a_lock_says_nothing_and_leaves_nothing(
    minor: int, zk_hosts: str, zk_client: KazooClient, tmp_path: Path
) -> None:
    python = interpreter(minor)
    if python is None:
        pytest.skip(f"no Python 3.{minor} is installed")
    for package in (kazoo, structlog):  # both are pure Python, so any version can use ours
        directory = Path(str(package.__file__)).parent
        (tmp_path / directory.name).symlink_to(directory)
    done = subprocess.run(
        [python, "-W", "error", "-c", PROGRAM, zk_hosts],
        env={**os.environ, "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"},
        capture_output=True,
        text=True,
        timeout=60,
    )

    assert (0, f"held by (3, {minor})\n", "") == (done.returncode, done.stdout, done.stderr)
    assert [] == zk_client.get_children("/held")  # not only when the session has run out
