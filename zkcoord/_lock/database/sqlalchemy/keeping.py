"""
Lets a session of SQLAlchemy keep the locks under which it has changed something; see `kept`.

A session counts only if the code under the lock has used it. It keeps the lock if it has written there, or has
unflushed changes at the release. Any thread may end it. SQLAlchemy is never imported here.
"""

from typing import Any

from zkcoord._lock.database.sqlalchemy.hooks import hook_sessions
from zkcoord._lock.database.sqlalchemy.marks import Mark, current_mark
from zkcoord._lock.database.sqlalchemy.transaction import KEY, Transaction
from zkcoord._lock.database.tied import Tied


def _note_use(session: Any, connection: Any) -> None:
    if mark := current_mark():
        mark.note_use(session)
    elif (found := vars(session).get(KEY)) is None or found.is_over:
        return
    if (root := session.get_transaction()) is not None:
        Transaction.of(root).note_use(mark, connection)


# --- for a grant


def watch(grant: Tied) -> None:
    """At an acquire: note from now on which sessions its context uses."""
    hook_sessions(_note_use)
    if grant._spec.guards_rows:
        grant._mark = Mark(grant)


def keep(grant: Tied, mark: Mark) -> None:
    """Before a release: let each session that has changed something under the grant keep its lock."""
    mark.close()
    for session in mark.sessions() if grant._may_be_kept else ():
        if (root := session.get_transaction()) is not None and root.is_active:  # else a flush has failed
            Transaction.of(root).keep(grant, mark, session)
