"""
`AsyncioBridge`: lets a lock's threads use a database driver for asyncio as if it were a blocking one.

The driver runs on an event loop in a thread of its own. The user's loop would not do: if that is blocked,
locks must still be renewed.
"""

import asyncio
import os
import re
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import CancelledError, Future
from queue import Empty, SimpleQueue
from typing import Any

from zkcoord import _platform
from zkcoord._runtime import process
from zkcoord._stores.leases.backend import LISTEN_TIMEOUT_S, shut_down_socket
from zkcoord._stores.sql.engines import connect_from_engine

#: A statement's row count, its rows, and MySQL's ``lastrowid``.
type Answer = tuple[int, list[Any], int]

#: The name of the thread that runs the event loop.
_THREAD_NAME = "zkcoord-lease-driver"

#: Longest wait for a connection to close, in seconds.
_CLOSE_TIMEOUT_S = 1.0

#: Most statements that one connection of asyncpg keeps prepared.
_MAX_PREPARED = 100

#: PostgreSQL would guess the type of a parameter from its neighbours: an integer for the 0.5 in ``1000 * $1``.
_TYPES = {str: "::text", int: "::bigint", float: "::float8", bytes: "::bytea", bool: "::boolean"}

#: The event loop of each process, by pid. A forked child keeps its parent's entry, since closing that loop
#: would disturb the parent.
_loops: dict[int, asyncio.AbstractEventLoop] = {}

#: A lock that is held while a loop starts. Each process has its own, so that no child inherits a held lock.
_start_locks: dict[int, threading.Lock] = {}


class AsyncioBridge:
    """
    A new connection with the settings of a SQLAlchemy engine for asyncio. It commits each statement.

    Attributes:
        bridged_dialect: SQLAlchemy's name of the database.
        driver_connection: the driver's own connection object.
        prepares_statements: whether asyncpg may give its statements names, which saves a round trip each
            time. Behind a pooler, they would not be found again.
    """

    prepares_statements: bool = False

    def __init__(self, engine: Any) -> None:
        from sqlalchemy.util import greenlet_spawn

        self.bridged_dialect: str = engine.dialect.name
        self._driver: str = engine.dialect.driver
        # Runs a blocking function in a greenlet, in which SQLAlchemy's DB-API adapter can wait for the driver.
        self._spawn: Callable[..., Coroutine[Any, Any, Any]] = greenlet_spawn
        self._loop = _loop()
        self._call: Future[Any] = Future()  # the latest call on the loop, which `abort` cancels
        self._prepared: dict[str, Any] = {}  # asyncpg's statements by their text; the last used is last
        self._adapted = self._wait(self._spawn(self._connect, engine))
        self.driver_connection: Any = self._adapted.driver_connection
        # The payloads of notifications; None ends `listen`.
        self._payloads: SimpleQueue[str | None] = SimpleQueue()

    def cursor(self) -> BridgeCursor:
        """Return a cursor, as in DB-API."""
        return BridgeCursor(self)

    def run(self, text: str, values: Mapping[str, object]) -> Answer:
        """Run a statement with ``%(name)s`` placeholders. Return its row count, rows and ``lastrowid``."""
        if self._driver == "asyncpg":
            return self._wait(self._run_with_asyncpg(text, values))
        answer: Answer = self._wait(self._spawn(self._run, text, values))
        return answer

    def run_script(self, text: str) -> list[str]:
        """Send statements to PostgreSQL as one message, and return the notices that the server has sent meanwhile."""
        return self._wait(self._run_script(text))

    def listen(self, channel: str) -> Iterator[str]:
        """
        Yield the payload of each notification on a PostgreSQL channel. This is only for asyncpg.

        Yields "" as soon as it listens, and after each `LISTEN_TIMEOUT_S` without a notification. Raises
        `ConnectionError` once the connection is closed or aborted.
        """
        # asyncpg passes the payload as the listener's last argument.
        self._wait(self.driver_connection.add_listener(channel, lambda *event: self._payloads.put(event[-1])))
        payload: str | None = ""
        while payload is not None and not self.driver_connection.is_closed():
            yield payload
            try:
                payload = self._payloads.get(timeout=LISTEN_TIMEOUT_S)
            except Empty:
                payload = ""
        raise ConnectionError("the connection was closed")

    def abort(self) -> None:
        """Make the call fail that another thread waits for."""
        if self._driver == "psycopg" and not _platform.IS_WINDOWS:
            # If psycopg's task were cancelled, it would cancel the statement, and nobody could see what the
            # statement has waited for.
            shut_down_socket(self.driver_connection.fileno())
            return
        self._call.cancel()
        self._payloads.put(None)

    def close(self) -> None:
        """Close the connection, even if the network is unresponsive."""
        closing = asyncio.run_coroutine_threadsafe(self._close(), self._loop)
        # A finalizer can run on any thread, and the loop's own thread must not wait for the loop.
        if threading.current_thread().name != _THREAD_NAME:
            closing.result(_CLOSE_TIMEOUT_S)

    def _wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop, and return its result. Raises `TimeoutError` if `abort` cancels it."""
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        self._call = future
        try:
            return future.result()
        except CancelledError:
            raise TimeoutError("no answer in time") from None

    def _connect(self, engine: Any) -> Any:
        """Connect in autocommit mode, and return SQLAlchemy's DB-API adapter. Must run in a greenlet."""
        adapted = connect_from_engine(engine)
        engine.dialect.set_isolation_level(adapted, "AUTOCOMMIT")
        if self._driver == "psycopg":
            # psycopg then prepares no statements, which would not be found again behind a pooler.
            adapted.driver_connection.prepare_threshold = None
        return adapted

    def _run(self, text: str, values: Mapping[str, object]) -> Answer:
        """Run a statement through SQLAlchemy's adapter. Must run in a greenlet."""
        cursor = self._adapted.cursor()
        cursor.execute(text, values or None)
        last_id = 0 if self.bridged_dialect == "postgresql" else cursor.lastrowid
        return cursor.rowcount, list(cursor.fetchall()) if cursor.description else [], last_id

    async def _run_with_asyncpg(self, text: str, values: Mapping[str, object]) -> Answer:
        """Run a statement directly with asyncpg, whose placeholders are ``$1``, ``$2`` and so on."""
        names = list(dict.fromkeys(re.findall(r"%\((\w+)\)s", text)))
        placeholders = {name: f"${n}{_TYPES.get(type(values[name]), '')}" for n, name in enumerate(names, 1)}
        if self.prepares_statements and values:
            statement = await self._prepare(text % placeholders)
        else:
            # The empty name makes it PostgreSQL's unnamed statement, which lasts only until the next one.
            statement = await self.driver_connection.prepare(text % placeholders if values else text, name="")
        rows = await statement.fetch(*map(values.get, names))
        # The status ends in the row count if there is one, as in "UPDATE 3".
        count = statement.get_statusmsg().rpartition(" ")[2]
        return int(count) if count.isdigit() else -1, list(map(tuple, rows)), 0

    async def _prepare(self, text: str) -> Any:
        """Return asyncpg's prepared statement for a text, from a cache that drops the least recently used one."""
        if (statement := self._prepared.pop(text, None)) is None:
            statement = await self.driver_connection.prepare(text, name=f"zkcoord_{os.urandom(6).hex()}")
        self._prepared[text] = statement
        if len(self._prepared) > _MAX_PREPARED:
            del self._prepared[next(iter(self._prepared))]  # asyncpg then closes it on the server
        return statement

    async def _run_script(self, text: str) -> list[str]:
        """Run `run_script`'s statements with asyncpg or psycopg, and collect the texts of the notices meanwhile."""
        connection = self.driver_connection
        notices = list[str]()
        if self._driver == "asyncpg":
            add = connection.add_log_listener
            remove = connection.remove_log_listener
        else:
            add = connection.add_notice_handler
            remove = connection.remove_notice_handler

        def on_notice(*event: Any) -> None:
            notices.append(event[-1].message if self._driver == "asyncpg" else event[-1].message_primary)

        add(on_notice)
        try:
            await connection.execute(text)
        finally:
            remove(on_notice)
        return notices

    async def _close(self) -> None:
        connection = self.driver_connection
        closing = connection.terminate() if self._driver == "asyncpg" else connection.close()
        # Some drivers return an awaitable, and others None. After None, wait for the loop's next iteration, in which a
        # transport closes its socket.
        await (closing or asyncio.sleep(0))


class BridgeCursor:
    """The part of a DB-API cursor that zkcoord uses, for an `AsyncioBridge`."""

    def __init__(self, bridge: AsyncioBridge) -> None:
        self._bridge = bridge
        self._rows: list[Any] = []
        self.rowcount: int = -1
        self.lastrowid: int = 0

    def execute(self, text: str, values: Mapping[str, object] | None = None) -> None:
        """Run a statement."""
        self.rowcount, self._rows, self.lastrowid = self._bridge.run(text, values or {})

    def fetchone(self) -> Any:
        """Return the next row, or None."""
        return self._rows.pop(0) if self._rows else None

    def fetchall(self) -> list[Any]:
        """Return the rows that are left."""
        rows, self._rows = self._rows, []
        return rows


def _loop() -> asyncio.AbstractEventLoop:
    """Return this process's event loop for drivers, and start its thread at the first call."""
    with _start_locks.setdefault(process.pid, threading.Lock()):
        if process.pid not in _loops:
            loop = asyncio.SelectorEventLoop()  # psycopg cannot use the default one of Windows
            if not process.start(threading.Thread(target=loop.run_forever, name=_THREAD_NAME, daemon=True)):
                loop.close()
                raise RuntimeError("the process is exiting")
            _loops[process.pid] = loop
        return _loops[process.pid]
