"""
Rolls back a session or connection that `attempts` has chosen. An error ends the transaction, too.

A plain session is rolled back on the calling thread, to which its driver and its listeners may be tied. So it has only
the time limits of its own statements.
"""

import sys
from collections.abc import Callable
from typing import Any

from zkcoord._lock.database.sqlalchemy.session_rows import is_async, loaded_values, reload_queries
from zkcoord._runtime import signals

#: Seconds for each request of an ``AsyncSession``: its rollback, and each query that reloads objects.
LIMIT_S = 10.0


def roll_back_session(session: Any) -> bool:
    """Return whether its transaction has ended. That of an ``AsyncSession`` cannot, without its event loop."""
    root = session.get_transaction()
    if not _is_awaited(session):
        with signals.ignoring_errors():
            session.rollback()
    return root is None or session.get_transaction() is not root


async def roll_back_session_async(session: Any) -> bool:
    """As `roll_back_session`, also for the session within an ``AsyncSession``."""
    if not _is_awaited(session):
        return roll_back_session(session)
    root = session.get_transaction()
    with signals.ignoring_errors():
        # A rollback expires all objects, and under asyncio they cannot load themselves.
        objects = list(session.identity_map.values()) if hasattr(root, "session") else []
        former = {state: loaded_values(state) for state in map(sys.modules["sqlalchemy"].inspect, objects)}
        await _awaited(session.rollback)
        try:
            for query in reload_queries(
                session, {state: former[state] for state in former if state.persistent}
            ):
                await _awaited(query)
        finally:
            if (reads := session.get_transaction()) is not None:
                await _awaited(reads.close)  # unlike the session's, this neither expires nor detaches objects
    return root is None or session.get_transaction() is not root


def _is_awaited(owner: Any) -> bool:
    return bool(owner.dialect.is_async) if hasattr(owner, "exec_driver_sql") else is_async(owner)


async def _awaited(request: Callable[[], object]) -> None:
    timeout = sys.modules["asyncio"].timeout
    # After one cancellation, a driver may wait for the server to confirm it.
    async with timeout(LIMIT_S * 1.1), timeout(LIMIT_S):
        await sys.modules["sqlalchemy.util"].greenlet_spawn(request)
