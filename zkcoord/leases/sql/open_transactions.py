"""
Finds the transaction that keeps a lock without a holder. A fence is a row lock, so it outlasts the lease.

On PostgreSQL, this only reads: a probe with ``FOR UPDATE`` would have to commit, and would keep the row while a
synchronous standby is down. MySQL logs no such probe, and frees the row when the statement ends.
"""

from functools import partial
from typing import Any

from zkcoord._runtime import clock, signals
from zkcoord.leases.backend import SHARED, OpenTransaction
from zkcoord.leases.sql.locks import _KINDS, _stored
from zkcoord.leases.sql.session import Session
from zkcoord.leases.sql.statements import Statements, all_rows, if_found, if_made

#: A row that is still locked after so many seconds is not merely being written by an acquire.
_LASTS_S = 0.1

_STATEMENTS = {
    "unheld": f"name = :name AND until <= {{now}} AND owner <> '{SHARED}'",
    # MySQL. A release waits for the fence there, so a released lock needs no probe.
    "expired": "SELECT token, data FROM zkcoord_locks WHERE {unheld} AND owner <> ''",
    "unlocked": "SELECT 1 FROM zkcoord_locks WHERE name = :name FOR UPDATE SKIP LOCKED",
    # PostgreSQL. `xmax` names the transaction that has locked a row, or a group of them, as after a renewal.
    "locked": """SELECT token, data, (SELECT min(pid) FROM pg_locks WHERE transactionid = locker AND granted) AS pid
 FROM zkcoord_locks AS kept, txid_snapshot_xmin(txid_current_snapshot()) AS oldest,
 LATERAL (SELECT kept.xmax AS locker UNION ALL SELECT xid FROM pg_get_multixact_members({group})) AS lockers
 WHERE {unheld} AND txid_status({with_epoch}) = 'in progress' ORDER BY age(locker) DESC LIMIT 1""",
    # Both functions raise for an id that is out of range. `pg_locks` alone lacks the ids of released savepoints.
    "group": """CASE WHEN mxid_age(kept.xmax)
 BETWEEN 1 AND (SELECT mxid_age(relminmxid) FROM pg_class WHERE oid = kept.tableoid) THEN kept.xmax END""",
    "with_epoch": "CASE WHEN age(locker) BETWEEN 1 AND {oldest_age} THEN oldest + {oldest_age} - age(locker) END",
    "oldest_age": "age(CAST(CAST(mod(oldest, 4294967296) AS TEXT) AS XID))",
}


def open_transaction(connection: Any, name: str) -> OpenTransaction | None:
    """As `LeaseDriver.open_transaction`."""
    if isinstance(connection, Session):  # SQLite locks its whole file
        with signals.ignoring_errors():  # this user or server may only read, or lacks a function
            if found := _look(connection, name):
                clock.sleep(_LASTS_S)
                return found if found == _look(connection, name) else None
    return None


def _look(connection: Session, name: str) -> OpenTransaction | None:
    def rows(what: str) -> list[Any]:
        read = partial(if_made, _PROBES.run, connection, what, {"name": _stored(name)})
        return all_rows(if_found(connection, "zkcoord_locks", read))

    found = rows("locked" if connection.is_postgres else "expired")
    is_locked = found and (connection.is_postgres or not rows("unlocked"))
    return OpenTransaction(*found[0]) if is_locked else None


_PROBES = Statements(lambda kind, _: {**_KINDS[kind], **_STATEMENTS})
