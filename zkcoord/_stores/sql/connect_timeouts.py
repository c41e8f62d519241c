"""
Limits a connect to a host that has died without closing its port, or tells the user how to.

By default, libpq waits two minutes for such a host before it tries the next one, and such connects use up the pool's
threads. ``tcp_user_timeout`` ends only a connect that gets no packet back; ``connect_timeout`` would also end a slow
login.

The limit ends with the session's set-up, since the pool aborts a statement that is late, or `is_past_tcp_timeout`. On
an open connection, it would make the kernel give up a close during a short outage, and the server would keep that
session for hours. Under gevent, a driver that waits in C keeps the limit all the same: it also stops the greenlet that
would abort it.

No limit is added if the user's options, environment or service file set either of the two. Nor is one added for a
system-wide service, unless ``PGSYSCONFDIR`` says where its file is.
"""

import os
import re
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import CodeType
from typing import Any
from weakref import WeakSet

from zkcoord._runtime import green, signals
from zkcoord._stores.leases.dead_hosts import DEAD_HOST_TIMEOUT_S, has_tcp_user_timeout, is_unacknowledged

_FOR_ASYNCPG = (
    "give asyncpg a shorter timeout, with connect_args={'timeout': 2} for an engine, or ?timeout=2 if the client is a"
    " URL; with several hosts, give the locks a postgresql+psycopg:// URL instead"
)

_LIMIT_MS = 1000 * DEAD_HOST_TIMEOUT_S

#: The drivers' connections whose ``tcp_user_timeout`` is ours to lift: not the user's, and not needed for good.
_limited: WeakSet[Any] = WeakSet()


def connect_with_tcp_timeout(
    connect: Callable[[Mapping[str, Any]], Any], driver: str, options: Mapping[str, Any]
) -> Any:
    """Return a connection that is made `with_tcp_timeout`. Call `remove_tcp_timeout` once it is set up."""
    limited = with_tcp_timeout(driver, options)
    connection = connect(limited)
    is_async = hasattr(connection, "driver_connection")  # SQLAlchemy's adapter; it waits on an event loop
    if limited is not options and (is_async or not _blocks_gevent(driver)):
        with suppress(TypeError):  # a tracer's proxy may allow no weak reference
            _limited.add(getattr(connection, "driver_connection", connection))
    return connection


def _blocks_gevent(driver: str) -> bool:
    """Whether a statement of psycopg or psycopg2 stops all greenlets."""
    if not green.threads_are_greenlets():
        return False
    if driver == "psycopg2":
        return sys.modules[driver].extensions.get_wait_callback() is None  # psycogreen sets one
    # psycopg chooses how to wait when it is imported, which may be before the patch. In doubt, it blocks.
    wait = getattr(sys.modules.get("psycopg.waiting"), "wait", None)
    return getattr(wait, "__name__", "wait_c") == "wait_c"


def remove_tcp_timeout(connection: Any) -> None:
    """Remove the limit of `connect_with_tcp_timeout`, if the connection has it and can do without."""
    _set_limit(connection, 0)


@contextmanager
def tcp_timeout_restored(connection: Any) -> Iterator[None]:
    """Restore the limit for a statement outside the pool, which nothing else would abort."""
    _set_limit(connection, _LIMIT_MS)
    yield  # After an error, the caller closes the connection.
    remove_tcp_timeout(connection)


def is_past_tcp_timeout(connection: Any) -> bool:
    """
    Whether the limit would end a connection by now, had it not been lifted.

    Never for other connections. In a short outage, their replacement would fail at the user's connect timeout.
    """
    connection = getattr(connection, "driver_connection", connection)
    with signals.ignoring_errors():  # it is closed or has a Unix socket, or a proxy has no hash
        return connection in _limited and is_unacknowledged(connection.fileno())
    return False


def _set_limit(connection: Any, limit_ms: int) -> None:
    connection = getattr(connection, "driver_connection", connection)
    with suppress(OSError, TypeError):  # a Unix socket has no such option, and a proxy may have no hash
        if connection in _limited:
            with socket.socket(fileno=socket.dup(connection.fileno())) as end:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)  # type: ignore[attr-defined, unused-ignore]


def with_tcp_timeout(driver: str, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a driver's keyword arguments with ``tcp_user_timeout``, unless the user may have set a timeout."""
    if not _has_user_timeout(driver):
        return options
    given = _libpq_settings(driver, options)
    if given.isdisjoint(("tcp_user_timeout", "connect_timeout", "service", "dsn", "conninfo")):
        return {**options, "tcp_user_timeout": _LIMIT_MS}
    return options


def timeout_hint_for(driver: str, options: Mapping[str, Any]) -> str:
    """As `PoolBackend.connect_timeout_hint`. `driver` is empty for a function; all drivers for threads have the same
    setting."""
    given = {name: value for name, value in options.items() if value not in (None, 0, "0")}
    if driver == "asyncpg":
        return "" if "timeout" in given else _FOR_ASYNCPG
    if driver == "pymysql" or "sqlite" in driver:  # PyMySQL's default is 10 s
        return ""
    names = given.keys() if "mysql" in driver.lower() else _libpq_settings(driver, given)
    has_keepalives = options.get("keepalives") not in (0, "0")  # without them, libpq sets no TCP option
    is_limited = "connect_timeout" in names or ("tcp_user_timeout" in names and has_keepalives)
    return "" if is_limited else "give the client a connect timeout, such as connect_timeout=2"


def options_in(uses: Iterable[Any]) -> dict[str, Any]:
    """Return the options that a function seems to pass to its driver. `uses` is the result of `dependencies_of`."""
    found: dict[str, Any] = {}
    for one in uses:
        kind = type(one)  # `isinstance` wakes lazy objects
        if issubclass(kind, dict):
            found |= one
        elif kind in (list, tuple, CodeType):  # the constants of code include the names of keyword arguments
            found |= options_in(getattr(one, "co_consts", one))
        elif kind is str:
            found |= {one: True} if one.isidentifier() else dict(re.findall(r"\b(\w+) *= *([\w.-]+)", one))
    return found


def _libpq_settings(driver: str, options: Mapping[str, Any]) -> set[str]:
    """Return the names of the settings in effect. ``service`` is among them if its definition was not found."""
    given = {name for name, value in options.items() if value is not None} - {"service"}
    if service := options.get("service") or os.environ.get("PGSERVICE"):
        # psycopg 3 times a connect itself, and does not read the file for that.
        given |= _of_service(service) - ({"connect_timeout"} if driver == "psycopg" else set())
    if os.environ.get("PGCONNECT_TIMEOUT"):
        given.add("connect_timeout")
    return given


def _of_service(service: str) -> set[str]:
    files = [os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf")]
    if directory := os.environ.get("PGSYSCONFDIR"):  # only libpq knows its default
        files.append(os.path.join(directory, "pg_service.conf"))
    for path in files:
        with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            if names := set(_names_in(file, service)):
                return names
    return {"service"}


def _names_in(lines: Iterable[str], section: str) -> Iterable[str]:
    is_inside = False
    for line in map(str.strip, lines):
        if line.startswith("["):
            is_inside = line.startswith(f"[{section}]")
        elif is_inside:
            yield line.partition("=")[0]


def _has_user_timeout(driver: str) -> bool:
    """Whether the option works here. It would fail each connect with libpq 11, or on a kernel that lacks it."""
    if driver in ("psycopg", "psycopg2") and has_tcp_user_timeout():
        with signals.ignoring_errors():
            module = sys.modules[driver]
            version: int = module.pq.version() if driver == "psycopg" else module.extensions.libpq_version()
            return version >= 120000
    return False
