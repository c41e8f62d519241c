"""
`ConnectionSharing`: while a server refuses further connections, steps take turns on the open ones.

Any failed connect beside an open connection counts, since a full server cannot be told by its error: libpq has no code
for it, and Redis with TLS only closes the socket. So the open connections may also be dead, as in a failover. Steps
therefore connect again soon if no connection comes back.

Renewals go first, and waiters poll. Each step that waits for a locked row delays all others on its connection,
including renewals, by up to a second.
"""

from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from typing import Protocol

from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import WorkerGroup

#: Seconds between two connects that check whether the server has room again.
_PROBE_S = 2.0

#: If no connection comes back, a step connects after a quarter of its time, but within these bounds in seconds.
_LEAST_PATIENCE_S = 0.1
_MOST_PATIENCE_S = 0.5

#: The same after a single failed connect, which may have been an accident.
_FIRST_PATIENCE_S = 0.05


class PendingCheckout(Protocol):
    """A `Checkout` that has no connection yet."""

    worker_group: WorkerGroup | None
    deadline: float
    progressed_at: float


class ConnectionWaiter:
    """A step's wait for a connection. `allowed_s` is the time that the step had left when it began to wait."""

    def __init__(self, use: PendingCheckout) -> None:
        self.use = use
        self.since: float = clock.now()
        self.allowed_s: float = use.deadline - self.since
        self.alarm: SimpleQueue[None] = SimpleQueue()

    def note_answer(self, answered_at: float) -> None:
        """Count the step's time from the answer to another one, as in a `Backlog`."""
        if answered_at > self.since:
            self.use.progressed_at = answered_at
            self.use.deadline = answered_at + self.allowed_s

    def wait(self, seconds: float) -> None:
        """Sleep for so long, or until a shared connection is free."""
        with suppress(Empty):
            clock.get_until(self.alarm, clock.now() + seconds)


class ConnectionSharing:
    """
    `Connections` holds its lock while it decides whose turn it is, or who may connect.

    Attributes:
        until: when sharing ends, unless another connect is refused.
        turns: the steps that wait for a connection.
    """

    def __init__(self) -> None:
        self.active_until: float = -inf
        self.waiters: dict[ConnectionWaiter, None] = {}
        self._refusal = ""
        self._most_patience_s = _FIRST_PATIENCE_S
        self._tried_at = -inf
        self._freed_at = -inf

    def begin(self, refusal: str) -> None:
        """Note that a connect has failed beside an open connection."""
        self._tried_at = clock.now()
        self._refusal = refusal
        self._most_patience_s = _MOST_PATIENCE_S if self._tried_at < self.active_until else _FIRST_PATIENCE_S
        self.active_until = self._tried_at + 2 * _PROBE_S

    def end(self) -> None:
        """Note that a connect has worked."""
        self.active_until = -inf

    def join(self, turn: ConnectionWaiter) -> None:
        """Let a step wait. A refused connect costs it neither its place nor its time."""
        self.waiters[turn] = None
        turn.note_answer(self._freed_at)

    def is_next(self, turn: ConnectionWaiter) -> bool:
        """Return whether a step may take a free connection. Renewals go first, and then the oldest."""
        return turn is min(
            list(self.waiters), key=lambda one: (one.use.worker_group is not WorkerGroup.RENEWALS, one.since)
        )

    def claim_connect(self, turn: ConnectionWaiter, now: float) -> bool:
        """Return whether a step should try another connect. If so, the others keep waiting."""
        patience_s = min(max(turn.allowed_s / 4, _LEAST_PATIENCE_S), self._most_patience_s)
        may_hang = now >= max(self._tried_at, self._freed_at) + patience_s
        # A renewal does not probe, since it would miss its turn meanwhile.
        if may_hang or (turn.use.worker_group is WorkerGroup.CALLERS and now >= self._tried_at + _PROBE_S):
            self._tried_at = now
            return True
        return False

    def notify_waiters(self, now: float) -> None:
        """Wake the waiting steps."""
        self._freed_at = now
        for turn in list(self.waiters):
            turn.note_answer(now)
            turn.alarm.put(None)

    def add_connect_failure(self, error: Exception) -> Exception:
        """Return the error of a late request, with the refusal if that may be its cause."""
        if type(error) is TimeoutError and clock.now() < self.active_until:
            return TimeoutError(f"{error}; a connect failed: {self._refusal}")
        return error
