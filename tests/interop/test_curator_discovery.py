"""`recipes.ServiceRegistry` and Curator's x-discovery register, find and follow the same instances on one path."""

import os
import shutil
import subprocess
from collections.abc import Iterator

import pytest
from kazoo.client import KazooClient

from tests.interop.conftest import HERE, Java, Peer
from tests.support.faults.sessions import end_session
from tests.support.servers.java import (
    CURATOR_JARS,
    FLAGS,
    JAVA,
    JAVAC,
    OTHER_JARS,
    TIMEOUT_S,
    class_path,
    need,
)
from tests.support.servers.zookeeper import Server
from tests.support.waiting import wait_until
from zkcoord import Coordinator
from zkcoord.recipes import ServiceInstance, ServiceRegistry, ServiceType
from zkcoord.recipes.service_registry import encode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

JARS = ("curator-x-discovery.jar", "jackson-core.jar", *CURATOR_JARS)
WHAT = "javac or no Curator discovery (apt-get install libcurator-discovery-java default-jdk-headless)"


@pytest.fixture(scope="module")
def java(zookeeper: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Java]:
    """The process that runs DiscoveryPeer on the real server: with Debian's jars, or ``ZKCOORD_CURATOR_JARS``."""
    need(WHAT, shutil.which("javac") is not None and (bool(OTHER_JARS) or (JAVA / JARS[0]).exists()))
    jars = OTHER_JARS or class_path(JARS)
    target = tmp_path_factory.mktemp("classes")
    compile_it = [*JAVAC, "-d", str(target), "-cp", jars, str(HERE / "DiscoveryPeer.java")]
    subprocess.run(compile_it, check=True, capture_output=True, timeout=TIMEOUT_S)
    started = Java(["java", *FLAGS, "-cp", f"{target}{os.pathsep}{jars}", "DiscoveryPeer", zookeeper.hosts])
    yield started
    started.close()


@pytest.fixture
def base(root: str) -> str:
    return f"{root}/services"


@pytest.fixture
def registry(coordinator: Coordinator, base: str) -> Iterator[ServiceRegistry]:
    with ServiceRegistry(base, client=coordinator) as made:
        yield made


def as_ascii(data: bytes) -> str:
    """Escape what JSON need not escape, as we do and Java does not."""
    return "".join(one if one < "\x7f" else f"\\u{ord(one):04x}" for one in data.decode())


OURS = {
    "none": (None, ""),
    "text": ('ein "Text" ü', 'String:ein"Text"ü'),
    "number": (2**40, f"Long:{2**40}"),
    "float": (1.5, "Double:1.5"),
    "true": (True, "Boolean:true"),
    "object": ({"weight": 1, "tags": ["a"]}, "LinkedHashMap:{weight=1,tags=[a]}"),
    "object of a class": (
        {"@class": "DiscoveryPeer$Details", "description": "ours", "weight": 7},
        "Details:ours*7",
    ),
    "list": ([1, "two"], "ArrayList:[1,two]"),
}


@pytest.mark.parametrize("kind", OURS)
def test_java_reads_what_we_register(registry: ServiceRegistry, peer: Peer, base: str, kind: str) -> None:
    payload, shown = OURS[kind]
    instance = ServiceInstance(
        "orders",
        "10.0.0.1",
        80,
        443,
        "one",
        payload,
        uri_spec="{scheme}://{address}:{ssl-port}/{[}x{]}",
        enabled=False,
        registered_ms=1_700_000_000_000,
    )

    with registry.register(instance):
        answer = peer.tell("query", base, "orders")

        assert "orders" == peer.tell("names", base)
        assert answer == (
            f"orders|one|10.0.0.1|80|443|{shown}|1700000000000|DYNAMIC|https://10.0.0.1:443/{{x}}|false"
        )
    assert "" == peer.tell("query", base, "orders")


THEIRS = {
    "none": None,
    "text": 'a"textü',
    "map": {"@class": "java.util.LinkedHashMap", "weight": 2, "tags": ["a"]},
    "details": {"@class": "DiscoveryPeer$Details", "description": "its", "weight": 3},
    "list": [1, "two"],
    "long": 2**40,
}


@pytest.mark.parametrize(
    ("kind", "service_type"),
    [(kind, ServiceType.DYNAMIC) for kind in THEIRS]
    + [("map", service_type) for service_type in ServiceType],
)
def test_we_read_what_java_registers(
    registry: ServiceRegistry, peer: Peer, base: str, zk: KazooClient, kind: str, service_type: ServiceType
) -> None:
    is_enabled = "details" != kind
    peer.tell("register", base, "orders", "theirs", service_type, kind, str(is_enabled).lower())

    (instance,) = wait_until(lambda: registry.instances("orders"))

    assert ("orders",) == registry.names()
    assert ("orders", "theirs", "10.0.0.9", 8080, None) == (
        instance.name,
        instance.id,
        instance.address,
        instance.port,
        instance.ssl_port,
    )
    assert THEIRS[kind] == instance.payload
    assert (service_type, is_enabled) == (instance.service_type, instance.enabled)
    assert "http://10.0.0.9:8080/{x}" == instance.uri()
    # We would have written the same, byte for byte, but for the class that Java names beside a long number.
    (node,) = zk.get_children(f"{base}/orders")
    theirs = as_ascii(zk.get(f"{base}/orders/{node}")[0])
    assert encode(instance).decode() == theirs.replace(f'["java.lang.Long",{2**40}]', str(2**40))


def test_each_sees_the_other_come_change_and_go(
    registry: ServiceRegistry, peer: Peer, base: str, coordinator: Coordinator, hosts: str
) -> None:
    watching = registry.watch("orders")
    assert () == next(watching)

    def follow(*ids: str) -> None:
        while list(ids) != [one.id for one in next(watching)]:
            pass

    peer.tell("cache", base, "orders")
    peer.tell("provider", base, "orders")

    peer.tell("register", base, "orders", "theirs", "DYNAMIC", "map", "true")
    follow("theirs")
    ours = registry.register(ServiceInstance("orders", "10.0.0.1", id="ours"))
    follow("ours", "theirs")
    wait_until(lambda: 2 == peer.tell("cached", base, "orders").count("orders|"))
    wait_until(lambda: {"ours", "theirs"} == {peer.tell("provided", base, "orders") for _ in range(2)})
    assert {"ours", "theirs"} == {one.id for _ in range(2) if (one := registry.pick("orders"))}

    ours.update(payload="new")
    wait_until(lambda: "String:new" in peer.tell("cached", base, "orders"))

    end_session(coordinator.client, hosts)
    wait_until(lambda: ours.is_registered)
    wait_until(lambda: "orders|ours" in peer.tell("query", base, "orders"))
    wait_until(lambda: "orders|ours" in peer.tell("cached", base, "orders"))

    peer.tell("unregister", base, "theirs")
    ours.deregister()
    wait_until(lambda: "" == peer.tell("cached", base, "orders"))
    follow()
    watching.close()


def test_who_comes_last_has_the_id(registry: ServiceRegistry, peer: Peer, base: str) -> None:
    ours = registry.register(ServiceInstance("orders", "10.0.0.1", id="same"))
    peer.tell("register", base, "orders", "same", "DYNAMIC", "none", "true")
    wait_until(lambda: "replaced" == ours.ended)
    assert not ours.deregister()
    assert ["10.0.0.9"] == [one.address for one in registry.instances("orders")]

    with registry.register(ServiceInstance("orders", "10.0.0.1", id="same")):
        assert "10.0.0.1" in peer.tell("query", base, "orders")


def test_java_fails_where_we_skip_what_is_no_instance(
    registry: ServiceRegistry, peer: Peer, base: str, zk: KazooClient
) -> None:
    registry.register(ServiceInstance("orders", "10.0.0.1", id="ours"))
    zk.create(f"{base}/orders/junk", b"no instance")

    with pytest.raises(RuntimeError, match="JsonParseException"):
        peer.tell("query", base, "orders")
    assert ["ours"] == [one.id for one in registry.instances("orders")]
