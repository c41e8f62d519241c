"""
Follows the statements of a transaction on one ``Connection``: notes its writes, and limits its waits.

They come from `hooks`. A listener would see no errors, would cost more, and is refused by SQLAlchemy 2.0.36 for an
engine from ``execution_options``.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from math import inf
from typing import Any
from weakref import proxy

from zkcoord._lock.database import waits
from zkcoord._lock.database.connections import invalidate_if_cancelled
from zkcoord._lock.database.kept import KeepingTransaction
from zkcoord._lock.database.sqlalchemy.acquire_ids import AcquireId, RequestContext
from zkcoord._lock.database.sqlalchemy.hooks import STATEMENTS_ATTRIBUTE
from zkcoord._lock.database.sqlalchemy.idleness import IdleMonitor
from zkcoord._lock.database.sqlalchemy.results import is_committed, matched_no_rows, sql_of
from zkcoord._lock.database.sqlalchemy.stale_reads import StaleReadCheck, may_read_stale_rows
from zkcoord._lock.database.writes import is_change, locks_rows, verb_of
from zkcoord._runtime import clock, signals


@dataclass(eq=False)
class _Savepoint:
    wrote: dict[RequestContext, int]  # before it


#: Stands for each savepoint that is older than all statements that were seen.
UNTRACKED_SAVEPOINT = _Savepoint({})


class StatementTracker:
    """
    Those of one transaction on one connection, as long as that is followed.

    Attributes:
        first_write_at: when the first write ended; infinite until then.
        is_in_the_way: whether it has locked rows by a query, or an error has left it unusable.
        old_rows: what it has read from MySQL's snapshot; None if that is not followed.
    """

    def __init__(
        self, connection: Any, keeper: KeepingTransaction, idleness: IdleMonitor, sees_reads: bool
    ) -> None:
        self.first_write_at = inf
        self.may_block_others = False
        self._connection = proxy(connection)
        self.transaction = keeper
        self.stale_read_check = (
            StaleReadCheck(self._connection, keeper)
            if sees_reads and may_read_stale_rows(connection)
            else None
        )
        self._idleness = idleness
        self._acquire_id: AcquireId | None = None
        self._wrote: dict[
            RequestContext, int
        ] = {}  # as `RequestContext.used`. Savepoints share it, so it is never changed.
        self._savepoints: dict[str, _Savepoint] = {}
        self._limit = waits.RowLockTimeout(connection.dialect.name)

    def attribute_to(self, mark: AcquireId | None) -> None:
        """Note that the connection's next statements are the transaction's, under this mark."""
        self._acquire_id = mark
        vars(self._connection)[STATEMENTS_ATTRIBUTE] = self

    def has_written(self, mark: AcquireId | None) -> bool:
        """Return whether a write under a mark waits for the commit."""
        return self._wrote.get(mark.request_context, 0) >= mark.number if mark else bool(self._wrote)

    def savepoints(self) -> list[object]:
        """Return those that it has seen begin, and not end."""
        return list(self._savepoints.values())

    def run(self, statement: object, execute: Callable[[], Any]) -> Any:
        with self._idleness.in_use():
            if self.stale_read_check and self._acquire_id:
                self.stale_read_check.before_statement(statement, self._acquire_id)
            self.limit_waits()
            try:
                result = execute()
            except Exception as error:
                self.record_result(None)
                if self.stale_read_check:
                    self.stale_read_check.raise_first_error(error)
                waits.explain_wait(error, self.transaction)
                raise
        self.record_result(result)
        return result

    def record_result(self, result: Any) -> None:
        """Note a statement by its result; None = it has failed."""
        if result is None and (self._connection.invalidated or self._connection.dialect.name == "postgresql"):
            self.may_block_others = True
        if not (sql := sql_of(result)):
            return
        old_rows = self.stale_read_check
        verb = verb_of(sql)
        name = sql.rpartition(" ")[2]
        if verb in ("savepoint", "save"):
            self._savepoints[name] = _Savepoint(self._wrote)
        elif verb == "release":
            self._savepoints.pop(name, None)
        elif verb in ("rollback", "commit"):
            savepoint = self._savepoints.get(name, UNTRACKED_SAVEPOINT)
            self._wrote = savepoint.wrote
            if verb == "rollback":
                self.transaction.on_savepoint_rollback(savepoint)
            self._limit.on_savepoint_rollback()
            if old_rows and sql.strip("; \n").lower() == verb:  # of no savepoint
                old_rows.forget_snapshot()
        elif not is_change(verb, sql):
            self.may_block_others |= locks_rows(sql)
            if old_rows and (
                self._acquire_id or self.transaction.kept_locks
            ):  # it may take a kept lock again
                old_rows.record_read(verb, sql)
        elif is_committed(self._connection, verb, sql, result):  # with all before it
            self._wrote = {}
            if old_rows:
                old_rows.forget_snapshot()
        elif self._acquire_id and not matched_no_rows(self._connection, verb, sql, result):
            self._note_write(self._acquire_id)
            if old_rows:
                old_rows.check_write(self._acquire_id)  # some writes are known only now

    def _note_write(self, under: AcquireId) -> None:
        self.first_write_at = min(self.first_write_at, clock.now())
        self._wrote = {trail: number for trail, number in self._wrote.items() if trail.grants}
        for mark in under.with_outer_ids():
            self._wrote[mark.request_context] = max(mark.number, self._wrote.get(mark.request_context, 0))

    def limit_waits(self) -> None:
        if self._limit.needs_set and self.transaction.find_lock_without_grant():
            self._on_cursor(self._limit.set)

    def restore_waits(self) -> None:
        if self._limit.needs_restore:
            self._on_cursor(self._limit.restore)

    def _on_cursor(self, use: Callable[[Any], None]) -> None:
        """In a broken transaction, it is the program's own statement that reports the error."""
        if not (connection := self._connection).invalidated:
            with (
                signals.ignoring_errors(),
                invalidate_if_cancelled(connection),
                closing(connection.connection.cursor()) as cursor,
            ):
                use(cursor)
