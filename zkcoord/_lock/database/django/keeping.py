"""
Lets an open ``atomic`` block of Django keep the locks under which it has written; see `kept`.

A coroutine is inside the blocks of the thread that waits for it in ``async_to_sync``. Nothing here waits for that
thread, which may be busy with another task's work, and that with a wait for this very lock.
"""

import sys
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from threading import current_thread
from typing import Any, cast

from zkcoord._lock.database import waits
from zkcoord._lock.database.connections import has_snapshot, is_begun
from zkcoord._lock.database.django.blocks import Ending, blocks_with_an_end, has_file
from zkcoord._lock.database.django.testcase import count_of_test
from zkcoord._lock.database.kept import STALE, Keeper
from zkcoord._lock.database.tied import Tied
from zkcoord._lock.database.writes import SAVEPOINTS, UNSEEN, may_write, verb_of
from zkcoord._lock.identity import running_task
from zkcoord._runtime import process, signals
from zkcoord._runtime.private_names import warn_missing
from zkcoord._runtime.user_code import is_under_async_to_sync
from zkcoord.errors import ConfigError


class Block(Keeper):
    """An outermost ``atomic`` block, from the first lock that is used in it. Other threads may call `keep`."""

    stays = "{} stays held until the end of the atomic block that has written under it"
    against_deadlock = (
        "take locks in a fixed order and before other writes, and wait for other threads from transaction.on_commit();"
        " or open the transaction inside the lock"
    )
    needs = "an atomic block has written under this lock and needs it until its commit, so it was rolled back"
    fills = (
        "{} locks stay held until the end of the atomic block that has written under them, and Django opens one in"
        " calls such as QuerySet.delete(): use smaller transactions, or one lock for the whole batch"
    )

    def __init__(self, connection: Any, ending: Ending) -> None:
        super().__init__()
        self.connection = connection
        self.thread = current_thread()
        self._writes = 0
        self._stale: list[Tied] = []  # the grants that are younger than its snapshot
        self._running = 0  # statements
        self._is_idle = connection.vendor == "postgresql" and not is_begun(connection.connection)
        self._limit = waits.RowLimit(connection.vendor)
        ending.block = self
        connection.execute_wrappers.insert(0, self._execute)  # Django removes the program's from the end
        ending.wrap({"validate_no_broken_transaction": self._validate})
        if connection.vendor == "postgresql":
            ending.wrap({"make_cursor": self._make_cursor, "make_debug_cursor": self._make_cursor})

    @classmethod
    def of(cls, connection: Any) -> Block:
        ending = Ending.of(connection)
        return cast("Block | None", ending.block) or cls(connection, ending)

    # --- the program's statements

    def _execute(self, execute: Callable[..., Any], sql: Any, *more: Any) -> Any:
        verb = verb_of(sql)
        self._is_idle = False
        if may_write(verb, sql):
            self._note_write()
        try:
            self._running += 1
            if verb not in SAVEPOINTS:
                self._limit_waits()
            result = execute(sql, *more)
        except Exception as error:
            self.explain(error)
            raise
        finally:
            self._running -= 1
        if verb == "rollback":
            self._limit.note_rollback()
            self.note_rollback(sql)
        return result

    def _validate(self, validate: Callable[[], None]) -> None:
        """Each cursor of Django calls this, however old it is: within `_execute`, and before ``callproc``."""
        validate()
        if not self._running:
            self._note_write()
            self._limit_waits()

    def _make_cursor(self, make: Callable[[Any], Any], of_driver: Any) -> Any:
        cursor = make(of_driver)
        for name in UNSEEN:
            if hasattr(of_driver, name) and getattr(cursor, "db", None) is self.connection:  # and no mock
                setattr(cursor, name, partial(self._write, getattr(cursor, name)))
        return cursor

    def _write(self, method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        self._note_write()
        self._limit_waits()
        return method(*arguments, **keywords)

    def _note_write(self) -> None:
        if self._stale:
            self._stale = [grant for grant in self._stale if grant._claim and grant._may_be_kept]
        if self._stale:
            raise ConfigError(STALE.format("atomic block", self._stale[0].path))
        self._writes += 1

    def count_writes(self) -> int:
        """Return how many statements may have written. One has if PostgreSQL's transaction has begun unseen."""
        if self._is_idle and is_begun(self.connection.connection):
            self._is_idle = False
            self._writes += 1
        return self._writes

    def note_snapshot(self, grant: Tied) -> None:
        """Refuse writes under a new lock if MySQL would let them overwrite newer rows. PostgreSQL would not."""
        connection = self.connection
        if connection.vendor == "mysql" and getattr(connection, "isolation_level", None) != "read committed":
            if count_of_test(connection):
                return
            with connection.wrap_database_errors:
                if has_snapshot(connection.connection, "mysql", trusts_serializable=True):
                    self._stale.append(grant)

    def _limit_waits(self) -> None:
        connection = self.connection
        if self._limit.is_due and not (self.is_over or connection.needs_rollback) and self.hidden():
            with connection.wrap_database_errors, closing(connection.connection.cursor()) as cursor:
                self._limit.set(cursor)

    def _restore_waits(self) -> None:
        if self._limit.outlasts and not self.connection.closed_in_transaction:
            # An error must not hide how the transaction has ended.
            with signals.ignoring_errors(), closing(self.connection.connection.cursor()) as cursor:
                self._limit.restore(cursor)

    def explain(self, error: BaseException) -> None:
        waits.explain_wait(error, self)

    # --- its locks

    def _has_caller(self) -> bool:
        if (executor := _executor_of_task()) is None:
            return self.connection in blocks_with_an_end()
        if (thread := getattr(executor, "_work_thread", None)) is None:
            warn_missing("asgiref", "_work_thread", "give a coroutine the lock that its atomic block keeps")
        return self.thread is thread

    def keep(self, grant: Tied, writes_before: int | None) -> None:
        """Keep a grant's lock if this block has written under it. `writes_before` is None if it is the younger one."""
        if self.is_over or self.find(grant._hold):
            return
        if self.count_writes() == writes_before or self._excludes_holders(grant):
            return
        if grant._hold.loss() is None:
            self.share(grant)
        elif self._writes:
            savepoints = filter(None, list(self.connection.savepoint_ids))
            self.note_loss(grant, map(self.connection.ops.savepoint_rollback_sql, savepoints))

    def _excludes_holders(self, grant: Tied) -> bool:
        """Whether the lock is in this SQLite file. A write then keeps the next holder out, and the renewals too."""
        connection = self.connection
        if connection.vendor != "sqlite" or connection.is_in_memory_db():
            return False
        if grant._django is connection:  # a fake store does as the real one
            return True
        return has_file(connection.settings_dict, grant._sqlite_file)

    # --- its end

    def before_commit(self) -> None:
        """Raise `GrantLostError` if it must roll back."""
        if self.connection.vendor == "postgresql":
            self._limit_waits()  # deferred constraints wait for rows
        self.check()

    def end(self) -> None:
        self.is_over = True
        with suppress(ValueError):
            self.connection.execute_wrappers.remove(self._execute)
        super().end()
        if self.pid == process.pid:
            self._stale = []
            self._restore_waits()


# --- for a grant


def watch(grant: Tied) -> None:
    """At an acquire: note how much each of the caller's blocks has written so far."""
    if not grant._spec.guards_rows:
        return
    blocks: dict[Block, int] = {}
    grant._blocks = blocks
    if (executor := _executor_of_task()) is None:
        _note_blocks(grant, blocks, grant._hold.grants)
        return
    with suppress(RuntimeError):  # the ``async_to_sync`` that has started this task is over
        # It runs before the task's next query.
        executor.submit(_note_blocks, grant, blocks, grant._hold.grants)


def _note_blocks(grant: Tied, into: dict[Block, int], grants: int) -> None:
    for connection in blocks_with_an_end():
        block = Block.of(connection)
        into[block] = block.count_writes()
        if grants == 1:  # else it has re-entered its lock
            block.note_snapshot(grant)


def keep(grant: Tied) -> None:
    """Before a release: let each block that has written under the grant keep its lock."""
    known, grant._blocks = grant._blocks, None
    if grant._spec.guards_rows and ((connections := blocks_with_an_end()) or known):
        for block, writes in (dict.fromkeys(map(Block.of, connections)) | (known or {})).items():
            block.keep(grant, writes)


def _executor_of_task() -> Any:
    """Return what runs work on the thread that waits for the calling task in ``async_to_sync``, if there is one."""
    if running_task() is None or not is_under_async_to_sync():
        return None
    return sys.modules["asgiref.sync"].AsyncToSync.executors.current
