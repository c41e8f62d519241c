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
from zkcoord._lock.database.connections import bypassing
from zkcoord._lock.database.kept import Keeper
from zkcoord._lock.database.sqlalchemy.hooks import FOLLOWED
from zkcoord._lock.database.sqlalchemy.idleness import Idleness
from zkcoord._lock.database.sqlalchemy.marks import Mark, Trail
from zkcoord._lock.database.sqlalchemy.old_rows import OldRows, may_read_old_rows
from zkcoord._lock.database.sqlalchemy.results import is_committed, is_idle, sql_of
from zkcoord._lock.database.writes import is_change, locks_rows, verb_of
from zkcoord._runtime import clock, signals


@dataclass(eq=False)
class _Savepoint:
    wrote: dict[Trail, int]  # before it


#: Stands for each savepoint that is older than all statements that were seen.
UNSEEN = _Savepoint({})


class Statements:
    """
    Those of one transaction on one connection, as long as that is followed.

    Attributes:
        first_write_at: when the first write ended; infinite until then.
        is_in_the_way: whether it has locked rows by a query, or an error has left it unusable.
        old_rows: what it has read from MySQL's snapshot; None if that is not followed.
    """

    def __init__(self, connection: Any, keeper: Keeper, idleness: Idleness, sees_reads: bool) -> None:
        self.first_write_at = inf
        self.is_in_the_way = False
        self._connection = proxy(connection)
        self.keeper = keeper
        self.old_rows = (
            OldRows(self._connection, keeper) if sees_reads and may_read_old_rows(connection) else None
        )
        self._idleness = idleness
        self._mark: Mark | None = None
        self._wrote: dict[Trail, int] = {}  # as `Trail.used`. Savepoints share it, so it is never changed.
        self._savepoints: dict[str, _Savepoint] = {}
        self._limit = waits.RowLimit(connection.dialect.name)

    def expect(self, mark: Mark | None) -> None:
        """Note that the connection's next statements are the transaction's, under this mark."""
        self._mark = mark
        vars(self._connection)[FOLLOWED] = self

    def has_written(self, mark: Mark | None) -> bool:
        """Return whether a write under a mark waits for the commit."""
        return self._wrote.get(mark.trail, 0) >= mark.number if mark else bool(self._wrote)

    def savepoints(self) -> list[object]:
        """Return those that it has seen begin, and not end."""
        return list(self._savepoints.values())

    def run(self, statement: object, execute: Callable[[], Any]) -> Any:
        with self._idleness.use():
            if self.old_rows and self._mark:
                self.old_rows.before(statement, self._mark)
            self.limit_waits()
            try:
                result = execute()
            except Exception as error:
                self.note(None)
                if self.old_rows:
                    self.old_rows.raise_first_error(error)
                waits.explain_wait(error, self.keeper)
                raise
        self.note(result)
        return result

    def note(self, result: Any) -> None:
        """Note a statement by its result; None = it has failed."""
        if result is None and (self._connection.invalidated or self._connection.dialect.name == "postgresql"):
            self.is_in_the_way = True
        if not (sql := sql_of(result)):
            return
        old_rows = self.old_rows
        verb = verb_of(sql)
        name = sql.rpartition(" ")[2]
        if verb in ("savepoint", "save"):
            self._savepoints[name] = _Savepoint(self._wrote)
        elif verb == "release":
            self._savepoints.pop(name, None)
        elif verb in ("rollback", "commit"):
            savepoint = self._savepoints.get(name, UNSEEN)
            self._wrote = savepoint.wrote
            if verb == "rollback":
                self.keeper.note_rollback(savepoint)
            self._limit.note_rollback()
            if old_rows and sql.strip("; \n").lower() == verb:  # of no savepoint
                old_rows.note_end()
        elif not is_change(verb, sql):
            self.is_in_the_way |= locks_rows(sql)
            if old_rows and (self._mark or self.keeper.kept):  # it may take a kept lock again
                old_rows.note_read(verb, sql)
        elif is_committed(self._connection, verb, sql, result):  # with all before it
            self._wrote = {}
            if old_rows:
                old_rows.note_end()
        elif self._mark and not is_idle(self._connection, verb, sql, result):
            self._note_write(self._mark)
            if old_rows:
                old_rows.check_write(self._mark)  # some writes are known only now

    def _note_write(self, under: Mark) -> None:
        self.first_write_at = min(self.first_write_at, clock.now())
        self._wrote = {trail: number for trail, number in self._wrote.items() if trail.grants}
        for mark in under.chain():
            self._wrote[mark.trail] = max(mark.number, self._wrote.get(mark.trail, 0))

    def limit_waits(self) -> None:
        if self._limit.is_due and self.keeper.hidden():
            self._on_cursor(self._limit.set)

    def restore_waits(self) -> None:
        if self._limit.outlasts:
            self._on_cursor(self._limit.restore)

    def _on_cursor(self, use: Callable[[Any], None]) -> None:
        """In a broken transaction, it is the program's own statement that reports the error."""
        if not (connection := self._connection).invalidated:
            with (
                signals.ignoring_errors(),
                bypassing(connection),
                closing(connection.connection.cursor()) as cursor,
            ):
                use(cursor)
