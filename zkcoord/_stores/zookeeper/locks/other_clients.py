"""Warns of a multi-lock that locks in another place than its lock objects do."""

from collections.abc import Iterable
from typing import Any

from zkcoord._runtime.settings import warn_once
from zkcoord._stores.zookeeper.coordinator.coordinator import Coordinator

#: A client's hosts with their ports, and its chroot. Plain values, since a lock can be pickled.
Destination = tuple[frozenset[tuple[str, int]], str]

_HINT = (
    "a multi-lock takes all paths through its own client, or else the default one. Its lock objects seem to have"
    " other servers or another chroot, so it does not exclude them: give all the same client="
)


def destination_of(client: Any) -> Destination:
    """Return where a `Coordinator` or a `KazooClient` locks."""
    kazoo = client.client if isinstance(client, Coordinator) else client
    return frozenset(kazoo.hosts), (kazoo.chroot or "").rstrip("/")


def warn_if_elsewhere(coordinator: Coordinator, destinations: Iterable[Destination]) -> None:
    """Two lists of servers that have one in common are the same ensemble."""
    own_servers, own_chroot = destination_of(coordinator)
    if any(chroot != own_chroot or servers.isdisjoint(own_servers) for servers, chroot in destinations):
        warn_once("settings.ignored", "client", _HINT)
