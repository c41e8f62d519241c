"""`release_after_commit`: keeps a lock until a caller commits a session of SQLAlchemy, which is never imported here."""

import sys
from typing import Any

from zkcoord._lock.connections import Transactional, check_begun
from zkcoord._lock.grant import Grant
from zkcoord.errors import ConfigError

#: The key in ``session.info`` for the grants to release.
_GRANTS = "zkcoord.release_after_commit"


def release_after_commit(grant: Grant, session: Transactional) -> None:
    """
    Release a grant when a SQLAlchemy session's transaction ends, by a commit, rollback or close.

    For code inside a transaction that a caller commits, such as ``with Session.begin() as session:``. Acquire the lock
    before the session's first statement. If the lock is lost before the commit, the commit raises `GrantLostError` and
    nothing is committed. Savepoints do not release the grant.

    Args:
        grant: the grant to release. Do not release it yourself.
        session: a ``Session`` or ``scoped_session``. If it has no transaction, one is begun. If the session has joined
            an outer transaction of its connection, the grant is released before that one ends.

    Raises:
        ConfigError: `session` is not a SQLAlchemy session.
        GrantLostError, NotHeldError: the grant was lost or released before this call.

    Safety: the grant is released in the thread that ends the transaction.
    """
    if not isinstance(grant, Grant):
        raise ConfigError(f"grant must be a Grant, as acquire() returns it, not {type(grant).__name__}")
    orm = sys.modules.get("sqlalchemy.orm")
    real: Any = session() if orm is not None and isinstance(session, orm.scoped_session) else session
    if orm is None or not isinstance(real, orm.Session):
        raise ConfigError(
            f"session must be a SQLAlchemy Session, not {type(real).__name__}; for other connections use"
            " `with hold_until_commit(lock, connection):`"
        )
    grant.check()
    grants: list[Grant] | None = real.info.get(_GRANTS)
    if grants is None:
        # The listeners are never removed: SQLAlchemy cannot remove a listener while it runs.
        grants = real.info[_GRANTS] = []
        listen = sys.modules["sqlalchemy"].event.listen
        listen(real, "before_commit", _check_before_commit)
        listen(real, "after_transaction_end", _release_after_end)
    if not real.in_transaction():
        real.begin()
    grants.append(grant)  # before connecting, which may fail
    check_begun(real)


def _check_before_commit(session: Any) -> None:
    grants: list[Grant] = session.info[_GRANTS]
    if grants:
        session.flush()  # may take long, so check the grants after it
    for grant in grants:
        grant.check()


def _release_after_end(session: Any, transaction: Any) -> None:
    if transaction.parent is not None:
        return  # a savepoint, or a part of a flush
    grants: list[Grant] = session.info[_GRANTS]
    while grants:
        grants.pop().release()
