"""`Coordinator`, one ZooKeeper session for many locks, and `configure` for the default one."""

from zkcoord.coordinator._coordinator import (
    DEFAULT_HOSTS,
    DEFAULT_SESSION_TIMEOUT_S,
    HOSTS_VARIABLE,
    SILENT_S,
    Coordinator,
)
from zkcoord.coordinator._default import redirected

# The one import from a layer above: programs of earlier releases take these two from here.
from zkcoord.stores.default import configure, configure_from_env

__all__ = [
    "DEFAULT_HOSTS",
    "DEFAULT_SESSION_TIMEOUT_S",
    "HOSTS_VARIABLE",
    "SILENT_S",
    "Coordinator",
    "configure",
    "configure_from_env",
    "redirected",
]
