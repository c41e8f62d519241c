"""Warns of a multi-lock that locks in another place than its lock objects do."""

from collections.abc import Iterable
from typing import Any

from zkcoord._runtime.settings import warn_once

#: A client's hosts with their ports, and its chroot. Plain values, since a lock can be pickled.
Destination = tuple[frozenset[tuple[str, int]], str]

_HINT = (
    "a multi-lock takes all paths through its own client, or else the default one. Its lock objects seem to have"
    " %s, so it may not exclude them: give all the same client="
)


def destinations_of(clients: Iterable[Any]) -> frozenset[Destination]:
    """Return where coordinators and kazoo's clients lock. None and mocks are left out."""
    kazoos = (getattr(one, "client", one) for one in clients)
    return frozenset(
        (frozenset(one.hosts), (one.chroot or "").rstrip("/"))
        for one in kazoos
        if type(getattr(one, "hosts", None)) is list
    )


def warn_if_elsewhere(coordinator: object, destinations: frozenset[Destination]) -> None:
    """Each cause has its own warning: a server's other name gives a false alarm, which must not hide a chroot."""
    for own_servers, own_chroot in destinations_of([coordinator]):
        if any(chroot != own_chroot for _, chroot in destinations):
            warn_once("settings.ignored", "client", _HINT % "another chroot")
        elif any(servers.isdisjoint(own_servers) for servers, _ in destinations):
            warn_once("settings.ignored", "client", _HINT % "other servers")
