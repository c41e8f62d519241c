"""The Redis servers and databases that zkcoord remembers between calls."""

from zkcoord._stores.leases import server


def forget_servers():
    """Drop the servers that `server_at` keeps."""
    server._kept.cache_clear()
