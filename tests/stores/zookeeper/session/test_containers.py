"""A write is refused if the server would delete its data with a container. Other writes cost no further request."""

import pytest

from tests.support.samples.recipe_uses import USES
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    AsyncZkLock,
    ConfigError,
    TransactionError,
    ZkLock,
    ZkMultiLock,
    ZkSemaphore,
    recipes,
    znodes,
)
from zkcoord._stores.zookeeper.session.queue_requests import QueueRequests

pytestmark = pytest.mark.servers("embedded")

DATA = b'{"db":"prod.example"}'


def refused(path):
    return pytest.raises(ConfigError, match=f"a lock has created {path}, .* before any lock uses it")


def fenced(path, client):
    with ZkLock(f"{path}-other", client=client) as grant, grant.transaction() as writes:
        writes.check(path).set_data(path, DATA)


PLAIN = {
    "set": lambda path, client: znodes.set(path, DATA, client=client),
    "transaction": lambda path, client: znodes.transaction(lambda it: it.set_data(path, DATA), client=client),
    "fenced": fenced,
}
WRITES = {
    **PLAIN,
    "with an absent child": lambda path, client: recipes.update_many(
        [path, f"{path}/absent"], lambda _: {path: DATA}, client=client
    ),
    "own record": lambda path, client: znodes.make(znodes.Record(path, "mine"), client=client),
    "OrderNumbers": lambda path, client: recipes.OrderNumbers(path, client=client).next(),
    **{name: USES[name] for name in ("Counter", "update", "update_many")},
}


@pytest.fixture
def container(coordinator, path):
    ZkLock(path, client=coordinator).acquire().release()
    return path


@pytest.fixture
def stats(embedded_server, path):
    """``stats(work)`` calls it, and returns how many requests for the stat of `path` the server got meanwhile."""

    def count(work):
        with embedded_server.faults.delay(0.001, operation="exists", path=path) as seen:
            work()
            return seen.hits

    return count


@pytest.mark.parametrize("name", WRITES)
def test_lasting_data_in_a_container_is_refused_unsent(coordinator, zk, container, name):
    with refused(container):
        WRITES[name](container, coordinator)

    assert 0 == zk.exists(container).version


@pytest.mark.parametrize("name", sorted(USES.keys() - WRITES.keys() - {"Barrier"}))
def test_a_recipe_that_needs_no_lasting_data_works_in_a_container(coordinator, container, caplog, name):
    USES[name](container, coordinator)

    assert "" == caplog.text


@pytest.mark.servers("embedded", "real")
@pytest.mark.parametrize("has_guesses", [True, False])
def test_parents_below_a_chroot_are_known(make_coordinator, hosts, root, monkeypatch, has_guesses):
    if not has_guesses:
        monkeypatch.setattr(QueueRequests, "_directory_creates", lambda _: [])
    client = make_coordinator(hosts + root)
    with ZkMultiLock(["/a/lock", "/b/lock"], client=client, timeout=PATIENCE_S) as grant:
        assert 1 == znodes.set("/", DATA, client=client)
        for path in ("/a", "/b/lock"):
            with refused(path):
                znodes.set(path, DATA, client=client)
            with refused(path):
                grant.transaction().set_data(path, DATA).commit()


def test_asyncio_refuses_too(run, coordinator, root, path):
    async def main():
        async with AsyncZkLock(path, client=coordinator) as grant:
            with refused(root):
                await znodes.set_async(root, DATA, client=coordinator)
            with refused(path):
                await grant.transaction().set_data(path, DATA).commit()
            grant.check()

    run(main())


@pytest.mark.parametrize("name", PLAIN)
@pytest.mark.parametrize("why", ["created again", "created first", "child", "semaphore", "kazoo's"])
def test_a_znode_that_stays_is_written(coordinator, zk, path, stats, why, name):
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

    asked = [stats(lambda: PLAIN[name](path, coordinator)) for _ in range(2)]

    assert [int(why == "created again"), 0] == asked
    assert (DATA, 2) == (zk.get(path)[0], zk.exists(path).version)


def test_a_container_counts_as_a_shut_barrier(coordinator, container):
    assert recipes.Barrier(container, client=coordinator).open()


def test_a_transaction_can_make_its_container_stay(coordinator, zk, container):
    new = {container: DATA, f"{container}/config": b""}

    assert recipes.update_many([*new], lambda _: new, client=coordinator)
    assert DATA == zk.get(container)[0]


def test_writes_that_store_nothing_are_sent(coordinator, zk, container):
    assert 1 == znodes.set(container, b"", client=coordinator)
    assert znodes.transaction(
        lambda it: [it.set_data(container, DATA), it.delete(container)], client=coordinator
    )
    assert zk.exists(container) is None


def test_a_container_that_is_gone_costs_no_other_lock(coordinator, zk, container):
    zk.delete(container)

    assert znodes.set(container, DATA, client=coordinator) is None
    with ZkLock(f"{container}-other", client=coordinator) as grant:
        with pytest.raises(TransactionError):
            grant.transaction().set_data(container, DATA).commit()
        grant.check()


def test_a_semaphore_in_a_container_can_be_resized(coordinator, container):
    znodes.set(container, b'{"v":1,"permits":1}', client=coordinator)
    pool = ZkSemaphore(container, permits=None, client=coordinator)

    pool.resize(3)

    assert 3 == pool.available()
