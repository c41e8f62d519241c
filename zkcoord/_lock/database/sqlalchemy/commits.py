"""
A session's check before its commit: for a plain lock, `hold_until_commit` and `release_after_commit` alike.

1. `check_held`, before the flush, which would otherwise block the rows of the next holder.
2. `check_commit`: it flushes, which may take long, checks again, and fences.

SQLAlchemy is never imported here.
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

_check_grant: _Check = methodcaller("check")


def check_held(
    grants: Iterable[TransactionGrant], owner: Any, check: _Check = _check_grant, *, will_fence: bool = False
) -> None:
    """Raise if a loss may have let another holder in. `owner` is the session or Core connection, or None."""
    for grant in grants:
        if owner is None or not _keeps_others_out(grant, owner, will_fence):
            check(grant)


def _keeps_others_out(grant: TransactionGrant, owner: Any, will_fence: bool) -> bool:
    """
    Whether a lock's lease has ended during a write to its own SQLite file.

    That blocks the renewals, but also every other client's acquire. The write must have come in time, unless a fence
    will ask the lock's row. This says nothing of the session's other databases, which may commit later.
    """
    if grant._hold.loss() is not LossReason.DEADLINE or not (file := grant._sqlite_file):
        return False
    for connection in [owner] if hasattr(owner, "exec_driver_sql") else own_connections(owner):
        if has_written_to(file, connection):
            statements = vars(connection).get(STATEMENTS_ATTRIBUTE)
            return will_fence or (statements is not None and statements.first_write_at < grant._hold.deadline)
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
    Flush, check the grants, and fence if `fences` says so. The flush's listeners may take or release locks.

    `fenced` is a connection that has its fence already. The database then keeps the lock, even after its lease.
    """
    flush_all(session)
    for connection in own_connections(session) if fences else ():
        check_not_aborted(connection)
    after_flush()
    if fenced is None:
        check_held(grants(), session, check, will_fence=fences)
    if fences:
        fence_session(session, grants(), fenced)


def fence_session(session: Any, grants: Iterable[TransactionGrant], fenced: object = None) -> None:
    """Fence each connection of a session that has flushed, but `fenced`. In SQLite, that one would block the others."""
    due = {
        id(one._hold): one for one in grants if one._has_fence and (fenced is None or not one._sqlite_file)
    }
    for connection in own_connections(session):
        if connection is not fenced:
            fence_writer(due.values(), connection)


@contextmanager
def last_before_commit_listener(session: Any, check: Callable[[Any], None]) -> Iterator[None]:
    """Surround a commit. `check` is its last ``before_commit`` listener, so that the others see the pending objects."""
    event = sys.modules["sqlalchemy"].event
    event.listen(session, "before_commit", check)
    try:
        yield
    finally:
        event.remove(session, "before_commit", check)
