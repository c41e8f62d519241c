"""Reads the queues or records of many locks with few statements."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from zkcoord._lock.records import StoredRecord
from zkcoord._lock.reservation_records import RecordsSnapshot
from zkcoord._stores.leases.backend import SHARED_OWNER, LockListing, QueueEntry, unescape_bytes
from zkcoord._stores.leases.participant_backend import owners_in
from zkcoord._stores.sql.backend import _KINDS, _POSTGRES, _stored_name, _waiter_values
from zkcoord._stores.sql.statements import Statements, all_rows, read_if_table_in_catalog, run_if_table_exists

#: The lengths of a statement's two lists, which are padded so that few statements have to be prepared. SQLite before
#: 3.32 allows 999 values.
_SIZES = 1, 2, 20, 150, 450

#: The columns that `snapshot_of` takes.
SELECT_RECORDS_WITH_TIME = "SELECT path, data, version, changed, {now} AS clock"

_STATEMENTS = {
    "surveys": SELECT_RECORDS_WITH_TIME + " FROM zkcoord_records WHERE lock_name IN ({names})",
    "records": "SELECT lock_name, name, data, version, changed FROM zkcoord_records WHERE {pairs}",
    "queues": """SELECT name, owner, data, token, {times}, {now} AS clock FROM zkcoord_locks
 WHERE (name IN ({names}) OR token IN ({owners})) AND until > {now} ORDER BY token DESC, next_until, owner""",
    "times": "next_until, until",
    "descriptions": "SELECT name, data FROM zkcoord_locks WHERE name IN ({names})",
}
# The server would round floats as `extra_float_digits` says.
_OF_POSTGRES = {"times": "CAST(next_until AS BIGINT), CAST(until AS BIGINT)"}


def read_records(connection: Any, wanted: Mapping[str, Sequence[str]]) -> dict[str, StoredRecord]:
    """As `Records.read_many`."""
    paths = {(_stored_name(name), _stored_name(path)): path for name in wanted for path in wanted[name]}
    found = {
        (lock, key): StoredRecord(unescape_bytes(data), version, changed // 1000)
        for lock, key, data, version, changed in _rows(connection, "records", [*paths])
    }
    return {path: found[pair] for pair, path in paths.items() if pair in found}


def read_reservations(connection: Any, lines: Sequence[str]) -> RecordsSnapshot:
    """As `RecordBackend.read_reservations`."""
    return snapshot_of(list(_rows(connection, "surveys", [(_stored_name(line), None) for line in lines])))


def snapshot_of(rows: Sequence[Any]) -> RecordsSnapshot:
    found = {
        unescape_bytes(path).decode(): StoredRecord(unescape_bytes(data), version, changed // 1000)
        for path, data, version, changed, _ in rows
    }
    return RecordsSnapshot(found, int(rows[0][-1]) // 1000 if rows else 0)


def read_queues(connection: Any, names: Sequence[str]) -> dict[str, LockListing]:
    """As `RecordBackend.read_queues`."""
    # The holder's row has the lock's name. Those of its waiters have a negative token that stands for the lock.
    pairs = [(_stored_name(name), _waiter_values(name, "")["line"]) for name in names]
    name_of = {key: name for name, pair in zip(names, pairs, strict=True) for key in pair}
    members: dict[str, dict[str, QueueEntry]] = {name: {} for name in names}
    clocks: dict[str, int] = {}
    for key, owner, data, token, ticket, until, now_us in _rows(connection, "queues", pairs):
        name = name_of[token if token < 0 else key]
        left_s = (float(until) - float(now_us)) / 1e6
        member = QueueEntry(
            owner, data.encode(), max(token, 0), int(ticket) if token < 0 else 0, remaining_s=left_s
        )
        members[name].setdefault(owner, member)  # A new holder is still among the waiters for a moment.
        clocks.setdefault(name, int(now_us))
    rosters = [found[SHARED_OWNER].data.decode() for found in members.values() if SHARED_OWNER in found]
    keys = [(f"~{owner}", None) for roster in rosters for owner in owners_in(roster)]
    descriptions = {key[1:]: data.encode() for key, data in _rows(connection, "descriptions", keys)}
    return {name: LockListing([*members[name].values()], clocks.get(name, 0), descriptions) for name in names}


def _rows(connection: Any, what: str, pairs: Sequence[tuple[str, object]]) -> Iterator[Any]:
    """Yield the rows of a statement whose lists ``{names}`` and ``{owners}`` are given as pairs."""
    table = "zkcoord_records" if what in ("records", "surveys") else "zkcoord_locks"
    for start in range(0, len(pairs), _SIZES[-1]):
        some = pairs[start : start + _SIZES[-1]]
        size = next(size for size in _SIZES if size >= len(some))
        values: dict[str, Any] = {"name": ""}
        for number in range(size):
            values[f"n{number}"], values[f"o{number}"] = some[min(number, len(some) - 1)]
        read = partial(run_if_table_exists, _LISTINGS.run, connection, what, values, size)
        yield from all_rows(read_if_table_in_catalog(connection, table, read))


def _parts(kind: str, size: int) -> dict[str, str]:
    pairs = " OR ".join(f"(lock_name = :n{number} AND name = :o{number})" for number in range(size))
    own = _OF_POSTGRES if _KINDS[kind] is _POSTGRES else {}
    return {**_KINDS[kind], **_STATEMENTS, **own, "pairs": pairs}


_LISTINGS = Statements(_parts)
