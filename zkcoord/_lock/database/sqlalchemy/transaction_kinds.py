"""
The two subclasses of `SqlAlchemyTransaction`: for a session, and for a Core connection.

Each tracks one outermost transaction of SQLAlchemy, its *root*, whose session or connection is the *owner*. If the
transaction has written under a lock, it keeps that lock until it ends. The classes differ in what counts as a change,
and in how they intercept the commit and the end. SQLAlchemy is never imported here.

A *grant* is one acquired lock, and an `AcquireId` identifies the acquire that some code runs under. From the base class
come:

- `kept_locks`, and `lost_grants`, which were lost already when they should have been kept.
- `check`, which raises `GrantLostError` if any of these locks is lost.
- `_commit`, which raises if the transaction must not commit, and calls `_check_and_commit` if there are such locks.
- `_close`, which calls a function that ends the root, and then releases the kept locks.
- `_limit_waits`, which limits how long the commit waits for rows that others have locked.
"""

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
    """The transaction of a session. It is tracked from its first use under a lock."""

    # The base class finds the owner in the root's attribute of this name.
    owner_kind = "session"
    # Since it is tracked before its first write, it can be checked for reads from an outdated snapshot.
    sees_reads = True

    def __init__(self, root: Any) -> None:
        super().__init__(root)
        # Wrap the methods of this one root. Each wrapper gets the original method as its first argument.
        root.commit = partial(self._commit, root.commit)
        root.prepare = partial(self._commit, root.prepare)
        root.close = partial(self._close, root.close)

    def is_changed(self, acquire_id: AcquireId | None = None) -> bool:
        """
        Return whether the session has a write that waits for the commit, unflushed changes, or a failed flush.

        Only the writes under the lock of `acquire_id` count; with None, those under any lock.
        """
        # The base class knows of the writes that were sent. The owner is None once it has left this transaction.
        if super().is_changed(acquire_id) or (session := self.owner) is None:
            return super().is_changed(acquire_id)
        # A session is inactive after a failed flush. ``_is_clean`` is false if it has new, deleted or touched objects.
        # `would_flush` also compares values, since an object may only have got those that it had.
        return not session.is_active or (not session._is_clean() and would_flush(session))

    def refuse_unflushed(self, grant: TransactionGrant, session: Any) -> ConfigError | None:
        """
        At a release: refuse unflushed changes that may rest on MySQL's rows from before the lock.

        They are treated like a write that was sent, so the commit will fail. Return the error; None if all is well.
        """
        # Each check watches one connection for reads, under this lock, from a snapshot that may be older than the lock.
        for stale_check in self._stale_read_checks():
            if stale_check.has_stale_read_under(grant) and not session._is_clean() and would_flush(session):
                return stale_check.refuse(grant)
        return None

    def _has_changes(self, owner: Any, has_written: bool) -> bool:
        """
        Return whether the session's own commit would store something: a write that was sent, or unflushed changes.
        """
        # `will_commit` is false if the session has joined a connection's transaction, and that connection commits.
        if (not has_written and owner._is_clean()) or not will_commit(owner):
            return False
        return bool(has_written or self.kept_locks or self.lost_grants or would_flush(owner))

    def _check_and_commit(self, commit: Callable[[], None]) -> None:
        """Check the kept locks, and commit. They are checked once more after the commit's flush."""
        self.check()
        with last_before_commit_listener(self.owner, self._check_commit):
            commit()

    def _check_commit(self, session: Any) -> None:
        """As the last ``before_commit`` listener: flush, and raise `GrantLostError` if a kept lock is lost."""
        if not self.is_finished:  # else a listener has begun the next transaction
            # `check_commit` flushes first, and only then gets the grants: a listener of the flush may release a lock.
            check_commit(session, self.grants, self.check_grant, after_flush=self._limit_waits)

    def _close(self, close: Callable[..., None], /, *arguments: Any, **keywords: Any) -> None:
        """Remove this object's wrappers from the root, close the root, and release the kept locks."""
        for name in ("commit", "prepare", "close"):
            vars(self._root()).pop(name, None)
        super()._close(close, *arguments, **keywords)


class ConnectionKeepingTransaction(SqlAlchemyTransaction):
    """
    The transaction of a Core connection.

    It is tracked from its first write under a lock. If the function of a scheduled job, work item or elected leader
    begins the transaction, it is tracked from its first statement.
    """

    owner_kind = "connection"

    #: Whether the first phase of a two-phase commit is done. The commit itself is then not checked: other databases may
    #: have committed already, and PostgreSQL allows no query.
    _is_prepared = False

    def __init__(self, root: Any) -> None:
        super().__init__(root)
        try:
            # From now on, the root's own methods call `_on_end`.
            root.__class__ = _subclass_with_end_hooks(root.__class__)
        except TypeError:
            # This release of SQLAlchemy does not allow that. A transaction that counts as finished keeps no locks.
            self.is_finished = True
            warn_missing("sqlalchemy", "RootTransaction.__class__", "keep a lock until a connection's commit")

    def _has_changes(self, owner: Any, has_written: bool) -> bool:
        """Return whether a write waits for the commit. An invalidated connection has lost its writes."""
        return has_written and not owner.invalidated

    def _check_and_commit(self, commit: Callable[[], None]) -> None:
        """Commit, unless a kept lock is lost. In that case, raise `GrantLostError`."""
        self._limit_waits()
        self.check()
        commit()

    @staticmethod
    def _on_end(root: Any, root_class: type, name: str) -> None:
        """
        Run in place of the root's method `name`, which is ``prepare``, ``commit``, ``rollback`` or ``close``.

        Call that method of `root_class`. Check the kept locks before a commit, and release them if the transaction
        ends.
        """
        # The base class has stored the object that tracks the transaction in the connection.
        self = vars(root.connection)[TRANSACTION_ATTRIBUTE]
        end = partial(getattr(root_class, name), root)
        if root.connection.get_transaction() is not root:
            # The transaction has ended already. If the release after its commit is cancelled, a ``with`` block rolls
            # back, and SQLAlchemy would warn of that.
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
                    # The root has ended already, so `_close` needs no function that ends it.
                    self._close(lambda: None)


@cache
def _subclass_with_end_hooks(root_class: Any) -> type:
    """
    Return a subclass of a ``RootTransaction`` class, whose methods that end the transaction call `_on_end`.

    A subclass is needed since the class has ``__slots__``, so that no wrapper can be set on an instance.
    """
    names = (name for name in ("prepare", "commit", "rollback", "close") if hasattr(root_class, name))
    methods = {name: partialmethod(ConnectionKeepingTransaction._on_end, root_class, name) for name in names}
    return type(root_class.__name__, (root_class,), {"__slots__": (), **methods})
