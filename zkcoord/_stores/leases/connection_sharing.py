"""
`ConnectionSharing`: while a server refuses further connections, a pool's operations take turns on the open ones.

An *operation* is a function that needs a connection to Redis or a database: a caller's request, or the renewal of a
lock. Sharing begins with any connect that fails while another connection is open, since a full server cannot be
recognized by its error: libpq has no code for it, and Redis with TLS only closes the socket. So the open connections
may also be dead, as in a failover. Operations therefore connect again soon if no connection is returned to the pool.
Apart from that, a *probe* is a connect that checks now and then whether the server accepts connections again.

While connections are shared, renewals go first, and the waiters of locks poll instead of listening for
notifications. Each operation that waits for a locked row delays all others on its connection, including renewals, by
up to a second.
"""

from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from typing import Protocol

from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import WorkerGroup

#: Seconds between two connects that check whether the server accepts more connections again.
_PROBE_INTERVAL_S = 2.0

#: If no connection is returned, an operation connects after a quarter of its timeout, but within these bounds
#: in seconds.
_MIN_CONNECT_DELAY_S = 0.1
_MAX_CONNECT_DELAY_S = 0.5

#: The upper bound after a single failed connect, which may have been an accident.
_FIRST_CONNECT_DELAY_S = 0.05


class PendingCheckout(Protocol):
    """
    An operation's attempt (a `Checkout`) that has no connection yet.

    Attributes:
        worker_group: the group of the pool's threads that runs it; None in the calling thread.
        deadline: when it gives up.
        progressed_at: when the server last answered an operation that it waited behind.
    """

    worker_group: WorkerGroup | None
    deadline: float
    progressed_at: float


class ConnectionWaiter:
    """
    An operation's wait for a connection. `allowed_s` is the time that the operation had left when it began to wait.
    """

    def __init__(self, checkout: PendingCheckout) -> None:
        self.checkout = checkout
        self.since: float = clock.now()
        self.allowed_s: float = checkout.deadline - self.since
        self.alarm: SimpleQueue[None] = SimpleQueue()

    def restart_timeout(self, answered_at: float) -> None:
        """Restart the operation's timeout at the reply to another operation, since only the server's silence counts."""
        if answered_at > self.since:
            self.checkout.progressed_at = answered_at
            self.checkout.deadline = answered_at + self.allowed_s

    def wait(self, seconds: float) -> None:
        """Sleep for `seconds`, or until a shared connection is free."""
        with suppress(Empty):
            clock.get_until(self.alarm, clock.now() + seconds)


class ConnectionSharing:
    """
    Decides which waiting operation gets a free connection, and which may try to connect.

    `PoolConnections` holds its own lock while it calls `is_next` or `claim_connect`.

    Attributes:
        active_until: when sharing ends, unless another connect is refused.
        waiters: the operations that wait for a connection.
    """

    def __init__(self) -> None:
        self.active_until: float = -inf
        # This dict serves as an ordered set. The pool removes a waiter when its wait ends.
        self.waiters: dict[ConnectionWaiter, None] = {}
        self._connect_error_text = ""  # the text of the last failed connect
        self._max_connect_delay_s = _FIRST_CONNECT_DELAY_S
        self._tried_at = -inf  # when a connect last failed, or was allowed
        self._freed_at = -inf  # when a connection was last returned to the pool

    def begin(self, refusal: str) -> None:
        """
        Begin or extend sharing, since a connect has failed while a connection was open. `refusal` describes the error.
        """
        self._tried_at = clock.now()
        self._connect_error_text = refusal
        # If sharing is active already, this is not the first failed connect.
        self._max_connect_delay_s = (
            _MAX_CONNECT_DELAY_S if self._tried_at < self.active_until else _FIRST_CONNECT_DELAY_S
        )
        # Sharing outlasts the next probe, which extends it if it fails, and ends it if it works.
        self.active_until = self._tried_at + 2 * _PROBE_INTERVAL_S

    def end(self) -> None:
        """End sharing, since a connect has worked."""
        self.active_until = -inf

    def join(self, waiter: ConnectionWaiter) -> None:
        """Add a waiter. If it joins again after a refused connect, it loses neither its position nor its time."""
        self.waiters[waiter] = None
        waiter.restart_timeout(self._freed_at)

    def is_next(self, waiter: ConnectionWaiter) -> bool:
        """Return whether a waiter may use a free connection. Renewals go first, and then the oldest waiter."""
        return waiter is min(
            list(self.waiters),
            key=lambda other: (other.checkout.worker_group is not WorkerGroup.RENEWALS, other.since),
        )

    def claim_connect(self, waiter: ConnectionWaiter, now: float) -> bool:
        """
        Return whether a waiter should try another connect. If so, record the attempt, so that the others keep waiting.
        """
        delay_s = min(max(waiter.allowed_s / 4, _MIN_CONNECT_DELAY_S), self._max_connect_delay_s)
        # For `delay_s`, no connection was returned and no connect was tried, so the open connections may be dead.
        may_hang = now >= max(self._tried_at, self._freed_at) + delay_s
        # Otherwise only a caller's request on one of the pool's threads probes. A renewal does not, since it would miss
        # a free connection meanwhile.
        if may_hang or (
            waiter.checkout.worker_group is WorkerGroup.CALLERS and now >= self._tried_at + _PROBE_INTERVAL_S
        ):
            self._tried_at = now
            return True
        return False

    def notify_waiters(self, now: float) -> None:
        """Wake the waiters and restart their timeouts, since a connection was returned to the pool."""
        self._freed_at = now
        for waiter in list(self.waiters):
            waiter.restart_timeout(now)
            waiter.alarm.put(None)

    def add_connect_failure(self, error: Exception) -> Exception:
        """Return the error of a late request. If it is a timeout during sharing, add the text of the failed connect."""
        if type(error) is TimeoutError and clock.now() < self.active_until:
            return TimeoutError(f"{error}; a connect failed: {self._connect_error_text}")
        return error
