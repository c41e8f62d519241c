"""
`ReadOnlyReconnectPolicy`: decides whether to keep a connection on which the server has refused a write.

Only a new connection shows whether the server's name has moved to a new primary. But a reconnect for each refusal would
flood a database with logins during its maintenance. So once a new connection was refused too, requests keep their
connections, and one of them reconnects now and then: the sooner, the less time it has left.

The release of a lock reconnects at once, since its caller does not repeat it and may be about to exit.

`PoolConnections` replaces a connection a second after it last refused a write, even if reads still work.
"""

from collections import deque
from math import inf

from zkcoord._runtime import clock, process
from zkcoord._stores.leases.backend import WorkerGroup

#: Longest time between two reconnects, in seconds.
_MAX_RECONNECT_INTERVAL_S = 0.5

#: That time is also at most this share of the time that a request has left, by the group of the pool's threads that
#: serves the request: `CALLERS` for acquires, releases and records, `RENEWALS` for renewals of leases, and `RETRIES`
#: for work that nobody waits for. A renewal is repeated at that interval.
_RECONNECT_INTERVAL_SHARE = {
    WorkerGroup.CALLERS: 1 / 4,
    WorkerGroup.RENEWALS: 1 / 8,
    WorkerGroup.RETRIES: 1 / 8,
}

#: After this many releases have reconnected in vain within a second, further releases are treated like other requests.
_MAX_RELEASE_RECONNECTS = 3


class ReadOnlyReconnectPolicy:
    """Remembers one pool's recent refusals and reconnects. It needs no lock: a race only costs one more login."""

    def __init__(self) -> None:
        self._confirmed_at = -inf  # when a new connection was last refused
        self._tried_at = -inf  # that time, or when a request has begun to reconnect since then
        self._releases = deque(
            [-inf] * _MAX_RELEASE_RECONNECTS, _MAX_RELEASE_RECONNECTS
        )  # when releases were refused on new connections
        # Releases at the process's exit are counted apart, since nothing repeats them.
        self._releases_at_exit = self._releases.copy()

    def should_keep_connection(
        self, worker_group: WorkerGroup, ends_at: float, *, is_new: bool, is_release: bool = False
    ) -> bool:
        """
        Record a refused write. Return False if the request, which expires at `ends_at`, should try a new connection.

        `is_new` says that the connection was opened for this request.
        """
        now = clock.now()
        releases = self._releases_at_exit if process.is_exiting() else self._releases
        if is_new:
            self._confirmed_at = now
            self._tried_at = now
            if is_release:
                releases.append(now)
            return True
        # `releases[0]` is the oldest of the last `_MAX_RELEASE_RECONNECTS` refusals. If it is a second old, the limit
        # is not reached.
        if is_release and now >= releases[0] + 1.0:
            return False
        interval_s = min(_MAX_RECONNECT_INTERVAL_S, (ends_at - now) * _RECONNECT_INTERVAL_SHARE[worker_group])
        # Keep the connection if a reconnect was tried within the last interval, and a new connection was refused within
        # the last two. If the last reconnect has brought no refusal for an interval, it has probably found a new
        # primary.
        if now < min(self._tried_at, self._confirmed_at + interval_s) + interval_s:
            return True
        self._tried_at = now
        return False
