"""
On MySQL and MariaDB, refuses a session's write that may rest on rows from before its lock.

At REPEATABLE READ, their default, a transaction reads from one *snapshot*, and overwrites newer rows without an error.
If the snapshot is older than a lock, the transaction would undo the last holder's update. So:

1. Before the first statement under a lock, ask the database whether the transaction has a snapshot already.
2. If so, record each read from that snapshot.
3. Refuse a write under that lock after such a read. It is refused before it is sent, so that it blocks no row.
   Unflushed changes are refused at the release, since a framework may commit only after its response.

An `AcquireId` identifies the locks that a statement runs under, and a *grant* is one acquired lock. Locks that no
transaction may keep, such as that of an elected leader, are not checked. SQLAlchemy is never imported here.
"""

import sys
from logging import ERROR
from math import inf
from typing import Any

from zkcoord._lock.database.kept import STALE_SNAPSHOT_MESSAGE, KeepingTransaction
from zkcoord._lock.database.sqlalchemy.acquire_ids import AcquireId
from zkcoord._lock.database.sqlalchemy.hooks import is_joined_by_session
from zkcoord._lock.database.sqlalchemy.results import ROW_COUNT_VERBS
from zkcoord._lock.database.sqlalchemy.snapshots import query_has_snapshot, record_begin, snapshot_may_predate
from zkcoord._lock.database.transaction_grant import TransactionGrant
from zkcoord._lock.database.writes import is_change, reads_snapshot, verb_of
from zkcoord._runtime import clock
from zkcoord._runtime.log import get_logger
from zkcoord.errors import ConfigError

_log = get_logger("grant")


def may_read_stale_rows(connection: Any) -> bool:
    """Return whether this is MySQL, and at REPEATABLE READ as far as SQLAlchemy knows. No I/O."""
    if connection.dialect.name not in ("mysql", "mariadb"):
        return False
    level = connection.get_execution_options().get("isolation_level") or connection.default_isolation_level
    return level is None or "REPEATABLE" in level.upper()


class StaleReadCheck:
    """
    Checks the writes of one transaction on one connection against its snapshot.

    Attributes:
        refusal: why the transaction must never commit; empty if it may.
    """

    def __init__(self, connection: Any, transaction: KeepingTransaction) -> None:
        self.refusal = ""
        self._connection = connection
        self._transaction = transaction
        self._has_snapshot = False
        self._read_at = -inf  # when the transaction last read from the snapshot
        self._failure: Exception | None = None  # the error of `_query_snapshot` before the current statement

    def before_statement(self, statement: object, acquire_id: AcquireId) -> None:
        """
        Before a statement under a lock: find out whether there is an old snapshot, or else check a write against it.

        Raises `ConfigError` if the statement is a write that may rest on rows from before its lock.
        """
        connection = self._connection
        self._failure = None
        if self._has_snapshot:
            if _is_write(statement):
                self.check_write(acquire_id)
            return
        # Tests let a session join a connection's outer transaction, which perhaps nobody commits. It is not checked.
        if is_joined_by_session(connection) or connection.invalidated:
            return
        # The time is -inf if no checked lock is held. `snapshot_may_predate` needs no request: it is false if the
        # transaction is known to have had no snapshot at a later time, as `record_begin` records.
        if (granted_at := acquire_id.newest_granted_at()) > -inf and snapshot_may_predate(
            connection, granted_at
        ):
            self._query_snapshot()

    def _query_snapshot(self) -> None:
        """Ask the database whether the transaction has a snapshot. If that fails, assume so, and remember the error."""
        try:
            self._has_snapshot = query_has_snapshot(self._connection)
        except self._connection.dialect.loaded_dbapi.Error as error:
            self._has_snapshot = True
            self._failure = error
        if not self._has_snapshot:
            self.forget_snapshot()

    def raise_first_error(self, error: Any) -> None:
        """
        After a statement has failed on a dead connection: if `_query_snapshot` failed just before, raise that error
        instead.

        The first error has the cause. For the statement, the database driver says only "closed".
        """
        first_error, self._failure = self._failure, None
        if first_error is not None and getattr(error, "connection_invalidated", False):
            dialect = self._connection.dialect
            details = {
                "hide_parameters": error.hide_parameters,
                "connection_invalidated": True,
                "dialect": dialect,
            }
            # Wrap the driver's error as SQLAlchemy would, with the failed statement and its parameters.
            wrap = sys.modules["sqlalchemy.exc"].DBAPIError.instance
            raise wrap(
                error.statement, error.params, first_error, dialect.loaded_dbapi.Error, **details
            ) from first_error

    def record_read(self, verb: str, sql: str) -> None:
        """Record the time, if this statement has read from a snapshot that may be older than a lock."""
        if self._has_snapshot and reads_snapshot(verb, sql):
            self._read_at = clock.now()

    def forget_snapshot(self) -> None:
        """Record that the transaction has no snapshot now, as after a statement that commits."""
        self._has_snapshot = False
        record_begin(self._connection, clock.now())

    def check_write(self, acquire_id: AcquireId) -> None:
        """Raise `ConfigError` if the transaction has read old rows under one of the locks that a write is under."""
        if self._read_at == -inf:  # it has read nothing from an old snapshot
            return
        # `plain_grants` yields the locks that the statement runs under, except those that no transaction may keep.
        for grant in acquire_id.plain_grants():
            if self.has_stale_read_under(grant):
                raise self.refuse(grant)

    def has_stale_read_under(self, grant: TransactionGrant) -> bool:
        """Return whether the transaction has read since a lock was granted, from a snapshot that may be older."""
        granted_at = grant._hold.granted_at
        return granted_at <= self._read_at and snapshot_may_predate(self._connection, granted_at)

    def refuse(self, grant: TransactionGrant) -> ConfigError:
        """
        Make the commit fail, and release the locks that were kept for it. Return the error for the caller to raise.
        """
        url = self._connection.engine.url.set(query={})
        is_first = not self.refusal
        self.refusal = STALE_SNAPSHOT_MESSAGE.format(f"transaction on {url!r}", grant.path)
        # Log it too: a batch may take the error for a busy lock, and skip the row.
        if is_first:
            _log.log(ERROR, "sqlalchemy.write_refused", path=grant.path, reason=self.refusal)
        # The transaction has kept the locks that it has written under, until its commit. `abandon` releases them.
        self._transaction.abandon()
        return ConfigError(self.refusal)


def _is_write(statement: object) -> bool:
    """
    Return whether a statement is known to write before it is sent.

    DDL does not count: it commits, and has no row that could be old.
    """
    # The statement is a string, SQLAlchemy's ``text()``, or another of its objects. Such an object has no verb (a first
    # word), but sets `is_dml` if it writes.
    sql: Any = getattr(statement, "text", statement)
    verb = verb_of(sql)
    # `ROW_COUNT_VERBS` are insert, update, delete and replace. `is_change` searches a WITH for a write.
    has_write_verb = verb in (*ROW_COUNT_VERBS, "call", "load") or (verb == "with" and is_change(verb, sql))
    return has_write_verb or bool(getattr(statement, "is_dml", False))
