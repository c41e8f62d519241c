"""
Tracks the statements of a transaction on one ``Connection`` of SQLAlchemy: records its writes, and limits its waits.

A transaction that has written under a lock keeps that lock until it ends. An `AcquireId` identifies the locks that a
statement runs under. It has a number, which grows with each acquire, and the `RequestContext` of the task or call that
has acquired. Such a task or call is a *request*, and its *outer* request is the one under whose lock it was started.
A request's *grants* are the locks that it has not released.

The statements come from the wrappers in `hooks`. A listener would see no errors, would cost more, and is refused by
SQLAlchemy 2.0.36 for an engine from ``execution_options``.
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
    """An open savepoint of the transaction."""

    # The tracker's `_last_write_by_request` when the savepoint began, which a rollback restores.
    wrote: dict[RequestContext, int]


#: Represents each savepoint that began before the tracking did.
UNTRACKED_SAVEPOINT = _Savepoint({})


class StatementTracker:
    """
    The statements of one transaction on one connection, for as long as the transaction is tracked.

    The transaction calls `attribute_to` with the program's current locks, and the wrappers then pass each statement to
    `run`. If the tracking begins only after a statement has run, that one goes straight to `record_result`. When the
    program releases a lock, the transaction asks `has_written` whether to keep it. Before it ends, it calls
    `restore_waits`.

    Args:
        transaction: zkcoord's object for the transaction, which knows the locks that it keeps.
        idle_monitor: notices when the program has abandoned the transaction.
        sees_reads: whether the tracking begins before the first write, as the check for stale reads needs.

    Attributes:
        first_write_at: when the first write under a lock ended; infinite until then. On SQLite, such a write keeps all
            other clients out of the file, which matters if the lock expires later.
        may_block_others: whether a query has locked rows, or an error has left the transaction unusable. If a function
            that zkcoord runs has failed, its transaction may then need a rollback although it has no writes.
        stale_read_check: refuses writes that rest on an old snapshot of MySQL; None if that is not checked.
    """

    def __init__(
        self, connection: Any, transaction: KeepingTransaction, idle_monitor: IdleMonitor, sees_reads: bool
    ) -> None:
        self.first_write_at = inf
        self.may_block_others = False
        self._connection = proxy(connection)
        self.transaction = transaction
        self.stale_read_check = (
            StaleReadCheck(self._connection, transaction)
            if sees_reads and may_read_stale_rows(connection)
            else None
        )
        self._idle_monitor = idle_monitor
        self._acquire_id: AcquireId | None = None  # what the next statement runs under
        # For each request, the largest `AcquireId.number` under which a write waits for the commit. Savepoints share
        # this dict, so it is replaced instead of changed.
        self._last_write_by_request: dict[RequestContext, int] = {}
        self._savepoints: dict[str, _Savepoint] = {}
        self._row_timeout = waits.RowLockTimeout(connection.dialect.name)

    def attribute_to(self, acquire_id: AcquireId | None) -> None:
        """
        Record that the connection's next statements belong to this transaction.

        They run under `acquire_id`, which is None outside a lock.
        """
        self._acquire_id = acquire_id
        # The wrappers in `hooks` find the connection's tracker in this attribute.
        vars(self._connection)[STATEMENTS_ATTRIBUTE] = self

    def has_written(self, acquire_id: AcquireId | None) -> bool:
        """Return whether a write under `acquire_id` waits for the commit. With None, a write under any lock counts."""
        # A write under a later acquire of the same request, which has a larger number, counts too.
        return (
            self._last_write_by_request.get(acquire_id.request_context, 0) >= acquire_id.number
            if acquire_id
            else bool(self._last_write_by_request)
        )

    def savepoints(self) -> list[object]:
        """
        Return the savepoints whose beginning was seen, and whose release was not.

        They are noted with a lock that is found lost. The commit then fails, unless one of them is rolled back.
        """
        return list(self._savepoints.values())

    def run(self, statement: object, execute: Callable[[], Any]) -> Any:
        """Run a statement by calling `execute`, record what it has done, and return its result."""
        with self._idle_monitor.in_use():
            if self.stale_read_check and self._acquire_id:
                # This raises `ConfigError` for a write that may rest on rows from before its lock.
                self.stale_read_check.before_statement(statement, self._acquire_id)
            self.limit_waits()
            try:
                result = execute()
            except Exception as error:
                self.record_result(None)
                if self.stale_read_check:
                    # If the check's own query has found the connection dead, this raises that query's error, which has
                    # the cause.
                    self.stale_read_check.raise_first_error(error)
                # This adds a note to a timeout on a row, if a kept lock may have caused a deadlock.
                waits.explain_wait(error, self.transaction)
                raise
        self.record_result(result)
        return result

    def record_result(self, result: Any) -> None:
        """
        Record what a statement has done, judging by its result. None means that it has failed.

        - A new savepoint remembers the writes so far, and a rollback to it returns to them. The end of the whole
          transaction names no savepoint, and so gets `UNTRACKED_SAVEPOINT`, which has no writes.
        - A read is noted if it locks rows, and is reported to the check for stale reads.
        - A write that has left no transaction open, as with autocommit or MySQL's DDL, has committed all earlier writes
          too. So none waits for the commit.
        - Any other write under a lock is recorded, unless it has matched no rows, and so has nothing to protect.

        Raises `ConfigError` if it was a write that may rest on MySQL's rows from before its lock.
        """
        # After a failed statement, the transaction is unusable if the connection is lost, and always on PostgreSQL.
        if result is None and (self._connection.invalidated or self._connection.dialect.name == "postgresql"):
            self.may_block_others = True
        # `sql_of` returns the text that was sent; "" if there is none, as after a failure.
        if not (sql := sql_of(result)):
            return
        stale_check = self.stale_read_check
        verb = verb_of(sql)  # the first word, in lower case
        savepoint_name = sql.rpartition(" ")[2]
        if verb in ("savepoint", "save"):
            self._savepoints[savepoint_name] = _Savepoint(self._last_write_by_request)
        elif verb == "release":
            self._savepoints.pop(savepoint_name, None)
        elif verb in ("rollback", "commit"):
            savepoint = self._savepoints.get(savepoint_name, UNTRACKED_SAVEPOINT)
            self._last_write_by_request = savepoint.wrote
            if verb == "rollback":
                # The transaction forgets the locks that were lost while the savepoint was open, since their writes are
                # undone.
                self.transaction.on_savepoint_rollback(savepoint)
            self._row_timeout.on_savepoint_rollback()  # on PostgreSQL, the timeout must then be set again
            if stale_check and sql.strip("; \n").lower() == verb:  # it ends the transaction, not a savepoint
                stale_check.forget_snapshot()
        elif not is_change(verb, sql):
            self.may_block_others |= locks_rows(sql)
            # A read outside a lock counts too, since the program may acquire a kept lock again.
            if stale_check and (self._acquire_id or self.transaction.kept_locks):
                stale_check.record_read(verb, sql)
        elif is_committed(self._connection, verb, sql, result):
            self._last_write_by_request = {}
            if stale_check:
                stale_check.forget_snapshot()
        elif self._acquire_id and not matched_no_rows(self._connection, verb, sql, result):
            self._record_write(self._acquire_id)
            if stale_check:
                stale_check.check_write(self._acquire_id)  # some writes are known only now

    def _record_write(self, acquire_id: AcquireId) -> None:
        """
        Record a write for the request of `acquire_id`, and for the outer requests, whose locks cover it too.

        Forget the requests that hold no lock: they have none left to release, and so to keep.
        """
        self.first_write_at = min(self.first_write_at, clock.now())
        self._last_write_by_request = {
            context: number for context, number in self._last_write_by_request.items() if context.grants
        }
        for outer_id in acquire_id.with_outer_ids():
            self._last_write_by_request[outer_id.request_context] = max(
                outer_id.number, self._last_write_by_request.get(outer_id.request_context, 0)
            )

    def limit_waits(self) -> None:
        """Set the database's timeout for rows, if the transaction keeps a lock that the program has released."""
        # The program no longer knows that it holds such a lock, so a wait for a row may be a deadlock with a waiter for
        # that lock. `needs_set` is False once the timeout is set, and on databases other than PostgreSQL and MySQL or
        # MariaDB.
        if self._row_timeout.needs_set and self.transaction.find_lock_without_grant():
            self._on_cursor(self._row_timeout.set)

    def restore_waits(self) -> None:
        """Undo `limit_waits` on MySQL, where the setting outlasts the transaction."""
        if self._row_timeout.needs_restore:
            self._on_cursor(self._row_timeout.restore)

    def _on_cursor(self, use: Callable[[Any], None]) -> None:
        """
        Call `use` with a DB-API cursor. Ignore errors: the program's own statement reports a broken transaction.
        """
        if not (connection := self._connection).invalidated:
            with (
                signals.ignoring_errors(),
                invalidate_if_cancelled(connection),
                closing(connection.connection.cursor()) as cursor,
            ):
                use(cursor)
