"""
Finds a Redis master through the user's sentinels, but on zkcoord's own connections to them.

These connections give up on a dead host quickly, but wait for a slow reply. The user's would not do: redis-py
8 waits 5 s for a dead sentinel by default, and earlier versions wait for minutes.

redis-py's ``Sentinel`` object has a client for each sentinel. A *copy* is zkcoord's client with the settings
of one of those.
"""

import socket
from math import inf
from typing import Any
from weakref import WeakKeyDictionary

from zkcoord._runtime import clock
from zkcoord._runtime.signatures import signature_of
from zkcoord._stores.leases.dead_hosts import DEAD_HOST_TIMEOUT_S, has_tcp_user_timeout
from zkcoord._stores.redis.settings import SENTINEL_TIMEOUT_S, Address, settings_of

_TIMEOUTS = ("socket_timeout", "socket_connect_timeout")

#: For each of the user's clients of a sentinel: the key of its settings, and the copy that was made with them.
_copies: WeakKeyDictionary[Any, tuple[str, Any]] = WeakKeyDictionary()

#: When each copy last named a master.
_replied_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()


def with_own_sentinels(pool: Any) -> Any:
    """
    Return a Sentinel pool for threads that finds the same server as the user's `pool`, but through copies.

    If a pool for threads involves a subclass or a mock, it is returned as it is, since it may find another server.
    """
    import redis

    users_sentinel = pool.sentinel_manager
    # A proxy is what redis-py gives its connections in place of the Sentinel pool for threads. A callable among the
    # ``Sentinel``'s own attributes is taken for a patched method.
    is_plain = (
        (type(pool), type(users_sentinel)) == (redis.sentinel.SentinelConnectionPoolProxy, redis.Sentinel)
        and not any(map(callable, [*vars(users_sentinel).values()]))
        and all(type(client) is redis.Redis for client in users_sentinel.sentinels)
    )
    # A pool for asyncio cannot be used by threads, so it is always replaced.
    if is_plain or isinstance(pool, redis.asyncio.SentinelConnectionPool):
        return redis.SentinelConnectionPool(
            pool.service_name, _Sentinels(users_sentinel), is_master=pool.is_master
        )
    return pool


class _Sentinels:
    """Replaces the user's ``Sentinel``, whose clients it lists anew for each search. Thread-safe."""

    def __init__(self, users_sentinel: Any) -> None:
        self._users_sentinel = users_sentinel

    @property
    def sentinels(self) -> list[Any]:
        """The copies of the user's clients, beginning with the copy that has last named a master."""
        copies = map(self._copy_of, [*self._users_sentinel.sentinels])
        return sorted(copies, key=lambda client: _replied_at.get(client, float("-inf")), reverse=True)

    def discover_master(self, service_name: str) -> Address:
        """Ask the sentinels for the master's address, and remember which sentinel has replied."""
        search = self._new_sentinel()
        master: Address = search.discover_master(service_name)
        # redis-py has moved the client that replied to the front of the list.
        _replied_at[search.sentinels[0]] = clock.now()
        return master

    def discover_slaves(self, service_name: str) -> Any:
        return self._new_sentinel().discover_slaves(service_name)

    def _copy_of(self, client: Any) -> Any:
        """Return the copy of one of the user's clients; a new one if its settings have changed."""
        # The key is a text that is equal for clients with the same server and settings.
        key = settings_of(client).key
        cached = _copies.get(client)
        if cached is None or cached[0] != key:
            cached = key, _copy_client(client, self._users_sentinel.sentinel_kwargs)
            _copies[client] = cached
        return cached[1]

    def _new_sentinel(self) -> Any:
        """
        Return a new ``Sentinel`` of redis-py with the copies, for one search.

        It cannot be shared: it swaps the client that replies to the front of its list, and two threads that
        do so could lose a client.
        """
        import redis

        ip = getattr(self._users_sentinel, "_force_master_ip", None)
        search = redis.Sentinel(
            [], self._users_sentinel.min_other_sentinels, **({"force_master_ip": ip} if ip else {})
        )
        search.sentinels = self.sentinels
        return search


def _copy_client(client: Any, sentinel_kwargs: dict[str, Any]) -> Any:
    """
    Return a client for threads with the settings of the user's `client` of one sentinel.

    It has zkcoord's timeouts only where the user has chosen none. `sentinel_kwargs` are those of the user's
    ``Sentinel``.
    """
    import redis

    # `settings` has a connection class for threads, and its arguments as `options`.
    settings = settings_of(client)
    users_options = client.connection_pool.connection_kwargs
    default_parameters = signature_of(redis.Redis.__init__).parameters
    # The timeouts that the user has chosen; None for a timeout that is only redis-py's default.
    reply_timeout_s, connect_timeout_s = (
        users_options.get(name)
        if name in sentinel_kwargs or users_options.get(name) != default_parameters[name].default
        else None
        for name in _TIMEOUTS
    )
    # Without a chosen timeout for connecting, use the chosen one for replies, or else zkcoord's. Never exceed
    # redis-py's default, if it has one.
    connect_timeout_s = connect_timeout_s or min(
        reply_timeout_s or SENTINEL_TIMEOUT_S, users_options.get("socket_connect_timeout") or inf
    )
    options = settings.options | {
        name: users_options[name] for name in ("host", "port") if name in users_options
    }
    options |= {
        "socket_timeout": users_options.get("socket_timeout"),
        "socket_connect_timeout": connect_timeout_s,
    }
    # If the user has chosen no timeout for replies, let TCP detect a dead host. A "path" means a Unix socket.
    if not reply_timeout_s and "path" not in options and has_tcp_user_timeout():
        # A slow sentinel's host acknowledges packets, and a dead one does not. This timeout also applies to a connect.
        tcp_timeout_ms = int(1000 * max(DEAD_HOST_TIMEOUT_S, connect_timeout_s))
        keepalive_options = {
            socket.TCP_USER_TIMEOUT: tcp_timeout_ms,
            socket.TCP_KEEPIDLE: DEAD_HOST_TIMEOUT_S,
            socket.TCP_KEEPINTVL: 1,
        }  # type: ignore[attr-defined, unused-ignore]
        options["socket_keepalive"] = True
        options["socket_keepalive_options"] = keepalive_options | (
            sentinel_kwargs.get("socket_keepalive_options") or {}
        )
    # Retry once: an idle connection may have been closed, as after a lost keepalive probe.
    options["retry"] = redis.retry.Retry(redis.backoff.NoBackoff(), 1, (redis.ConnectionError,))
    options["retry_on_error"] = [redis.ConnectionError]
    return redis.Redis(connection_pool=redis.ConnectionPool(settings.connection_class, **options))
