"""
Finds the transaction that keeps a lock without a holder. A fence is a row lock, so it outlasts the lease.

On PostgreSQL, this only reads: a probe with ``FOR UPDATE`` would have to commit, and would keep the row while a
synchronous standby is down. MySQL logs no such probe, and frees the row when the statement ends.

On PostgreSQL, this misses a fence in a savepoint that has been released. If the server refuses the probe, ``zkcoord
why`` says that nobody holds the lock. That command probes only the path that it was given, not the locks that its
holder waits for.
"""

from functools import partial
from typing import Any

from zkcoord._runtime import clock, signals
from zkcoord._stores.leases.backend import SHARED_OWNER, OpenTransaction
from zkcoord._stores.sql.backend import _KINDS, _stored_name
from zkcoord._stores.sql.session import SqlSession
from zkcoord._stores.sql.statements import Statements, all_rows, read_if_table_in_catalog, run_if_table_exists

#: A row that is still locked after so many seconds is not merely being written by an acquire.
_LASTS_S = 0.1

_STATEMENTS = {
    "unheld": f"name = :name AND until <= {{now}} AND owner <> '{SHARED_OWNER}'",
    # MySQL. A release waits for the fence there, so a released lock needs no probe.
    "expired": "SELECT token, data FROM zkcoord_locks WHERE {unheld} AND owner <> ''",
    "unlocked": "SELECT 1 FROM zkcoord_locks WHERE name = :name FOR UPDATE SKIP LOCKED",
    # PostgreSQL. `xmax` is the id of the row's locker, or of a multixact, as after a batch of renewals. SQL cannot
    # tell which. So only fences count, which lock rows but write none, and a pid is given only if there is no doubt.
    "locked": """SELECT token, data, CASE WHEN {multixact} IS NULL THEN pid END FROM zkcoord_locks AS kept, pg_locks
 WHERE {unheld} AND granted AND pid IN ({on_table} 'RowShareLock' EXCEPT {on_table} 'RowExclusiveLock')
 AND (transactionid = kept.xmax OR transactionid IN ({before_renewal}))""",
    "before_renewal": "SELECT xid FROM pg_get_multixact_members({multixact}) WHERE age(xid) > age(kept.xmin)",
    "on_table": "SELECT pid FROM pg_locks WHERE relation = kept.tableoid AND mode =",
    "multixact": """CASE WHEN mxid_age(kept.xmax)
 BETWEEN 1 AND (SELECT mxid_age(relminmxid) FROM pg_class WHERE oid = kept.tableoid) THEN kept.xmax END""",
}


def find_open_transaction(connection: Any, name: str) -> OpenTransaction | None:
    """As `LeaseDriver.find_open_transaction`."""
    if isinstance(connection, SqlSession):  # SQLite locks its whole file
        with signals.ignoring_errors():  # this user or server may only read, or lacks a function
            if found := _look(connection, name):
                clock.sleep(_LASTS_S)
                return found if found == _look(connection, name) else None
    return None


def _look(connection: SqlSession, name: str) -> OpenTransaction | None:
    def rows(what: str) -> list[Any]:
        read = partial(run_if_table_exists, _PROBES.run, connection, what, {"name": _stored_name(name)})
        return all_rows(read_if_table_in_catalog(connection, "zkcoord_locks", read))

    found = rows("locked" if connection.is_postgres else "expired")
    is_locked = found and (connection.is_postgres or not rows("unlocked"))
    return OpenTransaction(*found[0]) if is_locked else None


_PROBES = Statements(lambda kind, _: {**_KINDS[kind], **_STATEMENTS})
