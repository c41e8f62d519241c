"""`LeaseServer`: a Redis server or database whose URL stands where the hosts of ZooKeeper would."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING

from zkcoord._runtime import process
from zkcoord._runtime.late_imports import importing
from zkcoord.errors import ConfigError
from zkcoord.leases.urls import clean, store_of, without_password

if TYPE_CHECKING:
    from zkcoord.leases.backend import Records
    from zkcoord.leases.lease import Renewer

#: The default lease of a job, in seconds. It outlasts the failover of a database.
JOB_LEASE_S = 60.0

#: Shortest and longest lease, in seconds. A failed renewal needs time for a retry; stores keep a token for a day.
SHORTEST_S, LONGEST_S = 0.5, 86_400


class LeaseServer:
    """
    Checks the URL, but does not connect. Keeps this process's connections open while it lives.

    Attributes:
        hosts: the URL for messages, without password and options.
        session_timeout: the lease in seconds; None = the default of each recipe.
        spares_connections: whether a waiter closes its connection between two looks, unless it is next in line.
            For processes with one lock, since databases allow few connections.
        steps: how often records and queues were asked for or written.
    """

    session_id: None = None

    def __init__(self, url: str, session_timeout: float | None = None, *, has_one_lock: bool = False) -> None:
        if session_timeout is not None and not SHORTEST_S <= session_timeout <= LONGEST_S:
            raise ConfigError(
                f"with a URL, the session timeout is the lease: give {SHORTEST_S} to {LONGEST_S} seconds"
            )
        if re.match(r"[^#?]*://[^#?]*[,;\s][\w+]+://", url):
            raise ConfigError("give one URL, not several: only a RedisLock takes a list of servers")
        self.url = url
        self.is_redis: bool = store_of(url) == "redis"
        self.renewer()
        self.hosts: str = without_password(clean(url)).partition("?")[0]
        if self.is_redis:  # redis-cli takes a single word before the @ for the password
            self.hosts = re.sub("://[^/]*@", "://", self.hosts)
        self.session_timeout = session_timeout
        self.spares_connections: bool = has_one_lock and not (
            self.is_redis or self.hosts.startswith("sqlite")
        )
        self.steps: int = 0

    def renewer(self) -> Renewer:
        """Return the renewer that a lock with this URL would use now."""
        with importing:
            from zkcoord.leases.lease import renewer_for
            from zkcoord.leases.redis.locks import RedisBackend
            from zkcoord.leases.sql.locks import SqlBackend
        process.current_pid()  # in a forked child, this drops the parent's renewers
        self._kept = kept = renewer_for(RedisBackend(self.url) if self.is_redis else SqlBackend(self.url))
        return kept

    @property
    def records(self) -> Records:
        with importing:
            from zkcoord.leases.redis.records import RedisRecords
            from zkcoord.leases.sql.records import SqlRecords
        return RedisRecords() if self.is_redis else SqlRecords()

    def close(self, timeout: float) -> None:
        """Release all locks that this process holds or wants there."""
        self._kept.close(timeout)


@lru_cache(maxsize=16)
def server_at(url: str, session_timeout: float | None) -> LeaseServer:
    """Return a server that is kept, so that the next call of a job finds its connections open."""
    return LeaseServer(url, session_timeout)
