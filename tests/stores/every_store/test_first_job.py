"""The timeout of a recipe's first call begins after its driver is imported, however long that takes."""

import sys

import pytest

from tests.support.subprocesses import cli

#: Each import of a store's library takes an hour, by zkcoord's clock.
HEAD = """
import asyncio, os, sys
from zkcoord._runtime import clock

path, imported, real_now = sys.argv[1], [], clock.now
clock.now = lambda: real_now() + 3_600 * len(imported)

class SlowImports:
    def find_spec(self, name, *_):
        if name in ("redis", "sqlalchemy", "psycopg") or name.startswith("zkcoord._stores.zookeeper.locks.store"):
            imported.append(name)

def plain(*_):
    print("ran", bool(imported))

async def task(*_):
    plain()

def reserve():
    import subprocess

    take = f"from zkcoord.recipes import Reservation; Reservation({path!r}).acquire('other', ttl=2)"
    subprocess.run([sys.executable, "-c", take], check=True)
    plain(Reservation(path).acquire("own", ttl=60, timeout=600))

from zkcoord import Lock, RedisLock, SqlLock
from zkcoord.recipes import AsyncLeaderElection, AsyncRunOnce, LeaderElection, Reservation, RunOnce, once
hosts = os.environ["ZKCOORD_HOSTS"]
OwnLock = RedisLock if hosts.startswith("redis") else SqlLock if "://" in hosts else Lock
sys.meta_path.insert(0, SlowImports())
"""

CALLS = {
    "once": "once(path, slot='day', timeout=600)(plain)()",
    "async once": "asyncio.run(once(path, slot='day', timeout=600)(task)())",
    "RunOnce": "RunOnce(path, timeout=600).run(plain, slot='day')",
    "RunOnce without a slot": "RunOnce(path, timeout=600).run(plain)",
    "AsyncRunOnce": "asyncio.run(AsyncRunOnce(path, timeout=600).run(task, slot='day'))",
    "leader": "plain(LeaderElection(path).leader(timeout=600))",
    "async leader": "plain(asyncio.run(AsyncLeaderElection(path).leader(timeout=600)))",
    "candidates": "plain(LeaderElection(path).candidates(timeout=600))",
    "queue": "plain(Lock(path).queue(timeout=600))",
    "queue of the store's class": "plain(OwnLock(path).queue(timeout=600))",
    "reservation": "reserve()",
    "lead": "with LeaderElection(path).lead(timeout=600): plain()",
}


@pytest.mark.parametrize("caller", CALLS)
def test_slow_import_of_the_driver_does_not_use_up_the_timeout(anywhere, path, spawn, caller):
    process = spawn(anywhere, path, program=[sys.executable, "-c", HEAD + CALLS[caller]])

    imports = "://" in anywhere or not caller.startswith("queue")  # a lock on ZooKeeper is loaded already
    assert (0, f"ran {imports}\n", "") == cli.finish(process)
