"""
Finds the open transaction that blocks a lock that has no holder, for the command ``zkcoord why``.

A holder can *fence* a transaction of its own: that transaction then locks the lock's row in ``zkcoord_locks``. The row
lock outlasts the holder's *lease*, the time for which it has the lock without a renewal, so nobody can acquire the lock
until the transaction ends.

A *probe* is a query for that row lock. The *token* is a holder's fencing number, and *data* describes the holder.

On PostgreSQL, this only reads: a probe with ``FOR UPDATE`` would have to commit, and would keep the row while
a synchronous standby is down. On MySQL, that probe is safe: it is not logged, and frees the row when it ends.

On PostgreSQL, this misses a fence in a savepoint that has been released. If the server refuses the probe,
``zkcoord why`` says that nobody holds the lock. That command probes only the path that it was given, not the
locks that its holder waits for.
"""

from functools import partial
from typing import Any

from zkcoord._runtime import clock, signals
from zkcoord._stores.leases.backend import SHARED_OWNER, OpenTransaction
from zkcoord._stores.sql.backend import _DIALECTS, _stored_name
from zkcoord._stores.sql.session import SqlSession
from zkcoord._stores.sql.statements import Statements, all_rows, read_if_table_in_catalog, run_if_table_exists

#: A row that is still locked after this many seconds is not merely being written by an acquire.
_LASTS_S = 0.1

#: The statements by name, and the fragments that they include as {name}. The only parameter is :name, the
#: lock's name in the table.
_STATEMENTS = {
    # Fragment: the row of an exclusive lock that was released or has expired. `until` is the end of the lease. The row
    # of a semaphore or read/write lock has `SHARED_OWNER` as its `owner`, the holder's id.
    "unheld": f"name = :name AND until <= {{now}} AND owner <> '{SHARED_OWNER}'",
    # MySQL: returns the last holder's token and data if its lease has expired. A release empties `owner`. On MySQL it
    # waits for the fence, so a released lock needs no probe.
    "expired": "SELECT token, data FROM zkcoord_locks WHERE {unheld} AND owner <> ''",
    # MySQL: returns a row if no transaction has locked the lock's row.
    "unlocked": "SELECT 1 FROM zkcoord_locks WHERE name = :name FOR UPDATE SKIP LOCKED",
    # PostgreSQL: if a transaction has locked the unheld row, returns the last holder's token and data, and
    # the pid of the transaction's session.
    #
    # `xmax` is the id of the row's locker, or of a multixact (a group of lockers), as after a batch of
    # renewals. SQL cannot tell which. So only sessions that lock rows of the table but write none count, as a
    # fence does, and the pid is NULL unless `xmax` cannot be a multixact.
    "locked": """SELECT token, data, CASE WHEN {multixact} IS NULL THEN pid END FROM zkcoord_locks AS kept, pg_locks
 WHERE {unheld} AND granted AND pid IN ({on_table} 'RowShareLock' EXCEPT {on_table} 'RowExclusiveLock')
 AND (transactionid = kept.xmax OR transactionid IN ({before_renewal}))""",
    # Fragment: the multixact's transactions that are older than the row's last write.
    "before_renewal": "SELECT xid FROM pg_get_multixact_members({multixact}) WHERE age(xid) > age(kept.xmin)",
    # Fragment: the sessions that have a lock on the table, in the mode that follows the fragment.
    "on_table": "SELECT pid FROM pg_locks WHERE relation = kept.tableoid AND mode =",
    # Fragment: `xmax` if it is in the range of the table's multixact ids, and else NULL.
    "multixact": """CASE WHEN mxid_age(kept.xmax)
 BETWEEN 1 AND (SELECT mxid_age(relminmxid) FROM pg_class WHERE oid = kept.tableoid) THEN kept.xmax END""",
}


def find_open_transaction(connection: Any, name: str) -> OpenTransaction | None:
    """
    Return the transaction that blocks the unheld lock at the path `name`.

    Return None if there is none, or the database does not show it. A transaction counts only if two probes find it.
    """
    # A connection to SQLite is no `SqlSession`. SQLite locks its whole file, and has no row locks to find.
    if isinstance(connection, SqlSession):
        # Ignore all errors: this user or server may be allowed only to read, or may lack a SQL function.
        with signals.ignoring_errors():
            if transaction := _probe(connection, name):
                clock.sleep(_LASTS_S)
                return transaction if transaction == _probe(connection, name) else None
    return None


def _probe(connection: SqlSession, name: str) -> OpenTransaction | None:
    """Probe once, and return the transaction that has locked the row of the unheld lock, or None."""

    def rows(statement: str) -> list[Any]:
        # `_stored_name` replaces a long or non-ASCII path by its hash. The two wrappers make a missing table give no
        # rows.
        read = partial(run_if_table_exists, _PROBES.run, connection, statement, {"name": _stored_name(name)})
        return all_rows(read_if_table_in_catalog(connection, "zkcoord_locks", read))

    candidates = rows("locked" if connection.is_postgres else "expired")
    # On PostgreSQL, "locked" has found the row lock already. MySQL needs a second statement for that.
    is_locked = candidates and (connection.is_postgres or not rows("unlocked"))
    return OpenTransaction(*candidates[0]) if is_locked else None


#: `_DIALECTS` has the SQL of each kind of driver, of which these statements need the fragment {now}.
_PROBES = Statements(lambda kind, _: {**_DIALECTS[kind], **_STATEMENTS})
