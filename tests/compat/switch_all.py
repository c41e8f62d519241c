"""A plugin for pytest that switches each KazooClient, and gives kazoo's tests the server in ``ZKCOORD_HOSTS``."""

import os
import sys
from types import SimpleNamespace

from kazoo.client import KazooClient

from zkcoord import ZkGrant, compat

grants = []


class Cluster(list):
    def terminate(self):
        """The server belongs to the test that runs these."""


def after_init(kind, function):
    init = kind.__init__

    def both(self, *given, **named):
        init(self, *given, **named)
        function(self)

    kind.__init__ = both


def pytest_configure():
    sys.modules["kazoo.testing.common"] = SimpleNamespace(ZookeeperCluster=None)  # needs more packages
    from kazoo.testing import harness

    cluster = Cluster([SimpleNamespace(address=os.environ["ZKCOORD_HOSTS"], running=True)])
    harness.get_global_cluster = lambda: cluster
    after_init(KazooClient, compat.install)
    after_init(ZkGrant, lambda grant: grants.append(grant.token))


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"{len(grants)} grants of zkcoord")
