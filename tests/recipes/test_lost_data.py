"""No recipe destroys an application's data."""

import gzip
from contextlib import closing

import pytest
from kazoo.security import make_acl

from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from zkcoord import (
    ConfigError,
    QueueConflictError,
    znodes,
)
from zkcoord.recipes import Barrier, LeaderElection, ServiceInstance, ServiceRegistry, ServiceType
from zkcoord.recipes.leader_election_async import AsyncTerm
from zkcoord.recipes.service_registry import encode

pytestmark = pytest.mark.servers("embedded")

DATA = b'{"db":"prod.example"}'


def logged(caplog):
    assert "prod.example" not in caplog.text
    return [(one.zkcoord_event, one.zkcoord_fields.get("path")) for one in caplog.records]


@pytest.fixture(params=["threads", "asyncio"])
def make(request):
    with Tasks() as tasks:
        tasks.twins += (AsyncTerm,)
        yield on_threads if request.param == "threads" else in_tasks(tasks)


def proclaim(make, path, client):
    with make(LeaderElection, path, client=client).lead() as term:
        term.proclaim("here")


def open_barrier(make, path, client):
    barrier = make(Barrier, path, client=client)
    barrier.shut()
    assert barrier.open()


def register(make, path, client, kind=ServiceType.DYNAMIC):
    base, name, own = path.rsplit("/", 2)
    with closing(make(ServiceRegistry, base, client=client)) as registry:
        registry.register(ServiceInstance(name, id=own, service_type=kind))


def register_permanently(make, path, client):
    register(make, path, client, ServiceType.PERMANENT)


def take_over(_, path, client):
    kept = znodes.Kept(path, client=client, takes_over=True)
    try:
        kept.set(b"ours")
    finally:
        kept.delete()


@pytest.mark.parametrize("call", [proclaim, open_barrier, register, register_permanently, take_over])
def test_only_data_of_an_application_is_refused(make, coordinator, zk, path, call):
    for name, data in {"json": DATA, "number": b"12345678"}.items():
        zk.create(f"{path}/{name}", data, makepath=True)
        with pytest.raises(QueueConflictError):
            call(make, f"{path}/{name}", coordinator)
        assert data == zk.get(f"{path}/{name}")[0]
    for number, data in enumerate([b"", b"10.0.0.7", b"fe80:0:0:0:0:0:0:1%eth0", gzip.compress(b"10.0.0.7")]):
        zk.create(f"{path}/{number}", data)
        call(make, f"{path}/{number}", coordinator)
    call(make, f"{path}/0", coordinator)  # over the recipe's own data


def test_ephemeral_znode_of_an_application_is_not_replaced(make, coordinator, zk, path):
    zk.create(f"{path}/one", DATA, ephemeral=True, makepath=True)
    with pytest.raises(QueueConflictError):
        register(make, f"{path}/one", coordinator)
    assert DATA == zk.get(f"{path}/one")[0]


def test_leader_refuses_data_that_comes_in_its_term_until_that_is_moved(make, coordinator, zk, path):
    election = make(LeaderElection, path, client=coordinator)
    with election.lead() as term:
        term.proclaim("first")
        zk.set(path, DATA)
        with pytest.raises(QueueConflictError):
            term.proclaim("second")
        assert DATA == zk.get(path)[0]
        zk.set(path, b"")
        term.proclaim("third")
        assert "third" == election.leader().value


def test_barrier_keeps_data_that_comes_just_before_its_delete(coordinator, zk, path, monkeypatch):
    delete = znodes.delete
    monkeypatch.setattr(znodes, "delete", lambda *a, **k: zk.set(path, DATA) and delete(*a, **k))
    with pytest.raises(QueueConflictError):
        open_barrier(on_threads, path, coordinator)
    assert DATA == zk.get(path)[0]


@pytest.mark.parametrize("how", ["instance", "host name", "only led", "refused"])
def test_no_data_of_an_application_is_destroyed(coordinator, zk, root, path, caplog, how):
    zk.create(path, b"app-1.example" if how == "host name" else DATA, makepath=True)
    if how == "instance":
        zk.create(f"{path}/one", encode(ServiceInstance("lock", id="one")))
        register(on_threads, f"{path}/one", coordinator)
    elif how == "host name":
        open_barrier(on_threads, path, coordinator)
    elif how == "only led":
        with LeaderElection(path, client=coordinator).lead():
            pass
    else:
        zk.set(path, b"")
        zk.set_acls(root, [make_acl("world", "anyone", read=True)])
        with pytest.raises(ConfigError):
            open_barrier(on_threads, path, coordinator)

    assert [] == logged(caplog)
