"""What the services have logged, and what follows from it. All hosts share the monotonic clock."""

import itertools
import math
from typing import NamedTuple

#: A service works if so many requests in a row succeed. They take longer than a timeout, and reach each shard.
IN_A_ROW = 12


class Event(NamedTuple):
    kind: str
    path: str
    at: float
    since: float = 0.0
    token: int = 0
    error: str = ""


class History(list[Event]):
    """The events of one process."""

    def find(self, *kinds, path=None, after=-math.inf):
        found = [one for one in self if one.kind in kinds and one.at > after and path in (None, one.path)]
        return sorted(found, key=lambda event: event.at)

    def next_lock_s(self, usable_at):
        return min((event.at for event in self.find("locked", after=usable_at)), default=math.inf) - usable_at

    def recovery_s(self, usable_at):
        """Return the seconds to the first lock after which no request has failed; infinite if too few have followed."""
        failed_at = max((event.at for event in self.find("failed", after=usable_at)), default=usable_at)
        locks = self.find("locked", after=failed_at)
        return locks[0].at - usable_at if len(locks) >= IN_A_ROW else math.inf

    def unanswered(self, before):
        """Return the requests that began before then, and have not ended."""
        ended = {event.path for event in self.find("locked", "failed")}
        return [event for event in self.find("asked") if event.at < before and event.path not in ended]


def successions(*histories):
    """Return each hold of a lock with the next one. If any two holds overlap, so does one of these pairs."""
    holds = [hold for history in histories for hold in history.find("released", "lost")]
    valid = sorted((hold for hold in holds if hold.at > hold.since), key=lambda hold: (hold.path, hold.since))
    return [(first, second) for first, second in itertools.pairwise(valid) if first.path == second.path]
