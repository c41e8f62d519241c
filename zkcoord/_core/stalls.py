"""Notices when the thread that keeps locks alive could not run, so that a loss is not blamed on the servers."""

from collections import deque

#: A thread that is late by so many seconds was stalled.
STALL_S = 0.1


class StallTracker:
    """The latest stalls of one thread, which alone calls `record_run`. The caller passes in all times."""

    def __init__(self) -> None:
        self._due = float("inf")
        self._past: deque[tuple[float, float]] = deque(maxlen=128)  # begin and end

    def record_run(self, moment: float, again: float) -> None:
        """Note that the thread runs now, and will call this again by `again` unless it is stalled."""
        if moment - self._due >= STALL_S:
            self._past.append((self._due, moment))
        self._due = max(moment, again)

    def longest_s(self, since: float) -> float:
        """Return the length of the longest stall that has ended since then."""
        return max((end - begin for begin, end in list(self._past) if end >= since), default=0.0)

    def running_s(self, since: float, moment: float) -> float:
        """Return the time between two moments, without the stalls."""
        return moment - since - sum(end - max(begin, since) for begin, end in list(self._past) if end > since)

    def explain(self, moment: float, deadline: float, term_s: float, setting: str) -> str:
        """
        Return cause and remedy of a loss if stalls took a third of the `term_s` before its `deadline`; else "".

        `setting` is the name under which the user can raise `term_s`.
        """
        # After a pause, another thread may ask before the stalled one has run again.
        stalls = {self._due: moment} | dict(list(self._past))
        since = deadline - term_s
        within = [
            (max(begin, since), end)
            for begin, end in stalls.items()
            if max(begin, since) < min(end, deadline)
        ]
        if sum(min(end, deadline) - begin for begin, end in within) < term_s / 3:
            return ""
        stalled_s = sum(end - begin for begin, end in within)
        return (
            f"this process was stalled for {stalled_s:.1f} of the last {moment - since:.1f} s (calls that hold the GIL,"
            f" a pause, or no CPU): move such work to another process, or raise {setting}"
        )
