"""
Rolls back a session that `attempts` has chosen. An error ends the transaction, too: SQLAlchemy drops the connection.

A plain session is rolled back on the calling thread, to which its driver and its listeners may be tied. So it has only
the time limits of its own statements.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from zkcoord._runtime import signals

#: Seconds for each request of an ``AsyncSession``: its rollback, and each query that reloads objects.
LIMIT_S = 10.0

#: How many objects one query reloads.
_BATCH = 500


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
    loaded = [(one, set(vars(one))) for one in session.identity_map.values()]
    with signals.ignoring_errors():
        await _awaited(session.rollback)
        try:
            for query in _reloads(session, loaded):
                with suppress(sys.modules["sqlalchemy.exc"].InvalidRequestError):  # its row is gone
                    await _awaited(query)
        finally:
            if (reads := session.get_transaction()) is not None:
                await _awaited(
                    reads.close
                )  # unlike the session's methods, this neither expires nor detaches objects
    return root is None or session.get_transaction() is not root


def _is_awaited(session: Any) -> bool:
    find = getattr(sys.modules.get("sqlalchemy.ext.asyncio"), "async_session", None)
    return find is not None and find(session) is not None


async def _awaited(request: Callable[[], object]) -> None:
    timeout = sys.modules["asyncio"].timeout
    # After one cancellation, a driver may wait for the server to confirm it.
    async with timeout(LIMIT_S * 1.1), timeout(LIMIT_S):
        await sys.modules["sqlalchemy.util"].greenlet_spawn(request)


def _reloads(session: Any, loaded: list[tuple[Any, set[str]]]) -> Iterator[Callable[[], object]]:
    """
    Yield the queries that give objects the attributes back that they had.

    A rollback expires all of them, and under asyncio they cannot load themselves.
    """
    sqlalchemy, keys = sys.modules["sqlalchemy"], defaultdict(list)
    states = [(sqlalchemy.inspect(one), names) for one, names in loaded if one in session]
    for state, names in states:
        if len(state.identity) == 1:
            related = tuple(one for one in state.mapper.relationships if one.key in names)
            # As for a lazy load, these still apply. One may hide the rows of other tenants.
            criteria = tuple(
                one for one in state.load_options if isinstance(one, sqlalchemy.orm.LoaderCriteriaOption)
            )
            keys[state.mapper, related, criteria].append(state.identity[0])
    for (mapper, related, criteria), values in keys.items():
        of_all = sqlalchemy.select(mapper).options(
            *(sqlalchemy.orm.selectinload(one.class_attribute) for one in related)
        )
        for at in range(0, len(values), _BATCH):
            query = of_all.options(*criteria).where(mapper.primary_key[0].in_(values[at : at + _BATCH]))
            yield partial(lambda query: session.scalars(query).unique().all(), query)
    for state, names in states:
        if missing := list(names & state.unloaded):
            yield partial(session.refresh, state.object, missing)
