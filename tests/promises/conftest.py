"""Fixtures for faults: coordinators that are closed afterwards, directly or through the proxy."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.faults.proxy import FaultProxy
from zkcoord import Coordinator, ZkLock

#: Session time asked for: long enough for every bound to be told from the next, short enough to be waited for.
SESSION_S = 6.0

MakeCoordinator = Callable[..., Coordinator]


@pytest.fixture
def make_coordinator(hosts: str, request: pytest.FixtureRequest) -> Iterator[MakeCoordinator]:
    """``make_coordinator(**arguments)``: coordinators that are closed afterwards. Behind `proxy`, also with TLS."""
    made: list[Coordinator] = []
    behind = request.getfixturevalue("proxy").hosts if "proxy" in request.fixturenames else None

    def make(**arguments: Any) -> Coordinator:
        if "kazoo" not in arguments:
            arguments = {"hosts": hosts, "session_timeout": SESSION_S, **arguments}
            if arguments["hosts"] == behind:
                arguments |= request.getfixturevalue("transport")
        coordinator = Coordinator(**arguments)
        made.append(coordinator)
        return coordinator

    yield make
    for coordinator in made:
        coordinator.close()


@pytest.fixture
def proxy(proxy: FaultProxy, transport: dict[str, Any]) -> FaultProxy:
    """The proxy, for each transport."""
    return proxy


@pytest.fixture
def direct(make_coordinator: MakeCoordinator) -> Coordinator:
    """A coordinator that no fault touches."""
    return make_coordinator()


@pytest.fixture
def proxied(make_coordinator: MakeCoordinator, proxy: FaultProxy, root: str) -> Iterator[Coordinator]:
    """A coordinator behind the proxy, connected and with the parents of `root` made; the proxy is mended at the end."""
    coordinator = make_coordinator(hosts=proxy.hosts)
    with ZkLock(f"{root}/warm-up", client=coordinator, timeout=10.0):
        pass
    yield coordinator
    proxy.clear()
    proxy.restore()
