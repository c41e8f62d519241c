"""
A plugin for pytest that plays kazoo's own tests, which are installed with it, on the embedded server.

They start real servers through `kazoo.testing.common`, which needs packages that nothing else here does, and count
objects with objgraph. Both are replaced.
"""

import gc
import sys
from types import ModuleType
from typing import Any

import hypothesis
import pytest

from zkcoord.server import EmbeddedServer

#: What no embedded server can do, by the test's or its class's name.
LEFT_OUT = {
    "test_read_only": "it stops two of three servers",
    "test_update_host_list": "it stops one of three servers",
    "TestReconfig": "it changes the members of an ensemble",
    "TestLegacySASLDigestAuthentication": "the embedded server has no SASL",
    "TestSASLDigestAuthentication": "the embedded server has no SASL",
    "TestSSLClient": "its certificates come from the packages that are missing",
}


class Server(EmbeddedServer):
    """The embedded server under the names that kazoo's cluster has."""

    address = EmbeddedServer.hosts
    running = EmbeddedServer.is_running
    run = EmbeddedServer.start


class Cluster(list[Server]):
    """A cluster of one."""

    def start(self) -> None:
        self[0].start()

    def terminate(self) -> None:
        self[0].stop()


def _stand_in(name: str, **contents: Any) -> None:
    sys.modules[name] = ModuleType(name)
    vars(sys.modules[name]).update(contents)


def _count(name: str) -> int:
    """How many objects of a class of kazoo there are."""
    kinds = map(type, gc.get_objects())
    return sum(kind.__name__ == name and kind.__module__.startswith("kazoo") for kind in kinds)


def pytest_configure() -> None:
    _stand_in("objgraph", count=_count)
    _stand_in("kazoo.testing.common", ZookeeperCluster=None)
    from kazoo.testing import harness

    cluster = Cluster([Server()])
    harness.get_global_cluster = lambda: cluster


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        for name in LEFT_OUT.keys() & set(item.nodeid.split("::")):
            item.add_marker(pytest.mark.skip(reason=LEFT_OUT[name]))


hypothesis.settings.register_profile("chance")  # `tests.tools.full` asks for it
