"""How the claimers of one queue object share their work: one reads for all, and one waits for changes."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from zkcoord import Coordinator
from zkcoord._runtime import clock
from zkcoord._runtime.tasks import home
from zkcoord.znodes import AsyncEvent, Deadline

#: Seconds after which one other claimer repeats a read that may hang: one of the same `home`, and one of another,
#: since a whole event loop can stand still.
HUNG_S, HUNG_ELSEWHERE_S = 5.0, 0.5


class AsyncSharedRead:
    """A read that many tasks need at the same time, and that only one of them sends."""

    def __init__(self) -> None:
        self._last: tuple[AsyncEvent, float, object] | None = None  # its end, its start and its `home`

    async def take_turn(self, ended: AsyncEvent, is_needed: Callable[[], bool], by: dict[str, Any]) -> bool:
        """Wait while another task reads. Return whether the caller must read; it sets `ended` in any case."""
        deadline = Deadline.of(by.get("timeout"))
        while True:
            last, own = self._last, (ended, clock.now(), home())
            left_s = self._patience_s()  # before `is_needed`, which the end of that read changes
            if not is_needed():
                return False
            if last and left_s > 0:
                if deadline.is_over:
                    raise Coordinator.of(by.get("client")).error_for()
                await last[0].wait(deadline.within(left_s))
            elif self._last is last:
                self._last = own
                return True

    def _patience_s(self) -> float:
        """Return how much longer to wait for the last read."""
        if self._last is None:
            return 0.0
        ended, began, place = self._last
        return (
            0.0 if ended.is_set() else began + (HUNG_S if place is home() else HUNG_ELSEWHERE_S) - clock.now()
        )


class AsyncWaiters:
    """
    The claimers that have no item yet, oldest first. A change wakes only the first one, which looks for all.

    A claimer wakes the next one when it leaves: at a timeout, an error or a cancellation, and as soon as it has picked
    an item. So a burst reaches all of them without a round trip in between, and a slow claim holds up nobody.
    Each `home` has a line of its own, since all its claimers can stand still together.
    """

    def __init__(self) -> None:
        self._lines: dict[object, list[AsyncClaimer]] = {}

    def add(self, claimer: "AsyncClaimer") -> None:
        self._lines.setdefault(claimer.home, []).append(claimer)

    def remove(self, claimer: "AsyncClaimer") -> None:
        line = self._lines.get(claimer.home, [])
        with suppress(ValueError):
            line.remove(claimer)
        if not line and claimer.home is not None:  # the line of threads stays, since one may be joining it
            self._lines.pop(claimer.home, None)

    def is_first(self, claimer: "AsyncClaimer") -> bool:
        return self._lines.get(claimer.home, [])[:1] == [claimer]

    def wake(self, most: int | None = 1) -> None:
        """Wake the first claimers of each line; None = all. From any thread."""
        for line in self._lines.copy().values():
            for claimer in line[:most]:
                claimer.woken.set()

    def wake_all(self) -> None:
        self.wake(None)


class AsyncClaimer:
    """
    One search for an item.

    Args:
        pool_stopped: for a worker of a pool, the event that ends its search.
    """

    def __init__(self, waiters: AsyncWaiters, pool_stopped: AsyncEvent | None = None) -> None:
        self.pool_stopped = pool_stopped
        self.home = home()
        self.woken = AsyncEvent()
        self._waiters = waiters
        self._has_joined = False

    def join(self) -> None:
        """Stand among the waiters, and forget earlier changes. Call it before each look."""
        self.woken = AsyncEvent()
        if not self._has_joined:
            self._has_joined = True
            self._waiters.add(self)

    def leave(self) -> None:
        """Let the next waiter look. This one does not sleep before it has joined again."""
        self.woken.set()
        if self._has_joined:
            self._waiters.remove(self)
            self._waiters.wake()
            self._has_joined = False
