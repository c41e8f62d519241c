"""What a free lock costs on paths that are new, removed or in use, and on servers that lack operations."""

import pytest
from kazoo.protocol.serialization import Transaction
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl

from tests.support.faults.proxy import Op
from tests.support.faults.sessions import members
from tests.support.faults.trips import TripProxy
from tests.support.servers.zookeeper import first_address
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConfigError, ReadWriteLock, Semaphore, ZkLock, ZkMultiLock, ZkReadWriteLock, ZkSemaphore
from zkcoord._stores.zookeeper.rules import directories
from zkcoord._stores.zookeeper.session.operations import MAX_CLOSED_CONNECTIONS

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.fronts("threads", "asyncio")]

#: How to make each kind, its round trips, and its writes on a used path.
KINDS = {
    "lock": (lambda path, client: ZkLock(path, client=client), 2, 2),
    "read": (lambda path, client: ZkReadWriteLock(path, client=client).read, 2, 2),
    "semaphore": (lambda path, client: ZkSemaphore(path, permits=3, client=client), 2, 2),
    "read on any store": (lambda path, client: ReadWriteLock(path, client=client).read, 2, 2),
    "semaphore on any store": (lambda path, client: Semaphore(path, permits=3, client=client), 2, 2),
    "multi": (lambda path, client: ZkMultiLock([f"{path}/{n}" for n in range(5)], client=client), 3, 6),
}

#: A stall can add a round trip, but never hides one.
TRIES = range(10)


@pytest.fixture
def proxy(hosts):
    with TripProxy(*first_address(hosts)) as proxy:
        yield proxy


@pytest.fixture
def client(proxy, make_coordinator):
    client = make_coordinator(proxy.hosts)
    client.connect(timeout=PATIENCE_S)
    return client


def cycle(proxy, lock):
    with proxy.counting() as cost:
        assert lock.acquire(timeout=PATIENCE_S).release()
    return cost


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_path_takes_no_more_round_trips_and_a_used_one_no_more_writes(proxy, client, root, kind):
    make, trips, writes = KINDS[kind]

    assert trips in (cycle(proxy, make(f"{root}/{n}/a/b", client)).trips for n in TRIES)
    assert writes == cycle(proxy, make(f"{root}/0/a/b", client)).writes


def test_a_multi_lock_that_nearly_fills_a_request_sends_its_transaction_once(proxy, client, root):
    lock = ZkMultiLock([f"{root}/{n}{'x' * 9_000}" for n in range(100)], client=client)

    with proxy.counting(0) as cost:
        grant = lock.acquire(timeout=PATIENCE_S)
    assert grant.release()

    assert 1 == cost.operations.count(Transaction.type)


@pytest.mark.parametrize(("letters", "users"), [(10_500, 0), (3_000, 50)], ids=["paths", "acl"])
def test_a_multi_lock_that_is_too_large_leaves_no_directories(client, zk, root, letters, users):
    acl = [*OPEN_ACL_UNSAFE, *(make_digest_acl(f"{n}{'u' * 110}", "secret", read=True) for n in range(users))]
    lock = ZkMultiLock([f"{root}/{n}{'x' * letters}" for n in range(100)], client=client, acl=acl)

    with pytest.raises(ConfigError, match="lock fewer paths"):
        lock.acquire(timeout=PATIENCE_S)

    assert zk.exists(root) is None


@pytest.mark.parametrize(("trusted_s", "trips"), [(0, 2), (1000, 3)], ids=["after a pause", "just used"])
def test_a_removed_path(proxy, client, zk, root, monkeypatch, trusted_s, trips):
    monkeypatch.setattr(directories, "TRUSTED_S", trusted_s)
    lock = ZkLock(f"{root}/a/b", client=client)
    cycle(proxy, lock)

    def after_removal():
        zk.delete(root, recursive=True)
        return cycle(proxy, lock).trips

    assert trips in (after_removal() for _ in TRIES)


def test_a_directory_that_stays_is_not_created_again_and_again(proxy, client, zk, root, monkeypatch):
    monkeypatch.setattr(directories, "TRUSTED_S", 0)
    monkeypatch.setattr(directories, "LASTING_S", 0.001)
    zk.create(root)

    assert [3, 3, 2, 2] == [cycle(proxy, ZkLock(root, client=client)).writes for _ in range(4)]


@pytest.mark.servers("embedded")
@pytest.mark.fronts("threads")
@pytest.mark.parametrize(
    "lacking", [[Op.CREATE_CONTAINER], [Op.CREATE2], [Op.CREATE_CONTAINER, Op.CREATE2]], ids=str
)
def test_a_server_that_closes_the_connection_at_a_newer_create(proxy, client, zk, root, lacking, caplog):
    rules = [proxy.cut_before(opcode, 1000) for opcode in lacking]

    with ZkLock(f"{root}/a", client=client, timeout=PATIENCE_S) as grant:
        assert [grant.name] == members(zk, f"{root}/a")
        assert zk.exists(f"{root}/a/{grant.name}").czxid == grant.token
    for kind, (make, _, _) in KINDS.items():
        cycle(proxy, make(f"{root}/{kind}/b", client))

    assert all(0 < rule.struck <= 2 * MAX_CLOSED_CONNECTIONS for rule in rules)
    wait_until(lambda: "which the network may have caused" in caplog.text)


@pytest.mark.timing
@pytest.mark.servers("embedded")
@pytest.mark.fronts("threads")
def test_a_server_that_closes_the_connection_at_the_removal_of_a_watch(proxy, client, coordinator, path):
    rule = proxy.cut_before(Op.REMOVE_WATCHES, 1000)
    lock = ZkLock(path, client=client, owner="other")

    def give_up():
        with pytest.raises(TimeoutError):
            lock.acquire(timeout=0.1)
        return client.session().operations.unsupported

    with ZkLock(path, client=coordinator):
        wait_until(give_up)
        client.connect(timeout=PATIENCE_S)
        give_up()
    cycle(proxy, lock)

    assert MAX_CLOSED_CONNECTIONS == rule.struck


@pytest.mark.servers("embedded")
@pytest.mark.fronts("threads")
def test_an_operation_that_was_answered_once_is_never_given_up(proxy, client, root):
    cycle(proxy, ZkLock(f"{root}/a", client=client))
    proxy.cut_before(Op.CREATE_CONTAINER, MAX_CLOSED_CONNECTIONS)

    assert Op.CREATE not in cycle(proxy, ZkLock(f"{root}/b", client=client)).operations
