"""
Finds out whether a transaction of SQLAlchemy reads the rows from before a lock. SQLAlchemy is never imported here.

Above READ COMMITTED, a transaction keeps reading the rows as they were at its first statement: its *snapshot*. A
database reveals that a transaction has a snapshot, but not since when. So `hooks` records when each transaction begins.
Without that time, any snapshot counts as too old.
"""

import sys
from contextlib import suppress
from math import inf
from typing import Any

from zkcoord._lock.database.connections import has_snapshot, invalidate_if_cancelled
from zkcoord._runtime import clock
from zkcoord.errors import ConfigError

#: The attribute in which a ``Connection`` has a time before which its transaction had no snapshot. It is infinite from
#: `date_from_first_statement` until that statement.
_FRESH_AT_ATTRIBUTE = "_zkcoord_fresh_at"


def record_begin(connection: object, fresh_at: float) -> None:
    """Record a time up to which the connection's transaction had no snapshot, such as just before it began."""
    connection.__dict__[_FRESH_AT_ATTRIBUTE] = fresh_at  # `vars` would be one more call in each transaction


def date_from_first_statement(connection: Any) -> None:
    """
    For a transaction that zkcoord has just begun: let its snapshot count from its first statement.

    Another lock may be acquired before that statement, and the snapshot is then not older than that lock.
    """
    sqlalchemy = sys.modules["sqlalchemy"]
    # The transaction can have a snapshot already, if a listener of the program has run a query at its beginning.
    if not query_has_snapshot(connection):
        # SQLAlchemy 2.0.36 refuses the listener for an engine from ``execution_options``. The recorded time then stays
        # as it is.
        with suppress(sqlalchemy.exc.InvalidRequestError):
            # SQLAlchemy ignores a listener that is added twice.
            sqlalchemy.event.listen(connection, "before_cursor_execute", _record_first_statement)
            record_begin(connection, inf)


def _record_first_statement(connection: object, *_: object) -> None:
    """As a listener before each statement: record the time, if it is the transaction's first."""
    if has_no_snapshot_yet(connection):
        record_begin(connection, clock.now())


def has_no_snapshot_yet(connection: object) -> bool:
    """Whether a transaction surely has no snapshot yet, so that a query could give it one."""
    return vars(connection).get(_FRESH_AT_ATTRIBUTE) == inf


def snapshot_may_predate(connection: object, granted_at: float) -> bool:
    """Whether a transaction's snapshot, if it has one, may be from before a lock."""
    return bool(vars(connection).get(_FRESH_AT_ATTRIBUTE, -inf) <= granted_at)


def check_snapshot(connection: Any, granted_at: float) -> None:
    """Raise `ConfigError` if a transaction might not see what the last holder of a lock has committed."""
    if snapshot_may_predate(connection, granted_at) and query_has_snapshot(connection):
        raise ConfigError(
            f"the transaction on {connection.engine.url.set(query={})!r} began before the lock was acquired, and at its"
            ' isolation level, it keeps reading the rows from then: give that engine isolation_level="READ COMMITTED",'
            " or acquire before the first statement"
        )


def query_has_snapshot(connection: Any) -> bool:
    """Return whether the database says that a transaction may not see later commits."""
    driver = connection.connection.dbapi_connection
    # The query bypasses SQLAlchemy, so invalidate the connection after a cancellation or Ctrl-C, as SQLAlchemy would.
    with invalidate_if_cancelled(connection):
        # At SERIALIZABLE, the result is False: MySQL then reads the newest rows, and PostgreSQL refuses a commit that
        # an old snapshot would make wrong.
        return has_snapshot(driver, connection.dialect.name, trusts_serializable=True)
