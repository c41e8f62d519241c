"""
What ``zkcoord doctor`` checks in a database: privileges, persistence, poolers and connections.

The checks change nothing. Each yields a `Finding`, which has a severity, a topic and a text for the operator.

A connection to PostgreSQL or MySQL is a `SqlSession`, whose `rows` runs a statement and returns all rows. Any other
connection is SQLite's. `prefixed` puts the client's prefix, if it has one, before the names of zkcoord's tables. The
`backend` has the client's operations on the store, and is used here only for its hints.
"""

import os
import re
import shutil
from collections.abc import Iterator
from typing import Any

from zkcoord import _platform
from zkcoord._runtime import signals
from zkcoord._stores.leases.backend import Backend
from zkcoord._stores.leases.error_kinds import ErrorKind, describe_error
from zkcoord._stores.leases.health import Finding
from zkcoord._stores.sql.client import prefix_of
from zkcoord._stores.sql.errors import classify, code_of, is_missing_table, refuses_writes
from zkcoord._stores.sql.session import POOLER_FULL_HINT, SqlSession
from zkcoord._stores.sql.tables import TABLES, prefixed

#: For each privilege, a statement that needs it, and touches no row.
_PRIVILEGE_PROBES = {
    "SELECT": "SELECT name FROM {table} WHERE 1 = 0",
    "INSERT": "INSERT INTO {table} SELECT * FROM {table} WHERE 1 = 0",
    "UPDATE": "UPDATE {table} SET data = '' WHERE 1 = 0",
    "DELETE": "DELETE FROM {table} WHERE 1 = 0",
}

#: Returns one row: whether the session is read-only, three settings, the number of replicas, the maximum and
#: the present number of connections, and how many of zkcoord's tables are unlogged.
_POSTGRES_STATUS = """SELECT pg_is_in_recovery() OR current_setting('transaction_read_only') = 'on' AS is_read_only,
 current_setting('fsync') AS fsync, current_setting('synchronous_commit') AS synchronous_commit,
 current_setting('synchronous_standby_names') AS standbys, (SELECT count(*) FROM pg_stat_replication) AS replicas,
 current_setting('max_connections') AS most, (SELECT sum(numbackends) FROM pg_stat_database) AS used,
 (SELECT count(*) FROM pg_class WHERE relpersistence = 'u'
  AND oid IN (to_regclass('zkcoord_locks'), to_regclass('zkcoord_records'))) AS unlogged"""

# Returns the name and value of MySQL's other read-only settings. Servers differ in which of these they have.
_READ_ONLY_SWITCHES = (
    "SHOW VARIABLES WHERE Variable_name IN ('innodb_read_only', 'transaction_read_only', 'tx_read_only')"
)

#: SQLite's errors on a full disk. `_check_privileges` adds no hint to them, nor to a refused write: the hint would
#: guess why a statement hangs.
_DISK_ERRORS = "SQLITE_FULL", "SQLITE_IOERR"

_DATA_LOSS_TEXT = "after a crash, the database can forget locks and finished runs of jobs"

#: Share of the server's connections above which they count as nearly used up.
_NEARLY_FULL_SHARE = 0.8

#: A disk with less free space counts as full: SQLite copies each page that it changes to a journal.
_JOURNAL_BYTES = 32 * 1024

#: ext4 withholds about this share of a disk even from root, but no more than `_EXT4_BYTES`.
_EXT4_SHARE = 0.03
_EXT4_BYTES = 16 * 2**20


def check_health(connection: Any, backend: Backend[Any]) -> Iterator[Finding]:
    """Yield the findings about the server's settings, and then about this user's privileges."""
    if not isinstance(connection, SqlSession):
        yield Finding("note", "server", "SQLite excludes only the processes of one machine, on a local disk")
        yield from _check_sqlite(connection)
    elif connection.is_postgres:
        yield from _check_postgres(connection)
    else:
        yield from _check_mysql(connection)
    yield from _check_privileges(connection, backend)


def _check_sqlite(connection: Any) -> Iterator[Finding]:
    """Yield a finding if SQLite may be unable to write its file, for lack of permissions or of space."""
    file = ""
    journal = ""
    with signals.ignoring_errors():  # `_check_privileges` reports a file that is locked or damaged
        # The first row describes the main database. Its third column is the file's path; empty if it is in memory.
        file = connection.execute("PRAGMA database_list").fetchone()[2]
        (journal,) = connection.execute("PRAGMA journal_mode").fetchone()
    # In this mode, each write creates a journal next to the file.
    needed = [file, os.path.dirname(file)] if journal == "delete" else [file]
    if denied := [path for path in needed if path and not os.access(path, os.W_OK)]:
        text = f"SQLite grants no lock: make {' and '.join(denied)} writable for this user"
        yield Finding("fault", "writes", text)
    elif file:
        yield from _check_disk(file)


def _check_disk(file: str) -> Iterator[Finding]:
    """Yield a finding if the disk with this SQLite file is full, or its free space is unknown."""
    free = _free_bytes(os.path.dirname(file))
    if free is None:
        yield Finding(
            "note", "writes", f"free space is not checked: the file system of {file} reports no size"
        )
    elif free < _JOURNAL_BYTES:
        yield Finding("fault", "writes", f"SQLite grants no lock on a full disk: free some space for {file}")


def _free_bytes(directory: str) -> int | None:
    """Return how many bytes this user can still write on a directory's disk; None if that is unknown."""
    try:
        disk = shutil.disk_usage(directory)
    except OSError:
        return None
    free = disk.free
    if not _platform.IS_WINDOWS and os.geteuid() == 0:  # root may use the reserved blocks
        # `disk.free` leaves out the reserved blocks. Root gets all that is unused, except what ext4 withholds.
        free = max(free, disk.total - disk.used - min(int(disk.total * _EXT4_SHARE), _EXT4_BYTES))
    return free if disk.total > 0 else None


def _check_postgres(connection: SqlSession) -> Iterator[Finding]:
    """Yield the findings about PostgreSQL: its role, standbys, persistence, pooler and connections."""
    ((is_read_only, fsync, synchronous_commit, standby_names, replicas, max_connections, used, unlogged),) = (
        connection.rows(prefixed(_POSTGRES_STATUS, prefix_of(connection)))
    )
    if is_read_only:
        yield Finding(
            "fault",
            "role",
            "this is a standby or a read-only session, which grants no lock: name the primary, or set"
            " default_transaction_read_only = off",
        )
    # Commits wait for the named standbys, unless `synchronous_commit` says otherwise, or the tables are unlogged.
    elif standby_names and synchronous_commit not in ("off", "local") and not unlogged:
        yield from _check_standbys(connection, standby_names)
    remedies = ["set fsync = on"] if fsync == "off" else []
    if synchronous_commit == "off":
        remedies += ["set synchronous_commit = on"]
    if unlogged:
        remedies += ["make zkcoord's tables LOGGED"]
    yield _persistence_finding(remedies)
    if replicas and (not standby_names or synchronous_commit in ("off", "local")):
        yield Finding(
            "note",
            "replicas",
            "commits do not wait for a standby, so after a failover two clients can hold a lock for a moment;"
            " synchronous_standby_names prevents that",
        )
    if connection.is_behind_pooler:
        yield Finding(
            "note",
            "pooler",
            "the connection goes through a pooler: locks are safe, but slower, and waiters poll instead of being woken."
            f" It must never be full. {POOLER_FULL_HINT}",
        )
    else:
        yield Finding("ok", "pooler", "none: a release wakes the next waiter")
    yield _connections_finding(int(used or 0), int(max_connections))


def _check_standbys(connection: SqlSession, names: str) -> Iterator[Finding]:
    """
    Yield a finding if commits may lack the synchronous standbys that must confirm them.

    `names` is the value of ``synchronous_standby_names``, such as ``a, b`` or ``ANY 2 (a, b, c)``.
    """
    number = re.match(r"(?i)\s*(?:any|first)?\s*(\d+)\s*\(", names)
    needed = int(number[1]) if number else 1
    # Without pg_read_all_stats, the state is NULL. Then each standby counts as `connected`, and none as `confirming`.
    ((connected, confirming),) = connection.rows(
        "SELECT count(*), count(sync_state) FROM pg_stat_replication WHERE sync_state IS DISTINCT FROM 'async'"
    )
    if connected < needed:
        yield Finding(
            "fault",
            "writes",
            f"{connected} of {needed} synchronous standbys are connected, so commits wait and no lock is granted:"
            " start a standby, or change synchronous_standby_names",
        )
    elif confirming < needed:
        text = (
            "not checked whether the connected standbys are synchronous: grant pg_read_all_stats to this user"
        )
        yield Finding("note", "writes", text)


def _check_mysql(connection: SqlSession) -> Iterator[Finding]:
    """Yield the findings about MySQL or MariaDB: its role, persistence, Galera, proxy and connections."""
    ((is_read_only, flush, max_connections, session_id),) = connection.rows(
        "SELECT @@read_only, @@innodb_flush_log_at_trx_commit, @@max_connections, connection_id()"
    )
    if str(is_read_only) not in ("0", "OFF"):
        yield Finding(
            "fault",
            "role",
            "this is a replica or a read-only server, which grants no lock: name the primary, or turn off read_only",
        )
    if switches := [name for name, value in connection.rows(_READ_ONLY_SWITCHES) if value == "ON"]:
        text = f"the server is read-only, and grants no lock: name the primary, or turn off {' and '.join(switches)}"
        yield Finding("fault", "writes", text)
    # With 0 or 2, InnoDB flushes its log only about once a second, and not at each commit.
    yield _persistence_finding(["set innodb_flush_log_at_trx_commit = 1"] if int(flush) in (0, 2) else [])
    if any(value == "ON" for _, value in connection.rows("SHOW VARIABLES WHERE Variable_name = 'wsrep_on'")):
        # A *fenced* transaction is a user's transaction that has locked the lock's row, to keep new holders out.
        text = (
            "on Galera, a waiter on another node can abort a fenced transaction: send all writes to one node"
        )
        yield Finding("note", "replicas", text)
    # `server_id` is the session's id from the greeting. A proxy greets with an id of its own.
    if int(session_id) != connection.server_id:
        yield Finding(
            "note",
            "pooler",
            "the connection goes through a proxy: it must send writes and locking reads to one server",
        )
    else:
        yield Finding("ok", "pooler", "none was noticed")
    if used := connection.rows("SHOW GLOBAL STATUS WHERE Variable_name = 'Threads_connected'"):
        yield _connections_finding(int(used[0][1]), int(max_connections))
    else:
        yield Finding("note", "connections", "not checked: the server does not report Threads_connected")


def _persistence_finding(remedies: list[str]) -> Finding:
    """Return the finding about persistence: a warning if there are settings to change, and else "ok"."""
    if remedies:
        return Finding("warning", "persistence", f"{_DATA_LOSS_TEXT}: {', '.join(remedies)}")
    return Finding("ok", "persistence", "each commit is written to disk")


def _connections_finding(used: int, max_connections: int) -> Finding:
    """Return the finding about the server's connections: a warning if nearly all are in use."""
    text = f"{used} of {max_connections} are in use"
    if used > _NEARLY_FULL_SHARE * max_connections:
        return Finding("warning", "connections", f"{text}; a holder that cannot reconnect loses its lock")
    return Finding("ok", "connections", text)


def _may_create_in_mysql(connection: SqlSession, table: str) -> bool:
    """
    Return False if the user is known to lack the privilege to create this table.

    ``PREPARE`` checks the privilege, and does not run the statement.
    """
    try:
        connection.rows(f"PREPARE zkcoord_trial FROM 'CREATE TABLE {table} (name INT PRIMARY KEY)'")
        connection.rows("DEALLOCATE PREPARE zkcoord_trial")
    except Exception as error:
        signals.reraise_if_from_handler(error)
        return classify(error) is not ErrorKind.NO_PERMISSION
    return True


def _check_privileges(connection: Any, backend: Backend[Any]) -> Iterator[Finding]:
    """Yield one finding on whether this user may read and write zkcoord's tables, and create those that are missing."""
    denied = []
    missing = []
    for table in (prefixed(table, prefix_of(connection)) for table in TABLES):
        for privilege, statement in _PRIVILEGE_PROBES.items():
            try:
                connection.cursor().execute(statement.format(table=table))
            except Exception as error:
                if is_missing_table(error):
                    missing.append(table)
                    break
                if (kind := classify(error)) is not ErrorKind.NO_PERMISSION:
                    cannot_write = refuses_writes(error) or code_of(error) in _DISK_ERRORS
                    # The hint says what may block the statement, or why the server may not reply. It can be empty.
                    hint = "" if cannot_write else backend.hint_for(kind, connection)
                    yield Finding(
                        "fault",
                        "tables",
                        f"{privilege} on {table} fails: {describe_error(error)}. {hint}".strip(),
                    )
                    return
                denied.append(f"{privilege} on {table}")
    if missing and getattr(connection, "is_postgres", False):
        ((may_create,),) = connection.rows("SELECT has_schema_privilege(current_schema(), 'CREATE')")
        if not may_create:
            denied += [f"CREATE TABLE {table}" for table in missing]
    elif isinstance(connection, SqlSession):
        # MySQL, or PostgreSQL with no missing table. Only the creation of the table of locks is tried.
        locks = prefixed("zkcoord_locks", prefix_of(connection))
        if locks in missing and not _may_create_in_mysql(connection, locks):
            denied.append(f"CREATE TABLE {locks}")
    if denied:
        # This hint has the statements that the administrator must run, on several lines. Join them into one.
        hint = " ".join(backend.hint_for(ErrorKind.NO_PERMISSION, connection).split())
        yield Finding("fault", "rights", f"this user may not {', '.join(denied)}. {hint}")
    elif missing:
        yield Finding(
            "note",
            "rights",
            f"there is no {' and no '.join(missing)} yet; the first use creates a table, if this user may",
        )
    else:
        yield Finding("ok", "rights", "this user may do all that locks and jobs need")
