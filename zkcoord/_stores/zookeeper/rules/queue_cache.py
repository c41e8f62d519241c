"""
A session's copy of a long queue, which saves its waiters a list of all members at each turn.

The copy begins as a list. It loses the members that the session has seen deleted, and gains the session's own new
ones if their numbers follow without a gap. So up to its last member, it lacks nobody: new members only come behind.
The directory's stat tells whether the server would list the same, since it counts the deleted children, and shows a
new limit.

One kind of member can come ahead: a writer's read member, which takes the writer's number. So on a read/write lock, the
copy shows nobody as the first unless it has all children.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import NamedTuple

from zkcoord._core.names import MAX_SEQUENCE, SEQUENCE_DIGITS, parse

sequence_of = itemgetter(slice(-SEQUENCE_DIGITS, None))

#: ZooKeeper's count of deleted children wraps here.
DELETED_COUNT_MODULUS = 2**31


class DirectoryStat(NamedTuple):
    """Of a directory: how many children it has, how many were ever deleted, and the transaction that last wrote it."""

    children: int
    deleted: int
    data_zxid: int


class QueueCache:
    """
    The children of one directory.

    Attributes:
        limit: that of a semaphore; None for a read/write lock.
        written: the transaction that has written the directory's data, with the limit.
    """

    def __init__(self, children: Iterable[str], stat: DirectoryStat, limit: int | None) -> None:
        self.limit = limit
        self.data_zxid = stat.data_zxid
        self._deleted = stat.deleted
        self._queue: list[str] = []
        self._others: list[str] = []
        for name in children:
            member = parse(name)  # Digits alone prove nothing: another lock's directory may end in an id.
            (self._queue if member and member.sequence >= 0 else self._others).append(name)
        self._queue.sort(key=sequence_of)
        self._members = set(self._queue)
        self._last = int(sequence_of(self._queue[-1])) if self._queue else None

    def __len__(self) -> int:
        return len(self._queue) + len(self._others)

    def add_own_members(self, mine: Sequence[str]) -> bool:
        """Add those of the session's members that are new, given in order. Return whether the copy has all of them."""
        for name in mine:
            if name not in self._members:
                if self._last is None or sequence_of(name) != f"{self._last + 1:0{SEQUENCE_DIGITS}}":
                    return False
                self._queue.append(name)
                self._members.add(name)
                self._last += 1
        return True

    def remove(self, name: str) -> None:
        """Drop a member that the server has deleted."""
        if name in self._members:
            self._members.remove(name)
            del self._queue[
                self._queue.index(name, bisect_left(self._queue, sequence_of(name), key=sequence_of))
            ]
            self._deleted = (self._deleted + 1) % DELETED_COUNT_MODULUS

    def up_to(self, name: str) -> list[str]:
        """Return the members whose number is at most that of this one, oldest first."""
        return self._queue[: bisect_right(self._queue, sequence_of(name), key=sequence_of)]

    def is_current(self, stat: DirectoryStat, mine: Sequence[str]) -> bool:
        """Whether these members may decide by the copy. The stat is newer than all that the copy was told."""
        if (stat.deleted, stat.data_zxid) != (self._deleted, self.data_zxid):
            return False
        is_first = bool(self._queue) and self._queue[0] in mine
        return self.limit is not None or stat.children == len(self) or not is_first

    def children(self, last: str, count: int) -> tuple[str, ...]:
        """Return what members up to `last` need of a list with `count` children."""
        found = [*self.up_to(last), *self._others]
        if self.limit is not None and len(found) < count:
            found.append(
                f"permit{self.limit}-{MAX_SEQUENCE}"
            )  # for all behind; see `semaphore_watches.must_notify_successor`
        return tuple(found)
