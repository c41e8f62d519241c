"""
Notices when the thread that keeps locks alive could not run, so that a lost lock is not blamed on the servers.

A *stall* lasts from the time at which that thread was due to run until it did run.
"""

from collections import deque

#: A thread that is late by this many seconds was stalled.
STALL_S = 0.1

#: How many of the latest stalls are remembered.
_MAX_STALLS = 128

#: The start of every text that blames a stall of this process, as opposed to a slow store.
STALL_PREFIX = "this process was stalled"


class StallTracker:
    """The latest stalls of one thread, which alone calls `record_run`. The caller passes in all times."""

    def __init__(self) -> None:
        self._next_run_at = float("inf")  # when the thread should run next
        # When each stall began and ended.
        self._past_stalls: deque[tuple[float, float]] = deque(maxlen=_MAX_STALLS)

    def record_run(self, moment: float, again: float) -> None:
        """
        Record that the thread runs at `moment`, and will call this again by the time `again` unless it is stalled.
        """
        if moment - self._next_run_at >= STALL_S:
            self._past_stalls.append((self._next_run_at, moment))
        self._next_run_at = max(moment, again)

    def longest_s(self, since: float) -> float:
        """Return the length of the longest stall that has ended at or after the time `since`; 0 if there is none."""
        return max((end - begin for begin, end in list(self._past_stalls) if end >= since), default=0.0)

    def running_s(self, since: float, moment: float) -> float:
        """Return the seconds from `since` to `moment` in which the thread was not stalled."""
        return (
            moment
            - since
            - sum(end - max(begin, since) for begin, end in list(self._past_stalls) if end > since)
        )

    def explain(self, moment: float, deadline: float, term_s: float, setting: str) -> str:
        """
        Return a text with the cause and remedy of a lock's loss if stalls are to blame; otherwise "".

        They are to blame if they took at least a third of the `term_s` seconds before `deadline`.

        Args:
            moment: the current time.
            deadline: the time up to which the lock was certain to be held.
            term_s: how long the store keeps a lock without a heartbeat: the session timeout on ZooKeeper, or the lock's
                time to live (lease) on Redis and SQL.
            setting: the name under which the user can raise `term_s`.
        """
        # This maps the beginning of each stall to its end. It includes a stall in progress: after a pause, another
        # thread may call this before the stalled one has run again.
        stalls = {self._next_run_at: moment} | dict(list(self._past_stalls))
        since = deadline - term_s
        # Keep the stalls that overlap the term, without their parts before it.
        stalls_in_term = [
            (max(begin, since), end)
            for begin, end in stalls.items()
            if max(begin, since) < min(end, deadline)
        ]
        # Only the time before the deadline decides the blame, but the text also counts the rest of those stalls.
        if sum(min(end, deadline) - begin for begin, end in stalls_in_term) < term_s / 3:
            return ""
        stalled_s = sum(end - begin for begin, end in stalls_in_term)
        return (
            f"{STALL_PREFIX} for {stalled_s:.1f} of the last {moment - since:.1f} s (calls that hold the GIL,"
            f" a pause, or no CPU): move such work to another process, or raise {setting}"
        )
