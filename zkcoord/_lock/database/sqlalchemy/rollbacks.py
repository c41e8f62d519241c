"""
Rolls back a session that `attempts` has chosen. An error ends the transaction, too: SQLAlchemy drops the connection.

A plain session is rolled back on the calling thread, to which its driver and its listeners may be tied. So it has only
the time limits of its own statements.
"""

import sys
from contextlib import suppress
from typing import Any

from zkcoord._runtime import clock, signals

#: Seconds for the rollback of an ``AsyncSession``. No further object is reloaded after half of them.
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
    root, timeout = session.get_transaction(), sys.modules["asyncio"].timeout
    with signals.ignoring_errors():
        # After one cancellation, a driver may wait for the server to confirm it.
        async with timeout(LIMIT_S * 1.1), timeout(LIMIT_S):
            await sys.modules["sqlalchemy.util"].greenlet_spawn(_roll_back_and_reload, session)
    return root is None or session.get_transaction() is not root


def _is_awaited(session: Any) -> bool:
    find = getattr(sys.modules.get("sqlalchemy.ext.asyncio"), "async_session", None)
    return find is not None and find(session) is not None


def _roll_back_and_reload(session: Any) -> None:
    """A rollback expires all objects, and under asyncio they cannot load themselves. The oldest come first."""
    until, sqlalchemy = clock.now() + LIMIT_S / 2, sys.modules["sqlalchemy"]
    loaded = [
        (one, [name for name in sqlalchemy.inspect(one).mapper.attrs.keys() if name in vars(one)])  # noqa: SIM118
        for one in session.identity_map.values()
    ]
    session.rollback()
    try:
        for one, names in loaded:
            if names and one in session and clock.now() < until:
                with suppress(sqlalchemy.exc.InvalidRequestError):  # its row is gone
                    session.refresh(one, names)
    finally:
        if (reads := session.get_transaction()) is not None:
            reads.close()  # unlike the session's methods, this neither expires nor detaches them
