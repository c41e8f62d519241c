"""A path on each store that has leases."""

import uuid

import pytest

import zkcoord
from tests.support.front_ends.fronts import of_threads
from tests.support.servers.databases import NoServerError
from tests.support.servers.stores import KINDS, ZOOKEEPERS, Place, in_file, in_memory
from tests.support.servers.zookeeper import is_real_required
from zkcoord._runtime.clock import now

STORES = [kind for kind in dict.fromkeys([*KINDS, "redlock"]) if kind not in ZOOKEEPERS]


def on(*kinds):
    return pytest.mark.parametrize("place", [kind for kind in kinds if kind in STORES], indirect=True)


@pytest.fixture(params=STORES)
def place(request, _stores, tmp_path):
    kind = request.param
    if kind == "memory":
        return Place(kind, "MemoryLock", f"/{uuid.uuid4().hex}", in_memory(), of_threads())
    try:
        clients = in_file(tmp_path / "locks.db") if kind == "sqlite" else _stores(kind)
    except NoServerError as error:
        if is_real_required():
            raise
        pytest.skip(str(error))
    name = "RedisLock" if kind.startswith("red") else "SqlLock"
    return Place(kind, name, f"/{uuid.uuid4().hex}", clients, {name: getattr(zkcoord, name)})


def make_due(grants):
    """Have the next look renew them all; return the time before that."""

    def age():
        for grant in grants:
            grant._lease.lease_began_at -= 250.0
        grants[0]._renewer._scan_at = 0.0

    began = now()
    grants[0]._renewer.inbox.put((age,))
    return began
