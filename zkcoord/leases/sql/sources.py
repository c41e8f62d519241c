"""
Gets new connections from the user's engine or function, and leaves both as they were.

zkcoord changes its connections: they commit each statement, and their sockets are shut when they are late. So it must
never get one that the user has, too, or that goes back to a pool. Such a connection is refused before it is touched.
"""

import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from inspect import isawaitable
from typing import Any

from zkcoord._runtime.log import EventLog, get_logger
from zkcoord.errors import ConfigError
from zkcoord.leases.sql.session import DRIVERS, kind_of

log: EventLog = get_logger("lease")

_LENT = (
    "client takes its connections from a pool, but a lock needs its own, since they commit each statement: pass the"
    " database's URL, or a function that opens a new connection, such as `lambda: psycopg.connect(pool.conninfo)`"
)
SHARED = "client must return a new connection at each call, not the same one again"
_NO_REQUEST = (
    "this checkout listener reads the state of a request, but zkcoord's connections serve all requests, so it does not"
    " apply to them: to avoid this warning, pass the database's URL as client="
)

#: The engines for which a skipped listener has been logged.
_reported: weakref.WeakSet[Any] = weakref.WeakSet()

#: The engines, and the code of the functions, that have returned two different connections; with their `key`.
_checked: weakref.WeakKeyDictionary[Any, object] = weakref.WeakKeyDictionary()


def uses_of(function: Any) -> list[Any]:
    """
    Return what decides where a function connects to: its code, and the arguments, closure and globals that it reads.

    Programs write ``client=lambda: connect(dsn)`` for each lock. Those locks have to share connections, and to re-enter
    each other, unless `dsn` differs.
    """
    uses: list[Any] = []
    if function.__class__ is partial:
        function, uses = function.func, [*function.args, *function.keywords, *function.keywords.values()]
    if not hasattr(function, "__code__"):
        return [*uses, function]
    uses += [function.__code__, getattr(function, "__self__", None), *(function.__defaults__ or ())]
    uses += (function.__kwdefaults__ or {}).values()
    uses += [cell.cell_contents for cell in function.__closure__ or ()]
    uses += map(function.__globals__.get, function.__code__.co_names)
    return uses


def check_function(function: Any) -> None:
    """Raise if a function is the method by which a pool lends its connections."""
    function = getattr(function, "func", function)
    is_of_pool = "Pool" in type(getattr(function, "__self__", None)).__name__
    if is_of_pool and getattr(function, "__name__", "") in ("getconn", "acquire"):
        raise ConfigError(_LENT)


def check_engine(engine: Any) -> None:
    """Raise if an engine's ``creator`` or ``async_creator`` is the method by which a pool lends its connections."""
    creator = engine.pool._creator
    is_wrapped = getattr(creator, "__qualname__", "").startswith("create_async_engine.")
    for function in uses_of(creator) if is_wrapped else [creator]:
        check_function(function)


def from_function(function: Callable[[], Any], key: object) -> Any:
    """Return a connection of the user's function that nobody else has. `key` stands for what the function uses."""
    inner = getattr(function, "func", function)
    is_known = (getattr(inner, "__module__", None) or "").partition(".")[0].lstrip("_") in (
        *DRIVERS,
        "zkcoord",
    )
    return _own(function, function, None if is_known else getattr(inner, "__code__", type(inner)), key)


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
    record.dbapi_connection = connection = _own(connect, pool._creator, engine if is_custom else None, None)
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


def _own(connect: Callable[[], Any], function: Any, source: object, key: object) -> Any:
    """Connect, and refuse a connection that is lent or shared. Without `source`, it is known not to be shared."""
    connection = connect()
    raw = getattr(connection, "driver_connection", connection)
    if (pool := _lender(raw, uses_of(function))) is not None:
        returning = pool.putconn(raw) if hasattr(pool, "putconn") else pool.release(raw)
        if isawaitable(returning):
            from sqlalchemy.util import await_only

            await_only(returning)
        raise ConfigError(_LENT)
    if (
        source is None
        or kind_of(raw) not in (*DRIVERS, "asyncpg", "aiomysql")
        or _checked.get(source, 0) == key
    ):
        return connection
    try:
        second = connect()
    except Exception:  # so it does connect, and the server allows no second one for now
        return connection
    if getattr(second, "driver_connection", second) is raw:
        raise ConfigError(SHARED)
    _checked[source] = key
    with suppress(Exception):
        second.close()
    return connection


def _lender(connection: Any, uses: Iterable[Any]) -> Any:
    """Return the pool of psycopg, asyncpg or psycopg2 that has lent a connection, or None."""
    pool = getattr(getattr(connection, "_holder", connection), "_pool", None)
    if hasattr(pool, "putconn") or hasattr(pool, "release"):
        return pool
    # psycopg2 does not mark the connection, so ask the pools that the function refers to.
    pools = (one for one in uses if hasattr(type(one), "_putconn"))
    return next((one for one in pools if id(connection) in getattr(one, "_rused", ())), None)
