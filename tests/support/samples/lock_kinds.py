"""Each kind of lock on ZooKeeper, behind the same fixtures."""

from collections.abc import Callable

import pytest
from kazoo.client import KazooClient

from tests.support.faults.sessions import members
from tests.support.front_ends.fronts import Front
from zkcoord import (
    Coordinator,
    ZkLock,
)

#: Source of a lock that one owner holds alone, given `path` and `client`; its directories are in DIRECTORIES.
KINDS = {
    "exclusive": "ZkLock(path, client=client, **more)",
    "latch": "ZkLock(path, client=client, dialect='curator-latch', **more)",
    "kazoo": "ZkLock(path, client=client, dialect='kazoo', **more)",
    "write": "ZkReadWriteLock(path, client=client, **more).write",
    "kazoo write": "ZkReadWriteLock(path, client=client, dialect='kazoo', **more).write",
    "read": "ZkReadWriteLock(path, client=client, **more).read",
    "kazoo read": "ZkReadWriteLock(path, client=client, dialect='kazoo', **more).read",
    "semaphore": "ZkSemaphore(path, permits=1, client=client, **more)",
    "multi": "ZkMultiLock([path, path + '-2'], client=client, **more)",
    "mixed multi": "ZkMultiLock([ZkReadWriteLock(path).write, path + '-2', ZkReadWriteLock(path + '-3').read],"
    " client=client, **more)",
}

Make = Callable[..., ZkLock]


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    """The kind's name."""
    name: str = request.param
    return name


@pytest.fixture
def make(kind: str, path: str, front: Front) -> Make:
    """``make(client, **arguments)``: a lock of the kind, always on the same path."""

    def made(client: Coordinator | None, **more: object) -> ZkLock:
        lock: ZkLock = eval(KINDS[kind], {**front.locks, "path": path, "client": client, "more": more})
        return lock

    return made


def is_clean(zk: KazooClient, path: str) -> bool:
    return not any(members(zk, directory) for directory in (path, f"{path}-2", f"{path}-3"))
