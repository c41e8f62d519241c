"""The faults. Each takes a `Scene`, and returns the time from which a new connection could use the store."""

import time
from collections.abc import Callable
from typing import NamedTuple

from tests.promises.network.apps import App
from tests.promises.network.hosts import Network
from tests.promises.network.stores import Store

#: The name that leads to the primary, like the endpoint of a managed database.
ENDPOINT = "primary"

#: The range of an outage's length. By then, hanging connects have taken all of a client's threads, and the kernel
#: repeats them only rarely. A fixed length would always meet the same phase of a client's retries.
OUTAGE_S = 24.0, 29.0

#: Longer than a lease or a session, so that a fault has time to cost a lock.
LASTING_S = 15.0

#: Long enough for clients to close their connections, and shorter than a lease or a session.
BLIP_S = 4.0


class Scene(NamedTuple):
    """At first, each process of `holder` has its lock ``held``, and its twin in `waiter` waits for it."""

    network: Network
    store: Store
    holder: App
    waiter: App
    outage_s: float


def host_dies(scene):
    """Another of the listed servers takes over. A single server reboots after the outage."""
    primary = scene.store.hosts[0]
    scene.network.crash(primary)
    if scene.store.has_standby:
        scene.store.fail_over()
    else:
        time.sleep(scene.outage_s)
        scene.network.boot(primary)
        scene.store.start(primary)
    return time.monotonic()


def name_moves(scene):
    """The primary dies. After the outage, the one name that clients know leads to its successor."""
    scene.network.crash(scene.store.hosts[0])
    moves_at = time.monotonic() + scene.outage_s
    successor = scene.store.fail_over()
    time.sleep(max(0, moves_at - time.monotonic()))
    scene.network.point(ENDPOINT, successor.address)
    return time.monotonic()


def holder_cut_off(scene):
    """The holders reach nothing for the outage, and the waiters take their locks."""
    scene.network.drop(scene.holder.host)
    time.sleep(scene.outage_s)
    scene.waiter.expect("granted", path="held", timeout=0)
    scene.network.heal()
    return time.monotonic()


def blip(scene):
    """Holders and waiters reach nothing for a few seconds."""
    for app in scene.holder, scene.waiter:
        scene.network.drop(app.host)
    time.sleep(BLIP_S)
    assert scene.network.dropped()
    scene.network.heal()
    return time.monotonic()


def nat_forgets(scene):
    """The open connections of holders and waiters go unanswered for good. New ones work at once."""
    for app in scene.holder, scene.waiter:
        scene.network.forget_connections(app.host)
    usable_at = time.monotonic()
    time.sleep(LASTING_S)
    assert scene.network.dropped()
    return usable_at


def packets_lost(scene):
    """A tenth of the clients' packets are lost in each direction. Locks must be granted meanwhile too."""
    for app in scene.holder, scene.waiter:
        scene.network.drop(app.host, percent=10)
    halfway = time.monotonic() + LASTING_S / 2
    time.sleep(LASTING_S)
    for app in scene.holder, scene.waiter:
        app.expect("locked", after=halfway, timeout=0)
    assert scene.network.dropped()
    scene.network.heal()
    return time.monotonic()


class Fault(NamedTuple):
    strike: Callable[[Scene], float]
    is_failover: bool = False
    has_endpoint: bool = False
    is_on_link: bool = False  # any connection of a client may lose packets


FAULTS = {
    "host_dies": Fault(host_dies, is_failover=True),
    "name_moves": Fault(name_moves, is_failover=True, has_endpoint=True),
    "holder_cut_off": Fault(holder_cut_off, is_on_link=True),
    "blip": Fault(blip, is_on_link=True),
    "nat_forgets": Fault(nat_forgets),
    "packets_lost": Fault(packets_lost, is_on_link=True),
}
