"""
Limits how long a connect waits for a host that has died without closing its port, or tells the user how to.

By default, PostgreSQL's client library libpq waits two minutes for such a host before it tries the next one, and such
connects use up the threads of zkcoord's connection pool. So zkcoord adds a *limit*, the option ``tcp_user_timeout``.
That ends only a connect that gets no packet back; ``connect_timeout`` would also end a slow login.

The limit is removed once the session is set up, since the pool then aborts a statement that is late, or whose
connection `is_past_tcp_timeout`. On an open connection, the limit would make the kernel give up a close
during a short outage, and the server would keep that session for hours. Under gevent, a driver that waits in
C keeps the limit all the same, because it also stops the greenlet that would abort it.

No limit is added if the user's options, environment or service file set either of the two options. Nor is one
added for a system-wide service, unless ``PGSYSCONFDIR`` says where its file is.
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

_ASYNCPG_HINT = (
    "give asyncpg a shorter timeout, with connect_args={'timeout': 2} for an engine, or ?timeout=2 if the client is a"
    " URL; with several hosts, give the locks a postgresql+psycopg:// URL instead"
)

_LIMIT_MS = 1000 * DEAD_HOST_TIMEOUT_S

#: The drivers' connections to which zkcoord has added the limit, and from which it may remove it.
_limited: WeakSet[Any] = WeakSet()


def connect_with_tcp_timeout(
    connect: Callable[[Mapping[str, Any]], Any], driver: str, options: Mapping[str, Any]
) -> Any:
    """
    Return ``connect(options)``, with the limit added to the options where that is possible.

    `driver` is the driver's name. Call `remove_tcp_timeout` once the connection is set up.
    """
    limited_options = with_tcp_timeout(driver, options)
    connection = connect(limited_options)
    is_async = hasattr(connection, "driver_connection")  # SQLAlchemy's adapter; it waits on an event loop
    # `with_tcp_timeout` returns the same object if it adds no limit. A connection that is not in `_limited` keeps its
    # limit.
    if limited_options is not options and (is_async or not _blocks_gevent(driver)):
        with suppress(TypeError):  # a tracer's proxy may allow no weak reference
            _limited.add(getattr(connection, "driver_connection", connection))
    return connection


def _blocks_gevent(driver: str) -> bool:
    """Whether a statement of psycopg or psycopg2 stops all greenlets."""
    if not green.threads_are_greenlets():
        return False
    if driver == "psycopg2":
        return sys.modules[driver].extensions.get_wait_callback() is None  # psycogreen sets one
    # psycopg chooses how to wait when it is imported, which may be before gevent's patch. ``wait_c`` waits in C, and so
    # stops all greenlets. If the function is unknown, assume that it is that one.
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
    Return whether the limit would have ended this connection by now, had it not been removed.

    Always False for a connection that never had zkcoord's limit. If such a connection were given up in a
    short outage, its replacement would fail at the user's connect timeout.
    """
    connection = getattr(connection, "driver_connection", connection)
    with signals.ignoring_errors():  # it is closed or has a Unix socket, or a proxy has no hash
        # `is_unacknowledged` says that the kernel repeats a packet, and has received nothing for as long as the limit.
        return connection in _limited and is_unacknowledged(connection.fileno())
    return False


def _set_limit(connection: Any, limit_ms: int) -> None:
    """Set ``TCP_USER_TIMEOUT`` on the socket of a connection that is in `_limited`. 0 removes the limit."""
    connection = getattr(connection, "driver_connection", connection)
    with suppress(OSError, TypeError):  # a Unix socket has no such option, and a proxy may have no hash
        if connection in _limited:
            # Use a copy of the descriptor, since the socket object closes its own.
            with socket.socket(fileno=socket.dup(connection.fileno())) as duplicate:
                duplicate.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)  # type: ignore[attr-defined, unused-ignore]


def with_tcp_timeout(driver: str, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a driver's keyword arguments with ``tcp_user_timeout``, unless the user may have set a timeout."""
    if not _supports_tcp_user_timeout(driver):
        return options
    setting_names = _libpq_settings(driver, options)
    # The settings of a service that was not found are unknown, and so are those in a connection string.
    if setting_names.isdisjoint(("tcp_user_timeout", "connect_timeout", "service", "dsn", "conninfo")):
        return {**options, "tcp_user_timeout": _LIMIT_MS}
    return options


def timeout_hint_for(driver: str, options: Mapping[str, Any]) -> str:
    """
    Return a hint for the log on how to limit a connect that hangs; "" if `options` have a limit, or need none.

    `driver` is empty if the user's own function connects, so that the driver is unknown. It is then treated as one of
    libpq, and the hint fits in any case: all drivers for threads call the setting ``connect_timeout``.
    """
    set_options = {name: value for name, value in options.items() if value not in (None, 0, "0")}
    if driver == "asyncpg":
        return "" if "timeout" in set_options else _ASYNCPG_HINT
    if driver == "pymysql" or "sqlite" in driver:  # PyMySQL's default is 10 s
        return ""
    names = set_options.keys() if "mysql" in driver.lower() else _libpq_settings(driver, set_options)
    has_keepalives = options.get("keepalives") not in (0, "0")  # without them, libpq sets no TCP option
    is_limited = "connect_timeout" in names or ("tcp_user_timeout" in names and has_keepalives)
    return "" if is_limited else "give the client a connect timeout, such as connect_timeout=2"


def options_in(dependencies: Iterable[Any]) -> dict[str, Any]:
    """
    Guess the options that a function passes to its driver, from the result of `dependencies_of` for it.

    If a function of the user connects, zkcoord does not see these options. The guess only serves `timeout_hint_for`,
    so a mistake only adds or omits a hint. `dependencies` has the function's code, and the values of the arguments,
    closure and globals that it reads.

    Dictionaries count with their items, and connection strings with their ``name=value`` pairs. A string that could be
    the name of a keyword argument counts as an option with the value True.
    """
    options: dict[str, Any] = {}
    for dependency in dependencies:
        kind = type(dependency)  # `isinstance` would load lazy objects
        if issubclass(kind, dict):
            options |= dependency
        elif kind in (list, tuple, CodeType):  # the constants of code include the names of keyword arguments
            options |= options_in(getattr(dependency, "co_consts", dependency))
        elif kind is str:
            options |= (
                {dependency: True}
                if dependency.isidentifier()
                else dict(re.findall(r"\b(\w+) *= *([\w.-]+)", dependency))
            )
    return options


def _libpq_settings(driver: str, options: Mapping[str, Any]) -> set[str]:
    """
    Return the names of libpq's settings that the options, the service file and the environment set.

    ``service`` is among them only if a service is named whose definition was not found.
    """
    names = {name for name, value in options.items() if value is not None} - {"service"}
    if service := options.get("service") or os.environ.get("PGSERVICE"):
        # psycopg 3 times a connect itself, and does not read the file for that.
        names |= _service_settings(service) - ({"connect_timeout"} if driver == "psycopg" else set())
    if os.environ.get("PGCONNECT_TIMEOUT"):
        names.add("connect_timeout")
    return names


def _service_settings(service: str) -> set[str]:
    """Return the names of the settings of a service in ``pg_service.conf``; only ``service`` if it is not found."""
    files = [os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf")]
    if directory := os.environ.get("PGSYSCONFDIR"):  # only libpq knows its default
        files.append(os.path.join(directory, "pg_service.conf"))
    for path in files:
        with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            if names := set(_names_in(file, service)):
                return names
    return {"service"}


def _names_in(lines: Iterable[str], section: str) -> Iterable[str]:
    """Yield the text before the ``=`` of each line in one section of an INI file."""
    is_inside = False
    for line in map(str.strip, lines):
        if line.startswith("["):
            is_inside = line.startswith(f"[{section}]")
        elif is_inside:
            yield line.partition("=")[0]


def _supports_tcp_user_timeout(driver: str) -> bool:
    """Whether ``tcp_user_timeout`` works here. It would fail each connect with libpq 11, or on a kernel without it."""
    if driver in ("psycopg", "psycopg2") and has_tcp_user_timeout():
        with signals.ignoring_errors():
            module = sys.modules[driver]
            version: int = module.pq.version() if driver == "psycopg" else module.extensions.libpq_version()
            return version >= 120000
    return False
