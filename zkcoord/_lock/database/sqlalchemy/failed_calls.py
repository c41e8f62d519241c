"""
Decides what becomes of the changes that a failed call of a user's function has left in SQLAlchemy's transactions.

A *call* is a run of a user's function by zkcoord: as a *job* (work that only one of several hosts does each time), for
an item of a work queue, or as an elected leader. The next call would commit the leftover changes with its own, and
until then they block the rows for other hosts. zkcoord acts only where it swallows the error: in its own loops, and
when it retries a job that the program has called directly. For each open transaction that the call has used, the first
row that fits applies:

|   | the transaction                             | a direct call, with attempts left | zkcoord's own loops |
|---|---------------------------------------------|-----------------------------------|---------------------|
| 1 | is a running task's (`_ends_elsewhere`)     | nothing                           | nothing             |
| 2 | has no changes                              | nothing                           | nothing             |
| 3 | is shared (`_why_shared`)                   | raise                             | log an error, go on |
| 4 | began in this call                          | roll back, retry                  | roll back, go on    |
| 5 | is Core's, or has changes of an outer call  | raise                             | log an error, go on |
| 6 | any other, as after a read at startup       | raise                             | roll back, go on    |

*Changes* are writes under the call, unflushed objects, or a failed flush. For row 4, locked rows count too, and so does
an error that has broken the transaction. Whole transactions are judged, never single changes. A scheduled job counts as
a direct call if its decorator has left a transaction open.

Sessions are tracked only once the ORM is imported. If the call itself has imported it, each other open session counts
as shared. Outside asyncio, that lasts only until a later call of the same loop or thread uses the session
(`SqlAlchemyTransaction.suspected_requests`).

A transaction's *owner* is its session or Core connection, and its *root* is SQLAlchemy's outermost transaction object.
A *request* is a task, a thread, or one call in a thread pool. Each attempt of a call gets an `AcquireId`, as the
acquire of a lock does. Code is *under* that id if it runs in the attempt, or in a task or thread that has inherited its
context. SQLAlchemy is never imported here.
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

#: The transactions that were open when a call failed that had imported the ORM, in one of zkcoord's loops. Each has the
#: paths and threads of such calls.
_suspected: WeakKeyDictionary[SqlAlchemyTransaction, set[object]] = WeakKeyDictionary()

#: The running calls that have begun before the ORM was imported.
_calls_before_orm: WeakSet[SessionChanges] = WeakSet()


class SessionChanges:
    """
    Tracks the transactions that a call uses, from each ``with`` until `close`. The attempts of a direct call share one.

    The code that calls the function runs each attempt in a ``with`` block. If the attempt fails, that code asks
    `uncommitted_changes` inside that block, and rolls back what that allows. If its work is done, it calls
    `mark_work_finished` instead.

    SQLAlchemy's hooks record what is used under an `AcquireId`. So this object takes the place of a *grant* (the result
    of a lock's acquire) in such an id, but it is no lock, and no transaction keeps it.
    """

    # A transaction may keep an ordinary lock until its commit, but not a call. `AcquireId` reads this of a grant.
    _may_be_kept = False
    _acquire_id: AcquireId | None = None  # of the running attempt; None if SQLAlchemy was not imported
    _own_roots: Any = ()  # the roots that the call's attempts have begun

    def __init__(self, path: str) -> None:
        self._path = path

    def __enter__(self) -> Self:
        """
        Begin an attempt, and record what the table will need to know about the time before it.

        1. A transaction that an earlier attempt has begun stays the call's own (row 4), unless it was changed, or was
           last used under no id by some request: another task may have worked in it between the attempts.
        2. Create the attempt's id. From here on, the hooks record the sessions and connections that the code uses.
        3. Note the transactions that already have changes, which are an outer call's (row 5). The candidates are all
           that this request has used, also under outer calls and locks. If an outer call has imported the ORM, it may
           have changed any session unseen, on any thread, so all sessions are candidates.
        4. An earlier call with this path or thread may have left unseen changes in the `_suspected` transactions. Have
           this call's first use of one raise `ConfigError`. The call then fails with known changes there, which its
           loop rolls back. That is why step 3 leaves them out of its search of all sessions.
        """
        if not has_orm():
            _calls_before_orm.add(self)
        self._outer = current_session_changes.get()
        current_session_changes.set(self)
        if "sqlalchemy" in sys.modules:
            install_hooks()
            self._own_roots = WeakSet(root for root in self._own_roots if root.is_active)  # step 1
            for transaction, root in _open_transactions(
                getattr(root, "session", None) or root.connection for root in self._own_roots
            ):
                if None in transaction.acquire_id_by_request.values() or transaction.is_changed():
                    self._own_roots.discard(root)
            self._acquire_id = AcquireId(self)  # step 2
            used = _open_transactions(self._acquire_id.request_context.used_since())  # step 3
            self._roots_changed_by_callers = WeakSet(
                root for transaction, root in used if transaction.is_changed()
            )
            for session in all_sessions() if _calls_before_orm and has_orm() else ():
                if not session._is_clean() and vars(session).get(TRANSACTION_ATTRIBUTE) not in _suspected:
                    self._roots_changed_by_callers.add(session.get_transaction() or session)
            for transaction, paths_and_threads in _suspected.items():  # step 4
                if paths_and_threads & {self._path, current_thread()}:
                    transaction.suspected_requests.add(self._acquire_id.request_context)
        return self

    def __exit__(self, *_: object) -> None:
        current_session_changes.set(vars(self).pop("_outer", None))
        self.close()

    def close(self) -> None:
        """Stop tracking the attempt. From now on, `uncommitted_changes` finds nothing."""
        _calls_before_orm.discard(self)
        acquire_id, self._acquire_id = self._acquire_id, None
        if acquire_id is not None:
            acquire_id.close()

    def has_made(self, connection: Any) -> bool:
        """
        Return whether the current attempt has made a connection, on the call's own task or thread.

        The hook for statements asks this. If so, a ``begin()`` on that connection is the call's, not its caller's.
        """
        if self._acquire_id is None or connection not in creators:
            return False
        # If the call has imported the ORM, a session may have made the connection unseen. A rollback of the connection
        # alone would break that session.
        if self in _calls_before_orm and has_orm():
            return False
        # `creators` has the request that has made a session or connection, and the id under which it did so.
        creator, created_under = creators[connection]
        return creator == self._acquire_id.request_context.request and _is_under(
            created_under, self._acquire_id
        )

    def unseen(self) -> list[SqlAlchemyTransaction]:
        """
        If the call has imported the ORM itself, return the open transactions of all sessions: it may have used any.
        """
        return (
            [transaction for transaction, _ in _open_transactions(all_sessions())]
            if self in _calls_before_orm and has_orm()
            else []
        )

    def is_in_transaction(self) -> bool:
        """
        Return whether the call has used or begun a transaction that is still open, even without a write.

        A scheduler asks this about the decorators of a job, to choose the table's column.
        """
        if (acquire_id := self._acquire_id) is None or self.unseen():
            return bool(self.unseen())
        owners = [
            *acquire_id.used_sessions_and_connections(),
            *(
                owner
                for owner, (_, created_under) in creators.items()
                if _is_under(created_under, acquire_id)
            ),
        ]
        return any(owner.in_transaction() for owner in owners) or any(
            root.is_active for root in _begun_under(acquire_id)
        )

    def uncommitted_changes(self, *, has_caller: bool) -> dict[Any, str]:
        """
        Return each session or connection in which the call has left changes, with the reason against a rollback.

        An empty reason means that it should be rolled back. `has_caller` selects the table's column for a direct call.
        """
        reason_by_owner: dict[Any, str | None] = {}
        if acquire_id := self._acquire_id:
            self._own_roots.update(_begun_under(acquire_id))
            for transaction, root in _open_transactions(acquire_id.used_sessions_and_connections()):
                reason_by_owner[transaction.owner] = self._apply_table(
                    transaction, root, acquire_id, has_caller
                )
        for transaction in self.unseen():
            if reason_by_owner.get(transaction.owner) is None:  # it may be another thread's
                reason_by_owner[transaction.owner] = (
                    "is unknown, since the ORM was first imported during the call"
                )
                # Remember the transaction, so that a later call of this loop or thread can have it rolled back (see
                # `__enter__`). Not in a task: other tasks may have worked there unseen, and a rollback would drop their
                # rows. `install_hooks` returns whether the uses of sessions are tracked from now on.
                if not has_caller and running_task() is None and install_hooks():
                    _suspected.setdefault(transaction, set()).update((self._path, current_thread()))
        return {
            owner: reason
            for owner, reason in reason_by_owner.items()
            if owner is not None and reason is not None
        }

    def _apply_table(
        self, transaction: SqlAlchemyTransaction, root: Any, acquire_id: AcquireId, has_caller: bool
    ) -> str | None:
        """
        Apply the module's table to one transaction. `has_caller` selects the column for a direct call.

        Return None to do nothing, an empty string to roll back, or else the reason why it must not be rolled back.
        """
        # A connection's root is removed from `acquire_id_at_begin` once code under no id uses it.
        is_own = root in self._own_roots and root in acquire_id_at_begin
        # A session or connection that the call has used may by now be in a transaction that the call has not: the call
        # may have ended its own, and another request may have begun this one.
        is_used = (
            is_own
            or transaction.has_written(acquire_id)
            or any(
                _is_under(used_under, acquire_id)
                for used_under in [*transaction.acquire_id_by_request.values()]
            )
        )
        if not is_used or _ends_elsewhere(transaction, root, acquire_id):  # row 1
            return None
        shared_reason = _why_shared(transaction, root, acquire_id, is_own)
        # Row 2. The call's own, unshared transaction has changes also if it locks rows or is broken
        # (`may_block_others`).
        if not (
            transaction.is_changed(acquire_id)
            or (is_own and not shared_reason and transaction.may_block_others)
        ):
            return None
        if shared_reason or is_own:  # rows 3 and 4
            return shared_reason
        is_callers = transaction.owner_kind == "connection" or root in self._roots_changed_by_callers  # row 5
        return "is its caller's" if is_callers or has_caller else ""  # row 6


def mark_work_finished() -> None:
    """
    Record that the calling code's work is done and will not run again, so that no rollback may undo its changes.

    Those changes may stay uncommitted until a later call fails in the same transaction. So this marks as shared (row 3)
    each changed transaction that the calling request has used, and each that is `unseen`. A transaction that an outer
    request has recorded is marked too, unless another worker uses it: an outer request also records the sessions of the
    other workers that it has started.
    """
    if call := current_session_changes.get():
        for unseen in call.unseen():
            unseen.has_finished_work = True
    if (acquire_id := current_acquire_id()) is None:
        return
    own_contexts = {outer_id.request_context for outer_id in acquire_id.with_outer_ids()}
    for context in own_contexts:
        for transaction, _ in _open_transactions(context.used_since()):
            has_other_worker = any(
                used_under and used_under.request_context not in own_contexts
                for used_under in _other_users(transaction).values()
            )
            if (context is acquire_id.request_context or not has_other_worker) and transaction.is_changed():
                transaction.has_finished_work = True


# --- the rows of the table


def _ends_elsewhere(transaction: SqlAlchemyTransaction, root: Any, acquire_id: AcquireId) -> bool:
    """
    Return whether other tasks or threads, which still run as after ``gather``, will end the transaction.

    The failed call has then not left it behind. That is assumed in two cases:

    - Another request has created the owner under the call (`_other_creator`), and is known to be running.
    - Only `_other_users` have used the transaction, and they can be expected to end it: all are known to be running, or
      it was opened by an explicit ``begin()``, whose block ends it. For a connection, such a ``begin()`` counts only if
      it has an `_other_creator`.
    """
    creator = _other_creator(transaction, acquire_id)
    other_users = _other_users(transaction)
    # Whether an explicit ``begin()`` has opened it. A connection does not record that, so it is assumed if the root is
    # missing from `acquire_id_at_begin`, which as a rule has only the roots that a statement has begun.
    is_in_block = (
        root.origin.name == "BEGIN"
        if transaction.owner_kind == "session"
        else creator and root not in acquire_id_at_begin
    )
    will_be_ended = is_in_block or all(request.is_running for request in other_users)
    return bool(
        (creator and creator.is_running)
        or (other_users and len(other_users) == len(transaction.acquire_id_by_request) and will_be_ended)
    )


def _why_shared(transaction: SqlAlchemyTransaction, root: Any, acquire_id: AcquireId, is_own: bool) -> str:
    """
    Return why a rollback would destroy more than the call's changes; empty if no reason is known.

    `is_own` says whether the call has begun the transaction.
    """
    if transaction.has_finished_work:
        return "holds finished work"
    if _other_users(transaction) or _other_creator(transaction, acquire_id):
        return "is in use by another task or thread"
    if transaction.owner_kind == "connection":
        return "has been joined by a session" if is_joined_by_session(root.connection) else ""
    # `will_commit` is False if the session's changes wait for the commit of a connection, and not for its own.
    if root.session.is_active and not will_commit(root.session):
        return "has joined the transaction of a Connection, as in a test"
    # After a rollback inside the block of ``begin()`` or ``begin_nested()``, each later use of the session would fail.
    # But SQLAlchemy also sets the origin BEGIN if the transaction began with a savepoint.
    if root.origin.name == "BEGIN" or root.session.in_nested_transaction():
        return (
            ""
            if is_own and root in transactions_with_savepoints
            else "comes from session.begin() or begin_nested()"
        )
    return ""


def _other_creator(transaction: SqlAlchemyTransaction, acquire_id: AcquireId) -> AppRequest | None:
    """
    Return the request that has created the transaction's owner under the call, if it may still run.

    Return None if there is none, or if the calling request is that creator or has used the transaction.
    """
    if (owner := transaction.owner) is None:
        return None
    creator, created_under = creators.get(owner, (None, None))
    is_other = (
        creator
        # `is_running` is None if that is unknown, as for a plain thread.
        and creator.is_running is not False
        and current_request() not in (creator, *transaction.acquire_id_by_request)
    )
    return creator if is_other and _is_under(created_under, acquire_id) else None


def _other_users(transaction: SqlAlchemyTransaction) -> dict[AppRequest, AcquireId | None]:
    """
    Return the other requests that have used a transaction and may still run, each with the id it last did so under.

    One that is known to have ended never counts. Whether a plain thread's work has ended is unknown, so its id decides:
    it counts as long as the id's request, or one that it was started under, holds any lock or is in a call (`grants`).
    One without an id counts only if it is known to be running.
    """
    own_request = current_request()
    return {
        request: acquire_id
        for request, acquire_id in list(transaction.acquire_id_by_request.items())
        if request != own_request and request.is_running is not False
        if (
            any(outer_id.request_context.grants for outer_id in acquire_id.with_outer_ids())
            if acquire_id
            else request.is_running
        )
    }


def _is_under(inner: AcquireId | None, outer: AcquireId) -> bool:
    """Return whether code that runs under `inner` also runs under `outer`."""
    chain = () if inner is None else inner.with_outer_ids()
    # The chain has `inner`, and the ids under which its request and the outer ones were started. The ids of one request
    # share a context, and a later id has a larger number.
    return any(
        link.request_context is outer.request_context and link.number >= outer.number for link in chain
    )


# --- finding transactions


def _begun_under(acquire_id: AcquireId) -> list[Any]:
    """Return the roots that have begun under an id."""
    return [root for root, begun_under in acquire_id_at_begin.items() if _is_under(begun_under, acquire_id)]


def _open_transactions(owners: Iterable[Any]) -> list[tuple[SqlAlchemyTransaction, Any]]:
    """
    Return the open transactions of these sessions and connections, each with its root.

    The transaction of a session is tracked from now on. That of a connection counts only if it is tracked already.
    """
    transactions: list[tuple[SqlAlchemyTransaction, Any]] = []
    for owner in owners:
        root = owner.get_transaction()
        # Only the root of a session has this attribute. `of` returns its tracking object, and creates one if necessary.
        if hasattr(root, "session"):
            transactions.append((SessionKeepingTransaction.of(root), root))
        elif (tracked := vars(owner).get(TRANSACTION_ATTRIBUTE)) and tracked.owner is owner:
            transactions.append((tracked, root))
    return transactions
