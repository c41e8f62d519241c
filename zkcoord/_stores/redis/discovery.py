"""
Asks a client's sentinels on connections of our own, which leave a dead host quickly, but wait for a slow answer.

redis-py 8 waits 5 s for a dead sentinel by default, and earlier versions wait for minutes.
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

#: For each of the user's clients of a sentinel, the key of its settings, and our client with these.
_copies: WeakKeyDictionary[Any, tuple[str, Any]] = WeakKeyDictionary()

#: When each of our clients last named a master.
_answered_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()


def with_own_sentinels(pool: Any) -> Any:
    """Return a pool for threads that finds the same server. A subclass or mock may find another, so it is kept."""
    import redis

    theirs = pool.sentinel_manager
    is_plain = (
        (type(pool), type(theirs)) == (redis.sentinel.SentinelConnectionPoolProxy, redis.Sentinel)
        and not any(map(callable, [*vars(theirs).values()]))
        and all(type(one) is redis.Redis for one in theirs.sentinels)
    )
    if is_plain or isinstance(pool, redis.asyncio.SentinelConnectionPool):
        return redis.SentinelConnectionPool(pool.service_name, _Sentinels(theirs), is_master=pool.is_master)
    return pool


class _Sentinels:
    """Stands in for the user's ``Sentinel``, whose list it reads for each search. Thread-safe."""

    def __init__(self, theirs: Any) -> None:
        self._theirs = theirs

    @property
    def sentinels(self) -> list[Any]:
        """Our clients, beginning with the one that has answered last."""
        ours = map(self._copy_of, [*self._theirs.sentinels])
        return sorted(ours, key=lambda one: _answered_at.get(one, float("-inf")), reverse=True)

    def discover_master(self, service_name: str) -> Address:
        search = self._search()
        master: Address = search.discover_master(service_name)
        _answered_at[search.sentinels[0]] = clock.now()
        return master

    def discover_slaves(self, service_name: str) -> Any:
        return self._search().discover_slaves(service_name)

    def _copy_of(self, client: Any) -> Any:
        key = settings_of(client).key
        known = _copies.get(client)
        if known is None or known[0] != key:
            known = key, _copy(client, self._theirs.sentinel_kwargs)
            _copies[client] = known
        return known[1]

    def _search(self) -> Any:
        """Return a new ``Sentinel``. It swaps the one that answers to the front, and two threads could lose one."""
        import redis

        ip = getattr(self._theirs, "_force_master_ip", None)
        search = redis.Sentinel(
            [], self._theirs.min_other_sentinels, **({"force_master_ip": ip} if ip else {})
        )
        search.sentinels = self.sentinels
        return search


def _copy(client: Any, given: dict[str, Any]) -> Any:
    """Return a client for threads. It has our limits only where the user has chosen no timeout."""
    import redis

    settings = settings_of(client)
    theirs = client.connection_pool.connection_kwargs
    usual = signature_of(redis.Redis.__init__).parameters
    answer_s, connect_s = (
        theirs.get(name) if name in given or theirs.get(name) != usual[name].default else None
        for name in _TIMEOUTS
    )
    connect_s = connect_s or min(answer_s or SENTINEL_TIMEOUT_S, theirs.get("socket_connect_timeout") or inf)
    options = settings.options | {name: theirs[name] for name in ("host", "port") if name in theirs}
    options |= {"socket_timeout": theirs.get("socket_timeout"), "socket_connect_timeout": connect_s}
    if not answer_s and "path" not in options and has_tcp_user_timeout():
        # A slow sentinel's host acknowledges packets, and a dead one does not. The limit also applies to a connect.
        limit_ms = int(1000 * max(DEAD_HOST_TIMEOUT_S, connect_s))
        probes = {
            socket.TCP_USER_TIMEOUT: limit_ms,
            socket.TCP_KEEPIDLE: DEAD_HOST_TIMEOUT_S,
            socket.TCP_KEEPINTVL: 1,
        }  # type: ignore[attr-defined, unused-ignore]
        options["socket_keepalive"] = True
        options["socket_keepalive_options"] = probes | (given.get("socket_keepalive_options") or {})
    # An idle connection may have been closed, as by a lost probe.
    options["retry"] = redis.retry.Retry(redis.backoff.NoBackoff(), 1, (redis.ConnectionError,))
    options["retry_on_error"] = [redis.ConnectionError]
    return redis.Redis(connection_pool=redis.ConnectionPool(settings.connection_class, **options))
