"""Gets new connections from a SQLAlchemy engine, and calls the listeners that set them up. Its pool stays as it was."""

import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from zkcoord._runtime.log import EventLog, get_logger
from zkcoord.leases.sql.sources import check_function, own_connection, uses_of

log: EventLog = get_logger("lease")

_NO_REQUEST = (
    "this checkout listener reads the state of a request, but zkcoord's connections serve all requests, so it does not"
    " apply to them: to avoid this warning, pass the database's URL as client="
)

#: The engines for which a skipped listener has been logged.
_reported: weakref.WeakSet[Any] = weakref.WeakSet()


def check_engine(engine: Any) -> None:
    """Raise if an engine's ``creator`` or ``async_creator`` is the method by which a pool lends its connections."""
    creator = engine.pool._creator
    is_wrapped = getattr(creator, "__qualname__", "").startswith("create_async_engine.")
    for function in uses_of(creator) if is_wrapped else [creator]:
        check_function(function)


def from_engine(engine: Any) -> Any:
    """
    Return a new connection with an engine's settings. For an engine for asyncio, call this in SQLAlchemy's greenlet.

    The engine's pool takes no part, nor does a copy of it. A copy shares the listeners that run only once, among them
    the one that initialises the dialect: the user's first connection would skip it while ours is still at it.
    """
    from sqlalchemy.pool.base import _ConnectionRecord

    pool = engine.pool
    record = _ConnectionRecord(pool, connect=False)
    has_creator = getattr(pool._creator, "__qualname__", "") != "create_engine.<locals>.connect"
    is_custom = has_creator or bool(engine.dialect.dispatch.do_connect)
    connect = partial(pool._invoke_creator, record)
    record.dbapi_connection = connection = own_connection(
        connect, pool._creator, engine if is_custom else None, None
    )
    try:
        # These are the events of a connection that is taken out of the pool for good. Their listeners may set the
        # role or the search path.
        _notify(pool.dispatch.connect, connection, record)
        _check_out(engine, record)
        _notify(pool.dispatch.detach, connection, record)
        connection.commit()  # a listener may have begun a transaction
    except BaseException:
        with suppress(Exception):
            connection.close()
        raise
    return connection


def _check_out(engine: Any, record: Any) -> None:
    """
    Call an engine's ``checkout`` listeners, and go on without those that need a request, such as its tenant.

    Any other error fails the connect. It may pass, and the next connection would then have its locks in another schema.
    """
    proxy = _Proxy(engine.pool, record)
    for listener in list(engine.pool.dispatch.checkout):
        try:
            _notify([listener], record.dbapi_connection, record, proxy)
        except Exception as error:
            if not _needs_request(error):
                raise
            if engine not in _reported:
                _reported.add(engine)
                name = getattr(listener, "__qualname__", type(listener).__name__)
                log.warning("lease.listener_skipped", listener=name, advice=_NO_REQUEST)


def _needs_request(error: Exception) -> bool:
    """Whether code has read a context variable, thread-local or context of Flask. zkcoord's threads never set one."""
    if isinstance(error, LookupError):
        return any(isinstance(argument, ContextVar) for argument in error.args)
    if isinstance(error, AttributeError):
        return isinstance(error.obj, threading.local)
    return isinstance(error, RuntimeError) and str(error).startswith("Working outside of ")


class _Proxy:
    """The third argument of a ``checkout`` listener. SQLAlchemy's own would put the connection into the pool."""

    is_valid, is_detached = True, False

    def __init__(self, pool: Any, record: Any) -> None:
        self._pool, self._connection_record = pool, record  # private, but listeners for metrics read them
        self.dbapi_connection = self.connection = record.dbapi_connection
        self.driver_connection, self.info = record.driver_connection, record.info
        self.record_info = record.record_info

    def __getattr__(self, name: str) -> Any:
        return getattr(self.dbapi_connection, name)


def _notify(listeners: Iterable[Callable[..., object]], *arguments: object) -> None:
    """Call an event's listeners, except those that run only once: they belong to the user's first connection."""
    for listener in list(listeners):
        if not getattr(listener, "__qualname__", "").startswith("only_once."):
            listener(*arguments)
