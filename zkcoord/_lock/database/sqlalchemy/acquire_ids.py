"""
Tells which locks some code runs under, and remembers the sessions and connections that it has used there.

Code is under a lock if it has the acquirer's context: it is the same thread or task, or was started with a copy. Each
acquire leaves a `AcquireId` there. A use is noted once for each request, not for each lock, so its cost does not grow
with the number of locks.
"""

import sys
from collections.abc import Iterator
from contextvars import ContextVar
from itertools import count
from math import inf
from typing import Any
from weakref import ref

from zkcoord._lock.shared_thread import AppRequest, current_request

_numbers = count(1)

#: The latest acquire of this context. Its lock may be released.
latest_acquire_id: ContextVar[AcquireId | None] = ContextVar("zkcoord.mark", default=None)

#: The `SessionChanges` of the innermost call of a user's function that this context is in.
current_session_changes: ContextVar[Any] = ContextVar("zkcoord.changes", default=None)


class RequestContext:
    """
    The record of one request, from its first acquire until it has no grant.

    Attributes:
        outer: the mark of the code that has started this request under a lock.
        used: for each session or connection, the largest `AcquireId.number` under which it was used.
    """

    def __init__(self, request: AppRequest, outer: AcquireId | None) -> None:
        self.request = request
        self.outer = outer
        self.grants: set[ref[Any]] = set()
        self.used: dict[ref[Any], int] = {}

    def used_since(self, since: int = 0) -> list[Any]:
        """Return the sessions and connections that were used under the mark with this number, or a later one."""
        used = [weak() for weak, number in list(self.used.items()) if number >= since]
        return [owner for owner in used if owner is not None]


class AcquireId:
    """The acquire of a grant. Later ones have larger numbers."""

    def __init__(self, grant: Any) -> None:
        request = current_request()
        outer = current_acquire_id()
        self.request_context: RequestContext = (
            outer.request_context
            if outer and outer.request_context.request == request
            else RequestContext(request, outer)
        )
        self.number = next(_numbers)
        self._handled = id(sys.exception())  # not the error, whose frames may have a session
        self._grant = ref(grant, self.request_context.grants.discard)
        self.request_context.grants.add(self._grant)
        latest_acquire_id.set(self)

    def with_outer_ids(self) -> Iterator[AcquireId]:
        """Yield this mark and the outer ones, whose locks its code is under, too."""
        mark: AcquireId | None = self
        while mark is not None:
            yield mark
            trail = mark.request_context
            # Skip closed marks for good, or tasks that start each other make the chain ever longer.
            mark = _open(trail.outer)
            trail.outer = mark

    def plain_grants(self) -> Iterator[Any]:
        """Yield the grants of the plain locks that its code is still under: not those of jobs and leaders."""
        grants = (weak() for mark in self.with_outer_ids() for weak in list(mark.request_context.grants))
        return (grant for grant in grants if grant is not None and grant._may_be_kept)

    def newest_granted_at(self) -> float:
        """Return when the youngest of those locks was granted. A re-entry is no younger than its lock."""
        own = self._grant() if self._grant in self.request_context.grants else None
        if own is not None and own._may_be_kept and own._hold.grant_count == 1:  # spares a look at all others
            return float(own._hold.granted_at)
        return max((grant._hold.granted_at for grant in self.plain_grants()), default=-inf)

    def record_use(self, owner: object) -> None:
        for mark in self.with_outer_ids():
            used = mark.request_context.used
            key = ref(owner, used.pop)
            used[key] = max(mark.number, used.get(key, 0))

    def used_sessions_and_connections(self) -> list[Any]:
        """Return the sessions and connections that were used under it."""
        return self.request_context.used_since(self.number)

    def has_raised(self) -> bool:
        """At the release: return whether an error from under the lock is on its way."""
        error = sys.exception()
        return error is not None and id(error) != self._handled

    def close(self) -> None:
        """Note that no later code is under this grant."""
        self.request_context.grants.discard(self._grant)
        latest_acquire_id.set(_open(latest_acquire_id.get()))


def current_acquire_id() -> AcquireId | None:
    """Return the latest acquire that the calling code is under."""
    mark = _open(latest_acquire_id.get())
    return (
        None
        if mark is None or current_request().shares_only_thread_with(mark.request_context.request)
        else mark
    )


def _open(mark: AcquireId | None) -> AcquireId | None:
    """Return this mark or the next outer one whose request still has a grant."""
    while mark is not None and not mark.request_context.grants:
        mark = mark.request_context.outer
    return mark
