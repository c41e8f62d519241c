"""
Decides what becomes of the changes that a failed call of a user's function has left in SQLAlchemy's transactions.

The next call would commit them with its own, and until then they block the rows for other hosts. zkcoord acts only
where it swallows the error. For each open transaction that the call has used, the first row that fits applies:

|   | the transaction                             | a direct call, with attempts left | zkcoord's own loops |
|---|---------------------------------------------|-----------------------------------|---------------------|
| 1 | is a running task's; see `_ends_elsewhere`  | nothing                           | nothing             |
| 2 | has no changes                              | nothing                           | nothing             |
| 3 | is shared; see `_why_shared`                | raise                             | log an error, go on |
| 4 | began in this call                          | roll back, retry                  | roll back, go on    |
| 5 | is Core's, or has changes of an outer call  | raise                             | log an error, go on |
| 6 | any other, as after a read at startup       | raise                             | roll back, go on    |

*Changes* are writes under the call, unflushed objects, or a failed flush; for row 4, also locked rows, or an error that
has broken it. Whole transactions are judged, never single changes. A scheduled job counts as a direct call if its
decorator has left a transaction open. If the call has imported the ORM, each other open session counts as shared;
outside asyncio, only until a later call of that loop or thread uses it (`SqlAlchemyTransaction.suspected_requests`).
SQLAlchemy is never imported here.
"""

import sys
from collections.abc import Iterable
from threading import current_thread
from typing import Any, Self
from weakref import WeakKeyDictionary, WeakSet

from zkcoord._lock.database.sqlalchemy.acquire_ids import (
    AcquireId,
    current_acquire_id,
    current_session_changes,
)
from zkcoord._lock.database.sqlalchemy.hooks import (
    TRANSACTION_ATTRIBUTE,
    acquire_id_at_begin,
    creators,
    has_orm,
    is_joined_by_session,
    transactions_with_savepoints,
)
from zkcoord._lock.database.sqlalchemy.keeping import install_hooks
from zkcoord._lock.database.sqlalchemy.sessions import all_sessions, will_commit
from zkcoord._lock.database.sqlalchemy.transaction import SqlAlchemyTransaction
from zkcoord._lock.database.sqlalchemy.transaction_kinds import SessionKeepingTransaction
from zkcoord._lock.identity import running_task
from zkcoord._lock.shared_thread import AppRequest, current_request

#: The transactions that were open when a loop's call failed that had imported the ORM, with its path and thread.
_suspected: WeakKeyDictionary[SqlAlchemyTransaction, set[object]] = WeakKeyDictionary()

#: The running calls that have begun before the ORM was imported.
_blind: WeakSet[SessionChanges] = WeakSet()


class SessionChanges:
    """
    Follows the transactions that a call uses, from each entry until `close`. The attempts of a direct call share one.

    It has a `AcquireId`, but is no lock, and keeps nothing.
    """

    _may_be_kept = False  # as a `AcquireId` asks of a grant
    _acquire_id: AcquireId | None = None
    _own: Any = ()  # the roots that its attempts have begun

    def __init__(self, path: str) -> None:
        self._path = path

    def __enter__(self) -> Self:
        if not has_orm():
            _blind.add(self)
        self._outer = current_session_changes.get()
        current_session_changes.set(self)
        if "sqlalchemy" in sys.modules:
            install_hooks()
            self._own = WeakSet(root for root in self._own if root.is_active)
            for one, root in _open(getattr(root, "session", None) or root.connection for root in self._own):
                if (
                    None in one.acquire_id_by_request.values() or one.is_changed()
                ):  # by another task, between two attempts
                    self._own.discard(root)
            self._acquire_id = AcquireId(self)
            used = _open(self._acquire_id.request_context.used_since())
            self._of_callers = WeakSet(root for one, root in used if one.is_changed())
            for session in all_sessions() if _blind and has_orm() else ():  # of an outer call, on any thread
                if not session._is_clean() and vars(session).get(TRANSACTION_ATTRIBUTE) not in _suspected:
                    self._of_callers.add(session.get_transaction() or session)
            for one, of_failure in _suspected.items():
                if of_failure & {self._path, current_thread()}:
                    one.suspected_requests.add(self._acquire_id.request_context)
        return self

    def __exit__(self, *_: object) -> None:
        current_session_changes.set(vars(self).pop("_outer", None))
        self.close()

    def close(self) -> None:
        """From now on, nothing is `uncommitted_changes`."""
        _blind.discard(self)
        mark, self._acquire_id = self._acquire_id, None
        if mark is not None:
            mark.close()

    def has_made(self, connection: Any) -> bool:
        """Return whether the current attempt has made a connection, on the call's own task or thread."""
        if self._acquire_id is None or connection not in creators:
            return False
        maker, made_under = creators[connection]
        return maker == self._acquire_id.request_context.request and _is_under(made_under, self._acquire_id)

    def unseen(self) -> list[SqlAlchemyTransaction]:
        """Return the transactions that the call may have used, if it has imported the ORM itself."""
        return [one for one, _ in _open(all_sessions())] if self in _blind and has_orm() else []

    def is_in_transaction(self) -> bool:
        """Return whether the call has used or begun one that is still open, even without a write."""
        if (mark := self._acquire_id) is None or self.unseen():
            return bool(self.unseen())
        owners = [
            *mark.used_sessions_and_connections(),
            *(one for one, (_, under) in creators.items() if _is_under(under, mark)),
        ]
        return any(one.in_transaction() for one in owners) or any(one.is_active for one in _begun_under(mark))

    def uncommitted_changes(self, *, has_caller: bool) -> dict[Any, str]:
        """Return each session or connection with changes, and why it must not be rolled back; empty if it may."""
        found: dict[Any, str | None] = {}
        if mark := self._acquire_id:
            self._own.update(_begun_under(mark))
            for one, root in _open(mark.used_sessions_and_connections()):
                found[one.owner] = self._judge(one, root, mark, has_caller)
        for one in self.unseen():
            if found.get(one.owner) is None:  # it may be another thread's
                found[one.owner] = "is unknown, since the ORM was first imported during the call"
                # Other tasks may have worked there unseen, and a rollback would drop their rows.
                if not has_caller and running_task() is None and install_hooks():
                    _suspected.setdefault(one, set()).update((self._path, current_thread()))
        return {owner: why for owner, why in found.items() if owner is not None and why is not None}

    def _judge(self, one: SqlAlchemyTransaction, root: Any, mark: AcquireId, has_caller: bool) -> str | None:
        """Apply the table. `has_caller`: its middle column. None = nothing, and an empty string = roll back."""
        is_own = root in self._own and root in acquire_id_at_begin
        # The call may have ended its own, and another request have begun this one.
        is_used = (
            is_own
            or one.has_written(mark)
            or any(_is_under(it, mark) for it in [*one.acquire_id_by_request.values()])
        )
        if not is_used or _ends_elsewhere(one, root, mark):  # 1
            return None
        why = _why_shared(one, root, mark, is_own)
        if not (one.is_changed(mark) or (is_own and not why and one.may_block_others)):  # 2
            return None
        if why or is_own:  # 3, 4
            return why
        is_callers = one.owner_kind == "connection" or root in self._of_callers  # 5
        return "is its caller's" if is_callers or has_caller else ""  # 6


def mark_work_finished() -> None:
    """Note that the calling code's work will not come again, so that no rollback may undo the changes so far."""
    for unseen in call.unseen() if (call := current_session_changes.get()) else ():
        unseen.has_finished_work = True
    if (mark := current_acquire_id()) is None:
        return
    around = {one.request_context for one in mark.with_outer_ids()}
    for trail in around:
        for one, _ in _open(trail.used_since()):
            # The calls around it also see the sessions of the workers beside it.
            is_beside = any(it and it.request_context not in around for it in _other_users(one).values())
            if (trail is mark.request_context or not is_beside) and one.is_changed():
                one.has_finished_work = True


# --- the rows of the table


def _ends_elsewhere(one: SqlAlchemyTransaction, root: Any, mark: AcquireId) -> bool:
    """Whether it belongs to tasks or threads that still run, as after ``gather``: to its maker, or to all its users."""
    maker = _other_maker(one, mark)
    others = _other_users(one)
    is_in_block = (
        root.origin.name == "BEGIN"
        if one.owner_kind == "session"
        else maker and root not in acquire_id_at_begin
    )
    is_sure = is_in_block or all(it.is_running for it in others)
    return bool(
        (maker and maker.is_running) or (others and len(others) == len(one.acquire_id_by_request) and is_sure)
    )


def _why_shared(one: SqlAlchemyTransaction, root: Any, mark: AcquireId, is_own: bool) -> str:
    """Return what a rollback would destroy besides the call's changes; empty if nothing is known."""
    if one.has_finished_work:
        return "holds finished work"
    if _other_users(one) or _other_maker(one, mark):
        return "is in use by another task or thread"
    if one.owner_kind == "connection":
        return "has been joined by a session" if is_joined_by_session(root.connection) else ""
    if root.session.is_active and not will_commit(root.session):
        return "has joined that of a Connection, as in a test"
    # After a rollback inside such a block, each later use of the session would fail. If a savepoint came first,
    # SQLAlchemy gives the transaction the same origin.
    if root.origin.name == "BEGIN" or root.session.in_nested_transaction():
        return (
            ""
            if is_own and root in transactions_with_savepoints
            else "comes from session.begin() or begin_nested()"
        )
    return ""


def _other_maker(one: SqlAlchemyTransaction, mark: AcquireId) -> AppRequest | None:
    """Return the request that has made its owner under the call and may still run, unless the caller uses it."""
    maker, under = creators.get(owner, (None, None)) if (owner := one.owner) is not None else (None, None)
    is_other = (
        maker
        and maker.is_running is not False
        and current_request() not in (maker, *one.acquire_id_by_request)
    )
    return maker if is_other and _is_under(under, mark) else None


def _other_users(one: SqlAlchemyTransaction) -> dict[AppRequest, AcquireId | None]:
    """Return the other requests that have used it, and may still run: under the same lock or call, if they had one."""
    own = current_request()
    return {
        request: mark
        for request, mark in list(one.acquire_id_by_request.items())
        if request != own and request.is_running is not False
        if (any(it.request_context.grants for it in mark.with_outer_ids()) if mark else request.is_running)
    }


def _is_under(inner: AcquireId | None, mark: AcquireId) -> bool:
    chain = () if inner is None else inner.with_outer_ids()
    return any(one.request_context is mark.request_context and one.number >= mark.number for one in chain)


# --- finding transactions


def _begun_under(mark: AcquireId) -> list[Any]:
    return [root for root, under in acquire_id_at_begin.items() if _is_under(under, mark)]


def _open(owners: Iterable[Any]) -> list[tuple[SqlAlchemyTransaction, Any]]:
    """Return their open transactions, each with its root. That of a connection counts only if it is followed."""
    found: list[tuple[SqlAlchemyTransaction, Any]] = []
    for owner in owners:
        root = owner.get_transaction()
        if hasattr(root, "session"):
            found.append((SessionKeepingTransaction.of(root), root))
        elif (one := vars(owner).get(TRANSACTION_ATTRIBUTE)) and one.owner is owner:
            found.append((one, root))
    return found
