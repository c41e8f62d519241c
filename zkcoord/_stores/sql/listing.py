"""
Reads the queues or the records of many locks from a database, with few statements.

A lock's *queue* is its holder and its waiters, each of which is a row of ``zkcoord_locks``. For a semaphore
or read/write lock, one row, which has `SHARED_OWNER` in place of a holder's id, lists all holders and waiters
(*members*), and each member has another row with its *description* for operators. A *record* is a versioned value in
``zkcoord_records`` that belongs to a lock; scheduled work, elections and *reservations* (locks that are held by names
instead of processes) keep their state there. The tables have a long or non-ASCII path as a hash, its *stored name*.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from zkcoord._lock.records import StoredRecord
from zkcoord._lock.reservation_records import RecordsSnapshot
from zkcoord._stores.leases.backend import SHARED_OWNER, LockListing, QueueEntry, unescape_bytes
from zkcoord._stores.leases.participant_backend import owners_in
from zkcoord._stores.sql.backend import _DIALECTS, _POSTGRES, _stored_name, _waiter_values
from zkcoord._stores.sql.statements import Statements, all_rows, read_if_table_in_catalog, run_if_table_exists

#: The lengths of a statement's two lists, which are padded so that few statements have to be prepared. SQLite before
#: 3.32 allows 999 values.
_LIST_SIZES = 1, 2, 20, 150, 450

#: The columns that `snapshot_of` takes.
SELECT_RECORDS_WITH_TIME = "SELECT path, data, version, changed, {now} AS clock"

#: The statements by name. {names} and {owners} are two lists of parameters of the same length. Despite its
#: name, the second list holds whatever a statement needs besides the names of locks.
_STATEMENTS = {
    # Returns all records of the locks {names}, with the server's time.
    "surveys": SELECT_RECORDS_WITH_TIME + " FROM zkcoord_records WHERE lock_name IN ({names})",
    # Returns the records whose lock is in the first list, and whose name has the same index in the second.
    "records": "SELECT lock_name, name, data, version, changed FROM zkcoord_records WHERE {pairs}",
    # Returns the unexpired rows of the holders of the locks {names}, and of the waiters whose token is in the second
    # list. Holders come first, and waiters in their order. A waiter's `next_until` is its sequence number.
    "queues": """SELECT name, owner, data, token, {times}, {now} AS clock FROM zkcoord_locks
 WHERE (name IN ({names}) OR token IN ({owners})) AND until > {now} ORDER BY token DESC, next_until, owner""",
    "times": "next_until, until",
    # Returns the row name and the text of each of the descriptions {names} that exists.
    "descriptions": "SELECT name, data FROM zkcoord_locks WHERE name IN ({names})",
}
# The server would round floats as `extra_float_digits` says.
_POSTGRES_OVERRIDES = {"times": "CAST(next_until AS BIGINT), CAST(until AS BIGINT)"}


def read_records(connection: Any, paths_by_lock: Mapping[str, Sequence[str]]) -> dict[str, StoredRecord]:
    """Return records by path, as far as they exist. `paths_by_lock` maps each lock's path to the paths to read."""
    paths = {
        (_stored_name(name), _stored_name(path)): path
        for name in paths_by_lock
        for path in paths_by_lock[name]
    }
    # `changed` is the time of the last write. The database has times in µs, and a `StoredRecord` in ms.
    records = {
        (lock, key): StoredRecord(unescape_bytes(data), version, changed // 1000)
        for lock, key, data, version, changed in _rows(connection, "records", [*paths])
    }
    return {path: records[pair] for pair, path in paths.items() if pair in records}


def read_reservations(connection: Any, queue_lock_paths: Sequence[str]) -> RecordsSnapshot:
    """Return all records of many reservations, given the paths of the locks under which those are stored."""
    return snapshot_of(
        list(
            _rows(connection, "surveys", [(_stored_name(lock_path), None) for lock_path in queue_lock_paths])
        )
    )


def snapshot_of(rows: Sequence[Any]) -> RecordsSnapshot:
    """Convert rows of `SELECT_RECORDS_WITH_TIME` to records by path. Without rows, the snapshot's time is 0."""
    records = {
        unescape_bytes(path).decode(): StoredRecord(unescape_bytes(data), version, changed // 1000)
        for path, data, version, changed, _ in rows
    }
    return RecordsSnapshot(records, int(rows[0][-1]) // 1000 if rows else 0)


def read_queues(connection: Any, names: Sequence[str]) -> dict[str, LockListing]:
    """Return the queue of each of these locks by path, with the descriptions of the members of all shared locks."""
    # The holder's row has the lock's name. Those of its waiters have a negative token that stands for the lock: a hash
    # of its path, which `_waiter_values` returns as "line" for any owner.
    pairs = [(_stored_name(name), _waiter_values(name, "")["line"]) for name in names]
    # Each lock's path, both by its stored name and by the token of its waiters.
    name_of = {key: name for name, pair in zip(names, pairs, strict=True) for key in pair}
    members: dict[str, dict[str, QueueEntry]] = {name: {} for name in names}
    clocks: dict[str, int] = {}
    for key, owner, data, token, ticket, until, now_us in _rows(connection, "queues", pairs):
        name = name_of[token if token < 0 else key]
        remaining_s = (float(until) - float(now_us)) / 1e6
        # The third and fourth fields are the fencing token, which is 0 for a waiter, and the sequence number, which is
        # 0 for a holder.
        member = QueueEntry(
            owner, data.encode(), max(token, 0), int(ticket) if token < 0 else 0, remaining_s=remaining_s
        )
        members[name].setdefault(owner, member)  # A new holder is still among the waiters for a moment.
        clocks.setdefault(name, int(now_us))
    participant_lists = [
        queue[SHARED_OWNER].data.decode() for queue in members.values() if SHARED_OWNER in queue
    ]
    # The name of a description's row is "~" and the member's id. `owners_in` returns the ids in a list of members.
    keys = [
        (f"~{owner}", None) for participant_list in participant_lists for owner in owners_in(participant_list)
    ]
    descriptions = {key[1:]: data.encode() for key, data in _rows(connection, "descriptions", keys)}
    return {name: LockListing([*members[name].values()], clocks.get(name, 0), descriptions) for name in names}


def _rows(connection: Any, statement: str, pairs: Sequence[tuple[str, object]]) -> Iterator[Any]:
    """
    Run a named statement, in chunks if needed, and yield its rows. Yields nothing if the table is missing.

    Each pair has one value for the list ``{names}``, and one for ``{owners}``. The last pair pads the lists.
    """
    table = "zkcoord_records" if statement in ("records", "surveys") else "zkcoord_locks"
    for start in range(0, len(pairs), _LIST_SIZES[-1]):
        chunk = pairs[start : start + _LIST_SIZES[-1]]
        size = next(size for size in _LIST_SIZES if size >= len(chunk))
        # `Statements.run` needs a lock's name by which a batch sorts its statements. These belong to no single lock.
        values: dict[str, Any] = {"name": ""}
        for number in range(size):
            values[f"n{number}"], values[f"o{number}"] = chunk[min(number, len(chunk) - 1)]
        # The first wrapper turns the error for a missing table into an empty result. The second avoids that error where
        # it can, by looking in the server's catalog: the error would fill PostgreSQL's log.
        read = partial(run_if_table_exists, _LISTINGS.run, connection, statement, values, size)
        yield from all_rows(read_if_table_in_catalog(connection, table, read))


def _parts(driver_name: str, size: int) -> dict[str, str]:
    """Return all statements and fragments for a driver, with lists of `size` values."""
    pairs = " OR ".join(f"(lock_name = :n{number} AND name = :o{number})" for number in range(size))
    # `_DIALECTS` has the fragments that differ between databases, such as {now}, by the name of the Python driver.
    overrides = _POSTGRES_OVERRIDES if _DIALECTS[driver_name] is _POSTGRES else {}
    return {**_DIALECTS[driver_name], **_STATEMENTS, **overrides, "pairs": pairs}


#: `Statements` replaces each {name} in a statement by the part of that name, and builds {names} and {owners} itself.
_LISTINGS = Statements(_parts)
