"""Which `Rosters` belong to a `Backend`."""

from typing import Any

from zkcoord.errors import ConfigError
from zkcoord.leases.backend import Backend
from zkcoord.leases.memory.locks import MemoryBackend
from zkcoord.leases.memory.rosters import MemoryRosters
from zkcoord.leases.redis.locks import RedisBackend
from zkcoord.leases.redis.rosters import RedisRosters
from zkcoord.leases.rosters import Rosters
from zkcoord.leases.sql.locks import SqlBackend
from zkcoord.leases.sql.rosters import SqlRosters


def rosters_of(backend: Backend[Any]) -> Rosters:
    """Raises `ConfigError` for Redlock, which has none."""
    if isinstance(backend, RedisBackend):
        return RedisRosters()
    if isinstance(backend, SqlBackend):
        return SqlRosters(backend)
    if isinstance(backend, MemoryBackend):
        return MemoryRosters()
    raise ConfigError(
        "semaphores and read/write locks need one server, not a list (Redlock): the servers could see their members in"
        " different orders. Give one server, or use a RedisLock"
    )
