"""The semaphores and read/write locks of commands, whose ``client=`` is a `LeaseServer` of any kind."""

from typing import Any

from zkcoord._stores.leases.lease import Renewer
from zkcoord._stores.leases.pace import LONG, SPARING
from zkcoord._stores.leases.server import LEASE_S, LeaseServer
from zkcoord._stores.leases.shared.locks import LeaseReadWriteLock, LeaseSemaphore, RosterLock


class _OnServer(RosterLock):
    def __init__(self, path: str, *, client: LeaseServer, **options: Any) -> None:
        self._server = client
        self._pace = SPARING if client.spares_connections else LONG
        super().__init__(path, **{**options, "lease": client.lease_s or LEASE_S})

    def _renewer(self) -> Renewer:
        return self._server.renewer()


class ServerSemaphore(_OnServer, LeaseSemaphore):
    """The same semaphore as a `RedisSemaphore` or `SqlSemaphore` with the server's URL."""


class ServerReadWriteLock(LeaseReadWriteLock):
    """The same lock as a `RedisReadWriteLock` or `SqlReadWriteLock` with the server's URL."""

    _side = _OnServer
