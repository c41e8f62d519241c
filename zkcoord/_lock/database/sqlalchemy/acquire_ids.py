"""
Knows which locks some code runs under, and remembers the SQLAlchemy sessions and connections that it has used there.

Code is *under* a lock if it has the acquirer's `contextvars` context: it is the same thread or task, or was started
with a copy of the context. An acquire leaves an `AcquireId` in the context, unless its lock admits a second holder of
the same kind, as a read lock does. The id counts until the acquirer's request has released all its *grants*, the
objects that acquires return.

A *request* is a unit of the application's work, such as a task or one call in a thread pool. A use of a session is
recorded once for each request, not for each lock, so its cost does not grow with the number of locks.

A transaction that has written under a lock may *keep* it: the lock is then freed at the transaction's end, not at its
release. An *ordinary* lock is one that may be kept (`_may_be_kept`): not one under which zkcoord itself runs a
scheduled job or an elected leader. A grant's `_hold` is its acquired lock. The grants of re-entries share it, and its
`grant_count` counts them all.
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

#: The latest acquire of this context. Its lock may have been released since.
latest_acquire_id: ContextVar[AcquireId | None] = ContextVar("zkcoord.mark", default=None)

#: The `SessionChanges` of the innermost job, work item or leader's function that this context is in; else None. That
#: object tracks the call's transactions, for a rollback if it fails. It takes a grant's place in an `AcquireId`.
current_session_changes: ContextVar[Any] = ContextVar("zkcoord.changes", default=None)


class RequestContext:
    """
    What one request has used under its locks, from its first acquire until it has no grant left.

    Attributes:
        outer: the acquire under which this request was started; None if it was started under no lock.
        grants: weak references to the request's grants that are not released.
        used: for each session or connection, the largest `AcquireId.number` under which it was used.
    """

    def __init__(self, request: AppRequest, outer: AcquireId | None) -> None:
        self.request = request
        self.outer = outer
        self.grants: set[ref[Any]] = set()
        self.used: dict[ref[Any], int] = {}

    def used_since(self, since: int = 0) -> list[Any]:
        """
        Return the sessions and connections that were used under the acquire with the number `since`, or a later one.
        """
        used = [weak() for weak, number in list(self.used.items()) if number >= since]
        return [owner for owner in used if owner is not None]


class AcquireId:
    """
    Identifies the acquire of one grant. Creating it makes it the latest acquire of the calling context.

    Attributes:
        request_context: shared by the acquires of one request.
        number: later acquires have larger numbers.
    """

    def __init__(self, grant: Any) -> None:
        request = current_request()
        outer = current_acquire_id()
        # If another request has left `outer` in the context, as the task that started this one may have, this request
        # gets a `RequestContext` of its own.
        self.request_context: RequestContext = (
            outer.request_context
            if outer and outer.request_context.request == request
            else RequestContext(request, outer)
        )
        self.number = next(_numbers)
        # For `has_raised`: the error that is being handled now. Only its id, since its frames may refer to a session.
        self._handled_error_id = id(sys.exception())
        # A grant that is collected without a release no longer counts.
        self._grant = ref(grant, self.request_context.grants.discard)
        self.request_context.grants.add(self._grant)
        latest_acquire_id.set(self)

    def with_outer_ids(self) -> Iterator[AcquireId]:
        """Yield this id, and then those of the outer requests, whose locks its code is under, too."""
        acquire_id: AcquireId | None = self
        while acquire_id is not None:
            yield acquire_id
            context = acquire_id.request_context
            # Unlink finished requests for good. Otherwise tasks that start each other make the chain ever longer.
            acquire_id = _nearest_with_grant(context.outer)
            context.outer = acquire_id

    def plain_grants(self) -> Iterator[Any]:
        """Yield the grants of the ordinary locks that the code of this acquire is still under."""
        grants = (
            weak() for acquire_id in self.with_outer_ids() for weak in list(acquire_id.request_context.grants)
        )
        return (grant for grant in grants if grant is not None and grant._may_be_kept)

    def newest_granted_at(self) -> float:
        """
        Return when the newest lock of `plain_grants` was granted; ``-inf`` if there is none.

        A re-entry counts with the time at which its lock was first granted.
        """
        own_grant = self._grant() if self._grant in self.request_context.grants else None
        # If this acquire was no re-entry, its lock is the newest, which saves checking all others.
        if own_grant is not None and own_grant._may_be_kept and own_grant._hold.grant_count == 1:
            return float(own_grant._hold.granted_at)
        return max((grant._hold.granted_at for grant in self.plain_grants()), default=-inf)

    def record_use(self, owner: object) -> None:
        """Record that a session or connection is used under this acquire, and so under the outer ones."""
        for acquire_id in self.with_outer_ids():
            used = acquire_id.request_context.used
            key = ref(owner, used.pop)  # the entry goes when the session or connection is collected
            used[key] = max(acquire_id.number, used.get(key, 0))

    def used_sessions_and_connections(self) -> list[Any]:
        """Return the sessions and connections that were used under this acquire."""
        return self.request_context.used_since(self.number)

    def has_raised(self) -> bool:
        """At the release: return whether an error that was raised under the lock is propagating or being handled."""
        error = sys.exception()
        return error is not None and id(error) != self._handled_error_id

    def close(self) -> None:
        """At the release: record that no later code is under this grant."""
        self.request_context.grants.discard(self._grant)
        # If the latest acquire's request has no grant left, go back to the nearest outer request that has one.
        latest_acquire_id.set(_nearest_with_grant(latest_acquire_id.get()))


def current_acquire_id() -> AcquireId | None:
    """
    Return the latest acquire that the calling code is under; None if there is none.

    An acquire does not count if another call of a pool has left it in the context of this thread.
    """
    acquire_id = _nearest_with_grant(latest_acquire_id.get())
    return (
        None
        if acquire_id is None or current_request().shares_only_thread_with(acquire_id.request_context.request)
        else acquire_id
    )


def _nearest_with_grant(acquire_id: AcquireId | None) -> AcquireId | None:
    """Return this id, or else the nearest outer one, whose request still has a grant; None if there is none."""
    while acquire_id is not None and not acquire_id.request_context.grants:
        acquire_id = acquire_id.request_context.outer
    return acquire_id
