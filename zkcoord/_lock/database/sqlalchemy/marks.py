"""
Tells which locks some code runs under, and remembers the sessions and connections that it has used there.

Code is under a lock if it has the acquirer's context: it is the same thread or task, or was started with a copy. Each
acquire leaves a `Mark` there. A use is noted once for each request, not for each lock, so its cost does not grow with
the number of locks.
"""

import sys
from collections.abc import Iterator
from contextvars import ContextVar
from itertools import count
from math import inf
from typing import Any
from weakref import ref

from zkcoord._lock.shared_thread import Request, current_request

_numbers = count(1)

#: The latest acquire of this context. Its lock may be released.
latest: ContextVar[Mark | None] = ContextVar("zkcoord.mark", default=None)

#: The `SessionChanges` of the innermost call of a user's function that this context is in.
innermost: ContextVar[Any] = ContextVar("zkcoord.changes", default=None)


class Trail:
    """
    The record of one request, from its first acquire until it has no grant.

    Attributes:
        outer: the mark of the code that has started this request under a lock.
        used: for each session or connection, the largest `Mark.number` under which it was used.
    """

    def __init__(self, request: Request, outer: Mark | None) -> None:
        self.request = request
        self.outer = outer
        self.grants: set[ref[Any]] = set()
        self.used: dict[ref[Any], int] = {}

    def owners(self, since: int = 0) -> list[Any]:
        """Return the sessions and connections that were used under the mark with this number, or a later one."""
        used = [weak() for weak, number in list(self.used.items()) if number >= since]
        return [owner for owner in used if owner is not None]


class Mark:
    """The acquire of a grant. Later ones have larger numbers."""

    def __init__(self, grant: Any) -> None:
        request = current_request()
        outer = current_mark()
        self.trail: Trail = outer.trail if outer and outer.trail.request == request else Trail(request, outer)
        self.number = next(_numbers)
        self._handled = id(sys.exception())  # not the error, whose frames may have a session
        self._grant = ref(grant, self.trail.grants.discard)
        self.trail.grants.add(self._grant)
        latest.set(self)

    def chain(self) -> Iterator[Mark]:
        """Yield this mark and the outer ones, whose locks its code is under, too."""
        mark: Mark | None = self
        while mark is not None:
            yield mark
            trail = mark.trail
            # Skip closed marks for good, or tasks that start each other make the chain ever longer.
            mark = _open(trail.outer)
            trail.outer = mark

    def plain_grants(self) -> Iterator[Any]:
        """Yield the grants of the plain locks that its code is still under: not those of jobs and leaders."""
        grants = (weak() for mark in self.chain() for weak in list(mark.trail.grants))
        return (grant for grant in grants if grant is not None and grant._may_be_kept)

    def held_since(self) -> float:
        """Return when the youngest of those locks was granted. A re-entry is no younger than its lock."""
        own = self._grant() if self._grant in self.trail.grants else None
        if own is not None and own._may_be_kept and own._hold.grants == 1:  # spares a look at all others
            return float(own._hold.granted_at)
        return max((grant._hold.granted_at for grant in self.plain_grants()), default=-inf)

    def note_use(self, owner: object) -> None:
        for mark in self.chain():
            used = mark.trail.used
            key = ref(owner, used.pop)
            used[key] = max(mark.number, used.get(key, 0))

    def owners(self) -> list[Any]:
        """Return the sessions and connections that were used under it."""
        return self.trail.owners(self.number)

    def has_raised(self) -> bool:
        """At the release: return whether an error from under the lock is on its way."""
        error = sys.exception()
        return error is not None and id(error) != self._handled

    def close(self) -> None:
        """Note that no later code is under this grant."""
        self.trail.grants.discard(self._grant)
        latest.set(_open(latest.get()))


def current_mark() -> Mark | None:
    """Return the latest acquire that the calling code is under."""
    mark = _open(latest.get())
    return None if mark is None or current_request().follows(mark.trail.request) else mark


def _open(mark: Mark | None) -> Mark | None:
    """Return this mark or the next outer one whose request still has a grant."""
    while mark is not None and not mark.trail.grants:
        mark = mark.trail.outer
    return mark
