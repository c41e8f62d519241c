"""
Wraps the two private methods that each use of a session passes. SQLAlchemy is never imported here.

None of its classes gets a listener. Adding one makes each thread fail that is inside the program's listener for the
same event, and slows all sessions. Besides, ``do_orm_execute`` breaks ``yield_per`` in 2.0.
"""

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

from zkcoord import _platform
from zkcoord._lock.database.kept import keepers
from zkcoord._lock.database.sqlalchemy.marks import latest
from zkcoord._lock.database.sqlalchemy.snapshots import note_begin
from zkcoord._runtime import clock, process
from zkcoord._runtime.mutex import BriefMutex
from zkcoord._runtime.private_names import warn_missing

#: Gets a session, and the ``Connection`` that it is about to use; None if it only takes an object.
_OnUse = Callable[[Any, Any], None]

#: The last stands for 2.0: the sessions of 1.4 do not pass ``Connection.execute``.
_NEEDED = (
    ("SessionTransaction", "_connection_for_bind"),
    ("Session", "_before_attach"),
    ("Session", "_is_clean"),
    ("SessionTransactionOrigin", "BEGIN"),
)

_is_settled = False
_hooking = BriefMutex()
process.in_child(_platform.unlocker(_hooking))


def hook_sessions(on_use: _OnUse) -> None:
    """From now on, date the transactions of all sessions, and report each use that may concern a lock."""
    global _is_settled
    with _hooking:
        # Another thread may be importing it.
        if _is_settled or not hasattr(sys.modules["sqlalchemy.orm"], "Session"):
            return
        orm = sys.modules["sqlalchemy.orm.session"]
        missing = [f"{kind}.{name}" for kind, name in _NEEDED if not hasattr(getattr(orm, kind, None), name)]
        if not missing:
            transaction, session = orm.SessionTransaction, orm.Session
            transaction._connection_for_bind = _connecting(transaction._connection_for_bind, on_use)
            session._before_attach = _attaching(session._before_attach, on_use)
        _is_settled = True
    for name in missing:
        warn_missing("sqlalchemy", name, "keep a lock until a session's commit")


def _connecting(method: Callable[..., Any], on_use: _OnUse) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(transaction: Any, bind: Any, *arguments: Any, **keywords: Any) -> Any:
        is_new = bind not in getattr(transaction, "_connections", (bind,)) and transaction.parent is None
        begins = is_new and not (hasattr(bind, "in_transaction") and bind.in_transaction())
        before = clock.now()  # a listener may read, and then lock
        connection = method(transaction, bind, *arguments, **keywords)
        if begins:
            note_begin(connection, before)
        if keepers or latest.get():
            on_use(transaction.session, connection)
        return connection

    return wrapper


def _attaching(method: Callable[..., Any], on_use: _OnUse) -> Callable[..., Any]:
    @wraps(method)
    def wrapper(session: Any, *arguments: Any, **keywords: Any) -> Any:
        result = method(session, *arguments, **keywords)
        if keepers or latest.get():
            on_use(session, None)
        return result

    return wrapper
