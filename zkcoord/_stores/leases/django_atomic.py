"""
Checks a lock on Django's connection that is used inside an ``atomic`` block. Django is never imported here.

The lock has connections of its own. SQLite has one writer at a time, so they would wait for the caller's transaction.
On other databases the lock works, but a release before the commit lets the next holder read the old rows.
"""

import logging
import sys
from typing import Any

from zkcoord._lock.transactions.commit_django import is_in_programs_block
from zkcoord._lock.transactions.connections import has_used_file, has_written_file
from zkcoord._runtime import configured
from zkcoord._runtime.log import as_event
from zkcoord._runtime.user_code import is_under_async_to_sync
from zkcoord._stores.leases.prefix import unwrapped
from zkcoord.errors import ConfigError

log: logging.Logger = logging.getLogger("zkcoord.lease")

_INSTEAD = (
    "write `with hold_until_commit(lock, connection):` in place of the atomic block, and add"
    " @transaction.non_atomic_requests to a view under ATOMIC_REQUESTS; for a job, open the block inside its function"
)
_INSIDE = (
    "write `with hold_until_commit(lock, connection):`, which keeps the lock until the outermost block ends; for a job,"
    " open the block inside its function"
)

#: The aliases of the databases for which an early release has been reported.
_warned: set[str] = set()


def alias_of(client: Any) -> str | None:
    """Return the name in ``DATABASES``, if this is ``django.db.connection`` or one of ``connections``."""
    return str(client.alias) if "django.db" in sys.modules and hasattr(client, "settings_dict") else None


def connection_of(client: object) -> Any:
    """Return this thread's connection of Django that a ``client=`` leads to; None for any other client."""
    if "django.db" not in sys.modules:
        return None
    fake = configured.stand_in
    if client is None or (fake is not None and isinstance(client, str) and client == fake.client):
        client = configured.current.options.get("hosts")
    alias = alias_of(unwrapped(client))
    connections = sys.modules["django.db"].connections
    return connections[alias] if alias is not None and alias in connections.settings else None


async def connection_of_async(client: object) -> Any:
    """The same for a task. It can only be inside an atomic block of a thread that waits in ``async_to_sync``."""
    if not is_under_async_to_sync() or connection_of(client) is None:
        return None
    try:
        return await sys.modules["asgiref.sync"].sync_to_async(connection_of)(client)
    except RuntimeError:  # The ``async_to_sync`` that has started this task is over.
        return None


def is_on_djangos_sqlite(client: object) -> bool:
    """Return whether a ``client=`` leads to a SQLite connection of Django."""
    connection = connection_of(client)
    return connection is not None and connection.vendor == "sqlite"


def is_in_the_way(connection: Any) -> bool:
    """Return whether a transaction of `connection` blocks other writers of the SQLite file that has the locks."""
    if not _is_open_on_a_file(connection) or connection.closed_in_transaction:
        return False
    driver = connection.connection
    if not has_used_file(driver):
        return False
    is_wal = driver.execute("PRAGMA journal_mode").fetchall()[0][0] == "wal"
    return not is_wal or has_written_file(driver)  # under WAL, a reader blocks no writer


def _is_open_on_a_file(connection: Any) -> bool:
    is_open = connection is not None and connection.in_atomic_block and connection.vendor == "sqlite"
    # The locks of a test database in memory are in a file of their own.
    return is_open and not connection.is_in_memory_db()


def check_can_write(connection: Any, path: str, what: str = "locked", *, is_run: bool = False) -> None:
    """
    Raise `ConfigError` if the lock's own connections would wait for the open transaction of `connection`.

    With `is_run`, the block has the work of a job that will run again. So it rolls back, even if the error is caught.
    """
    if not is_in_the_way(connection):
        return
    if is_in_programs_block(connection):
        advice = _INSTEAD
    elif configured.stand_in is None:
        advice = "in a TestCase, which is one such block, use zkcoord.testing.fake_store()"
    else:
        return
    if is_run:
        connection.set_rollback(True)
    raise ConfigError(
        f"on SQLite, {path} cannot be {what} inside an atomic block, because the lock would wait for that transaction:"
        f" {advice}"
    )


def warn_if_uncommitted(connection: Any, path: str) -> None:
    """Log a warning, once in a process, if a lock is being released before the transaction of `connection` commits."""
    if (
        not is_in_programs_block(connection)
        or connection.closed_in_transaction
        or connection.alias in _warned
    ):
        return
    if not _is_open_on_a_file(connection) or is_in_the_way(connection):  # else it has written nothing
        _warned.add(connection.alias)
        advice = _INSTEAD if connection.vendor == "sqlite" else _INSIDE
        log.warning(
            "%s is released inside an atomic block, before the commit, so its next holder can read old rows and"
            " overwrite this update; if that holder waits for a row of this transaction, acquiring the lock again here"
            " hangs: %s",
            path,
            advice,
            extra=as_event("release.before_commit", path=path, advice=advice),
        )
