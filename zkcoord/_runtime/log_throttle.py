"""Limits a warning whose cause can occur thousands of times a second, at any number of paths."""

from zkcoord._runtime import clock

#: Each key is admitted once in so many seconds.
PERIOD_S = 60.0

#: Most keys that are admitted in one period.
MOST_KEYS = 200


class LogThrottle:
    """The limit of one warning. It takes no lock, so threads that race may both be admitted."""

    def __init__(self) -> None:
        self._began = 0.0
        self._keys: set[str] = set()

    def should_log(self, key: str) -> bool:
        """Return whether to log the warning for `key` now."""
        now = clock.now()
        if not self._keys or now - self._began >= PERIOD_S:
            self._keys = set()
            self._began = now
        if key in self._keys or len(self._keys) >= MOST_KEYS:
            return False
        self._keys.add(key)
        return True
