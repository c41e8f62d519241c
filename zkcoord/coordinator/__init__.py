"""`Coordinator`, one ZooKeeper session for many locks, and `configure` for the default one."""

from zkcoord.coordinator._default import configure, configure_from_env, redirected  # isort: skip
from zkcoord.coordinator._coordinator import (
    DEFAULT_HOSTS,
    DEFAULT_SESSION_TIMEOUT_S,
    HOSTS_VARIABLE,
    SILENT_S,
    Coordinator,
)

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
