"""
Rate limit: at most so many starts in any window of so many seconds, across all hosts.

**Problem.** A vendor allows 100 calls a minute, and the limit of a task queue counts for each worker alone.

**Guarantee.** No window of `per` seconds has more than `count` starts, by the server's clock. Waiters start in order.

**Cost.** A start is a place of a `Reservation` that nobody releases. So a call reads up to `count` records.

**Not done.** The vendor sees a call a little after its start, so leave it a margin. A start cannot be given back.
"""

from datetime import timedelta
from math import ceil, inf

from zkcoord import ConfigError
from zkcoord._runtime.checks import check_count, seconds
from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.picklable import Picklable
from zkcoord._stores.choose_async import check_store, places_for_async
from zkcoord.recipes._reservation.checks import MOST_PLACES, check_own_path
from zkcoord.recipes._reservation.places import new_start, room_in
from zkcoord.recipes._reservation.starting_async import AsyncStarting
from zkcoord.recipes.errors import RateLimitError


class AsyncRateLimit(Picklable):
    """
    At most `count` starts in any `per` seconds. Works on every store except Redlock, and needs no closing.

    Args:
        path: names the limit. Encode names that come from data with `zkcoord.quote`.
        count: up to 1,000. If callers disagree, the smallest number counts while its starts do.
        per: the window, in seconds.
        client: as for `zkcoord.AsyncLock`. None = the default store, which each call chooses.
    """

    def __init__(self, path: str, count: int, *, per: float | timedelta, client: object = None) -> None:
        self.per: float = seconds("per", per, is_positive=True)
        if type(count) is int and MOST_PLACES < count < 2**63:
            parts = ceil(count / MOST_PLACES)
            fitting = f"count={count // parts}, per={self.per / parts:.15g}"
            raise ConfigError(f"count must be at most {MOST_PLACES}: for this rate, use {fitting}")
        self.count: int = check_count("count", count, MOST_PLACES)
        self.path: str = check_own_path(path)
        check_store(client)
        self._client = client

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}: {self.count} per {self.per:g} s>"

    async def acquire(self, *, timeout: float | timedelta | None = None) -> None:
        """
        Wait until the caller may start. A refused call uses up nothing; a cancelled or failed one at most one start.

        Raises:
            RateLimitError: no start within `timeout` seconds. None = wait forever, 0 = try once.
            ConnectionLostError, QueueConflictError, ConfigError: as for `AsyncReservation.acquire`.
        """
        store, wait = places_for_async(self._client, self.path), Deadline(timeout)  # in this order
        call = AsyncStarting(store, self.path, self.count, new_start(), ceil(self.per * 1000), wait, None, ())
        if isinstance(found := await call.run(), list):
            room_s, pauses = room_in(found, self.count), (one.text() for one in found if one.is_pause)
            why = next(pauses, "the window is full" if room_s else "a caller ahead is slow, or has died")
            raise RateLimitError(self.path, wait.limit_s or 0.0, self.per if room_s == inf else room_s, why)

    async def try_acquire(self) -> bool:
        """Return False if there is no room now. While there is, any call may wait two seconds for callers ahead."""
        try:
            await self.acquire(timeout=0)
        except RateLimitError:
            return False
        return True
