"""
`MasterWatch`: notices that Sentinel has named another master while the old one still replies.

After ``SENTINEL FAILOVER``, the old master accepts writes for ten seconds or more, until Sentinel makes it a replica. A
client that stayed connected would renew its locks there, while others acquire them on the new master.

So each renewal asks the sentinels first, and other requests start such a lookup now and then. A connection to
another server than the master that they have named fails, and the connection pool repeats the operation on a
new connection. The lookups run on a thread of their own: while the sentinels are down or unresponsive, locks
keep using the last known master.
"""

import threading
from contextlib import suppress
from functools import partial
from typing import Any

from zkcoord._runtime import clock, signals
from zkcoord._runtime.callbacks import CallbackExecutor
from zkcoord._stores.redis.settings import Address

#: While requests are sent, the sentinels are asked for the master at least this often, in seconds.
_LOOKUP_INTERVAL_S = 1.0

#: A renewal reuses a lookup that is at most this many seconds old. Many renewals may be due at once.
_FRESH_S = 0.05

#: A renewal waits for the sentinels for at most this many seconds.
_MAX_WAIT_S = 0.5
#: It also waits for at most this share of its own timeout.
_MAX_WAIT_SHARE = 1 / 4


class MasterWatch:
    """Knows which master the sentinels have last named, for all connections of one client. Thread-safe."""

    def __init__(self) -> None:
        self._thread = CallbackExecutor("zkcoord-lease-sentinel", 1)
        self._master: Address | None = None
        self._lookup_started_at = float("-inf")  # when the last lookup began
        self._lookup_done = threading.Event()  # is set unless a lookup is running
        self._lookup_done.set()

    def attach(self, connection: Any) -> None:
        """Watch a connection that was just made, to the master that the sentinels have just named."""
        self._master = connection.host, connection.port
        pool = connection.connection_pool
        self._discover = partial(pool.sentinel_manager.discover_master, pool.service_name)
        # Through this attribute, the code that sends commands calls `check` before it uses the connection.
        connection.zkcoord_watch = self

    def check(self, connection: Any) -> None:
        """
        Raise `ConnectionError` if the sentinels have named another master than the connection's server.

        Starts a lookup if one is due, but does not wait for it.
        """
        if clock.now() >= self._lookup_started_at + _LOOKUP_INTERVAL_S:
            self._start_lookup()
        if (connection.host, connection.port) != self._master:
            raise ConnectionError("the sentinels have named another master")

    def refresh(self, allowed_s: float) -> None:
        """Start a lookup unless the last one is fresh, and wait briefly for it. The renewal has `allowed_s`."""
        if clock.now() >= self._lookup_started_at + _FRESH_S:
            self._start_lookup()
        # The wait counts from the start of the lookup, so a lookup that hangs does not delay each renewal anew.
        self._lookup_done.wait(
            self._lookup_started_at + min(_MAX_WAIT_S, allowed_s * _MAX_WAIT_SHARE) - clock.now()
        )

    def _start_lookup(self) -> None:
        """Start a lookup on the background thread, unless one is running."""
        if self._lookup_done.is_set():
            self._lookup_started_at = clock.now()
            answered = threading.Event()
            self._lookup_done = answered
            is_started = False
            try:
                with suppress(RuntimeError):  # the system has no thread left
                    # `run` returns False if the process is exiting, and no thread will run the lookup.
                    is_started = self._thread.run(partial(self._look_up, answered))
            finally:
                if not is_started:
                    answered.set()

    def _look_up(self, answered: threading.Event) -> None:
        """Ask the sentinels for the master, and set `answered`, even if they name none."""
        with signals.ignoring_errors():  # no sentinel replies, or they find the master down
            host, port = self._discover()
            self._master = host, port
        answered.set()
