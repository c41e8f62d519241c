"""A call warns if it destroys an application's data, or writes data that the server will delete. Others do not."""

import gzip
from contextlib import closing

import pytest
from kazoo.security import make_acl

from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from tests.support.samples.recipe_uses import USES
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    AsyncZkLock,
    ConfigError,
    ConnectionLostError,
    ZkLock,
    ZkMultiLock,
    ZkSemaphore,
    recipes,
    znodes,
)
from zkcoord._stores.zookeeper.locks.grant import Transaction
from zkcoord._stores.zookeeper.session.places import Places
from zkcoord._stores.zookeeper.znodes import calls_async as _calls_async
from zkcoord.recipes import Barrier, LeaderElection, ServiceInstance, ServiceRegistry, ServiceType
from zkcoord.recipes.leader_election_async import AsyncTerm
from zkcoord.recipes.service_registry import encode

pytestmark = pytest.mark.servers("embedded")

DATA = b'{"db":"prod.example"}'
IN_CONTAINER, DESTROYED = "znode.data_in_container", "znode.data_destroyed"


def logged(caplog):
    assert "prod.example" not in caplog.text
    return [(one.zkcoord_event, one.zkcoord_fields.get("path")) for one in caplog.records]


def fenced(path, client):
    with ZkLock(f"{path}-other", client=client) as grant, grant.transaction() as writes:
        writes.check(path).set_data(path, DATA)


WRITES = {
    "set": lambda path, client: znodes.set(path, DATA, client=client),
    "transaction": lambda path, client: znodes.transaction(lambda it: it.set_data(path, DATA), client=client),
    "fenced": fenced,
    "with an absent child": lambda path, client: recipes.update_many(
        [path, f"{path}/absent"], lambda _: {path: DATA}, client=client
    ),
    "own record": lambda path, client: znodes.make(znodes.Record(path, "mine"), client=client),
    "OrderNumbers": lambda path, client: recipes.OrderNumbers(path, client=client).next(),
    **{name: USES[name] for name in ("Counter", "update", "update_many")},
}


@pytest.mark.parametrize("name", {**WRITES, **USES})
def test_only_lasting_data_in_a_container_is_logged_once(coordinator, path, caplog, name):
    ZkLock(path, client=coordinator).acquire().release()
    if name in WRITES:
        WRITES[name](path, coordinator)
        WRITES[name](path, coordinator)
    elif name == "Barrier":  # the container counts as a shut barrier
        assert Barrier(path, client=coordinator).open()
    else:
        USES[name](path, coordinator)

    assert [(IN_CONTAINER, path)] * (name in WRITES) == logged(caplog)


@pytest.mark.servers("embedded", "real")
@pytest.mark.parametrize("has_guesses", [True, False])
def test_parents_below_a_chroot_are_known(make_coordinator, hosts, root, caplog, monkeypatch, has_guesses):
    if not has_guesses:
        monkeypatch.setattr(Places, "_guesses", lambda _: [])
    client = make_coordinator(hosts + root)
    with ZkMultiLock(["/a/lock", "/b/lock"], client=client, timeout=PATIENCE_S):
        for path in ("/", "/a", "/b/lock"):
            znodes.set(path, DATA, client=client)

    assert [(IN_CONTAINER, "/a"), (IN_CONTAINER, "/b/lock")] == logged(caplog)


def test_asyncio_logs_data_in_a_container(run, coordinator, root, path, caplog):
    async def main():
        async with AsyncZkLock(path, client=coordinator) as grant:
            await znodes.set_async(root, DATA, client=coordinator)
            await grant.transaction().set_data(path, DATA).commit()

    run(main())

    assert [(IN_CONTAINER, root), (IN_CONTAINER, path)] == logged(caplog)


@pytest.mark.parametrize("why", ["created again", "created first", "child", "semaphore", "kazoo's"])
def test_a_znode_that_stays_is_not_logged(coordinator, zk, path, caplog, why):
    if why == "created first":
        zk.ensure_path(path)
    options = {"dialect": "kazoo", "identifier": "me"} if why == "kazoo's" else {}
    ZkLock(path, client=coordinator, **options).acquire().release()
    if why == "created again":
        zk.delete(path)
        zk.create(path)
    elif why == "child":
        znodes.create(f"{path}/config", client=coordinator)
    elif why == "semaphore":
        ZkSemaphore(f"{path}/pool", permits=2, client=coordinator).acquire().release()

    assert 1 == znodes.set(path, DATA, client=coordinator)
    assert [] == logged(caplog)


def test_writes_that_store_nothing_are_not_logged(coordinator, path, caplog):
    with ZkLock(path, client=coordinator) as grant:
        grant.transaction().set_data(path, b"").commit()
        assert znodes.set(path, DATA, version=7, client=coordinator) is None
        assert not znodes.transaction(lambda it: it.set_data(path, DATA, 7), client=coordinator)

    assert [] == logged(caplog)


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
