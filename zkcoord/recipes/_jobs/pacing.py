"""
Paces the starts of a timer. No I/O and no clock.

Thousands of jobs that start at once spend their time on threads and timeouts. So only a few may wait for the store's
first answer at a time. The later requests of a run share the same connections, so starts follow the speed of the store
and of this process. A job that works, or waits for another host, has had its first answer, and holds up no other job.
"""

import math
from collections import deque

#: At most this many starting jobs wait for their store's first answer at a time.
MOST_STARTING = 16

#: If none of them gets an answer for this many seconds, more jobs may start, since those may use another store.
STALLED_S = 1.0


class StartThrottle[T]:
    """Runs and polls wait in two queues that take turns, so neither kind starves the other."""

    def __init__(self) -> None:
        self._runs: deque[T] = deque()
        self._polls: deque[T] = deque()
        self._is_turn_of_polls = False
        self._starting: set[T] = set()
        self._moved_at = -math.inf

    @property
    def next_at(self) -> float:
        """When `admit` has a start to return, even if none is answered."""
        return self._moved_at + STALLED_S if self._runs or self._polls else math.inf

    def add(self, start: T, *, is_poll: bool) -> None:
        (self._polls if is_poll else self._runs).append(start)

    def admit(self, now: float) -> T | None:
        """Return a start that may begin now."""
        if now >= self._moved_at + STALLED_S:
            self._starting.clear()
        if len(self._starting) >= MOST_STARTING or not (self._runs or self._polls):
            return None
        self._is_turn_of_polls = not self._is_turn_of_polls
        queue = self._polls if self._polls and (self._is_turn_of_polls or not self._runs) else self._runs
        start = queue.popleft()
        self._starting.add(start)
        self._moved_at = now
        return start

    def mark_replied(self, start: T, now: float) -> None:
        """Note that a start has had its first answer, or has ended."""
        if start in self._starting:
            self._starting.remove(start)
            self._moved_at = now
