"""
Limits how many jobs a timer, such as `Scheduler`, starts at a time. No I/O and no clock.

A *start* is that of a worker thread or task, either for a *run* of a job or for a *poll* of its stored schedule.

Thousands of jobs that start at once spend their time on threads and timeouts. So only a few may wait for the store's
first reply at a time. The later requests of a run share the same connections, so starts follow the speed of the store
and of this process. A job that works, or waits for another host, has had its first reply, and delays no other job.
"""

import math
from collections import deque

#: At most this many starting jobs wait for their store's first reply at a time.
MAX_STARTING = 16

#: If no starting job gets a reply for this many seconds, more jobs may start, since the queued jobs may use another
#: store.
STALLED_S = 1.0


class StartThrottle[T]:
    """Queues starts, and admits a few at a time. Runs and polls have two queues that alternate, so neither starves."""

    def __init__(self) -> None:
        self._runs: deque[T] = deque()
        self._polls: deque[T] = deque()
        self._prefers_polls = False
        self._starting: set[T] = set()  # the admitted starts that have had no reply yet
        self._last_progress_at = -math.inf  # when a start was last admitted, or had its reply

    @property
    def next_at(self) -> float:
        """When `admit` will return a start, even if no reply comes; infinity if none is queued."""
        return self._last_progress_at + STALLED_S if self._runs or self._polls else math.inf

    def add(self, start: T, *, is_poll: bool) -> None:
        """Queue a start, for `admit` to return later."""
        (self._polls if is_poll else self._runs).append(start)

    def admit(self, now: float) -> T | None:
        """Return the next queued start; None if there is none, or too many starts wait for their first reply."""
        if now >= self._last_progress_at + STALLED_S:
            self._starting.clear()
        if len(self._starting) >= MAX_STARTING or not (self._runs or self._polls):
            return None
        self._prefers_polls = not self._prefers_polls
        queue = self._polls if self._polls and (self._prefers_polls or not self._runs) else self._runs
        start = queue.popleft()
        self._starting.add(start)
        self._last_progress_at = now
        return start

    def mark_replied(self, start: T, now: float) -> None:
        """Record that a start has had its first reply, or has ended, so that another can be admitted."""
        if start in self._starting:
            self._starting.remove(start)
            self._last_progress_at = now
