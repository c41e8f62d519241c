"""`release_after_commit`: keeps a lock until a caller commits a session of SQLAlchemy, which is never imported here."""

import sys
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from zkcoord._lock.grant import Grant
from zkcoord._lock.transactions.connections import (
    Transactional,
    check_begun,
    has_snapshot,
    has_written_file,
    is_on_sqlite,
    unscoped,
)
from zkcoord._lock.transactions.fence import fence_all
from zkcoord._lock.transactions.session_rows import Rows, states_of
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
_EXPIRED = (
    "the session's collections and mutable values, such as JSON, are replaced, so changes through older references"
    " to them are lost: name the objects that the lock guards with refresh=[…]"
)
_JOINED = (
    "the session's Connection was in a transaction already, so it would also commit after the lock is lost: bind the"
    " session to the engine, or acquire before the Connection's first statement"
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
        holds: for the `id` of each lock's hold, whether all objects have been expired under it.
        is_joined: whether the transaction is part of an outer one, as in many test suites. A fence would then block
            the lock until that one ends.
        checks_versions: whether the session has the listeners for version counters.
    """

    grants: list[Grant] = field(default_factory=list)
    holds: dict[int, bool] = field(default_factory=dict)
    is_joined: bool = False
    checks_versions: bool = False
    rows: Rows = field(default_factory=Rows)


def release_after_commit(
    grant: Grant, session: Transactional, *, refresh: Iterable[object] | None = None
) -> None:
    """
    Release a grant when a SQLAlchemy session's transaction ends, by a commit, rollback or close.

    For code inside a transaction that a caller commits, such as ``with Session.begin() as session:``. If the lock is
    lost before the commit, the commit raises `GrantLostError` and nothing is committed. With a `SqlLock` in the
    session's default database, the database enforces that. Savepoints do not release the grant.

    Let the session own the lock: give the lock a unique ``owner=``, and keep that name in ``session.info``. Otherwise
    the thread owns it, and in a pool such as FastAPI's, the next request on that thread re-enters it before the commit.
    Any other code that takes this lock in the request needs the same owner, or the request waits for itself.

    The database cannot reject a late commit if the session has no default bind, its ``Connection`` is in a transaction
    already, the user may not lock the row, or the transaction is read-only on PostgreSQL. ``commit.unfenced`` is then
    logged once.

    Lock before you load, or name the loaded objects in ``refresh=``. This call does not flush, and the next read of an
    attribute loads it. For an ``AsyncSession``, use `hold_until_commit_async`.

    Above READ COMMITTED, which includes the default of MySQL and MariaDB, the database keeps returning old rows:
    acquire before the transaction's first statement there. Otherwise a warning is logged.

    Args:
        grant: the grant to release. Do not release it yourself.
        session: a ``Session`` or ``scoped_session``. If it has no transaction, one is begun. If the session has joined
            an outer transaction of its connection, the grant is released before that one ends.
        refresh: the loaded objects that the lock guards, which are read again under it; ``()`` for none. Attributes
            that you have changed keep their values. The default expires all of the session's objects. It remains for
            older programs, is slow, and can lose changes to collections and JSON values, so always pass this.
            Without it, a version counter can also miss a stale write, or raise ``StaleDataError`` for a fresh one.

    Raises:
        ConfigError: `session` is not a SQLAlchemy session; or `refresh` has anything but objects of that session, in
            which case the grant is released.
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
    try:
        named = None if refresh is None else states_of(real, refresh)
    except BaseException:
        if kept is None or grant not in kept.grants:  # else the transaction relies on it, and releases it
            grant.release()
        raise
    _keep(grant, real, kept or _listen_to(real), named)


def _listen_to(session: Any) -> _Kept:
    # The listeners are never removed: SQLAlchemy cannot remove a listener while it runs.
    kept = session.info[_KEPT] = _Kept()
    listen = sys.modules["sqlalchemy"].event.listen
    listen(session, "before_commit", _check_before_commit)
    listen(session, "after_transaction_end", _release_after_end)
    return kept


def _keep(grant: Grant, session: Any, kept: _Kept, named: list[Any] | None) -> None:
    if not session.in_transaction():
        session.begin()
    kept.grants.append(grant)  # before connecting, which may fail
    hold = id(grant._hold)
    if hold not in kept.holds:
        kept.holds[hold] = False
        _check_transaction(grant, session, kept)
    if named is not None:
        kept.rows.expire_named(session, named)
    elif not kept.holds[hold]:
        kept.holds[hold] = True
        if kept.rows.expire_all(session):
            _report(type(session), "commit.expired_collections", grant, _EXPIRED)
        if kept.rows.versions and not kept.checks_versions:
            _listen_for_versions(session)
            kept.checks_versions = True


def _check_transaction(grant: Grant, session: Any, kept: _Kept) -> None:
    bind = _default_bind(session)
    if len(kept.grants) == 1:
        kept.is_joined = isinstance(bind, sys.modules["sqlalchemy"].Connection) and bind.in_transaction()
    check_begun(session)
    if bind is not None and has_snapshot(session.connection().connection.dbapi_connection, bind.dialect.name):
        _report(bind.engine, "commit.stale_snapshot", grant, _STALE)


def _default_bind(session: Any) -> Any:
    """Return a session's engine or connection; None if it chooses one for each statement."""
    try:
        return session.get_bind()
    except sys.modules["sqlalchemy"].exc.UnboundExecutionError:
        return None


def _listen_for_versions(session: Any) -> None:
    event, all_mappers = sys.modules["sqlalchemy"].event, sys.modules["sqlalchemy.orm"].Mapper
    # Each flush creates a transaction. Not `before_flush`: it takes no listener while a caller runs in it.
    event.listen(session, "after_transaction_create", _check_versions)
    event.listen(
        session, "after_rollback", lambda session: session.info[_KEPT].rows.versions.after_rollback()
    )
    # Sessions lack this event. Not on the class: another thread may be running its listeners, as for `Mutable`.
    if not event.contains(all_mappers, "refresh", _note_load):
        event.listen(all_mappers, "refresh", _note_load, raw=True)


def _check_versions(session: Any, *_: object) -> None:
    session.info[_KEPT].rows.versions.before_flush(session)


def _note_load(state: Any, query: object, _names: object) -> None:
    """End the version check of a row that is read again, even in part. A bulk update comes without a query."""
    if query is not None and state.session is not None and (kept := state.session.info.get(_KEPT)):
        kept.rows.versions.forget(state)


def _load_unread(session: Any, rows: Rows) -> None:
    bind = _default_bind(session)
    try:
        # SQL Server has no IN for composite keys.
        rows.load_unread(session, can_batch=bind is None or bind.dialect.name != "mssql")
    except sys.modules["sqlalchemy"].exc.DBAPIError as error:
        if _ABORTED not in _codes(error):  # else nothing can be read any more, and the commit will roll back
            raise


def _codes(error: Any) -> tuple[object, ...]:
    """Return the values among which the driver's error has the database's code."""
    return getattr(error.orig, "sqlstate", None), getattr(error.orig, "pgcode", None), *error.orig.args[:1]


def _check_before_commit(session: Any) -> None:
    kept: _Kept = session.info[_KEPT]
    if kept.grants:
        session.flush()  # may take long, so check the grants after it
        if not session.in_nested_transaction():
            kept.rows.versions.before_commit()
            _load_unread(session, kept.rows)
    for grant in kept.grants:
        grant.check()
    # Not at the end of a savepoint: on MySQL and SQLite, a fence stops the renewals.
    if not session.in_nested_transaction():
        _fence([grant for grant in kept.grants if hasattr(grant, "fence")], session)


def _fence(grants: list[Grant], session: Any) -> None:
    """Fence the commit. Where the session cannot do that, log it, and go on with the check of the grants alone."""
    if not grants:
        return
    bind = _default_bind(session)
    if bind is None:
        _report(type(session), "commit.unfenced", grants[0], _NO_DEFAULT)
        return
    if session.info[_KEPT].is_joined:
        _report(bind.engine, "commit.unfenced", grants[0], _JOINED)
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
    kept: _Kept = session.info[_KEPT]
    if transaction.parent is not None:  # a savepoint, or a part of a flush
        kept.rows.versions.after_flush(session)
        return
    rows, kept.rows = kept.rows, Rows()
    kept.holds.clear()
    while kept.grants:
        kept.grants.pop().release()
    rows.versions.close()
