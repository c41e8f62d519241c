"""
A ZooKeeper server in Python, which runs inside this process and can simulate network faults.

    with EmbeddedServer() as server:
        client = KazooClient(server.hosts)

It keeps everything in memory, or in a folder with ``data=``. `ServerEngine` is the same server without sockets,
threads and clocks, for simulations. To read the code, begin with `engine`.

It answers as ZooKeeper 3.8 does: a test sends random operations to both, and compares all replies. So sequence numbers
count creates and freeze at 2147483647, and an unknown request gets ``Unimplemented`` before its connection is closed.
"""

from zkcoord.server.embedded import EmbeddedServer
from zkcoord.server.engine import ServerEngine, Settings
from zkcoord.server.faults import Action, Fault, Faults, Rule

__all__ = ["Action", "EmbeddedServer", "Fault", "Faults", "Rule", "ServerEngine", "Settings"]
