"""
Decides which znodes a waiter of a semaphore watches, and so what wakes it.

Each holder or waiter has a *member*: a child of the semaphore's directory, with a sequence number and a
*weight*, the number of permits that it takes. The *limit* is the number of all permits. A member is *granted*, and so
gets its permits, only by a list of the children, so no choice here can exceed the limit.

To miss no release, a waiter has to watch about as many members as there are permits, and each release wakes
many waiters. So if a waiter would have to watch more than two members, the waiters form a chain instead:

* The first waiter watches the children.
* Any other waiter watches the waiter ahead, which *notifies* it when it is granted, by a write to its own member.
* Behind a *non-notifying* waiter, it watches all the blocking members after all. Those are the waiters that
  do not promise to notify, and those whose member has been written before.

Every waiter also watches the limit, because a resize can free permits too.

Any number of waiters ahead may be paused or dead. So each session has a *stalled waiter check*, which
regularly reads how many children have been deleted. Only when that is enough for one of its waiters does it
list the children, and call `find_grantable_waiters`.
"""

import math
from collections.abc import Container, Iterable, Sequence

from zkcoord._core.names import SEQUENCE_DIGITS, parse
from zkcoord._stores.zookeeper.rules.queue import Blocked

#: Seconds between two reads of a session's stalled waiter check.
STALLED_CHECK_S = 2.0

#: Watching up to this many members costs less than a chain of notifications.
MAX_DIRECT_WATCHES = 2

#: Shared, since each waiter has a `SemaphoreWatchPlan`, and an empty set takes 216 bytes.
_NO_MEMBERS: frozenset[str] = frozenset()


class SemaphoreWatchPlan:
    """
    Chooses what one waiter of a semaphore watches.

    Attributes:
        decision: what blocked the waiter at its last list, if it is part of the chain of notifications. None
            if it watches all blocking members itself.
        non_notifying_members: members ahead that will not notify.
        has_watch: whether the waiter has requested a watch on the children, and no event has come since.
    """

    def __init__(self) -> None:
        self.decision: Blocked | None = None
        self.non_notifying_members: frozenset[str] = _NO_MEMBERS
        self.has_watch: bool = False

    @property
    def is_first_waiter(self) -> bool:
        """Whether this waiter is the first of the chain, and so has to watch the children."""
        return self.decision is not None and not self.decision.waiters

    @property
    def relies_on_predecessor(self) -> bool:
        """Whether only the waiter ahead wakes this waiter, so that it needs the stalled waiter check."""
        return self.decision is not None and self.decision.waiters > 0

    def choose_watches(self, blocked: Blocked) -> tuple[str, ...]:
        """Join or leave the chain according to what blocks the waiter now, and return the members to watch."""
        # `blocked.name` is the nearest member ahead, and `also_watch` has the other members to watch.
        # `blocked.waiters` is the number of members ahead that are waiting themselves.
        if len(blocked.also_watch) < MAX_DIRECT_WATCHES or (
            blocked.waiters and blocked.name in self.non_notifying_members
        ):
            self.decision = None
            return blocked.name, *blocked.also_watch
        self.decision = blocked
        # Only the first waiter gets here behind a non-notifying member, and it watches the children anyway.
        return () if blocked.name in self.non_notifying_members else (blocked.name,)


def must_notify_successor(children: Sequence[str], me: str, limit: int, has_waited: bool) -> bool:
    """
    Return whether the member `me`, which this list grants, must notify: a member behind may think that it waits.

    If `me` has not waited, that can only happen through releases between its create and its list. So in that
    case, a semaphore that is at most half full saves the write.
    """
    # No chain forms under so small a limit, and nobody needs a notification if no member is behind `me`. A name ends
    # with its sequence number.
    if limit <= MAX_DIRECT_WATCHES or all(
        name[-SEQUENCE_DIGITS:] <= me[-SEQUENCE_DIGITS:] for name in children
    ):
        return False
    # `parse` returns None for a child that is no member.
    return has_waited or 2 * sum(parsed.weight for name in children if (parsed := parse(name))) > limit


def find_grantable_waiters(
    children: Iterable[str], mine: Container[str], limit: int
) -> tuple[list[str], int]:
    """
    Return the waiters among `mine` that fit into the limit, and how many children must go before the next list.

    `mine` are the member names of this session's waiters. The number is 0 unless the first of them still has
    to wait. Members that join later cannot get ahead of it.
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
            # The excess permits must be freed, and no member ahead frees more than `heaviest`. So at least this many
            # must go.
            return granted, 0 if granted else math.ceil((taken - limit) / heaviest)
        if name in mine:
            granted.append(name)
        heaviest = max(heaviest, weight)
    return granted, 0
