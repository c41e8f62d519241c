"""One call of ``acquire``, as its caller shares it with the writer of its process. No I/O. Times are `clock.now`'s."""

from math import inf
from typing import NamedTuple, Protocol

from zkcoord._runtime import clock
from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.mail import Flag
from zkcoord.recipes._rate_limit.rule import Needs


class StopSignal(Protocol):
    """An event of `threading` or `asyncio`, or a signal such as ``shard.lost``."""

    def is_set(self) -> bool: ...


class Booking(NamedTuple):
    """A start that the record has."""

    needs: Needs
    start_at: float  # the stored time is not later, so the call may start from then on
    due_at: float  # the stored time is hardly earlier, so lateness counts from then on


class Call:
    """
    The caller sleeps on `wakeup`. Whoever changes `outcome` then calls `wake`.

    Attributes:
        outcome: the start that is booked for the call, or the error that ends it.
        heard_at: when the store last completed a round for this call, or when the call began to wait.
        obstacle: what has held the call up in that round, although there may be room.
        outage: the error of a later round, which the store has not answered.
    """

    def __init__(self, needs: Needs, deadline: Deadline, until: StopSignal | None) -> None:
        self.needs = needs
        self.windows = tuple(need.window for need in needs)
        self.timeout_s = deadline.limit_s or 0.0
        self.deadline_at = inf if deadline.at is None else deadline.at
        self.until = until
        self.wakeup = Flag()
        self.outcome: Booking | Exception | None = None
        self.heard_at = clock.now()
        self.obstacle = ""
        self.outage: Exception | None = None

    def wake(self) -> None:
        self.wakeup.set()

    def can_use(self, booking: Booking) -> bool:
        """Return whether a start that was booked for another call covers this one, and comes in time."""
        if tuple(need.window for need in booking.needs) != self.windows:
            return False
        if any(own.weight > booked.weight for own, booked in zip(self.needs, booking.needs, strict=True)):
            return False
        return booking.start_at <= max(clock.now(), self.deadline_at)
