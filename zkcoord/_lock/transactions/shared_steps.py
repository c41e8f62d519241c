"""The beginning and the commit of a transaction, alike for `hold_until_commit` and `hold_until_commit_async`."""

from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

from zkcoord._lock.database.connections import check_not_aborted, check_not_autocommit, is_on_sqlite
from zkcoord._lock.database.fence import fence
from zkcoord._lock.database.sqlalchemy.commits import check_commit, check_held, last_before_commit_listener
from zkcoord._lock.database.sqlalchemy.sessions import (
    default_bind,
    own_connections,
)
from zkcoord._lock.database.sqlalchemy.snapshots import check_snapshot
from zkcoord._lock.database.transaction_grant import TransactionGrant
from zkcoord.errors import ConfigError


def prepare_transaction(grant: TransactionGrant, connection: object, session: Any) -> None:
    """
    Check a transaction that has just begun. `session` is the SQLAlchemy session behind `connection`, or None.

    SQLite is fenced now: it rejects a write if another client has written since the transaction's first read.
    """
    check_not_autocommit(connection)
    if session is not None:
        for one in own_connections(session):
            check_snapshot(one, grant._hold.granted_at)  # it may have taken over an older transaction
        if default_bind(session) is None:
            return
    if grant._has_fence and is_on_sqlite(connection):
        grant.check()
        fence(grant, connection)


def fence_default_connection(grant: TransactionGrant, connection: object, session: Any) -> object:
    """
    Fence a connection, or a session's default one. Return the session's connection if that has worked.

    This comes before the flush, which may take long: the database then keeps the lock, even after its lease.
    """
    is_core = hasattr(connection, "exec_driver_sql")
    check_held([grant], connection if is_core else session)
    if session is None:
        check_not_aborted(connection)
        fence(grant, connection)
    elif grant._has_fence and default_bind(session) is not None:
        default = session.connection()
        # `checking_commit` decides about a refusal. A test's outer transaction would keep the lock's row for good.
        with suppress(ConfigError):
            return default if default in own_connections(session) and fence(grant, default) else None
    return None


def checking_commit(grant: TransactionGrant, session: Any, fenced: object) -> AbstractContextManager[None]:
    """Have a session's commit flush, check the grant, and fence all connections but `fenced`."""
    is_checked = False

    def check(_: object) -> None:
        nonlocal is_checked
        # An overridden `commit` may go on in a second transaction. An error there would say that nothing was committed.
        # In a listener's own savepoint, it might undo only that part.
        if not (is_checked or session.in_nested_transaction()):
            check_commit(session, lambda: [] if grant.is_released else [grant], fences=True, fenced=fenced)
            is_checked = True

    return nullcontext() if session is None else last_before_commit_listener(session, check)
