"""After an error under a lock, nobody may end the session. This notices that it is no longer used."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue

from zkcoord._lock.database import waits
from zkcoord._runtime import clock, process
from zkcoord._runtime.mutex import BriefMutex


class IdleMonitor:
    """
    The use of one transaction. Thread-safe.

    Attributes:
        is_abandoned: whether `abandon_when_idle` has given it up. That never happens during a `in_use`.
    """

    def __init__(self) -> None:
        self.is_abandoned = False
        self._used_at = 0.0
        self._uses = 0
        self._deciding = BriefMutex()
        self._is_watched = False
        self._ends: SimpleQueue[None] = SimpleQueue()

    def touch(self) -> None:
        self._used_at = clock.now()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Surround a statement or a commit, which may take long."""
        with self._deciding:
            self._uses += 1
        try:
            yield
        finally:
            self.touch()
            self._uses -= 1

    def abandon_when_idle(self, is_in_the_way: Callable[[], object], give_up: Callable[[], object]) -> None:
        """Call `give_up` on another thread, as soon as it is in the way and has not been used for
        `waits.MAX_WAIT_S`."""
        self.touch()
        if not self._is_watched:
            self._is_watched = _start(partial(self._wait, is_in_the_way, give_up))

    def call_later(self, act: Callable[[], object]) -> None:
        """Call `act` on another thread after `waits.MAX_WAIT_S`, whether or not it is used."""
        until = clock.now() + waits.MAX_WAIT_S
        _start(lambda: self._ends_by(until) or act())

    def end(self) -> None:
        """Undo `abandon_when_idle` and `call_later`. The garbage collector may call this."""
        self._ends.put(None)

    def _ends_by(self, until: float) -> bool:
        with suppress(Empty):
            self._ends.put(clock.get_until(self._ends, until))  # for its other threads
            return True
        return False

    def _wait(self, is_in_the_way: Callable[[], object], give_up: Callable[[], object]) -> None:
        while not self.is_abandoned:
            if self._ends_by(clock.now() + waits.MAX_WAIT_S / 30):
                return
            if is_in_the_way():
                with self._deciding:
                    self.is_abandoned = not self._uses and clock.now() >= self._used_at + waits.MAX_WAIT_S
        give_up()


def _start(wait: Callable[[], object]) -> bool:
    return process.start(threading.Thread(target=wait, name="zkcoord-idle-session", daemon=True))
