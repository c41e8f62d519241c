"""Limits a warning whose cause can occur thousands of times a second, at any number of paths."""

from zkcoord._runtime import clock

#: Each key is logged at most once in a period of this many seconds.
PERIOD_S = 60.0

#: The maximum number of different keys that are logged in one period.
MAX_KEYS = 200


class LogThrottle:
    """
    Decides how often one warning is logged for each *key*, which is what it is about, such as a lock's path.

    It takes no lock, so two threads that race may both log.
    """

    def __init__(self) -> None:
        self._period_start = 0.0
        self._keys: set[str] = set()

    def should_log(self, key: str) -> bool:
        """Return whether to log the warning for `key` now."""
        now = clock.now()
        if not self._keys or now - self._period_start >= PERIOD_S:
            self._keys = set()
            self._period_start = now
        if key in self._keys or len(self._keys) >= MAX_KEYS:
            return False
        self._keys.add(key)
        return True
