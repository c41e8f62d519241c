"""
On MySQL and MariaDB, refuses a session's write that may rest on rows from before its lock.

At REPEATABLE READ, their default, a transaction reads one snapshot, and overwrites newer rows without an error.

1. Before the first statement under a plain lock, ask whether the transaction has touched a table.
2. If so, note each plain read.
3. Refuse a write under that lock after such a read. That comes before it is sent, so that it blocks no row. Unflushed
   changes are refused at the release, since a framework may commit only after its response.

SQLAlchemy is never imported here.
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
    The snapshot of one transaction on one connection.

    Attributes:
        refusal: why the transaction must never commit; empty if it may.
    """

    def __init__(self, connection: Any, keeper: KeepingTransaction) -> None:
        self.refusal = ""
        self._connection = connection
        self._keeper = keeper
        self._has_snapshot = False
        self._read_at = -inf  # when it last read from that
        self._failure: Exception | None = None  # of the question before this statement

    def before_statement(self, statement: object, mark: AcquireId) -> None:
        """Ask, or refuse a write."""
        connection = self._connection
        self._failure = None
        if self._has_snapshot:
            if _is_write(statement):
                self.check_write(mark)
            return
        if is_joined_by_session(connection) or connection.invalidated:  # a test's transaction is not refused
            return
        if (since := mark.newest_granted_at()) > -inf and snapshot_may_predate(connection, since):
            self._ask()

    def _ask(self) -> None:
        try:
            self._has_snapshot = query_has_snapshot(self._connection)
        except self._connection.dialect.loaded_dbapi.Error as error:
            self._has_snapshot = True
            self._failure = error
        if not self._has_snapshot:
            self.forget_snapshot()

    def raise_first_error(self, error: Any) -> None:
        """After a statement's error: if the question met the dead connection, the driver now says only "closed"."""
        first, self._failure = self._failure, None
        if first is not None and getattr(error, "connection_invalidated", False):
            dialect = self._connection.dialect
            known = {
                "hide_parameters": error.hide_parameters,
                "connection_invalidated": True,
                "dialect": dialect,
            }
            wrap = sys.modules["sqlalchemy.exc"].DBAPIError.instance
            raise wrap(error.statement, error.params, first, dialect.loaded_dbapi.Error, **known) from first

    def record_read(self, verb: str, sql: str) -> None:
        if self._has_snapshot and reads_snapshot(verb, sql):
            self._read_at = clock.now()

    def forget_snapshot(self) -> None:
        """Note that it has no snapshot now, as after a statement that commits."""
        self._has_snapshot = False
        record_begin(self._connection, clock.now())

    def check_write(self, mark: AcquireId) -> None:
        """Raise `ConfigError` if it must not write under a mark."""
        for grant in mark.plain_grants() if self._read_at > -inf else ():
            if self.has_stale_read_under(grant):
                raise self.refuse(grant)

    def has_stale_read_under(self, grant: TransactionGrant) -> bool:
        """Return whether it has read under a lock from a snapshot that is older."""
        since = grant._hold.granted_at
        return since <= self._read_at and snapshot_may_predate(self._connection, since)

    def refuse(self, grant: TransactionGrant) -> ConfigError:
        """Let its commit fail, so that it needs no lock any more. Return the error."""
        url = self._connection.engine.url.set(query={})
        is_first = not self.refusal
        self.refusal = STALE_SNAPSHOT_MESSAGE.format(f"transaction on {url!r}", grant.path)
        if is_first:  # a batch may take the error for a busy lock, and skip the row
            _log.log(ERROR, "sqlalchemy.write_refused", path=grant.path, reason=self.refusal)
        self._keeper.abandon()
        return ConfigError(self.refusal)


def _is_write(statement: object) -> bool:
    """Whether that is known beforehand. Not of DDL, which commits, and has no row that could be old."""
    sql: Any = getattr(statement, "text", statement)
    verb = verb_of(sql)
    is_text = verb in (*ROW_COUNT_VERBS, "call", "load") or (verb == "with" and is_change(verb, sql))
    return is_text or bool(getattr(statement, "is_dml", False))
