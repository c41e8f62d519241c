"""
`MasterWatch`: notices that Sentinel has named another master while the old one still answers.

After ``SENTINEL FAILOVER``, the old master takes writes for ten seconds or more, until Sentinel makes it a replica.
A client that stayed connected would renew its locks there, while others take them on the new master.

So each renewal asks the sentinels first, and other requests have them asked now and then. A connection that leads
elsewhere than to the master that they have named fails, and the pool repeats the step on a new one. The sentinels are
asked on a thread of their own: while they are down or unresponsive, locks keep using the last known master.
"""

import threading
from contextlib import suppress
from functools import partial
from typing import Any

from zkcoord._runtime import clock, signals
from zkcoord._runtime.callbacks import CallbackExecutor
from zkcoord._stores.redis.settings import Address

#: While requests are sent, the sentinels are asked for the master at least this often, in seconds.
_ASK_EVERY_S = 1.0

#: A renewal reuses an answer that is at most this many seconds old. Many renewals may be due at once.
_FRESH_S = 0.05

#: Longest wait of a renewal for the sentinels: in seconds, and as a share of the time that the renewal has.
_WAIT_S = 0.5
_WAIT_SHARE = 1 / 4


class MasterWatch:
    """Serves all connections of one client. Thread-safe."""

    def __init__(self) -> None:
        self._thread = CallbackExecutor("zkcoord-lease-sentinel", 1)
        self._master: Address | None = None
        self._asked_at = float("-inf")
        self._answered = threading.Event()
        self._answered.set()

    def attach(self, connection: Any) -> None:
        """Watch a connection that was just made, to the master that the sentinels have just named."""
        self._master = connection.host, connection.port
        pool = connection.connection_pool
        self._discover = partial(pool.sentinel_manager.discover_master, pool.service_name)
        connection.zkcoord_watch = self

    def check(self, connection: Any) -> None:
        """Raise if the sentinels have named another master. Does not wait for them."""
        if clock.now() >= self._asked_at + _ASK_EVERY_S:
            self._ask()
        if (connection.host, connection.port) != self._master:
            raise ConnectionError("the sentinels have named another master")

    def refresh(self, allowed_s: float) -> None:
        """Ask the sentinels, and wait a part of `allowed_s` for them."""
        if clock.now() >= self._asked_at + _FRESH_S:
            self._ask()
        self._answered.wait(self._asked_at + min(_WAIT_S, allowed_s * _WAIT_SHARE) - clock.now())

    def _ask(self) -> None:
        if self._answered.is_set():  # Otherwise, the previous request to the sentinels is still running.
            self._asked_at = clock.now()
            answered = threading.Event()
            self._answered = answered
            is_asked = False
            try:
                with suppress(RuntimeError):  # the system has no thread left
                    is_asked = self._thread.run(partial(self._look_up, answered))
            finally:
                if not is_asked:
                    answered.set()

    def _look_up(self, answered: threading.Event) -> None:
        with signals.ignoring_errors():  # no sentinel answers, or they find the master down
            host, port = self._discover()
            self._master = host, port
        answered.set()
