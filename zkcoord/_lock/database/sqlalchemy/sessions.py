"""
Inspects a session of SQLAlchemy: its connections, and what its commit would write. SQLAlchemy is never imported here.

With ``binds=``, a session has several connections, and the flush of its commit may open another. A session that is
bound to a ``Connection`` with an open transaction *joins* that transaction, and the session's commit does not commit
it.

To *fence* a connection is to lock the row of a `SqlLock` in its transaction, which then cannot commit without the lock.

A *grant* is the object that the acquire of a lock returns.
"""

import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

from zkcoord._lock.database.connections import has_written_sqlite_file, is_autocommit, is_on_sqlite
from zkcoord._lock.database.fence import fence
from zkcoord._lock.database.transaction_grant import TransactionGrant
from zkcoord._runtime import signals
from zkcoord._runtime.private_names import missing_error, warn_missing
from zkcoord.errors import ConfigError

#: The most flushes before one commit. SQLAlchemy gives up after the same number.
_MAX_FLUSHES = 100

#: The most dirty objects that `would_flush` checks for real changes. Without a limit, taking a lock for each object
#: would cost their number squared.
_MAX_COMPARED = 20

_JOINED_MESSAGE = (
    "the session's Connection has a transaction of its own, so the lock would be released before the commit: bind the"
    ' session to the engine; in tests, give it join_transaction_mode="create_savepoint"'
)


def default_bind(session: Any) -> Any:
    """Return a session's engine or connection; None if it chooses one for each statement."""
    try:
        return session.get_bind()
    except sys.modules["sqlalchemy"].exc.UnboundExecutionError:
        return None


def check_will_commit(session: Any) -> None:
    """
    Raise `ConfigError` if a session would join the transaction of its ``Connection``, and so would not commit.

    Call this before the session begins: later, its rollback would also end the outer transaction.
    """
    # An ``AsyncSession`` has the real session as its `sync_session`.
    if _would_join(getattr(session, "sync_session", session)):
        raise ConfigError(_JOINED_MESSAGE)


def _would_join(session: Any) -> bool:
    """Return whether a session, once it begins, would join an open transaction of the ``Connection`` it is bound to."""
    # In these two modes, of which the first is the default, the session's commit leaves the outer transaction open.
    if getattr(session, "join_transaction_mode", None) not in ("conditional_savepoint", "rollback_only"):
        return False
    return hasattr(session.bind, "in_transaction") and bool(session.bind.in_transaction())


def will_commit(session: Any) -> bool:
    """Return whether a session's changes wait for its own commit. In a migration, the ``Connection`` commits."""
    # A lock's release may call this, and must not fail if `_connection_entries` raises.
    with suppress(ConfigError):
        if entries := _connection_entries(session):
            return any(commits and transaction.is_active for _, transaction, commits in entries)
    return not _would_join(session)


def would_flush(session: Any) -> bool:
    """Return whether a flush may write; in doubt, True."""
    # A lock's release may call this, and must not fail.
    with signals.ignoring_errors():
        dirty = session.dirty
        # An object is also dirty if it was only assigned the values that it had. `is_modified` compares them.
        if not (session.new or session.deleted) and len(dirty) <= _MAX_COMPARED:
            return any(map(session.is_modified, dirty))
    return True


def own_connections(session: Any) -> list[Any]:
    """
    Return the connections whose transactions the session has begun or will commit.

    Raises `ConfigError` if it has joined an outer transaction, unless it follows SQLAlchemy's recipe for tests, which
    is ``join_transaction_mode="create_savepoint"``.
    """
    is_own = {
        connection: _is_own(connection, transaction, commits)
        for connection, transaction, commits in _connection_entries(session)
        if connection.in_transaction()
    }
    if not all(is_own.values()) and session.join_transaction_mode != "create_savepoint":
        raise ConfigError(_JOINED_MESSAGE)
    return [connection for connection in is_own if is_own[connection]]


def all_sessions() -> list[Any]:
    """Return all sessions of the process. That serves to find what has happened before sessions were tracked."""
    try:
        session_refs = sys.modules["sqlalchemy.orm.session"]._sessions.valuerefs()
    except AttributeError:
        warn_missing("sqlalchemy", "orm.session._sessions", "notice a transaction from before the first lock")
        return []
    return [session for weak in session_refs if (session := weak()) is not None]


def joined_connections() -> Iterator[Any]:
    """Yield the connections whose transaction an open session has joined, and did not begin."""
    for session in all_sessions():
        with suppress(ConfigError):
            yield from (
                connection
                for connection, transaction, commits in _connection_entries(session)
                if not _is_own(connection, transaction, commits)
            )


def _is_own(connection: Any, transaction: Any, commits: bool) -> bool:
    """
    For an entry of `_connection_entries`: return whether the session commits the connection's outermost transaction.
    """
    return commits and transaction is connection.get_transaction()


def _connection_entries(session: Any) -> list[tuple[Any, Any, bool]]:
    """Return each connection of a session, its transaction or savepoint, and whether the session commits that."""
    if (transaction := session.get_transaction()) is None:
        return []
    try:
        return [
            (connection, connection_transaction, commits)
            for connection, connection_transaction, commits, _ in list(transaction._connections.values())
        ]
    except (AttributeError, TypeError, ValueError) as error:
        # This is a `ConfigError`, which says that this release of SQLAlchemy lacks the private attribute.
        raise missing_error(
            "sqlalchemy", "SessionTransaction._connections", "find a session's connections"
        ) from error


def flush_all(session: Any) -> None:
    """Leave nothing for the commit to flush. A flush's listeners may change more objects."""
    for _ in range(_MAX_FLUSHES):
        session.flush()
        if not (session.new or session.dirty or session.deleted):
            return


def fence_writer(grants: Collection[TransactionGrant], connection: Any) -> None:
    """Fence a connection of a session that has flushed, with each grant, unless it surely has nothing to commit."""
    if not grants or is_autocommit(connection.connection.dbapi_connection):
        return
    # A fence is a write, and SQLite may refuse the first write of a transaction that has only read.
    if not is_on_sqlite(connection) or _written_files(connection):
        for grant in grants:
            # This does nothing unless the grant is of a `SqlLock` in the connection's database. It raises
            # `GrantLostError` if the database no longer has the lock.
            fence(grant, connection)


def has_written_to(file: str, connection: Any) -> bool:
    """Return whether a connection's transaction has written to a SQLite file."""
    return is_on_sqlite(connection) and file in _written_files(connection)


def _written_files(connection: Any) -> list[str]:
    """
    Return the paths of the SQLite databases to which a connection's transaction has written.

    With aiosqlite that cannot be found out, so all its databases count once a transaction is open.
    """
    driver = connection.connection.driver_connection
    if not driver.in_transaction:
        return []
    # `is_on_sqlite` is false for aiosqlite's own connection, so its databases count without a check.
    return [
        path
        for _, schema, path in connection.exec_driver_sql("PRAGMA database_list").all()
        if schema != "temp" and (not is_on_sqlite(driver) or has_written_sqlite_file(driver, schema))
    ]
