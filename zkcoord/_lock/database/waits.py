"""
Limits the waits that may be deadlocked by a lock which a database transaction keeps.

A transaction that has written under a lock *keeps* it until the commit, even after the program has released it. While
only the transaction holds it, the lock is *hidden*: the program's text does not show that it is held. So the program
can run into a deadlock that its author cannot see. These waits may be part of one:

- the transaction's own waits, for other locks and for rows;
- any wait of this process for the hidden lock, since the transaction may be waiting for another thread.

Such a wait ends after `MAX_WAIT_S`, unless the program has set a timeout of its own.
"""

from collections.abc import Sequence
from typing import Any

from zkcoord._lock.database.kept import KeepingTransaction, KeptLock, keeping_transactions, kept_locks_on
from zkcoord._runtime import clock

#: The longest wait that a hidden lock may block, in seconds.
MAX_WAIT_S = 30.0

#: Sets PostgreSQL's timeout for this transaction, unless it has one. By default, it waits for a row forever.
_SET_POSTGRES_TIMEOUT = (
    "SELECT set_config('lock_timeout', '{}ms', true) WHERE current_setting('lock_timeout') = '0'"
)

#: MySQL's default timeout for a row. A change of this setting outlasts the transaction, so the default is restored at
#: the end, unless the program has changed the setting.
_MYSQLS_WAIT_S = 50
_IS_MYSQLS_WAIT = "SELECT 1 FROM DUAL WHERE @@innodb_lock_wait_timeout = {}"
_SET_MYSQLS_WAIT = "SET innodb_lock_wait_timeout = {}"

#: The error codes with which PostgreSQL and MySQL report that a wait for a row has timed out.
_ROW_TIMEOUT_CODES = "55P03", 1205


def _deadlock_message(kept: KeptLock) -> str:
    """Return a sentence for an error, which says why a kept lock is still held and how to avoid a deadlock."""
    return f"{kept.why_still_held}, so this may be a deadlock: {kept.transaction.deadlock_hint}"


# --- for a lock


def _find_suspect_lock(paths: Sequence[str]) -> KeptLock | None:
    """
    Return the lock that may block the caller's wait for these paths forever; None if there is none.

    Suspects are the hidden locks on these paths, and one hidden lock of each of the caller's own transactions. The
    suspect that has been hidden longest is returned.
    """
    if not keeping_transactions:
        return None
    # `find_lock_without_grant` returns one of a transaction's hidden locks, or None.
    callers_locks = filter(
        None,
        [
            transaction.find_lock_without_grant()
            for transaction in list(keeping_transactions)
            if transaction.belongs_to_caller()
        ],
    )
    suspects = [*callers_locks, *(kept for kept in kept_locks_on(paths) if kept.is_held_only_by_transaction)]
    # `released_at` is when the program last released the lock, which has been hidden since then.
    return min(suspects, key=lambda kept: kept.released_at, default=None)


def remaining_wait_s(paths: Sequence[str]) -> float:
    """
    For a wait that has lasted `MAX_WAIT_S`: return the seconds until it must call this again; 0 or less = give up.
    """
    kept = _find_suspect_lock(paths)
    return MAX_WAIT_S if kept is None else kept.released_at + MAX_WAIT_S - clock.now()


def cause_of_timeout(paths: Sequence[str]) -> str:
    """Return a sentence on the hidden lock that may have blocked a wait for these paths; empty if there is none."""
    kept = _find_suspect_lock(paths)
    return "" if kept is None else _deadlock_message(kept)


# --- for a row. The cursors are the database driver's, since programs count the queries of Django or SQLAlchemy.


class RowLockTimeout:
    """
    The database's timeout for row locks, for one transaction on one connection.

    Attributes:
        needs_set: whether `set` still has to be called. Never true except on PostgreSQL, MySQL and MariaDB.
        needs_restore: whether `restore` has to be called at the end of the transaction.
    """

    def __init__(self, vendor: str) -> None:
        self._is_postgres = vendor == "postgresql"
        self.needs_set = vendor in ("postgresql", "mysql", "mariadb")
        self.needs_restore = False

    def set(self, cursor: Any) -> None:
        """Limit the waits for rows to `MAX_WAIT_S`, unless the timeout differs from the database's default."""
        if self._is_postgres:
            cursor.execute(_SET_POSTGRES_TIMEOUT.format(round(MAX_WAIT_S * 1000)))
        else:
            self.needs_restore = _replace_mysqls_wait(cursor, _MYSQLS_WAIT_S, round(MAX_WAIT_S))
        self.needs_set = False

    def on_savepoint_rollback(self) -> None:
        """Record the rollback of a savepoint. On PostgreSQL it undoes settings too, so `set` is needed again."""
        self.needs_set |= self._is_postgres

    def restore(self, cursor: Any) -> None:
        """Restore MySQL's default timeout, unless the program has changed the setting since `set`."""
        self.needs_restore = False
        _replace_mysqls_wait(cursor, round(MAX_WAIT_S), _MYSQLS_WAIT_S)


def _replace_mysqls_wait(cursor: Any, old_s: int, new_s: int) -> bool:
    """Set MySQL's timeout for rows to `new_s` if it is `old_s` now. Return whether it was changed."""
    cursor.execute(_IS_MYSQLS_WAIT.format(old_s))
    if is_old := bool(cursor.fetchall()):
        cursor.execute(_SET_MYSQLS_WAIT.format(new_s))
    return is_old


def explain_wait(error: BaseException, transaction: KeepingTransaction) -> None:
    """If `error` is a timeout on a row, and the transaction has a hidden lock, add a note on the possible deadlock."""
    # Django and SQLAlchemy wrap the driver's error, which is then the cause.
    cause = error.__cause__
    # psycopg 3 has the code in ``sqlstate``, psycopg2 in ``pgcode``, and MySQL's drivers in the first argument.
    codes = getattr(cause, "sqlstate", None), getattr(cause, "pgcode", None), *(cause or error).args[:1]
    if any(code in _ROW_TIMEOUT_CODES for code in codes) and (kept := transaction.find_lock_without_grant()):
        error.add_note(_deadlock_message(kept))
