"""What differs between the `SqlAlchemyTransaction` of a session and that of a Core connection. SQLAlchemy is never
imported."""

from collections.abc import Callable
from functools import cache, partial, partialmethod
from typing import Any

from zkcoord._lock.database.sqlalchemy.acquire_ids import AcquireId
from zkcoord._lock.database.sqlalchemy.commits import check_commit, last_before_commit_listener
from zkcoord._lock.database.sqlalchemy.hooks import TRANSACTION_ATTRIBUTE
from zkcoord._lock.database.sqlalchemy.sessions import will_commit, would_flush
from zkcoord._lock.database.sqlalchemy.transaction import SqlAlchemyTransaction
from zkcoord._lock.database.transaction_grant import TransactionGrant
from zkcoord._runtime.private_names import warn_missing
from zkcoord.errors import ConfigError


class SessionKeepingTransaction(SqlAlchemyTransaction):
    """It is followed from its first use under a lock."""

    owner_kind = "session"
    sees_reads = True

    def __init__(self, root: Any) -> None:
        super().__init__(root)
        root.commit = partial(self._commit, root.commit)
        root.prepare = partial(self._commit, root.prepare)
        root.close = partial(self._close, root.close)

    def is_changed(self, mark: AcquireId | None = None) -> bool:
        if super().is_changed(mark) or (session := self.owner) is None:
            return super().is_changed(mark)
        return not session.is_active or (not session._is_clean() and would_flush(session))

    def refuse_unflushed(self, grant: TransactionGrant, session: Any) -> ConfigError | None:
        """At a release: refuse a write that has not been sent yet, as if it were. Return the error."""
        for rows in self._stale_read_checks():
            if rows.has_stale_read_under(grant) and not session._is_clean() and would_flush(session):
                return rows.refuse(grant)
        return None

    def _has_changes(self, owner: Any, has_written: bool) -> bool:
        if (not has_written and owner._is_clean()) or not will_commit(owner):
            return False
        return bool(has_written or self.kept_locks or self.lost_grants or would_flush(owner))

    def _check_and_commit(self, commit: Callable[[], None]) -> None:
        self.check()
        with last_before_commit_listener(self.owner, self._check_commit):
            commit()

    def _check_commit(self, session: Any) -> None:
        if not self.is_finished:  # else a listener has begun the next transaction
            check_commit(session, self.grants, self.check_grant, after_flush=self._limit_waits)

    def _close(self, close: Callable[..., None], /, *arguments: Any, **keywords: Any) -> None:
        for name in ("commit", "prepare", "close"):
            vars(self._root()).pop(name, None)
        super()._close(close, *arguments, **keywords)


class ConnectionKeepingTransaction(SqlAlchemyTransaction):
    """It is followed from its first write under a lock, or from a statement of a job or loop that begins it."""

    owner_kind = "connection"

    #: Then its commit is not checked: other databases may have made theirs, and PostgreSQL allows no query.
    _is_prepared = False

    def __init__(self, root: Any) -> None:
        super().__init__(root)
        try:
            root.__class__ = _with_ends(root.__class__)
        except TypeError:
            self.is_finished = True
            warn_missing("sqlalchemy", "RootTransaction.__class__", "keep a lock until a connection's commit")

    def _has_changes(self, owner: Any, has_written: bool) -> bool:
        return has_written and not owner.invalidated

    def _check_and_commit(self, commit: Callable[[], None]) -> None:
        self._limit_waits()
        self.check()
        commit()

    @staticmethod
    def _on_end(root: Any, kind: type, name: str) -> None:
        self = vars(root.connection)[TRANSACTION_ATTRIBUTE]
        end = partial(getattr(kind, name), root)
        if root.connection.get_transaction() is not root:
            # It has ended. If the release after its commit is cancelled, a block rolls back, and that would warn.
            if name != "rollback":
                end()
        elif name in ("rollback", "close") or self._is_prepared:
            self._close(end)
        else:
            try:
                self._commit(end)
                self._is_prepared = name == "prepare"
            finally:
                if not root.is_active:
                    self._close(lambda: None)


@cache
def _with_ends(kind: Any) -> type:
    """Return a subclass of a ``RootTransaction`` that reports its end. The slots of that class take no wrapper."""
    names = (name for name in ("prepare", "commit", "rollback", "close") if hasattr(kind, name))
    ends = {name: partialmethod(ConnectionKeepingTransaction._on_end, kind, name) for name in names}
    return type(kind.__name__, (kind,), {"__slots__": (), **ends})
