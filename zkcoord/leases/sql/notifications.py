"""Reads PostgreSQL's notifications, for which each driver has its own way."""

from __future__ import annotations

import selectors
from collections.abc import Generator, Iterator
from typing import Any

from zkcoord.leases.backend import LISTEN_S
from zkcoord.leases.sql.client import kind_of, next_row


def notifications(connection: Any, channel: str) -> Generator[str, None, None]:
    """As `Announcer.listen`."""
    cursor = connection.cursor()
    cursor.execute("SELECT pg_backend_pid()")
    bridge, connection = connection, getattr(connection, "driver_connection", connection)
    is_asyncpg = kind_of(connection) == "asyncpg"
    # A pooler makes up the process id of its greeting. LISTEN would stay on a connection that it lends to others.
    if next_row(cursor)[0] != (connection.get_server_pid() if is_asyncpg else connection.info.backend_pid):
        return
    if is_asyncpg:
        yield from bridge.listen(channel)
    cursor.execute(f"LISTEN {channel}")
    received = _of_psycopg if kind_of(connection) == "psycopg" else _of_psycopg2
    with selectors.DefaultSelector() as selector:
        selector.register(connection.fileno(), selectors.EVENT_READ)
        while True:
            yield ""
            if selector.select(LISTEN_S):
                yield from received(connection)


def _of_psycopg(connection: Any) -> Iterator[str]:
    connection.pgconn.consume_input()  # `Connection.notifies` has no timeout before psycopg 3.2
    while (notification := connection.pgconn.notifies()) is not None:
        yield notification.extra.decode()


def _of_psycopg2(connection: Any) -> Iterator[str]:
    connection.poll()
    while connection.notifies:
        yield connection.notifies.pop(0).payload
