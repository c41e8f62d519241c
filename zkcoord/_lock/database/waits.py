"""
Ends a wait that a hidden lock (see `kept`) may block forever after `MAX_WAIT_S`, unless the program has set a limit.

Such waits are the transaction's own, for locks and rows, and those of this process for that lock, since the transaction
may be waiting for another thread.
"""

from collections.abc import Sequence
from typing import Any

from zkcoord._lock.database.kept import KeepingTransaction, KeptLock, keeping_transactions, kept_locks_on
from zkcoord._runtime import clock

#: The longest wait beside a hidden lock, in seconds.
MAX_WAIT_S = 30.0

#: By default, PostgreSQL waits for a row forever.
_LIMIT_WAITS = "SELECT set_config('lock_timeout', '{}ms', true) WHERE current_setting('lock_timeout') = '0'"

#: MySQL's default is 50 s. Its setting outlasts the transaction, and is put back unless the program has changed it.
_MYSQLS_WAIT_S = 50
_IS_MYSQLS_WAIT = "SELECT 1 FROM DUAL WHERE @@innodb_lock_wait_timeout = {}"
_SET_MYSQLS_WAIT = "SET innodb_lock_wait_timeout = {}"

#: How PostgreSQL and MySQL report the end of such a wait.
_WAITED_IN_VAIN = "55P03", 1205


def _may_be_deadlock(kept: KeptLock) -> str:
    return f"{kept.why_still_held}, so this may be a deadlock: {kept.transaction.deadlock_hint}"


# --- for a lock


def _suspect(paths: Sequence[str]) -> KeptLock | None:
    """Return the oldest hidden lock that may block the caller's wait for these paths forever."""
    if not keeping_transactions:
        return None
    own = filter(
        None,
        [
            keeper.find_lock_without_grant()
            for keeper in list(keeping_transactions)
            if keeper.belongs_to_caller()
        ],
    )
    suspects = [*own, *(kept for kept in kept_locks_on(paths) if kept.is_held_only_by_transaction)]
    return min(suspects, key=lambda kept: kept.released_at, default=None)


def remaining_wait_s(paths: Sequence[str]) -> float:
    """For a wait that has lasted `MAX_WAIT_S`: return the seconds until it has to ask again; 0 or less ends it."""
    kept = _suspect(paths)
    return MAX_WAIT_S if kept is None else kept.released_at + MAX_WAIT_S - clock.now()


def cause_of_timeout(paths: Sequence[str]) -> str:
    """Return a sentence on the hidden lock that may have blocked a wait; empty if there is none."""
    kept = _suspect(paths)
    return "" if kept is None else _may_be_deadlock(kept)


# --- for a row. The cursors are the driver's, since programs count their queries.


class RowLockTimeout:
    """
    The limit on the waits of one transaction, on one connection.

    Attributes:
        is_due: whether `set` has anything to do.
        outlasts: whether `restore` has, at the transaction's end.
    """

    def __init__(self, vendor: str) -> None:
        self._is_postgres = vendor == "postgresql"
        self.needs_set = vendor in ("postgresql", "mysql", "mariadb")
        self.needs_restore = False

    def set(self, cursor: Any) -> None:
        if self._is_postgres:
            cursor.execute(_LIMIT_WAITS.format(round(MAX_WAIT_S * 1000)))
        else:
            self.needs_restore = _replace_mysqls_wait(cursor, _MYSQLS_WAIT_S, round(MAX_WAIT_S))
        self.needs_set = False

    def on_savepoint_rollback(self) -> None:
        """On PostgreSQL, the rollback of a savepoint undoes settings, too."""
        self.needs_set |= self._is_postgres

    def restore(self, cursor: Any) -> None:
        self.needs_restore = False
        _replace_mysqls_wait(cursor, round(MAX_WAIT_S), _MYSQLS_WAIT_S)


def _replace_mysqls_wait(cursor: Any, old_s: int, new_s: int) -> bool:
    """Set the connection's longest wait for a row, if it is `old_s`. Return whether it was."""
    cursor.execute(_IS_MYSQLS_WAIT.format(old_s))
    if is_old := bool(cursor.fetchall()):
        cursor.execute(_SET_MYSQLS_WAIT.format(new_s))
    return is_old


def explain_wait(error: BaseException, keeper: KeepingTransaction) -> None:
    """Say why a statement may have waited in vain for a row."""
    cause = error.__cause__
    codes = getattr(cause, "sqlstate", None), getattr(cause, "pgcode", None), *(cause or error).args[:1]
    if any(code in _WAITED_IN_VAIN for code in codes) and (kept := keeper.find_lock_without_grant()):
        error.add_note(_may_be_deadlock(kept))
