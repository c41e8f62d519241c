"""`ServiceRegistry`, for threads and for tasks: who is there, who sees it, and what is refused."""

import asyncio
import logging
import random
import threading
import time

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    NotHeldError,
    QueueConflictError,
    ZkLock,
    ZkSemaphore,
)
from zkcoord.coordinator import redirected
from zkcoord.recipes import Counter, ServiceInstance, ServiceRegistry, ServiceType
from zkcoord.recipes.service_registry import encode
from zkcoord.server import EmbeddedServer

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.usefixtures("registry_front")]


@pytest.fixture
def make_registry(make_coordinator, path):
    """``make_registry()``: a registry with a session of its own, closed after the test."""
    made = []

    def make(**arguments):
        made.append(ServiceRegistry(path, client=make_coordinator(), **arguments))
        return made[-1]

    yield make
    for registry in made:
        registry.close()


def instance(number: int, **fields) -> ServiceInstance:
    return ServiceInstance("orders", f"10.0.0.{number}", 8080, id=f"id-{number}", **fields)


def follow(watching, *numbers: int) -> None:
    """Step on until those are there, and no others."""
    while [f"id-{number}" for number in numbers] != [one.id for one in next(watching)]:
        pass


def test_who_registers_is_seen_until_it_goes(make_registry, zk, path):
    ours, theirs = make_registry(), make_registry()
    assert ((), ()) == (ours.names(), ours.instances("orders"))
    first = ours.register(instance(1, payload={"weight": 1}))
    with theirs.register(instance(2)) as second:
        for registry in (ours, theirs):
            assert (instance(1).id, instance(2).id) == tuple(one.id for one in registry.instances("orders"))
            assert ("orders",) == registry.names()
        assert (first.instance, second.instance) == ours.instances("orders")
        assert first.is_registered
        assert "registered" in repr(first)
        assert ours.register(ServiceInstance("other")).deregister()
        assert ("orders",) == theirs.names()
    assert (first.instance,) == theirs.instances("orders")

    first.update(payload={"weight": 2}, enabled=False)
    (seen,) = theirs.instances("orders")
    assert ({"weight": 2}, False, 8080) == (seen.payload, seen.enabled, seen.port)
    assert first.instance == seen

    assert first.deregister()
    assert first.deregister()
    assert ("deregistered", False) == (first.ended, first.is_registered)
    assert [] == zk.get_children(f"{path}/orders")
    with pytest.raises(NotHeldError, match="register it again"), first:
        pass  # a second ``with`` ran its body without being registered
    with pytest.raises(NotHeldError, match="deregistered"):
        first.update(payload=1)


def test_an_instance_stands_where_curator_looks_for_it(make_registry, zk, path):
    registry = make_registry()
    registry.register(instance(1, uri_spec="{scheme}://x"))
    registry.register(instance(2, service_type=ServiceType.PERMANENT))

    data, stat = zk.get(f"{path}/orders/id-1")
    assert data.startswith(b'{"name":"orders","id":"id-1","address":"10.0.0.1","port":8080,"sslPort":null,')
    assert stat.ephemeralOwner
    assert not zk.get(f"{path}/orders/id-2")[1].ephemeralOwner

    assert registry.close()
    assert ["id-2"] == zk.get_children(f"{path}/orders")


def test_watch_never_misses_the_latest(make_registry, path):
    registry, others = make_registry(), make_registry()
    watching = registry.watch("orders")
    assert () == next(watching)
    first = others.register(instance(1))
    follow(watching, 1)
    others.register(instance(2))
    follow(watching, 1, 2)
    first.update(payload="new")
    while "new" not in [one.payload for one in next(watching)]:
        pass

    for number in range(3, 8):  # nobody looks meanwhile
        others.register(instance(number))
    first.deregister()
    follow(watching, 2, 3, 4, 5, 6, 7)

    waiting = in_thread(lambda: list(watching))
    registry.close()
    assert [] == waiting.result(PATIENCE_S)


def test_a_watch_sees_a_service_that_comes_goes_and_comes_again(make_registry, zk, path):
    watching = make_registry().watch("orders")
    assert () == next(watching)
    others = make_registry()
    for number in (1, 2):
        others.register(instance(number)).deregister()
        zk.delete(f"{path}/orders")
        last = others.register(instance(5))
        follow(watching, 5)
        last.deregister()
        follow(watching)
    watching.close()


def test_picking(make_registry):
    registry, others = make_registry(cache=2), make_registry()
    assert registry.pick("orders") is None
    assert registry.pick("orders", random.choice) is None
    ours = [others.register(instance(number)) for number in range(1, 5)]
    wait_until(lambda: registry.pick("orders"))
    picked = {wait_until(lambda: registry.pick("orders")).id for _ in range(200)}
    wait_until(lambda: 4 == len({registry.pick("orders", "random").id for _ in range(200)}))
    assert picked <= {one.instance.id for one in ours}
    round_robin = [registry.pick("orders").id for _ in range(8)]
    assert round_robin[:4] == round_robin[4:]
    assert 4 == len(set(round_robin))

    sticky = registry.pick("orders", "sticky")
    assert {sticky.id} == {registry.pick("orders", "sticky").id for _ in range(20)}
    gone = next(one for one in ours if one.instance.id == sticky.id)
    gone.update(enabled=False)
    wait_until(lambda: sticky.id != registry.pick("orders", "sticky").id)
    assert sticky.id in {one.id for one in registry.instances("orders")}
    assert "id-4" == registry.pick(
        "orders", lambda all_of_them: max(all_of_them, key=lambda one: one.id)
    ).id or (sticky.id == "id-4")

    for name in ("a", "b", "c"):  # the cache is bounded
        assert registry.pick(name) is None
    assert registry.pick("orders") is not None


def test_what_cannot_be_read_is_skipped_and_told(make_registry, zk, path, caplog):
    registry = make_registry()
    registry.register(instance(1))
    for name, data in {"empty": b"", "text": b"10.0.0.1", "list": b"[1]", "deep": b"[" * 100_000}.items():
        zk.create(f"{path}/orders/{name}", data)
    caplog.set_level(logging.WARNING)

    assert ["id-1"] == [one.id for one in registry.instances("orders")]
    told = {record.getMessage() for record in caplog.records}
    assert 4 == len([text for text in told if text.startswith("registry.unreadable: ")])
    watching = registry.watch("orders")
    assert ["id-1"] == [one.id for one in next(watching)]
    zk.set(f"{path}/orders/text", zk.get(f"{path}/orders/id-1")[0].replace(b"id-1", b"id-0"))
    assert ["id-0", "id-1"] == [one.id for one in next(watching)]
    watching.close()


def test_an_instance_that_may_not_be_read_hides_no_others(make_registry, zk, path):
    registry = make_registry()
    registry.register(instance(1))
    zk.create(f"{path}/orders/secret", b"", acl=[make_acl("digest", "x:y", all=True)])
    assert ["id-1"] == [one.id for one in registry.instances("orders")]
    assert "id-1" == registry.pick("orders").id
    zk.delete(f"{path}/orders/secret")  # the fixture could not even look for children of it


def test_who_registers_last_has_the_id_and_the_other_is_told(make_registry, zk, path):
    first, second = make_registry(), make_registry()
    old = first.register(instance(1, payload="old"))
    new = second.register(instance(1, payload="new"))
    wait_until(lambda: "replaced" == old.ended)

    with pytest.raises(NotHeldError, match="replaced"):
        old.update(payload="old")
    assert not old.deregister()
    assert ["new"] == [one.payload for one in second.instances("orders")]
    assert new.is_registered
    # One that its process left behind for good, too.
    zk.create(f"{path}/orders/id-2", encode(instance(2, payload="left")), ephemeral=False)
    assert second.register(instance(2)).is_registered
    assert zk.get(f"{path}/orders/id-2")[1].ephemeralOwner


def test_wrong_use(make_registry, coordinator, path):
    registry = make_registry()
    for arguments in ({"cache": 0}, {"cache": "many"}, {"client": 5}):
        with pytest.raises(ConfigError):
            ServiceRegistry(path, **{"client": coordinator, **arguments})
    for name in ("", "a/b", None, ".."):
        with pytest.raises(ConfigError):
            registry.instances(name)
    for what in (
        "orders",
        instance(1, service_type=ServiceType.DYNAMIC_SEQUENTIAL),
        instance(1, payload="x" * 1_000_000),
    ):
        with pytest.raises(ConfigError):
            registry.register(what)
    for strategy in ("best", asyncio.sleep):
        with pytest.raises(ConfigError, match="strategy must be"):
            registry.pick("orders", strategy)
    ours = registry.register(instance(1))
    with pytest.raises(AlreadyHeldError):
        registry.register(instance(1))
    for changes in ({"id": "other"}, {"port": -1}, {"colour": "red"}, {"payload": "x" * 1_000_000}):
        with pytest.raises(ConfigError):
            ours.update(**changes)
    assert (ours.instance,) == registry.instances("orders")
    registry.close()
    assert "deregistered" == ours.ended
    with pytest.raises(AcquireCancelledError, match="closed"):
        registry.register(instance(2))
    with pytest.raises(AcquireCancelledError, match="closed"):
        registry.pick("orders")


def test_a_path_of_another_recipe(coordinator, path):
    def at(suffix):
        return ServiceRegistry(f"{path}-{suffix}", client=coordinator)

    with ZkLock(f"{path}-lock", client=coordinator, timeout=10.0):
        for use in (lambda: at("lock").register(instance(1)), lambda: at("lock").names()):
            with pytest.raises(QueueConflictError):
                use()
    with ZkLock(f"{path}-base/orders", client=coordinator, timeout=10.0):
        for use in (
            lambda: at("base").instances("orders"),
            lambda: at("base").pick("orders"),
            lambda: next(at("base").watch("orders")),
        ):
            with pytest.raises(QueueConflictError):
                use()
    with (
        ZkSemaphore(f"{path}-pool", permits=2, client=coordinator, timeout=10.0),
        pytest.raises(QueueConflictError),
    ):
        at("pool").register(instance(1))
    Counter(f"{path}-counter", client=coordinator).add()
    with pytest.raises(QueueConflictError):
        at("counter").register(instance(1))
    at("services").register(instance(1))
    with pytest.raises(QueueConflictError):
        Counter(f"{path}-services", client=coordinator).add()


def test_what_a_closed_coordinator_had_is_over(make_coordinator, zk, path):
    coordinator = make_coordinator()
    registry = ServiceRegistry(path, client=coordinator)
    ours = registry.register(instance(1))
    watching = registry.watch("orders")
    follow(watching, 1)
    assert registry.pick("orders")

    coordinator.close()

    wait_until(lambda: "closed" == ours.ended)
    services = registry._services.values()
    wait_until(lambda: all(service.following.done() for service in services))  # nobody tries for ever
    assert not ours.deregister()
    with pytest.raises(AcquireCancelledError, match="closed"):
        for _ in watching:
            pass
    with pytest.raises(AcquireCancelledError, match="closed"):
        registry.register(instance(2))
    with pytest.raises(AcquireCancelledError, match="closed"):
        registry.pick("orders")
    assert [] == zk.get_children(f"{path}/orders")
    registry.close()


#: More than one batch of reads.
MANY = 300


@pytest.mark.servers("embedded")
def test_many_instances_of_a_service(make_registry, zk, path):
    """In batches, and each change costs a few reads, not all of them."""
    zk.ensure_path(f"{path}/orders")
    created = [
        zk.create_async(f"{path}/orders/{number:04}", f'{{"name":"orders","id":"{number:04}"}}'.encode())
        for number in range(MANY)
    ]
    for each in created:
        each.get(PATIENCE_S)
    registry = make_registry()
    assert MANY == len(registry.instances("orders"))
    watching = registry.watch("orders")
    assert MANY == len(next(watching))
    with registry.register(instance(1)):
        assert MANY + 1 == len(next(watching))
    assert MANY == len(next(watching))
    watching.close()


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server(path):
    with Coordinator("127.0.0.1:1") as coordinator, ServiceRegistry(path, client=coordinator) as registry:
        for use in (
            lambda: registry.register(instance(1), timeout=0.2),
            lambda: registry.instances("orders", timeout=0.2),
            lambda: registry.names(timeout=0.2),
            lambda: registry.pick("orders", timeout=0.2),
        ):
            with pytest.raises(ConnectionLostError, match=r"asked: 127\.0\.0\.1:1"):
                use()
        began = time.monotonic()
        assert registry.close(timeout=PATIENCE_S)  # nothing was sent
        assert time.monotonic() - began < PATIENCE_S / 2


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_a_pick_that_waits_ends_with_its_registry(path):
    with Coordinator("127.0.0.1:1") as coordinator:
        registry = ServiceRegistry(path, client=coordinator)
        with pytest.raises(ConnectionLostError):
            registry.pick("orders", timeout=0.1)
        picking = in_thread(lambda: registry.pick("orders", timeout=None))
        registry.close()
        assert isinstance(picking.exception(PATIENCE_S), AcquireCancelledError)


@pytest.mark.slow
@pytest.mark.servers("embedded")
def test_picking_goes_on_when_a_borrowed_client_is_started_again(make_client, path):
    client = make_client()
    registry = ServiceRegistry(path, client=client)
    assert registry.pick("orders") is None
    client.stop()
    with pytest.raises(ConfigError, match="start it again"):
        wait_until(lambda: registry.pick("orders"))
    client.start()
    assert registry.pick("orders") is None


@pytest.mark.slow
@pytest.mark.servers("embedded")
def test_one_thread_however_much_is_registered(make_registry):
    for _ in range(2):
        registry = make_registry()
        for number in range(10):
            registry.register(instance(10 * len(registry.instances("orders")) + number))
            registry.pick(f"service-{number}")
    assert 1 == len([one for one in threading.enumerate() if one.name == "zkcoord-background"])


@pytest.mark.servers("embedded")
def test_a_replaced_registration_stays_so_when_its_registry_is_closed(make_registry, path):
    first, second = make_registry(), make_registry()
    old = first.register(instance(1))
    second.register(instance(1))
    wait_until(lambda: "replaced" == old.ended)
    assert first.close()
    second.register(instance(2))  # by then, whatever that has begun is done
    assert "replaced" == old.ended


@pytest.mark.servers("embedded")
def test_more_services_are_waited_for_than_are_remembered(make_registry):
    registry = make_registry(cache=1)
    picks = [in_thread(lambda name=name: registry.pick(name, timeout=PATIENCE_S)) for name in ("a", "b", "c")]
    assert [None] * 3 == [pick.result() for pick in picks]


@pytest.mark.slow
def test_picking_goes_on_after_a_restart_of_the_client(zk, hosts, path):
    """It said forever that the client was stopped."""
    user = KazooClient(hosts)
    user.start()
    with ServiceRegistry(path, client=zk) as theirs, ServiceRegistry(path, client=user) as ours:
        theirs.register(instance(1))
        assert ours.pick("orders")
        user.stop()
        with pytest.raises(ConfigError, match="start it again"):
            wait_until(lambda: ours.pick("orders") is None)
        user.start()
        assert ours.pick("orders")
    user.stop()
    user.close()


def test_what_keeps_a_service_from_being_read_is_told_alike_each_time(make_registry, zk, path):
    """The traceback had some lines more each time."""
    registry, lengths = make_registry(), set()
    zk.create(f"{path}/orders/a-lock-0000000001", makepath=True)
    for _ in range(3):
        with pytest.raises(QueueConflictError) as caught:
            registry.pick("orders")
        lengths.add(len(caught.traceback))
    assert 1 == len(lengths)


@pytest.mark.servers("embedded")
def test_a_registry_that_is_dropped_follows_nothing_any_more(coordinator, path):
    registry = ServiceRegistry(path, client=coordinator)
    assert registry.pick("orders") is None
    [service] = registry._services.values()
    del registry
    wait_until(service.following.done)


def test_a_registry_of_a_module_starts_anew_in_each_test(server: EmbeddedServer) -> None:
    """It picked services of the program's own servers, or said that its coordinator was closed."""
    registry = ServiceRegistry("/services")
    with EmbeddedServer() as other:
        for host, hosts in (("10.0.0.1", server.hosts), ("10.0.0.2", other.hosts)):
            with redirected(hosts):  # as the fixture `zk_default` does
                registry.register(ServiceInstance("shop", host, 80))
                picked = registry.pick("shop")
                assert picked is not None
                assert host == picked.address
    registry.close()


@pytest.mark.parametrize("how", ["register", "update"])
def test_wildcard_address_is_refused(make_registry, how):
    def give(address):
        if how == "register":
            registry.register(ServiceInstance("orders", address, 8080))
        else:
            registry.register(ServiceInstance("orders", "web-1", 8080)).update(address=address)

    addresses, registry = ["127.0.0.1", "::1", "10.0.0.0", "web-1", "", None], make_registry()
    for address in addresses:
        give(address)
    for address in ["0.0.0.0", "::", "[::]", "0:0:0:0:0:0:0:0", "::ffff:0.0.0.0"]:
        with pytest.raises(ConfigError, match="its own machine"):
            give(address)

    assert set(addresses) == {one.address for one in registry.instances("orders")}
