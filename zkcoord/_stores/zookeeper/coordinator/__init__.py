"""
Makes or borrows a kazoo client, and closes it. Begin with `coordinator`, which has the public class.

`default` has the coordinator of locks without ``client=``. `waiting` waits for a session and for answers, and
`refusals` makes the errors of calls that fail.
"""

from zkcoord._stores.zookeeper.coordinator.coordinator import (
    DEFAULT_HOSTS,
    DEFAULT_SESSION_TIMEOUT_S,
    HOSTS_VARIABLE,
    SILENT_S,
    Coordinator,
)
from zkcoord._stores.zookeeper.coordinator.default import redirected

__all__ = [
    "DEFAULT_HOSTS",
    "DEFAULT_SESSION_TIMEOUT_S",
    "HOSTS_VARIABLE",
    "SILENT_S",
    "Coordinator",
    "redirected",
]
