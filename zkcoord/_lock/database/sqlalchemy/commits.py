"""
Checks before a session's commit that the transaction still has its locks.

This serves locks that a transaction keeps because it has written under them, `hold_until_commit` and
`release_after_commit` alike. A *grant* is one acquired lock. There are two steps:

1. `check_held` comes before the flush, which would otherwise block the rows of the lock's next holder.
2. `check_commit` flushes, which may take long, checks again, and fences.

To *fence* a connection is to lock the row of a `SqlLock` in its transaction. No other client then gets the lock before
the transaction ends, even if its *lease*, the time for which it lasts without a renewal, expires. SQLAlchemy is never
imported here.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from operator import methodcaller
from typing import Any

from zkcoord._core.status import LossReason
from zkcoord._lock.database.connections import check_not_aborted
from zkcoord._lock.database.sqlalchemy.hooks import STATEMENTS_ATTRIBUTE
from zkcoord._lock.database.sqlalchemy.sessions import (
    fence_writer,
    flush_all,
    has_written_to,
    own_connections,
)
from zkcoord._lock.database.transaction_grant import TransactionGrant

#: Raises if a grant does not have its lock.
type _Check = Callable[[TransactionGrant], object]

_check_grant: _Check = methodcaller("_check_held")


def check_held(
    grants: Iterable[TransactionGrant], owner: Any, check: _Check = _check_grant, *, will_fence: bool = False
) -> None:
    """
    Call `check`, which raises for a lost lock, on each grant whose loss may have let another holder in.

    `owner` is the session or Core connection, or None. `will_fence` says that a fence will follow.
    """
    for grant in grants:
        if owner is None or not _keeps_others_out(grant, owner, will_fence):
            check(grant)


def _keeps_others_out(grant: TransactionGrant, owner: Any, will_fence: bool) -> bool:
    """
    Return whether a lock's lease has expired during the owner's write to the SQLite file that stores the lock.

    Such a write blocks the renewals, but also every other client's acquire, so nobody else has had the lock. The write
    must have come before the expiry, unless a fence will check the lock's row. This says nothing of the session's other
    databases, which may commit later.
    """
    # `_hold` is the lock's state, which the grants of a re-entered lock share. Its `deadline` is the end of the lease,
    # and `DEADLINE` is the reason of a loss by expiry. `_sqlite_file` is empty on other stores.
    if grant._hold.loss() is not LossReason.DEADLINE or not (file := grant._sqlite_file):
        return False
    # Only a Core connection has `exec_driver_sql`. A session's own connections are those whose transactions it has
    # begun or will commit.
    for connection in [owner] if hasattr(owner, "exec_driver_sql") else own_connections(owner):
        if has_written_to(file, connection):
            # zkcoord's listeners keep a tracker on the connection, which knows when the first write under a lock ended.
            tracker = vars(connection).get(STATEMENTS_ATTRIBUTE)
            return will_fence or (tracker is not None and tracker.first_write_at < grant._hold.deadline)
    return False


def check_commit(
    session: Any,
    grants: Callable[[], Iterable[TransactionGrant]],
    check: _Check = _check_grant,
    *,
    after_flush: Callable[[], object] = lambda: None,
    fences: bool = False,
    fenced: object = None,
) -> None:
    """
    Flush the session, check the grants, and fence if `fences` is set.

    Args:
        grants: returns the grants. It is called after the flush, whose listeners may acquire or release locks.
        check: raises if a grant does not have its lock.
        after_flush: called between the flush and the check.
        fenced: a connection that has its fence already. The database then keeps the lock even after its lease, so the
            grants are not checked.
    """
    flush_all(session)
    for connection in own_connections(session) if fences else ():
        # Raises if an earlier error has aborted a transaction on PostgreSQL, whose commit would silently roll back.
        check_not_aborted(connection)
    after_flush()
    if fenced is None:
        check_held(grants(), session, check, will_fence=fences)
    if fences:
        fence_session(session, grants(), fenced)


def fence_session(session: Any, grants: Iterable[TransactionGrant], fenced: object = None) -> None:
    """
    Fence each connection of a session that has flushed, except `fenced`, which has its fence already.

    If there is such a connection, locks in SQLite are left out: its fence would block the other connections.
    """
    # One grant for each lock, since a re-entered lock has several. Only a lock in a SQL database has a fence.
    grant_by_hold = {
        id(grant._hold): grant
        for grant in grants
        if grant._has_fence and (fenced is None or not grant._sqlite_file)
    }
    for connection in own_connections(session):
        if connection is not fenced:
            # This skips a connection that surely has nothing to commit, and raises if the database has lost a lock.
            fence_writer(grant_by_hold.values(), connection)


@contextmanager
def last_before_commit_listener(session: Any, check: Callable[[Any], None]) -> Iterator[None]:
    """Surround a commit. `check` is its last ``before_commit`` listener, so that the others see the pending objects."""
    event = sys.modules["sqlalchemy"].event
    event.listen(session, "before_commit", check)
    try:
        yield
    finally:
        event.remove(session, "before_commit", check)
