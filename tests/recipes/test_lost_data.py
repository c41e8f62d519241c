"""A call warns if it destroys an application's data. Others do not."""

import gzip
from contextlib import closing

import pytest
from kazoo.security import make_acl

from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from zkcoord import (
    ConfigError,
    ConnectionLostError,
    znodes,
)
from zkcoord._stores.zookeeper.locks.grant import Transaction
from zkcoord._stores.zookeeper.znodes import calls_async as _calls_async
from zkcoord.recipes import Barrier, LeaderElection, ServiceInstance, ServiceRegistry, ServiceType
from zkcoord.recipes.leader_election_async import AsyncTerm
from zkcoord.recipes.service_registry import encode

pytestmark = pytest.mark.servers("embedded")

DATA = b'{"db":"prod.example"}'
DESTROYED = "znode.data_destroyed"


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


@pytest.mark.parametrize("call", [proclaim, open_barrier, register, register_permanently])
def test_only_destroyed_data_of_an_application_is_logged(make, coordinator, zk, path, caplog, call):
    curators = [b"10.0.0.7", b"fe80:0:0:0:0:0:0:1%eth0", gzip.compress(b"10.0.0.7")]
    for number, data in enumerate([DATA, b"12345678", b"", *curators]):
        zk.create(f"{path}/{number}", data, makepath=True)
        call(make, f"{path}/{number}", coordinator)
    call(make, f"{path}/2", coordinator)  # over the recipe's own data

    assert [(DESTROYED, f"{path}/0"), (DESTROYED, f"{path}/1")] == logged(caplog)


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
        zk.set_acls(root, [make_acl("world", "anyone", read=True)])
        with pytest.raises(ConfigError):
            open_barrier(on_threads, path, coordinator)

    assert [] == logged(caplog)


@pytest.mark.parametrize("call", [proclaim, open_barrier, register])
def test_destroyed_data_is_logged_if_the_reply_is_lost(coordinator, zk, path, caplog, monkeypatch, call):
    owner, name = {
        proclaim: (Transaction, "commit"),
        open_barrier: (znodes, "delete"),
        register: (_calls_async, "note_writes"),
    }[call]
    write = getattr(owner, name)

    def lose_reply(*arguments, **keywords):
        monkeypatch.setattr(owner, name, write)
        write(*arguments, **keywords)
        raise ConnectionLostError("no reply", maybe_applied=True)

    zk.create(f"{path}/one", DATA, makepath=True)
    monkeypatch.setattr(owner, name, lose_reply)
    call(on_threads, f"{path}/one", coordinator)

    assert [(DESTROYED, f"{path}/one")] == logged(caplog)
