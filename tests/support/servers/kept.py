"""The Redis servers and databases that zkcoord remembers between calls."""

from zkcoord._stores.leases import server


def forget_servers():
    """Drop the servers that `cached_server` keeps."""
    server._server_for_key.cache_clear()
