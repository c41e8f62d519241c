"""`release_after_commit`: keeps a lock until a caller commits a session of SQLAlchemy, which is never imported here."""

import sys
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from zkcoord._lock.connections import (
    Transactional,
    check_begun,
    has_snapshot,
    has_written_file,
    is_on_sqlite,
    unscoped,
)
from zkcoord._lock.fence import fence_all
from zkcoord._lock.grant import Grant
from zkcoord._runtime.log import EventLog, get_logger
from zkcoord.errors import ConfigError

log: EventLog = get_logger("lease")

#: The key of `_Kept` in ``session.info``.
_KEPT = "zkcoord.release_after_commit"

#: PostgreSQL's and MySQL's codes for a missing privilege, and for a read-only transaction.
_FORBIDDEN = ("42501", "25006", 1142, 1143, 1792)

#: PostgreSQL's code for a transaction that an earlier error has aborted.
_ABORTED = "25P02"

_STALE = (
    "the transaction began before the lock was acquired, and at its isolation level, it keeps reading the rows from"
    ' then: acquire before its first statement, or give the engine isolation_level="READ COMMITTED"'
)
_NO_DEFAULT = (
    "the session chooses a database for each statement, so it would also commit after the lock is lost: give it the"
    " lock's database as the default, as in Session(engine, binds=…)"
)
_NO_RIGHT = (
    "the transaction may not lock the lock's row, so it would also commit after the lock is lost: unless it is"
    " read-only, grant its user SELECT and UPDATE on zkcoord's table of locks"
)

#: The problems that have been logged, by engine; for sessions without one, by their class.
_reported: WeakKeyDictionary[Any, set[str]] = WeakKeyDictionary()


@dataclass
class _Kept:
    """
    What a session keeps until its transaction ends.

    Attributes:
        is_joined: whether the transaction is part of an outer one, as in many test suites. A fence would then block
            the lock until that one ends.
        expired: without ``expire_on_commit``, the attributes that were expired, by the state of their object.
    """

    grants: list[Grant] = field(default_factory=list)
    is_joined: bool = False
    expired: dict[Any, set[str]] = field(default_factory=dict)


def release_after_commit(grant: Grant, session: Transactional) -> None:
    """
    Release a grant when a SQLAlchemy session's transaction ends, by a commit, rollback or close.

    For code inside a transaction that a caller commits, such as ``with Session.begin() as session:``. If the lock is
    lost before the commit, the commit raises `GrantLostError` and nothing is committed. With a `SqlLock` in the
    session's default database, the database enforces that. Savepoints do not release the grant.

    The session's objects are expired, so they are read again under the lock. Attributes that you have changed keep
    their values. Above READ COMMITTED, which includes the default of MySQL and MariaDB, the database itself keeps
    returning old rows: acquire before the transaction's first statement there. Otherwise a warning is logged.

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
    real = unscoped(session)
    if orm is None or not isinstance(real, orm.Session):
        raise ConfigError(
            f"session must be a SQLAlchemy Session, not {type(real).__name__}; for other connections use"
            " `with hold_until_commit(lock, connection):`"
        )
    grant.check()
    kept: _Kept | None = real.info.get(_KEPT)
    if kept is None:
        # The listeners are never removed: SQLAlchemy cannot remove a listener while it runs.
        kept = real.info[_KEPT] = _Kept()
        listen = sys.modules["sqlalchemy"].event.listen
        listen(real, "before_commit", _check_before_commit)
        listen(real, "after_transaction_end", _release_after_end)
    if not real.in_transaction():
        real.begin()
    is_first, is_again = not kept.grants, any(other._hold is grant._hold for other in kept.grants)
    kept.grants.append(grant)  # before connecting, which may fail
    if is_again:
        return
    bind = _default_bind(real)
    if is_first:
        kept.is_joined = isinstance(bind, sys.modules["sqlalchemy"].Connection) and bind.in_transaction()
    check_begun(real)
    _expire_unchanged(real, kept)
    if bind is not None and has_snapshot(real.connection().connection.dbapi_connection, bind.dialect.name):
        _report(bind.engine, "commit.stale_snapshot", grant, _STALE)


def _default_bind(session: Any) -> Any:
    """Return a session's engine or connection; None if it chooses one for each statement."""
    try:
        return session.get_bind()
    except sys.modules["sqlalchemy"].exc.UnboundExecutionError:
        return None


def _expire_unchanged(session: Any, kept: _Kept) -> None:
    """Have a session read its objects again. It does not flush: they may be incomplete, or in a flush already."""
    if session.expire_on_commit and not session.dirty:
        session.expire_all()
        return
    for instance in list(session.identity_map.values()):
        state = sys.modules["sqlalchemy"].inspect(instance)
        mapper = state.mapper
        unchanged = {
            name
            for name in (*mapper.column_attrs.keys(), *mapper.relationships.keys())
            if name in state.dict and not state.attrs[name].history.has_changes()
        }
        if state.modified and mapper.version_id_col is not None:  # the changes belong to the old version
            unchanged.discard(mapper.get_property_by_column(mapper.version_id_col).key)
        if unchanged:  # without names, `expire` would drop the changes
            session.expire(instance, unchanged)
            if not session.expire_on_commit:
                kept.expired.setdefault(state, set()).update(unchanged)


def _load_expired(session: Any, kept: _Kept) -> None:
    """Load what is still expired: without ``expire_on_commit``, programs read objects after their session's end."""
    errors = sys.modules["sqlalchemy"].exc
    while kept.expired:
        state, names = kept.expired.popitem()
        if (instance := state.object) is not None and (unloaded := names & state.unloaded):
            try:
                with suppress(errors.InvalidRequestError):  # it was deleted or expunged
                    session.refresh(instance, unloaded)
            except errors.DBAPIError as error:
                if _ABORTED in _codes(error):
                    return  # Nothing can be read any more, and the commit will roll back.
                raise


def _codes(error: Any) -> tuple[object, ...]:
    """Return the values among which the driver's error has the database's code."""
    return getattr(error.orig, "sqlstate", None), getattr(error.orig, "pgcode", None), *error.orig.args[:1]


def _check_before_commit(session: Any) -> None:
    kept: _Kept = session.info[_KEPT]
    if kept.grants:
        session.flush()  # may take long, so check the grants after it
        if not session.in_nested_transaction():
            _load_expired(session, kept)
    for grant in kept.grants:
        grant.check()
    # Not at the end of a savepoint: on MySQL and SQLite, a fence stops the renewals.
    if not (kept.is_joined or session.in_nested_transaction()):
        _fence([grant for grant in kept.grants if hasattr(grant, "fence")], session)


def _fence(grants: list[Grant], session: Any) -> None:
    """Fence the commit. Where the session cannot do that, log it, and go on with the check of the grants alone."""
    if not grants:
        return
    if _default_bind(session) is None:
        _report(type(session), "commit.unfenced", grants[0], _NO_DEFAULT)
        return
    connection = session.connection()
    driver = connection.connection.dbapi_connection
    if is_on_sqlite(driver) and not has_written_file(driver):
        return  # There is nothing to protect, and SQLite may refuse a reader's first write.
    try:
        # On PostgreSQL, an error outside a savepoint would abort the transaction.
        with connection.begin_nested() if connection.dialect.name == "postgresql" else nullcontext():
            fence_all(grants, connection)
    except sys.modules["sqlalchemy"].exc.DBAPIError as error:
        codes = _codes(error)
        if _ABORTED in codes:
            return  # There is nothing to protect: the commit will roll back.
        if not any(code in _FORBIDDEN for code in codes):
            raise
        _report(connection.engine, "commit.unfenced", grants[0], _NO_RIGHT)


def _report(source: object, event: str, grant: Grant, problem: str) -> None:
    reported = _reported.setdefault(source, set())
    if problem not in reported:
        reported.add(problem)
        log.warning(event, path=grant.path, problem=problem)


def _release_after_end(session: Any, transaction: Any) -> None:
    if transaction.parent is not None:
        return  # a savepoint, or a part of a flush
    session.info[_KEPT].expired.clear()
    grants = session.info[_KEPT].grants
    while grants:
        grants.pop().release()
