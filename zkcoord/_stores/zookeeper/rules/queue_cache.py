"""
A session's cache of a lock's long queue, which saves its waiters a list of all members whenever the queue moves.

A *member* is the znode of one holder or waiter in the lock's directory. A sequence number ends its name, and
orders the queue. A semaphore's *limit*, its number of permits, is stored in the directory's data.

The cache begins as a list of the children. It loses the members that the session has seen deleted, and gains
the session's own new members if their numbers follow without a gap. So up to its last member, it lacks
nobody: new members only come behind. The directory's stat shows whether the server would list the same, since
it counts the deleted children, and changes with a new limit.

One kind of member can come ahead: a writer's read member, which takes the writer's number. So on a read/write
lock, the cache may show a waiter as the first member only if it has all children.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import NamedTuple

from zkcoord._core.names import MAX_SEQUENCE, SEQUENCE_DIGITS, parse

# Returns the sequence number at the end of a member's name, as text.
sequence_of = itemgetter(slice(-SEQUENCE_DIGITS, None))

#: ZooKeeper's count of deleted children wraps here.
DELETED_COUNT_MODULUS = 2**31


class DirectoryStat(NamedTuple):
    """How many children a directory has, how many were ever deleted, and the transaction that last wrote its data."""

    children: int
    deleted: int
    data_zxid: int


class QueueCache:
    """
    The cached children of one lock's directory. Build it from a list and the stat that came with the list.

    Attributes:
        limit: the semaphore's limit; None for a read/write lock.
        data_zxid: the transaction that last wrote the directory's data, which contain the limit.
    """

    def __init__(self, children: Iterable[str], stat: DirectoryStat, limit: int | None) -> None:
        self.limit = limit
        self.data_zxid = stat.data_zxid
        self._deleted_count = stat.deleted  # what the server's count is if the cache has missed no delete
        self._queue: list[str] = []  # the members, oldest first
        self._non_members: list[str] = []  # the children that are no valid members
        for name in children:
            member = parse(name)  # Digits alone prove nothing: another lock's directory may end in an id.
            # `parse` returns None for a name that no known lock library makes. A number is negative if ZooKeeper's
            # counter has overflowed.
            if member and member.sequence >= 0:
                self._queue.append(name)
            else:
                self._non_members.append(name)
        self._queue.sort(key=sequence_of)
        self._members = set(self._queue)
        self._last_sequence = (
            int(sequence_of(self._queue[-1])) if self._queue else None
        )  # the highest number so far

    def __len__(self) -> int:
        return len(self._queue) + len(self._non_members)

    def add_own_members(self, mine: Sequence[str]) -> bool:
        """
        Append the session's members `mine`, which are in queue order, unless the cache has them already.

        Return whether the cache now has all of them. It stops at a member whose number does not follow without a gap.
        """
        for name in mine:
            if name not in self._members:
                if (
                    self._last_sequence is None
                    or sequence_of(name) != f"{self._last_sequence + 1:0{SEQUENCE_DIGITS}}"
                ):
                    return False
                self._queue.append(name)
                self._members.add(name)
                self._last_sequence += 1
        return True

    def remove(self, name: str) -> None:
        """Drop a member that the server has deleted."""
        if name in self._members:
            self._members.remove(name)
            # Two members can have the same number, so the binary search only finds where to begin looking.
            del self._queue[
                self._queue.index(name, bisect_left(self._queue, sequence_of(name), key=sequence_of))
            ]
            self._deleted_count = (self._deleted_count + 1) % DELETED_COUNT_MODULUS

    def up_to(self, name: str) -> list[str]:
        """Return the members whose number is at most that of the member `name`, oldest first."""
        return self._queue[: bisect_right(self._queue, sequence_of(name), key=sequence_of)]

    def is_current(self, stat: DirectoryStat, mine: Sequence[str]) -> bool:
        """
        Return whether the session's members `mine` may use the cache in place of a list from the server.

        `stat` is the directory's, and must be newer than every change that the cache has been given.
        """
        if (stat.deleted, stat.data_zxid) != (self._deleted_count, self.data_zxid):
            return False
        is_first = bool(self._queue) and self._queue[0] in mine
        # Only on a read/write lock can an unseen member be ahead. That matters if the cache shows one of `mine` as the
        # first, and then the cache must have all children.
        return self.limit is not None or stat.children == len(self) or not is_first

    def children(self, last: str, count: int) -> tuple[str, ...]:
        """
        Return a list of the children that is enough for the decisions of all members up to the member `last`.

        `count` is the number of children on the server. The members behind `last` are left out.
        """
        names = [*self.up_to(last), *self._non_members]
        if self.limit is not None and len(names) < count:
            # One made-up member, with the highest number, stands for all members behind. A waiter that gets a permit
            # notifies the waiter behind it only if its list shows one; see `semaphore_watches.must_notify_successor`.
            names.append(f"permit{self.limit}-{MAX_SEQUENCE}")
        return tuple(names)
