"""A registration outlives broken connections, lost sessions and deleted parents: one node, made again once, or none."""

import asyncio
import threading

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, ConnectionLostError, Coordinator, znodes
from zkcoord._stores.zookeeper.znodes import persistent_znode as _keeping
from zkcoord.recipes import ServiceInstance, ServiceRegistry
from zkcoord.recipes.service_registry import encode
from zkcoord.server import EmbeddedServer

pytestmark = [pytest.mark.timing, pytest.mark.usefixtures("registry_front")]

BASE = "/services"
SERVICE = f"{BASE}/orders"
NODE = f"{SERVICE}/it"
SESSION_S = 2.0

#: More than a watch takes on a loaded machine, and less than the next look that makes up for a lost one.
WATCHED_S = 20.0
FAULTS = ["cut_before", "cut_after", "expire"]


@pytest.fixture
def zk(server: EmbeddedServer):
    client = KazooClient(server.hosts)
    client.start()
    yield client
    client.stop()
    client.close()


@pytest.fixture
def coordinator(server: EmbeddedServer):
    with Coordinator(server.hosts, session_timeout=SESSION_S) as made:
        yield made


@pytest.fixture
def registry(coordinator: Coordinator):
    with ServiceRegistry(BASE, client=coordinator) as made:
        yield made


def it(**fields) -> ServiceInstance:
    return ServiceInstance("orders", "10.0.0.1", id="it", **fields)


def nodes(zk: KazooClient) -> list[str]:
    try:
        return sorted(zk.get_children(SERVICE))
    except NoNodeError:
        return []


def creates(zk: KazooClient) -> int:
    """How many nodes were ever made in the service's directory: each create and delete counts in its cversion."""
    stat = zk.exists(SERVICE)
    return (stat.cversion + stat.numChildren) // 2


def owner(zk: KazooClient) -> int:
    stat = zk.exists(NODE)
    return stat.ephemeralOwner if stat else 0


@pytest.mark.parametrize(
    "operation", ["create*", "setData", "getData", "getChildren*", "exists", "sync", "delete"]
)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("skip", [0, 1])
def test_a_break_at_any_request(server: EmbeddedServer, zk, coordinator, registry, operation, fault, skip):
    struck = getattr(server.faults, fault)(operation=operation, skip=skip)
    watching = registry.watch("orders")
    registration = registry.register(it(payload=1), timeout=PATIENCE_S)
    registration.update(payload=2, timeout=PATIENCE_S)
    while [2] != [one.payload for one in next(watching)]:
        pass
    wait_until(
        lambda: registration.is_registered and [2] == [one.payload for one in registry.instances("orders")]
    )
    assert coordinator.session_id == owner(zk)
    assert 1 <= creates(zk) <= 1 + (fault == "expire")

    assert registration.deregister(timeout=PATIENCE_S)
    assert [] == nodes(zk)
    while next(watching):
        pass
    watching.close()
    assert struck.hits or skip or operation == "exists"


@pytest.mark.parametrize("fault", FAULTS)
def test_a_break_while_one_of_an_old_session_is_replaced(server: EmbeddedServer, zk, registry, fault):
    zk.create(NODE, encode(it(payload="left by a process that is gone")), makepath=True)
    with getattr(server.faults, fault)(operation="multi", path=NODE) as struck:
        registration = registry.register(it(), timeout=PATIENCE_S)
        wait_until(lambda: registration.is_registered)
        assert struck.hits
    assert owner(zk)
    assert registration.deregister()


def test_each_loss_of_the_session_makes_one_create(server: EmbeddedServer, zk, coordinator, registry):
    registration = registry.register(it())
    for losses in range(1, 4):
        before = owner(zk)
        assert server.expire(before)
        wait_until(lambda before=before: owner(zk) not in (0, before))
        wait_until(lambda: registration.is_registered)
        assert 1 + losses == creates(zk)
    assert ["it"] == nodes(zk)


def test_one_of_an_old_session_is_replaced_and_stays_away(server: EmbeddedServer, zk, coordinator, registry):
    """A process hangs, and is started again elsewhere with the same id; then the old one wakes up."""
    old = registry.register(it(payload="old"))
    hangs, before = server.faults.stall(session=coordinator.session_id), coordinator.session_id
    with Coordinator(server.hosts) as restarted:
        new = ServiceRegistry(BASE, client=restarted)
        latest = new.register(it(payload="new"))
        assert before in server.sessions()
        assert restarted.session_id == owner(zk)
        wait_until(lambda: before not in server.sessions())
        hangs.remove()

        wait_until(lambda: "replaced" == old.ended)
        assert ["new"] == [one.payload for one in new.instances("orders")]
        assert latest.is_registered
        assert 2 == creates(zk)
        assert new.close()
    assert [] == nodes(zk)


@pytest.mark.parametrize("operation", ["create*", "getData", "sync"])
def test_the_session_ends_while_it_is_registered_again(server: EmbeddedServer, zk, registry, operation):
    registration = registry.register(it())
    before = owner(zk)
    struck = server.faults.expire(operation=operation, count=2)
    server.expire(before)

    wait_until(lambda: struck.hits == 2 or operation == "create*")
    wait_until(lambda: registration.is_registered and owner(zk) not in (0, before))
    assert ["it"] == nodes(zk)
    assert creates(zk) <= 4


def test_the_session_ends_while_it_deregisters(server: EmbeddedServer, zk, registry):
    registration = registry.register(it())
    with server.faults.expire(operation="delete", path=NODE) as struck:
        assert registration.deregister(timeout=PATIENCE_S)
        assert struck.hits
    assert [] == nodes(zk)
    assert 1 == creates(zk)


def delete_all(zk: KazooClient) -> None:
    """In one transaction: else it would be made again in between."""
    everything = zk.transaction()
    for path in (NODE, SERVICE, BASE):
        everything.delete(path)
    assert [True] * 3 == everything.commit()


def test_the_node_or_its_parents_are_deleted(zk, registry):
    registration = registry.register(it())
    before = zk.exists(NODE).czxid
    for delete in (lambda: zk.delete(NODE), lambda: delete_all(zk)):
        delete()
        wait_until(lambda before=before: (stat := zk.exists(NODE)) and stat.czxid != before, WATCHED_S)
        before = zk.exists(NODE).czxid
        wait_until(lambda: registration.is_registered)
    watching = registry.watch("orders")
    assert 1 == len(next(watching))
    zk.set(NODE, b"foreign")
    zk.delete(NODE)
    wait_until(lambda: registry.instances("orders"))
    registration.deregister()
    while next(watching):
        pass
    watching.close()


def test_a_restart_of_the_servers_leaves_the_node_alone(server: EmbeddedServer, zk, registry):
    registration = registry.register(it())
    watching = registry.watch("orders")
    assert 1 == len(next(watching))
    before = zk.exists(NODE).czxid
    assert registry.pick("orders")

    server.stop()
    wait_until(lambda: not registration.is_registered)
    with pytest.raises(ConnectionLostError):
        registration.update(payload="while it was down", timeout=0.1)
    assert ["it"] == [one.id for one in [registry.pick("orders", timeout=0)] if one]
    server.start()

    while ["while it was down"] != [one.payload for one in next(watching)]:
        pass
    assert before == zk.exists(NODE).czxid
    assert 1 == creates(zk)
    watching.close()


def test_what_is_deregistered_without_a_server_goes_when_there_is_one(server: EmbeddedServer, zk, registry):
    registration = registry.register(it())
    server.stop()
    assert not registration.deregister(timeout=0.1)
    assert registration.ended is None
    server.start()
    wait_until(lambda: "deregistered" == registration.ended)
    assert [] == nodes(zk)


def test_a_register_without_a_server_leaves_nothing_when_there_is_one(server: EmbeddedServer, zk, registry):
    zk.ensure_path(SERVICE)
    with server.faults.stall(path=NODE, operation="multi"), pytest.raises(ConnectionLostError):
        registry.register(it(), timeout=0.3)
    other = registry.register(ServiceInstance("orders", id="other"), timeout=PATIENCE_S)
    wait_until(lambda: ["other"] == nodes(zk))
    assert other.is_registered


def foreign(number: int, payload: object = 0) -> bytes:
    return encode(ServiceInstance("orders", id=str(number), payload=payload if number == 0 else None))


def test_a_register_that_came_to_nothing_can_be_repeated_at_once(server: EmbeddedServer, zk, registry):
    """The second call used to raise `AlreadyHeldError`, though nobody had a `Registration` to end the first."""
    zk.ensure_path(SERVICE)
    with server.faults.stall(path=NODE, operation="multi"), pytest.raises(ConnectionLostError):
        registry.register(it(payload=1), timeout=0.2)

    registration = registry.register(it(payload=2), timeout=PATIENCE_S)

    assert registration.is_registered
    assert [2] == [instance.payload for instance in registry.instances("orders")]
    assert registration.deregister()
    assert [] == nodes(zk)


def test_a_register_waits_for_the_end_of_an_earlier_one_on_its_path(
    server: EmbeddedServer, zk, registry, monkeypatch: pytest.MonkeyPatch
):
    """The clean-up of the first could delete the znode of the second, which was gone for a moment."""
    may_delete, delete = threading.Event(), _keeping.znodes.delete_async

    async def delete_later(*arguments, **options):
        while not may_delete.is_set():
            await asyncio.sleep(0.01)
        return await delete(*arguments, **options)

    monkeypatch.setattr(_keeping.znodes, "delete_async", delete_later)
    zk.ensure_path(SERVICE)
    with server.faults.stall(path=NODE, operation="multi") as stalled:
        while not stalled.hits:  # on a busy machine, the time may be up before it sends the create
            with pytest.raises(ConnectionLostError):
                registry.register(it(payload=1), timeout=0.2)
    with pytest.raises(ConnectionLostError):
        registry.register(it(payload=2), timeout=0.5)
    may_delete.set()

    assert registry.register(it(payload=3), timeout=PATIENCE_S).deregister()
    assert [] == nodes(zk)


@pytest.mark.parametrize("payload", [1, 2], ids=["other", "same"])
def test_what_an_earlier_register_has_left_is_made_its_own_and_taken_back(zk, registry, coordinator, payload):
    znodes.create(NODE, encode(it(payload=payload)), ephemeral=True, client=coordinator)

    assert registry.register(it(payload=2), timeout=PATIENCE_S).deregister()

    assert [] == nodes(zk)


def test_what_may_not_be_deleted_for_a_while_is_deleted_afterwards(zk, registry):
    registration = registry.register(it())
    zk.set_acls(SERVICE, [make_acl("world", "anyone", read=True, create=True, admin=True)])
    with pytest.raises(ConfigError, match="credentials"):
        registration.deregister(timeout=PATIENCE_S)
    assert ["it"] == nodes(zk)

    zk.set_acls(SERVICE, OPEN_ACL_UNSAFE)

    wait_until(lambda: [] == nodes(zk))
    wait_until(lambda: "deregistered" == registration.ended)


def test_watches_of_a_broken_connection_are_made_up_for(server: EmbeddedServer, zk, coordinator, registry):
    watching = registry.watch("orders")
    assert () == next(watching)
    for number in range(3):
        with server.faults.refuse():
            server.faults.cut_before(session=coordinator.session_id, operation="*")
            wait_until(lambda: not coordinator.client.connected)
            zk.create(f"{SERVICE}/{number}", foreign(number), makepath=True)
            if number:
                zk.set(f"{SERVICE}/0", foreign(0, payload=number))
        while [number] + [None] * number != [one.payload for one in next(watching)][: number + 1]:
            pass
        zk.set(f"{SERVICE}/0", foreign(0, payload=f"after {number}"))
        while f"after {number}" != next(watching)[0].payload:
            pass
    watching.close()


def test_many_at_once_come_again_after_a_loss(server: EmbeddedServer, zk, registry):
    mine = [
        in_thread(registry.register, ServiceInstance("orders", id=f"{number:02}")) for number in range(20)
    ]
    registrations = [one.result(PATIENCE_S) for one in mine]
    before = zk.exists(f"{SERVICE}/00").ephemeralOwner
    server.expire(before)
    wait_until(lambda: all(one.is_registered for one in registrations) and 20 == len(nodes(zk)))
    assert 40 == creates(zk)
    registry.close()
    assert [] == nodes(zk)
