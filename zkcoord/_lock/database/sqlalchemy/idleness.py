"""
Notices that a transaction of SQLAlchemy is no longer used, so that its locks can be released.

A transaction that has written under a lock *keeps* that lock until the commit or rollback, even if the program has
released it. But after an error under the lock, it may be that nobody ever ends SQLAlchemy's session. The timers here
last `waits.MAX_WAIT_S`, which is also the default limit of a wait that such a lock may block.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue

from zkcoord._lock.database import waits
from zkcoord._runtime import clock, process
from zkcoord._runtime.mutex import BriefMutex

#: How often an idle transaction is checked within `waits.MAX_WAIT_S`.
_POLLS_PER_WAIT = 30


class IdleMonitor:
    """
    Records when one transaction is used, and runs timers for it on threads of their own. Thread-safe.

    Attributes:
        is_abandoned: whether `abandon_when_idle` has given the transaction up. That never happens during `in_use`.
    """

    def __init__(self) -> None:
        self.is_abandoned = False
        self._used_at = 0.0
        self._uses = 0  # how many `in_use` blocks are running
        self._deciding = BriefMutex()  # orders the start of a use and the decision to abandon
        self._is_watched = False  # whether the thread of `abandon_when_idle` has started
        self._ends: SimpleQueue[None] = SimpleQueue()  # has an item once `end` was called

    def touch(self) -> None:
        """Record that the transaction is being used now."""
        self._used_at = clock.now()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Surround a statement or a commit, which may take long. The transaction is not abandoned meanwhile."""
        with self._deciding:
            self._uses += 1
        try:
            yield
        finally:
            self.touch()
            self._uses -= 1

    def abandon_when_idle(
        self, may_block_others: Callable[[], object], give_up: Callable[[], object]
    ) -> None:
        """
        Call `give_up` on another thread, once the transaction has not been used for `waits.MAX_WAIT_S`.

        That happens only while `may_block_others` returns a true value. Later calls only count as a use.
        """
        self.touch()
        if not self._is_watched:
            self._is_watched = _start_thread(partial(self._wait, may_block_others, give_up))

    def call_later(self, action: Callable[[], object]) -> None:
        """Call `action` on another thread after `waits.MAX_WAIT_S`, even if the transaction is used, unless it ends."""
        until = clock.now() + waits.MAX_WAIT_S
        _start_thread(lambda: self._wait_for_end(until) or action())

    def end(self) -> None:
        """Stop the timers of `abandon_when_idle` and `call_later`. The garbage collector may call this."""
        self._ends.put(None)

    def _wait_for_end(self, deadline: float) -> bool:
        """Wait for `end`, but at most until the time `deadline`. Return whether it was called."""
        with suppress(Empty):
            self._ends.put(clock.get_until(self._ends, deadline))  # put it back for the other threads
            return True
        return False

    def _wait(self, may_block_others: Callable[[], object], give_up: Callable[[], object]) -> None:
        """Poll until the transaction is idle while it may block others, and then call `give_up`. Stop if it ends."""
        while not self.is_abandoned:
            if self._wait_for_end(clock.now() + waits.MAX_WAIT_S / _POLLS_PER_WAIT):
                return
            if may_block_others():
                with self._deciding:
                    self.is_abandoned = not self._uses and clock.now() >= self._used_at + waits.MAX_WAIT_S
        give_up()


def _start_thread(wait: Callable[[], object]) -> bool:
    """Run `wait` on a new daemon thread. Return False if it cannot start because the process is exiting."""
    return process.start(threading.Thread(target=wait, name="zkcoord-idle-session", daemon=True))
