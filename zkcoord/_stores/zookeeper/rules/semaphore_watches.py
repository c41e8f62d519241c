"""
Decides what wakes a waiter of a semaphore. Only a list of the children grants, so no choice here can exceed the limit.

To miss no release, a waiter has to watch about as many members as there are permits, and each release wakes many.
So with more than two, waiters pass the word on:

* The first waiter watches the children.
* Any other watches the waiter ahead, which *tells* when it is granted: it writes its own member.
* Behind a *silent* waiter, it watches all those members after all. Silent are the members that do not promise to
  tell, and those that have been written before.

Every waiter also watches the limit, because a resize can make room too.

Any number of waiters ahead may be paused or dead. So each session has a *lookout*, which regularly asks how many
children have been deleted. Only when that is enough for one of its waiters does it list them; see
`find_grantable_waiters`.
"""

import math
from collections.abc import Container, Iterable, Sequence

from zkcoord._core.names import SEQUENCE_DIGITS, parse
from zkcoord._stores.zookeeper.rules.queue import Blocked

#: Seconds between two questions of a lookout.
STALLED_CHECK_S = 2.0

#: To watch so many members costs less than passing the word on.
FEW = 2

#: Shared, since each waiter has a relay and an empty set takes 216 bytes.
_NOBODY: frozenset[str] = frozenset()


class SemaphoreWatchPlan:
    """
    The choices of one waiter.

    Attributes:
        wait: the last decision, if the waiter relies on the relay for it.
        silent: members ahead that will not tell.
        has_watch: whether it has asked for a watch on the children, and no event has come since.
    """

    def __init__(self) -> None:
        self.decision: Blocked | None = None
        self.non_notifying_members: frozenset[str] = _NOBODY
        self.has_watch: bool = False

    @property
    def is_first_waiter(self) -> bool:
        """Whether it has to watch the children."""
        return self.decision is not None and not self.decision.waiters

    @property
    def relies_on_predecessor(self) -> bool:
        """Whether only the waiter ahead wakes it, so that it needs the lookout."""
        return self.decision is not None and self.decision.waiters > 0

    def choose_watches(self, wait: Blocked) -> tuple[str, ...]:
        """Take a new decision, and return the members to watch."""
        if len(wait.also_watch) < FEW or (wait.waiters and wait.name in self.non_notifying_members):
            self.decision = None
            return wait.name, *wait.also_watch
        self.decision = wait
        return () if wait.name in self.non_notifying_members else (wait.name,)


def must_notify_successor(children: Sequence[str], me: str, limit: int, has_waited: bool) -> bool:
    """
    Whether another member may have taken `me`, which this list grants, for a waiter.

    Without a wait, that takes releases between its create and its list. A half-empty semaphore saves the write.
    """
    if limit <= FEW or all(name[-SEQUENCE_DIGITS:] <= me[-SEQUENCE_DIGITS:] for name in children):
        return False
    return has_waited or 2 * sum(parsed.weight for name in children if (parsed := parse(name))) > limit


def find_grantable_waiters(
    children: Iterable[str], mine: Container[str], limit: int
) -> tuple[list[str], int]:
    """
    Return those of the waiters `mine` that fit into the limit, and how many children must go before the next look.

    That number is 0 unless the first of `mine` still has to wait. Members that join later cannot get ahead of it.
    """
    queue = sorted(
        (name[-SEQUENCE_DIGITS:], parsed.weight, name) for name in children if (parsed := parse(name))
    )
    granted: list[str] = []
    taken = 0
    heaviest = 1
    for _, weight, name in queue:
        taken += weight
        if name in mine and taken > limit:
            return granted, 0 if granted else math.ceil((taken - limit) / heaviest)
        if name in mine:
            granted.append(name)
        heaviest = max(heaviest, weight)
    return granted, 0
