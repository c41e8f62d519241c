"""
Rolls back a session or connection of SQLAlchemy in which a failed run of a user's function has left changes.

`failed_calls` chooses what to roll back. Errors are ignored, since an error ends the transaction, too.

A blocking session is rolled back on the calling thread, to which its database driver and its listeners may be tied. So
it has only the time limits of its own statements.
"""

import sys
from collections.abc import Callable
from typing import Any

from zkcoord._lock.database.sqlalchemy.session_rows import is_async, loaded_values, reload_queries
from zkcoord._runtime import signals

#: Seconds for each request of an ``AsyncSession``: its rollback, and each query that reloads objects.
LIMIT_S = 10.0


def roll_back_session(session: Any) -> bool:
    """
    Roll back a session or connection, and return whether its transaction has ended.

    One for asyncio is left alone, since it cannot roll back without its event loop.
    """
    # `root` is the outermost transaction. It has ended if the session has none afterwards, or another one.
    root = session.get_transaction()
    if not _is_for_asyncio(session):
        with signals.ignoring_errors():
            session.rollback()
    return root is None or session.get_transaction() is not root


async def roll_back_session_async(session: Any) -> bool:
    """
    Roll back a session or connection, and return whether its transaction has ended.

    This also works for the session within an ``AsyncSession``, whose objects are loaded again afterwards.
    """
    if not _is_for_asyncio(session):
        return roll_back_session(session)
    root = session.get_transaction()
    with signals.ignoring_errors():
        # A rollback expires all objects, and under asyncio they cannot load themselves. So note their loaded attributes
        # now, and load those again afterwards. Only a session has objects, and only its transaction has the attribute
        # ``session``.
        objects = list(session.identity_map.values()) if hasattr(root, "session") else []
        former = {state: loaded_values(state) for state in map(sys.modules["sqlalchemy"].inspect, objects)}
        await _run_with_timeout(session.rollback)
        try:
            # An object that was added in the transaction is no longer persistent, and has no row to load.
            for query in reload_queries(
                session, {state: former[state] for state in former if state.persistent}
            ):
                await _run_with_timeout(query)
        finally:
            # The queries may have begun a new transaction.
            if (reload_transaction := session.get_transaction()) is not None:
                # Unlike the session's `close`, that of the transaction neither expires nor detaches objects.
                await _run_with_timeout(reload_transaction.close)
    return root is None or session.get_transaction() is not root


def _is_for_asyncio(owner: Any) -> bool:
    """Return whether a session or connection is the one within an ``AsyncSession`` or ``AsyncConnection``."""
    # Only a connection has `exec_driver_sql`.
    return bool(owner.dialect.is_async) if hasattr(owner, "exec_driver_sql") else is_async(owner)


async def _run_with_timeout(request: Callable[[], object]) -> None:
    """Run a blocking call of SQLAlchemy on the event loop, in its greenlet. Raise `TimeoutError` after `LIMIT_S`."""
    timeout = sys.modules["asyncio"].timeout
    # Two timeouts: after the first cancellation, a driver may wait for the server to confirm it.
    async with timeout(LIMIT_S * 1.1), timeout(LIMIT_S):
        await sys.modules["sqlalchemy.util"].greenlet_spawn(request)
