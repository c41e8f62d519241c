"""
Lets an open ``atomic`` block of Django keep the locks under which it has written, until the transaction ends.

Otherwise the next holder would read the rows from before the commit.

A *grant* is the object that an acquire returns. Its `_hold` is the lock itself, which the grants of a re-entered lock
share, and which is freed with the last of them. To *keep* a lock, a block takes a grant of its own. A grant is *lost*
if the lock has ended without a release, as when its session expires; the block must then not commit.

Each grant calls `on_acquire` and `before_release`. They compare the number of writes that each open block has made at
the two moments. If it has grown, or the block has begun since the acquire, the block keeps the lock. A lock that admits
a second holder of the same kind, such as a read lock, is never kept (see `excludes_same_kind`), nor is a lock that is
stored in the block's own SQLite file.

A coroutine counts as inside the blocks of the thread that waits for it in ``async_to_sync``. Nothing here waits for
that thread: it may be busy with another task's work, which in turn may wait for this very lock.
"""

import sys
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from threading import current_thread
from typing import Any, cast

from zkcoord._lock.database import waits
from zkcoord._lock.database.connections import has_open_transaction, has_snapshot
from zkcoord._lock.database.django.blocks import CommitHook, hookable_atomic_blocks, names_sqlite_file
from zkcoord._lock.database.django.testcase import count_testcase_blocks
from zkcoord._lock.database.kept import STALE_SNAPSHOT_MESSAGE, KeepingTransaction
from zkcoord._lock.database.transaction_grant import TransactionGrant
from zkcoord._lock.database.writes import COPY_METHODS, SAVEPOINT_VERBS, may_write, verb_of
from zkcoord._lock.identity import running_task
from zkcoord._runtime import process, signals
from zkcoord._runtime.private_names import warn_missing
from zkcoord._runtime.user_code import is_under_async_to_sync
from zkcoord.errors import ConfigError


class AtomicBlock(KeepingTransaction):
    """
    An outermost ``atomic`` block, which counts its writes and keeps locks.

    This object is created when the first lock is used in the block. From then on, it sees the connection's statements.
    Other threads may call `keep`. The base class has the kept locks, and releases them in `end`. It uses the four texts
    below in errors, with a lock's path or a number of locks in place of ``{}``.
    """

    still_held_message = "{} stays held until the end of the atomic block that has written under it"
    deadlock_hint = (
        "take locks in a fixed order and before other writes, and wait for other threads from transaction.on_commit();"
        " or open the transaction inside the lock"
    )
    lost_lock_message = (
        "an atomic block has written under this lock and needs it until its commit, so it was rolled back"
    )
    session_full_message = (
        "{} locks stay held until the end of the atomic block that has written under them, and Django opens one in"
        " calls such as QuerySet.delete(): use smaller transactions, or one lock for the whole batch"
    )

    def __init__(self, connection: Any, hook: CommitHook) -> None:
        super().__init__()
        self.connection = connection
        self.thread = current_thread()
        self._writes = 0  # how many statements may have written
        # The grants that were acquired after MySQL took the transaction's snapshot. Writes under them are refused.
        self._stale_grants: list[TransactionGrant] = []
        self._running_statements = 0  # how many statements are running in `_execute`
        # Whether PostgreSQL has not begun the transaction yet, as far as this object has seen.
        self._is_idle = connection.vendor == "postgresql" and not has_open_transaction(connection.connection)
        self._row_timeout = waits.RowLockTimeout(connection.vendor)
        # The transaction's `CommitHook` now calls `before_commit`, `explain_error` and `end` of this object.
        hook.lock_keeper = self
        # Insert at the front, since Django removes the program's own wrappers from the end.
        connection.execute_wrappers.insert(0, self._execute)
        # `wrap` replaces methods of the connection until the transaction ends. Each wrapper gets the original first.
        hook.wrap({"validate_no_broken_transaction": self._validate})
        if connection.vendor == "postgresql":
            hook.wrap({"make_cursor": self._make_cursor, "make_debug_cursor": self._make_cursor})

    @classmethod
    def of(cls, connection: Any) -> AtomicBlock:
        """Return the object for the connection's open transaction, and create it if there is none."""
        hook = CommitHook.of(connection)
        return cast("AtomicBlock | None", hook.lock_keeper) or cls(connection, hook)

    # --- the program's statements

    def _execute(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        """Run a statement, as one of Django's ``execute_wrappers``: count a write, and limit the waits for rows."""
        verb = verb_of(sql)
        self._is_idle = False
        if may_write(verb, sql):
            self._count_write()
        try:
            self._running_statements += 1
            if verb not in SAVEPOINT_VERBS:
                self._limit_waits()
            result = execute(sql, *arguments)
        except Exception as error:
            self.explain_error(error)
            raise
        finally:
            self._running_statements -= 1
        if verb == "rollback":
            # On PostgreSQL, the rollback may have undone the timeout for rows, so it must be set again.
            self._row_timeout.on_savepoint_rollback()
            # Forget the lost grants whose writes this rollback has undone. A savepoint is identified by the SQL that
            # rolls it back, as in `keep`.
            self.on_savepoint_rollback(sql)
        return result

    def _validate(self, validate: Callable[[], None]) -> None:
        """
        Wrap ``validate_no_broken_transaction``, in order to count a ``callproc`` as a write, although it bypasses
        `_execute`.

        Each cursor of Django calls that method, however old the cursor is: within `_execute`, and before ``callproc``.
        So a call outside `_execute` is taken for a ``callproc``.
        """
        validate()
        if not self._running_statements:
            self._count_write()
            self._limit_waits()

    def _make_cursor(self, make: Callable[[Any], Any], driver_cursor: Any) -> Any:
        """Make Django's cursor, and let its methods for ``COPY`` count as writes. They bypass `_execute`."""
        cursor = make(driver_cursor)
        for name in COPY_METHODS:
            # The second test leaves out mocks.
            if hasattr(driver_cursor, name) and getattr(cursor, "db", None) is self.connection:
                setattr(cursor, name, partial(self._write, getattr(cursor, name)))
        return cursor

    def _write(self, method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call a method of a cursor, and count the call as a write."""
        self._count_write()
        self._limit_waits()
        return method(*arguments, **keywords)

    def _count_write(self) -> None:
        """Count a write. Raise `ConfigError` instead if a lock that is newer than MySQL's snapshot is still held."""
        if self._stale_grants:
            # A grant no longer matters once it is released, which empties `_hold_ref`. Nor does one whose lock no
            # transaction may keep, such as that of an elected leader.
            self._stale_grants = [
                grant for grant in self._stale_grants if grant._hold_ref and grant._may_be_kept
            ]
        if self._stale_grants:
            raise ConfigError(STALE_SNAPSHOT_MESSAGE.format("atomic block", self._stale_grants[0].path))
        self._writes += 1

    def count_writes(self) -> int:
        """
        Return how many statements may have written.

        If PostgreSQL's transaction has begun with a statement that this object has not seen, that counts as a write.
        """
        if self._is_idle and has_open_transaction(self.connection.connection):
            self._is_idle = False
            self._writes += 1
        return self._writes

    def refuse_writes_if_stale(self, grant: TransactionGrant) -> None:
        """
        At an acquire: if the transaction already has a snapshot on MySQL, refuse later writes under this grant.

        MySQL would let them overwrite rows that are newer than the snapshot. PostgreSQL would not.
        """
        connection = self.connection
        if connection.vendor == "mysql" and getattr(connection, "isolation_level", None) != "read committed":
            # The transaction of a ``TestCase`` is not checked.
            if count_testcase_blocks(connection):
                return
            with connection.wrap_database_errors:
                # `has_snapshot` is false at SERIALIZABLE, where MySQL reads the newest rows.
                if has_snapshot(connection.connection, "mysql", trusts_serializable=True):
                    self._stale_grants.append(grant)

    def _limit_waits(self) -> None:
        """
        Set the database's timeout for row locks, if the block keeps a lock that the program has released.

        The program cannot see that such a lock is still held. The transaction that has the row may be waiting for that
        lock, and the database cannot detect that deadlock, so the wait must not last forever. This is called before the
        statements, and sets the timeout only if it is not in force yet.
        """
        connection = self.connection
        if (
            self._row_timeout.needs_set
            and not (self.is_finished or connection.needs_rollback)
            and self.find_lock_without_grant()
        ):
            with connection.wrap_database_errors, closing(connection.connection.cursor()) as cursor:
                self._row_timeout.set(cursor)

    def _restore_waits(self) -> None:
        """Undo `_limit_waits` on MySQL, where the setting outlasts the transaction."""
        if self._row_timeout.needs_restore and not self.connection.closed_in_transaction:
            # An error must not hide how the transaction has ended.
            with signals.ignoring_errors(), closing(self.connection.connection.cursor()) as cursor:
                self._row_timeout.restore(cursor)

    def explain_error(self, error: BaseException) -> None:
        """If `error` is a timeout on a row that a kept lock may have caused, add a note that says so."""
        waits.explain_wait(error, self)

    # --- its locks

    def _is_used_by_caller(self) -> bool:
        """
        Return whether the calling thread is in this block, or the calling task is awaited by the block's thread.

        If so, the caller's acquire takes over a lock that this block keeps. It would otherwise wait for its own
        transaction.
        """
        if (executor := _executor_of_task()) is None:
            # `hookable_atomic_blocks` returns this thread's connections that are inside an ``atomic`` block of the
            # program.
            return self.connection in hookable_atomic_blocks()
        if (thread := getattr(executor, "_work_thread", None)) is None:
            warn_missing("asgiref", "_work_thread", "give a coroutine the lock that its atomic block keeps")
        return self.thread is thread

    def keep(self, grant: TransactionGrant, writes_before: int | None) -> None:
        """
        Just before a grant's release: keep its lock if this block may have written under it.

        `writes_before` is the result of `count_writes` at the acquire, or None if the block began after the acquire.

        1. Do nothing if the block has ended, keeps the lock already, has not written since the acquire, or shuts out
           the next holder by itself. With None, the block counts as having written.
        2. If the lock is still held, keep it.
        3. If it is lost, and the block has really seen a write, make the commit fail. A rollback to one of the
           savepoints that are open now undoes the writes, and so lifts that.
        """
        if self.is_finished or self.find_kept_lock(grant._hold):
            return
        if self.count_writes() == writes_before or self._excludes_holders(grant):
            return
        if grant._hold.loss() is None:
            self.keep_lock(grant)
        elif self._writes:
            savepoints = filter(None, list(self.connection.savepoint_ids))
            self.record_loss(grant, map(self.connection.ops.savepoint_rollback_sql, savepoints))

    def _excludes_holders(self, grant: TransactionGrant) -> bool:
        """
        Return whether the lock is stored in this connection's SQLite file, in which case it is not kept.

        The block's write then keeps the next holder out by itself, and would also block the lock's renewals.
        """
        connection = self.connection
        if connection.vendor != "sqlite" or connection.is_in_memory_db():
            return False
        # `_django_connection` is set if the lock is stored in that connection's database, even if a test has replaced
        # that store by a fake one, which has no file. So the fake behaves as the real one.
        if grant._django_connection is connection:
            return True
        return names_sqlite_file(connection.settings_dict, grant._sqlite_file)

    # --- its end

    def before_commit(self) -> None:
        """Raise `GrantLostError` if a lock that the block has written under is lost, so that it must roll back."""
        if self.connection.vendor == "postgresql":
            self._limit_waits()  # deferred constraints wait for rows
        self.check()

    def end(self) -> None:
        """Stop watching the statements, release the kept locks, and restore the timeout for rows."""
        self.is_finished = True
        with suppress(ValueError):
            self.connection.execute_wrappers.remove(self._execute)
        super().end()
        # A forked child must not use its parent's connection.
        if self.pid == process.pid:
            self._stale_grants = []
            self._restore_waits()


# --- for a grant


def on_acquire(grant: TransactionGrant) -> None:
    """
    At an acquire: record in the grant how many writes each of the caller's blocks has made so far.

    Django's connections belong to a thread. So a task under ``async_to_sync`` leaves the counting to the thread that
    waits for it, which does it before the task's next query, and fills the grant's dict then.
    """
    if not grant._spec.excludes_same_kind:
        return
    blocks: dict[AtomicBlock, int] = {}
    grant._writes_at_acquire = blocks
    if (executor := _executor_of_task()) is None:
        _record_write_counts(grant, blocks, grant._hold.grant_count)
        return
    with suppress(RuntimeError):  # the ``async_to_sync`` that has started this task has returned
        executor.submit(_record_write_counts, grant, blocks, grant._hold.grant_count)


def _record_write_counts(
    grant: TransactionGrant, write_counts: dict[AtomicBlock, int], grant_count: int
) -> None:
    """
    Store the write count of each of this thread's blocks in `write_counts`, and check the blocks' snapshots.

    `grant_count` is how many grants shared the lock just after the acquire. With more than one, this was a re-entry:
    the lock is older than this acquire, so a snapshot that exists now need not be older than the lock.
    """
    for connection in hookable_atomic_blocks():
        block = AtomicBlock.of(connection)
        write_counts[block] = block.count_writes()
        if grant_count == 1:
            block.refuse_writes_if_stale(grant)


def before_release(grant: TransactionGrant) -> None:
    """
    Before a release: let each block that has written under the grant keep its lock.

    The candidates are the blocks that were open at the acquire, with their counts, and those that are open on this
    thread now. Those that have begun since the acquire have no count, and get None.
    """
    writes_at_acquire, grant._writes_at_acquire = grant._writes_at_acquire, None
    if grant._spec.excludes_same_kind and ((connections := hookable_atomic_blocks()) or writes_at_acquire):
        for block, writes in (
            dict.fromkeys(map(AtomicBlock.of, connections)) | (writes_at_acquire or {})
        ).items():
            block.keep(grant, writes)


def _executor_of_task() -> Any:
    """Return asgiref's executor for the thread that waits for the calling task in ``async_to_sync``; else None."""
    if running_task() is None or not is_under_async_to_sync():
        return None
    return sys.modules["asgiref.sync"].AsyncToSync.executors.current
