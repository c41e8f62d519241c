"""`RedisClient`: how a lock reaches the Redis server of a URL or of the user's client."""

from __future__ import annotations

import contextlib
import re
from functools import cache, partial
from typing import Any

from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import EventLog, get_logger
from zkcoord.errors import ConfigError
from zkcoord.leases.backend import shut_down

log: EventLog = get_logger("lease")
#: Logged once, since a program may connect for each request.
_warn_of_eviction = cache(
    partial(log_later, log, "lease.may_be_evicted", advice="set maxmemory-policy to noeviction")
)

#: The settings that are copied from the user's client, besides those for TLS.
_SETTINGS = frozenset(
    "host port path db username password credential_provider client_name connection_pool".split()
)
_DEFAULTS = (("host", "localhost"), ("port", 6379), ("db", 0))

#: Socket timeout in seconds; longer than any step may take.
_SILENT_S = 5.0

_ONE_SERVER = (
    "client leads to a Redis Cluster: a RedisLock lives on one server, so use one that is not part of it"
)


class RedisClient:
    """The half of the `Backend` for Redis that connects."""

    refusals: re.Pattern[str] = re.compile(
        "^(Authentication|NoPermission|ClusterCrossSlot)|DB index is out of range|without any password configured"
        "|certificate verify failed|Client names cannot|executing the script can't|ACL failure in script"
    )

    def __init__(self, client: object) -> None:
        self._kind, self._settings = _settings(client)
        # With Sentinel, each client has its own pool, so compare what the pools lead to.
        pool = self._settings.get("connection_pool")
        master = pool and (pool.sentinel_manager, pool.service_name, pool.is_master)
        #: Equal for clients with the same server and settings.
        self.key: str = repr((self._kind, sorted({**self._settings, "connection_pool": master}.items())))

    def connect(self) -> Any:
        from redis.backoff import NoBackoff
        from redis.exceptions import ResponseError
        from redis.retry import Retry

        # Without a timeout, a server that hangs during the connect would block this thread forever.
        connection = self._kind(**self._settings, socket_timeout=_SILENT_S, retry=Retry(NoBackoff(), 0))
        connection.connect()
        connection.send_command("INFO")
        with contextlib.suppress(ResponseError):  # this user may not be allowed to run INFO
            state = connection.read_response()
            if b"cluster_enabled:1" in state:
                connection.disconnect()
                raise ConfigError(_ONE_SERVER)
            if b"maxmemory_policy:noeviction" not in state:
                _warn_of_eviction()
        return connection

    def abort(self, connection: Any) -> None:
        shut_down(connection._sock.fileno())

    @staticmethod
    def close(connection: Any) -> None:
        connection.disconnect()


def key_names(name: str) -> list[str]:
    return [f"zkcoord:{kind}{name}" for kind in ("", "token:", "next:", "line:", "waiters:")]


def _settings(client: object) -> tuple[Any, dict[str, Any]]:
    """Return the connection class and settings of a client."""
    try:
        import redis.asyncio
    except ImportError as error:
        raise ConfigError("RedisLock needs the redis package: pip install 'zkcoord[redis]'") from error
    if isinstance(client, str):
        try:
            client = redis.Redis.from_url(client)
        except ValueError as error:
            raise ConfigError(f"client is not the URL of a Redis server: {error}") from error
    if isinstance(client, redis.RedisCluster | redis.asyncio.RedisCluster):
        raise ConfigError(_ONE_SERVER)
    if not isinstance(client, redis.Redis | redis.asyncio.Redis):
        expected = "a redis.Redis, a redis.asyncio.Redis or a URL such as redis://localhost:6379"
        raise ConfigError(f"client must be {expected}, not {type(client).__name__}")
    pool = client.connection_pool
    kind = pool.connection_class
    if isinstance(client, redis.asyncio.Redis):
        kind = getattr(redis.connection, kind.__name__, None)
        if kind is None:
            raise ConfigError(
                "client must be the redis.Redis from Sentinel's master_for(), not the one from redis.asyncio"
            )
    settings = {
        name: value
        for name, value in pool.connection_kwargs.items()
        if (name in _SETTINGS or name.startswith("ssl_"))
        and value is not None
        and (name, value) not in _DEFAULTS
    }
    return kind, settings
