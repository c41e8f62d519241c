"""`SqlClient`: how a lock reaches the database of a URL, an engine or the user's function."""

from __future__ import annotations

import json
import os
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from inspect import iscoroutine
from typing import Any
from weakref import WeakKeyDictionary

from zkcoord._runtime.late_imports import importing
from zkcoord.errors import ConfigError
from zkcoord.leases.backend import describe, shut_down
from zkcoord.leases.passwords import connecting, passwords_in
from zkcoord.leases.prefix import OPTION, one_prefix, split_prefix
from zkcoord.leases.sql import django as sql_django
from zkcoord.leases.sql.url import engine_of

#: The drivers that a lock can use, by the module of their connections.
_DRIVERS = ("psycopg", "psycopg2", "pymysql", "MySQLdb", "sqlite3")
#: The same with the names of SQLAlchemy's dialects.
_KINDS = (*_DRIVERS, "postgresql", "mysql", "mariadb", "sqlite")

#: The prefix of each connection that has one. The connections of psycopg2 take no attribute.
_prefixes: WeakKeyDictionary[Any, str] = WeakKeyDictionary()


class SqlClient(ABC):
    """The half of the `Backend` for SQL databases that connects."""

    # PyMySQL needs the module cryptography to send a password. The last line is for a table that an older version or
    # another program has created.
    refusals: re.Pattern[str] = re.compile(
        "authentication failed|no password supplied|pg_hba.conf|not permitted to log in|permission denied"
        "|InsufficientPrivilege|'cryptography' package is required"
        "|invalid (connection option|\\w+ value)|connection info string"
        "|(database|role) .* does not exist|no such (database|user)|\\((1044|1045|1046|1049|1130|1142|1698),"
        "|certificate (verify failed|file|for)|does not support SSL"
        "|readonly database|unable to open database|not a database|no schema has been selected"
        "|Invalid(Password|Authorization|CatalogName)|ClientConfiguration|ImproperlyConfigured|different (event )?loop"
        "|unsupported startup parameter|unrecognized configuration parameter|invalid value for parameter"
        "|invalid (port number|URI query|percent-encoded|dsn)|unexpected spaces|Tenant or user not found"
        "|invalid response to \\w+ negotiation|rejected SSL upgrade|SSL (is )?required|channel binding (is )?required"
        "|bad value for connect_timeout|private key file|\\((1115|1251|1820|1862|2019|2059|3118|3159|4151),"
        "|UndefinedColumn|\\(1054,|no such column|has no column"
    )

    #: Whether the locks are in a file that stands in for a test database of Django.
    _has_stand_in = False

    def __init__(self, client: Any) -> None:
        #: What stands before ``zkcoord_`` in the names of tables and channels.
        self.prefix: str
        client, self.prefix = _without_prefix(client)
        self._alias = sql_django.alias_of(client)
        if self._alias is not None:
            client = partial(sql_django.connect, self._alias)
        client = getattr(client, "sync_engine", client) if hasattr(client, "pool") else client
        if getattr(getattr(client, "dialect", None), "driver", "") == "aiosqlite":
            client = getattr(client, "url", client)
        if isinstance(client, str) or hasattr(client, "drivername"):  # also SQLAlchemy's object for a URL
            client = engine_of(client)
        is_engine = hasattr(client, "raw_connection") and hasattr(client, "pool")
        self._url = getattr(client, "url", None) if is_engine else None
        if not is_engine and (not callable(client) or hasattr(client, "cursor") or hasattr(client, "begin")):
            raise ConfigError(
                "client must be a URL, an engine of SQLAlchemy, Django's connection, or a function that returns a new"
                f" connection, not {type(client).__name__}: other clients would see the lock only after your"
                " transaction commits"
            )
        self._client = partial(_connect_aside, client) if is_engine else client
        self._newest: object = None  # the last connection that `client` returned
        function, uses = client, list[Any]()
        if client.__class__ is partial:
            function, uses = client.func, [*client.args, *client.keywords, *client.keywords.values()]
        if hasattr(function, "__code__"):
            uses += [function.__code__, getattr(function, "__self__", None), *(function.__defaults__ or ())]
            uses += (function.__kwdefaults__ or {}).values()
            uses += [cell.cell_contents for cell in function.__closure__ or ()]
            uses += map(function.__globals__.get, function.__code__.co_names)
        else:
            uses.append(function)
        #: Kept alive, so that their ids stay unique. Copies, since a loop may change a dictionary.
        self._uses = [{**one} if isinstance(one, dict) else one for one in uses]
        #: Equal for clients with the same database and settings, also if each lock gets a new function.
        self.key: object = (self.prefix, *map(_mark, self._uses))

    def connect(self) -> Any:
        """Return a new connection, not one of the user's pool."""
        sql_django.make_way_for_tests()
        with connecting(self._passwords(), self.refusals):
            try:
                connection = self._client()
            except (FileNotFoundError, PermissionError) as error:
                # MySQL's drivers wrap the errors of sockets, so this is not a server that is down.
                if self._url is None or self._url.get_backend_name() not in ("mysql", "mariadb"):
                    raise
                raise ConfigError(
                    "a file in the client's settings, such as ssl_ca, cannot be read"
                ) from error
            except (TypeError, AttributeError, ValueError, ImportError) as error:
                if self._url is None and self._alias is None:
                    raise  # a bug in the user's function
                raise ConfigError(
                    f"the driver cannot use the client's settings: {describe(error)}"
                ) from error
        if connection is self._newest:
            raise ConfigError("client must return a new connection at each call, not the same one again")
        self._newest = connection
        try:
            connection = _prepare(connection, self._stand_in)
            if self.prefix:
                _prefixes[connection] = self.prefix
            self._check_table(connection)
        except BaseException as error:
            with suppress(Exception):
                connection.close()
            if type(error).__name__ == "ProgrammingError":
                why = "client must return a new connection without an open transaction"
                raise ConfigError(f"{why}: {error}") from error
            raise
        return connection

    def _passwords(self) -> list[str]:
        texts = [one for one in self._uses if isinstance(one, str)]
        if self._url is not None:
            texts.append(self._url.render_as_string(hide_password=False))
        return [password for text in texts for password in passwords_in(text)]

    def _stand_in(self) -> str:
        """Return the file for the locks of a SQLite database in memory."""
        path = sql_django.file_for_tests(self._alias)
        if path is None:
            raise ConfigError("only one connection can use an in-memory SQLite database: use a file")
        self._has_stand_in = True
        return path

    def abort(self, connection: Any) -> None:
        if hasattr(connection, "bridged_dialect"):
            connection.abort()
        elif kind_of(connection) == "MySQLdb":
            shut_down(connection.zkcoord_socket)
        elif kind_of(connection) != "sqlite3":  # whose statements have a timeout
            shut_down(getattr(connection, "_sock", connection).fileno())  # PyMySQL has no `fileno`

    @staticmethod
    def close(connection: Any) -> None:
        connection.close()

    @abstractmethod
    def _check_table(self, connection: Any) -> None:
        """Raise if the table has another layout."""


def prefix_of(connection: Any) -> str:
    """Return the `SqlClient.prefix` of a connection that `SqlClient.connect` has returned."""
    return _prefixes.get(connection, "") if _prefixes else ""


@lru_cache(maxsize=512)
def prefixed(text: str, prefix: str) -> str:
    """Return a statement or a name with the prefix before each table, index and channel of zkcoord."""
    return re.sub(r"\bzkcoord_", f"{prefix}zkcoord_", text)


def _without_prefix(client: Any) -> tuple[Any, str]:
    client, prefix = split_prefix(client)
    in_engine = getattr(getattr(client, "url", None), "normalized_query", {}).get(OPTION, ())
    prefix = one_prefix(*filter(None, [prefix]), *in_engine)
    # It stands in statements without quotes. PostgreSQL cuts names at 63 bytes, and ignores their case.
    if prefix and not re.fullmatch("[a-z_][a-z0-9_]{0,31}", prefix):
        raise ConfigError(
            "a prefix for tables may have up to 32 small letters, digits and _, and begins with no digit:"
            f" {prefix!r:.60}"
        )
    return client, prefix and f"{prefix.removesuffix('_')}_"


def _connect_aside(engine: Any) -> Any:
    """Return a new connection with an engine's settings, but not from its pool."""
    if engine.dialect.is_async:
        with importing:
            from zkcoord.leases.sql.bridge import Bridge
        return Bridge(engine)
    pooled = engine.pool.recreate().connect()
    connection = pooled.dbapi_connection
    pooled.detach()
    connection.commit()  # an event listener of the engine may have begun a transaction
    return connection


def _prepare(connection: Any, stand_in: Callable[[], str]) -> Any:
    """Return the connection, or one in its place, that any thread can use and that commits each statement."""
    if hasattr(connection, "bridged_dialect"):
        return connection
    if iscoroutine(connection):
        raise ConfigError(
            "client must return a connection, not a coroutine: the lock connects in its own threads, even an"
            " AsyncSqlLock, so use a URL, an AsyncEngine or the driver's function for threads"
        )
    driver = kind_of(connection)
    if driver not in _DRIVERS:
        raise ConfigError(
            f"client must return a connection of {', '.join(_DRIVERS)}, not of {driver}; choose one of them in the URL,"
            " as in postgresql+psycopg:// or mysql+pymysql://, and with SQLAlchemy, pass the Engine itself"
        )
    if driver == "sqlite3":
        path = next_row(connection.execute("PRAGMA database_list"))[2] or stand_in()
        connection.close()
        sqlite3 = sys.modules["sqlite3"]
        kind = type("Opened", (sqlite3.Connection,), {"file": (path, os.stat(path))})  # for `_run`
        options = {"timeout": 0.2, "isolation_level": None, "check_same_thread": False}
        return sqlite3.connect(path, factory=kind, **options)
    if callable(connection.autocommit):
        connection.autocommit(True)
        connection.cursor().execute("SET SESSION innodb_lock_wait_timeout = 1")
    else:
        connection.autocommit = True
    if driver == "MySQLdb":
        connection.zkcoord_socket = connection.fileno()  # which mysqlclient 2.3 refuses during a statement
    elif driver == "psycopg" and connection.prepare_threshold is not None:
        # A pooler makes up the number. Behind one, the next statement may not find what this one has prepared.
        (pid,) = next_row(connection.execute("SELECT pg_backend_pid()", prepare=False))
        if pid != connection.info.backend_pid:
            connection.prepare_threshold = None
    return connection


def _mark(one: object) -> str | int:
    """Return what tells a setting apart from others. Not the text of an object, which may hide a password or URL."""
    if isinstance(one, dict):
        return json.dumps(one, default=_mark, skipkeys=True)
    return str(one) if isinstance(one, str | int | os.PathLike) else id(one)


def next_row(cursor: Any) -> Any:
    """Return the next row as a list, or None. Users' connections may return dictionaries, or bytes instead of text."""
    row = cursor.fetchone()
    values = row.values() if isinstance(row, dict) else row
    return row and [value.decode() if isinstance(value, bytes) else value for value in values]


def kind_of(connection: Any) -> str:
    """Return the module of a connection's driver, or the name of its SQLAlchemy dialect."""
    if hasattr(connection, "exec_driver_sql"):
        return str(connection.dialect.name)
    if hasattr(connection, "bridged_dialect"):
        return str(connection.bridged_dialect)
    # `__class__` sees through tracing proxies, and the MRO through subclasses.
    modules: list[str] = [kind.__module__.partition(".")[0] for kind in connection.__class__.__mro__]
    return next((module for module in modules if module in _KINDS), modules[0])
