"""
The connections of a session of SQLAlchemy, which is never imported here.

With ``binds=``, a session has several, and the flush of its commit may open another.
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

#: SQLAlchemy gives up after as many flushes in one commit.
_MOST_FLUSHES = 100

#: More are not compared with their rows, or a lock for each would cost their number squared.
_MOST_COMPARED = 20

_JOINED = (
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
    """As `own_connections`, before a session begins: its rollback would then also end the outer transaction."""
    if _would_join(getattr(session, "sync_session", session)):
        raise ConfigError(_JOINED)


def _would_join(session: Any) -> bool:
    if getattr(session, "join_transaction_mode", None) not in ("conditional_savepoint", "rollback_only"):
        return False
    return hasattr(session.bind, "in_transaction") and bool(session.bind.in_transaction())


def will_commit(session: Any) -> bool:
    """Return whether a session's changes wait for its own commit. In a migration, the ``Connection`` commits."""
    with suppress(ConfigError):  # a release must not fail
        if parts := _parts(session):
            return any(commits and begun.is_active for _, begun, commits in parts)
    return not _would_join(session)


def would_flush(session: Any) -> bool:
    """Return whether a flush may write. An object is also dirty if it has only got the values that it had."""
    with signals.ignoring_errors():  # a release must not fail
        dirty = session.dirty
        if not (session.new or session.deleted) and len(dirty) <= _MOST_COMPARED:
            return any(map(session.is_modified, dirty))
    return True


def own_connections(session: Any) -> list[Any]:
    """
    Return the connections whose transactions the session has begun or will commit.

    Raises `ConfigError` if it has joined an outer transaction, unless it follows SQLAlchemy's recipe for tests.
    """
    is_own = {
        connection: _is_own(connection, begun, commits)
        for connection, begun, commits in _parts(session)
        if connection.in_transaction()
    }
    if not all(is_own.values()) and session.join_transaction_mode != "create_savepoint":
        raise ConfigError(_JOINED)
    return [connection for connection in is_own if is_own[connection]]


def all_sessions() -> list[Any]:
    """Return those of the process, for what has happened before they were followed."""
    try:
        everyone = sys.modules["sqlalchemy.orm.session"]._sessions.valuerefs()
    except AttributeError:
        warn_missing("sqlalchemy", "orm.session._sessions", "notice a transaction from before the first lock")
        return []
    return [session for weak in everyone if (session := weak()) is not None]


def joined_connections() -> Iterator[Any]:
    """Yield the connections whose transaction an open session has joined, and did not begin."""
    for session in all_sessions():
        with suppress(ConfigError):
            yield from (one for one, begun, commits in _parts(session) if not _is_own(one, begun, commits))


def _is_own(connection: Any, begun: Any, commits: bool) -> bool:
    return commits and begun is connection.get_transaction()


def _parts(session: Any) -> list[tuple[Any, Any, bool]]:
    """Return each connection of a session, its transaction or savepoint, and whether the session commits that."""
    if (transaction := session.get_transaction()) is None:
        return []
    try:
        return [(one, begun, commits) for one, begun, commits, _ in list(transaction._connections.values())]
    except (AttributeError, TypeError, ValueError) as error:
        raise missing_error(
            "sqlalchemy", "SessionTransaction._connections", "find a session's connections"
        ) from error


def flush_all(session: Any) -> None:
    """Leave nothing for the commit to flush. A flush's listeners may change more objects."""
    for _ in range(_MOST_FLUSHES):
        session.flush()
        if not (session.new or session.dirty or session.deleted):
            return


def fence_writer(grants: Collection[TransactionGrant], connection: Any) -> None:
    """Fence a connection of a session that has flushed, unless it surely has nothing to commit."""
    if not grants or is_autocommit(connection.connection.dbapi_connection):
        return
    if not is_on_sqlite(connection) or _written_files(connection):  # SQLite may refuse a reader's first write
        for grant in grants:
            fence(grant, connection)


def has_written_to(file: str, connection: Any) -> bool:
    """Return whether a connection's transaction has written to a SQLite file."""
    return is_on_sqlite(connection) and file in _written_files(connection)


def _written_files(connection: Any) -> list[str]:
    """Return the paths of the SQLite databases to which a transaction has written. aiosqlite cannot tell which."""
    driver = connection.connection.driver_connection
    if not driver.in_transaction:
        return []
    return [
        path
        for _, schema, path in connection.exec_driver_sql("PRAGMA database_list").all()
        if schema != "temp" and (not is_on_sqlite(driver) or has_written_sqlite_file(driver, schema))
    ]
