"""
Decides what becomes of the changes that a failed call of a user's function has left in sessions of SQLAlchemy.

The next call would commit them with its own, and until then they block the rows for other hosts. A call has *left
changes* in a session that it has used, if that has written under it, has unflushed changes, or has a failed flush.
zkcoord acts only on such a session, and only where it swallows the error:

| the transaction               | a job's direct call, with attempts left | zkcoord's own loops |
|-------------------------------|-----------------------------------------|---------------------|
| began in this call            | roll back, retry                        | roll back, go on    |
| began before it               | raise                                   | roll back, go on    |
| is shared; see `_why_shared`  | raise                                   | log an error, go on |

In the first row, it is enough that the transaction has locked rows, or that an error has broken it.

Whole transactions are judged, never single changes. Core connections do not count. SQLAlchemy is never imported here.
"""

import sys
from collections.abc import Callable, Iterable
from functools import cache, wraps
from typing import Any, NamedTuple, Self
from weakref import WeakSet, ref

from zkcoord._lock.database.sqlalchemy.keeping import hook
from zkcoord._lock.database.sqlalchemy.marks import Mark, Trail, current_mark
from zkcoord._lock.database.sqlalchemy.owners import OfSession
from zkcoord._lock.database.sqlalchemy.sessions import all_sessions, will_commit, would_flush
from zkcoord._lock.shared_thread import Request, current_request

#: Where a session's outermost transaction has the mark under which it began.
_BEGAN = "_zkcoord_began"

#: Set on one that had changes when some work ended that will not come again.
_FINISHED = "_zkcoord_has_finished_work"

#: Set on one with a savepoint. If that came first, SQLAlchemy gives it the origin of ``session.begin()``.
_NESTS = "_zkcoord_has_had_a_savepoint"


class Left(NamedTuple):
    """A session in which a call has left changes, and why it must not be rolled back; empty if it may."""

    session: Any
    obstacle: str


class SessionChanges:
    """
    Follows the sessions that a call uses, from each entry until `close`. The attempts of a direct call share one.

    It has a `Mark`, but is no lock, and keeps nothing.
    """

    _may_be_kept = False  # as a `Mark` asks of a grant
    _mark: Mark | None = None
    _is_blind = False  # the call has begun before the ORM was imported
    _own: frozenset[ref[Any]] = frozenset()  # the transactions that its attempts have begun

    def __enter__(self) -> Self:
        self._is_blind = not _has_orm()
        if not self._is_blind:
            hook()
            _note_beginnings(sys.modules["sqlalchemy.orm"].SessionTransaction)
            # Between two attempts, another task may have used the session.
            roots = [root for weak in self._own if (root := weak()) and root.is_active]
            self._own = frozenset(
                ref(root) for root in roots if None not in OfSession.of(root).users.values()
            )
            self._mark = Mark(self)
            self._of_callers = WeakSet(filter(_has_changes, _roots_of(self._mark.trail)))
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """From now on, nothing is `left`."""
        for root in self._unseen():
            vars(root)[_FINISHED] = True
        mark, self._mark, self._is_blind = self._mark, None, False
        if mark is not None:
            mark.close()

    def _unseen(self) -> list[Any]:
        """Return the transactions that the call may have used, if it has imported the ORM itself."""
        return _roots(all_sessions()) if self._is_blind and _has_orm() else []

    def left(self, *, has_caller: bool) -> list[Left]:
        """Apply the table. `has_caller`: its middle column."""
        if (mark := self._mark) is None:
            return [
                Left(root.session, "is unknown, since the ORM was first imported during the call")
                for root in self._unseen()
            ]
        found = []
        for root in _roots(mark.owners()):
            if _is_under(vars(root).get(_BEGAN), mark):
                self._own |= {ref(root)}
            is_own, transaction = ref(root) in self._own, OfSession.of(root)
            # The call may have ended its own, and another request have begun this one.
            is_used = transaction.has_written(mark) or any(
                _is_under(one, mark) for one in list(transaction.users.values())
            )
            if (is_own or is_used) and not _ends_elsewhere(root):
                is_callers = root in self._of_callers or (has_caller and not is_own)
                why = _why_shared(root, is_own) or ("is its caller's" if is_callers else "")
                if _has_changes(root, mark) or (is_own and transaction.is_in_the_way and not why):
                    found.append(Left(root.session, why))
        return found


def note_finished() -> None:
    """Note that the calling code's work will not come again, so that no rollback may undo the changes so far."""
    if (mark := current_mark()) is None:
        return
    around = {one.trail for one in mark.chain()}
    for trail in around:
        for root in _roots_of(trail):
            # The calls around it also see the sessions of the workers beside it.
            is_beside = any(one and one.trail not in around for one in _other_users(root).values())
            if (trail is mark.trail or not is_beside) and _has_changes(root):
                vars(root)[_FINISHED] = True


# --- the rows of the table


def _has_changes(root: Any, mark: Mark | None = None) -> bool:
    """Of its writes, only those under `mark` count; None = under any."""
    session = root.session
    if OfSession.of(root).has_written(mark) or not session.is_active:
        return True
    return not session._is_clean() and would_flush(session)


def _is_under(inner: Mark | None, mark: Mark) -> bool:
    chain = () if inner is None else inner.chain()
    return any(one.trail is mark.trail and one.number >= mark.number for one in chain)


def _why_shared(root: Any, is_own: bool) -> str:
    """Return what a rollback would destroy besides the call's changes; empty if nothing is known."""
    session = root.session
    if _FINISHED in vars(root):
        return "holds finished work"
    if _other_users(root):
        return "is in use by another task or thread"
    if session.is_active and not will_commit(session):
        return "has joined that of a Connection, as in a test"
    # After a rollback inside such a block, each later use of the session would fail.
    if (root.origin.name == "BEGIN" or session.in_nested_transaction()) and not (
        is_own and _NESTS in vars(root)
    ):
        return "comes from session.begin() or begin_nested()"
    return ""


def _ends_elsewhere(root: Any) -> bool:
    """Whether only tasks or threads have used it that still run, as after ``gather``. They end their own."""
    users, others = OfSession.of(root).users, _other_users(root)
    is_sure = root.origin.name == "BEGIN" or all(one.is_running for one in others)
    return bool(others) and len(others) == len(users) and is_sure


def _other_users(root: Any) -> dict[Request, Mark | None]:
    """Return the other requests that have used it, and may still run: under the same lock or call, if they had one."""
    own = current_request()
    return {
        request: mark
        for request, mark in list(OfSession.of(root).users.items())
        if request != own and request.is_running is not False
        if (any(one.trail.grants for one in mark.chain()) if mark else request.is_running)
    }


# --- finding transactions


def _has_orm() -> bool:
    return hasattr(sys.modules.get("sqlalchemy.orm"), "Session")  # another thread may be importing it


def _roots(owners: Iterable[Any]) -> list[Any]:
    """Return the open outermost transactions of those that are sessions."""
    kind = getattr(sys.modules.get("sqlalchemy.orm"), "Session", ())
    return [root for one in owners if isinstance(one, kind) and (root := one.get_transaction()) is not None]


def _roots_of(trail: Trail) -> list[Any]:
    return _roots(weak() for weak in list(trail.used))


@cache
def _note_beginnings(kind: Any) -> None:
    """Wrap the constructor of ``SessionTransaction``. For why this is no listener, see `hooks`."""
    begin: Callable[..., None] = kind.__init__

    @wraps(begin)
    def wrapper(transaction: Any, *arguments: Any, **keywords: Any) -> None:
        begin(transaction, *arguments, **keywords)
        if transaction.parent is None and (mark := current_mark()):
            vars(transaction)[_BEGAN] = mark
        elif transaction.nested:
            vars(transaction.parent)[_NESTS] = True

    kind.__init__ = wrapper
