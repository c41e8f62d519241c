"""
The result of a rate limit's ``acquire``, whose ``settle`` corrects the weights of the start.

A *window* is one limit, such as 100 a minute. A *booking* is the stored start, with its weight in each window. An
*amendment* changes one such weight: a *refund* lowers it, and a *surcharge* raises it. The *writer* is the background
worker that stores the amendments of a process.
"""

import os
from collections.abc import Mapping

from zkcoord import ConfigError
from zkcoord._lock.store_async import AsyncReservationStore
from zkcoord._runtime import clock
from zkcoord._runtime.mutex import bare_lock
from zkcoord._runtime.tasks import OneShotEvent
from zkcoord.recipes._rate_limit.amendments import Amendment
from zkcoord.recipes._rate_limit.call import Booking
from zkcoord.recipes._rate_limit.events import log_lost_surcharge
from zkcoord.recipes._rate_limit.weights import settled_weights
from zkcoord.recipes._rate_limit.writer_async import AsyncWriter

#: A refund waits this many seconds for a call whose requests it can share.
_REFUND_WAIT_S = 0.25


class AsyncStart:
    """One start of an `AsyncRateLimit`, as its ``acquire`` returns it. It needs no release. A copy of it is None."""

    def __init__(self, store: AsyncReservationStore, path: str, booking: Booking) -> None:
        self._store = store
        self._path = path
        self._booking = booking
        self._pid = os.getpid()
        self._settled: dict[str, int] = {}  # the weights that `settle` has given, by the window's name
        self._lock = bare_lock()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._path}>"

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """Make a copy None, as in a process pool's result: it must not give the same weight back again."""
        return type(None), ()

    async def settle(self, *, weight: int | Mapping[str, int]) -> None:
        """
        Replace the estimated weight of this start by what the call has really used.

        A lower weight frees the difference, if the start is still in its window. That does not wait for the store. So
        the estimate can stay counted in an outage, or if the client is closed within 0.25 s.

        A higher weight counts the difference from now on, even above the window's count: then nothing starts until the
        window has room again. That waits for the store, at most 3 s, or 5 s on Redis and SQL, and not inside an
        ``atomic`` block that has written to the same SQLite file. If it is not stored by then, the warning
        ``rate_limit.surcharge_lost`` is logged.

        Once a window's weight is settled, it can only be raised. A forked child cannot settle its parent's start.
        Nor can a start be settled once its `Coordinator` is closed, even the default one.

        Args:
            weight: what the start counts in every window. A mapping gives it by the window's name, and a window that
                it leaves out stays as it is.

        Raises:
            ConfigError: `weight` is wrong, as is a plain number above 0 for a start whose weights differ.
        """
        weights = settled_weights(weight, self._booking.needs)
        is_own = self._pid == os.getpid()
        if not is_own:
            self._lock = bare_lock()  # a thread of the parent may have held it at the fork
        with self._lock:
            changes = self._change_weights(weights)
        if not changes:
            return

        is_surcharge = max(changes.values()) > 0
        due_at = clock.now() + (0 if is_surcharge else _REFUND_WAIT_S)
        stored = OneShotEvent()
        if is_own and not self._store.is_closed:
            amendments = [
                Amendment(self._booking, window, changes[window.name], due_at, stored)
                for window, _ in self._booking.needs
                if window.name in changes
            ]
            writer = AsyncWriter(self._store, self._path).amend(amendments)
            if is_surcharge and await self._may_wait():
                await stored.wait_until(due_at + writer.reply_timeout_s)
        if is_surcharge and not stored.is_set():
            log_lost_surcharge(self._path)

    def _change_weights(self, weights: dict[str, int]) -> dict[str, int]:
        """Record settled weights. Return by how much each differs from what its window counts, without zeros."""
        changes = {}
        for window, booked in self._booking.needs:
            name = window.name
            if name not in weights or weights[name] <= self._settled.get(name, -1):
                continue
            if change := weights[name] - self._settled.get(name, booked):
                changes[name] = change
            self._settled[name] = weights[name]
        return changes

    async def _may_wait(self) -> bool:
        """Return False if the write must wait for the caller's own database transaction."""
        try:
            await self._store.check_caller()
        except ConfigError:
            return False
        return True
