"""
`SqlParticipantBackend`: the steps of semaphores and read/write locks, in the table ``zkcoord_locks``.

The roster is the `data` of the lock's row, whose `owner` is `SHARED_OWNER`. One statement changes it, so the database
puts all changes in order, and no client is ever inside a transaction.

A member's description is a row of its own: its `name` is ``~`` and its id, and its `token` is 0, so that it is neither
a holder nor a waiter of a plain lock. It decides nothing. Once it has expired, it is deleted with other old rows.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import CHANNEL_CHARS, SHARED_OWNER
from zkcoord._stores.leases.error_kinds import BlockedError
from zkcoord._stores.leases.participant_backend import (
    ANY_CAPACITY,
    EXPIRY_PLACEHOLDER,
    NO_NOTIFICATIONS,
    PARTICIPANTS_END,
    TOKEN_PLACEHOLDER,
    CapacityCondition,
    ParticipantEdit,
    ParticipantsSnapshot,
)
from zkcoord._stores.sql import backend as plain
from zkcoord._stores.sql.client import driver_name_of, next_row, prefix_of
from zkcoord._stores.sql.errors import is_locked
from zkcoord._stores.sql.session import blocked_reason_of, rows_before_error
from zkcoord._stores.sql.statements import NO_TABLE, Statements, all_rows, run_if_table_exists
from zkcoord._stores.sql.tables import make_table

#: A statement that collides with another one is repeated for so many seconds.
_COLLIDE_S = 0.15

#: The grain of SQLite's clock, in seconds.
_TICK_S = 0.001

#: Most descriptions in one statement.
_ROWS = 64

# MySQL assigns from left to right, so `data` stands before the `token` from which it is made.
_STATEMENTS = {
    "ours": f"name = :name AND owner = '{SHARED_OWNER}'",
    "state": "owner, data, until, {now} AS clock",
    "look": "SELECT {state} FROM zkcoord_locks WHERE name = :name",
    "new_token": "{greatest}(token + 1, {began})",
    "expiry": "{began} + :span",
    "began": "{now}",  # the same throughout a statement
    "greatest": "greatest",
    "characters": "length",
    "back": "",
    "fits_column": "",
    "make": f"""INSERT {{or_ignore}} INTO zkcoord_locks SELECT :name, {{began}}, '{SHARED_OWNER}', {{expiry}},
 {{first_roster}}, '', 0 {{if_missing}} {{back}}""",
    "or_ignore": "OR IGNORE",
    "if_missing": "",
    "reuse": f"""UPDATE zkcoord_locks SET data = {{next_roster}}, token = {{new_token}}, owner = '{SHARED_OWNER}',
 until = {{expiry}} WHERE name = :name AND until <= {{now}} {{back}}""",
    "append": """UPDATE zkcoord_locks SET data = {longer_roster}, token = {new_token},
 until = {greatest}(until, {expiry}) WHERE {ours} AND until > {now}
 AND replace(data, :match, '') <> data AND replace(data, :owner, '') = data {has_room} {fits_column} {back}""",
    "swap": """UPDATE zkcoord_locks SET data = {edited}, token = CASE WHEN :bumps = 1 THEN {new_token} ELSE token END,
 until = {greatest}(until, {expiry}) WHERE {ours} AND until > {now} AND {edited} <> data {back}""",
    # The next token will be the clock. While the last one is not behind it, the row is kept as a released plain lock's.
    "close": "DELETE FROM zkcoord_locks WHERE {ours} AND data = :text AND token < {now}",
    "vacate": "UPDATE zkcoord_locks SET owner = '', until = 0, data = '' WHERE {ours} AND data = :text",
    "tell": "INSERT INTO zkcoord_locks {rows} {or_replace}",
    "or_replace": "ON CONFLICT (name) DO UPDATE SET until = excluded.until, data = excluded.data",
    "untell": "DELETE FROM zkcoord_locks WHERE name IN ({names})",
    "told": "SELECT name, data FROM zkcoord_locks WHERE name IN ({names})",
}
_OF_POSTGRES = {
    # The server would round a float as `extra_float_digits` says.
    "state": "owner, data, CAST(until AS BIGINT), {now} AS clock",
    "began": "CAST(extract(epoch FROM statement_timestamp()) * 1000000 AS BIGINT)",
    "back": "RETURNING {state}",
    "or_ignore": "",
    "if_missing": "WHERE :head <> '' AND NOT EXISTS ({any_row} AND name = :name) ON CONFLICT DO NOTHING",
    # The same statements, several in one round trip.
    "join": """WITH added AS ({append}), made AS ({make}), done AS (SELECT * FROM added UNION ALL SELECT * FROM made),
 told AS (INSERT INTO zkcoord_locks SELECT :n0, 0, '', {expiry}, :d0, '', 0 FROM done WHERE :d0 <> '' {or_replace})
 SELECT * FROM done""",
    "swap_and_tell": "WITH told AS ({tell}) {swap}",
    "swap_and_untell": "WITH told AS ({untell}) {swap}",
    "close_and_untell": "WITH told AS ({untell} AND EXISTS (SELECT 1 FROM zkcoord_locks WHERE {ours} AND data = :text))"
    " {close}",
    "call": f"""SELECT pg_notify('zkcoord_' || left(message, {CHANNEL_CHARS}), message)
 FROM unnest(string_to_array(:calls, ',')) AS message""",
}
_OF_MYSQL = {
    "characters": "char_length",
    "or_ignore": "IGNORE",
    "or_replace": "ON DUPLICATE KEY UPDATE until = VALUES(until), data = VALUES(data)",
    "fits_column": "AND length(data) < 60000",  # TEXT has 64 KB, and a lenient server would cut it
    # The same statements, several in one message. Each commits by itself, and a message that collides is repeated.
    "join": """{append};SET @zkcoord = ROW_COUNT() + :written;{make} FROM DUAL WHERE @zkcoord = 0 AND :head <> '';
 SELECT ROW_COUNT() + @zkcoord, {note};{answer};INSERT INTO zkcoord_locks {member} {or_replace}""",
    "swap_and_tell": """{swap};SELECT ROW_COUNT() + :written, {note};{answer};
 INSERT INTO zkcoord_locks {members} {or_replace}""",
    # A removal is the last write. Its repeat would change nothing, and the release would report a loss.
    "swap_and_untell": "{untell};{swap};{after} WHERE ROW_COUNT() > 0",
    "close_and_untell": "{untell};{close}",  # if it fails, a ``apply_edits`` removes the same members
    # Writes depend on variables: a replica would compute another ROW_COUNT(), and a subquery would lock the roster.
    "note": "max(data) INTO @zkcoord, @roster FROM zkcoord_locks WHERE name = :name",
    "answer": "{after} WHERE @zkcoord > 0",
    # Has a row even if another client has deleted the roster meanwhile.
    "after": """SELECT owner, data, coalesce(until, 0) AS until, {now} AS clock
 FROM (SELECT 1) AS one LEFT JOIN zkcoord_locks ON name = :name""",
}
#: A description in such a message. It is written only if that has changed the roster, and its member is still there.
_MEMBER = (
    "SELECT :n#, 0, '', {expiry}, :d#, '', 0 FROM DUAL WHERE @zkcoord > 0 AND instr(@roster, substr(:n#, 2))"
)
_OF_SQLITE = {"greatest": "max"}


class SqlParticipantBackend:
    """The `ParticipantBackend` of a database."""

    def __init__(self, backend: plain.SqlBackend) -> None:
        self._backend = backend

    def join(
        self,
        connection: Any,
        name: str,
        entry: ParticipantEdit,
        span_us: int,
        *,
        match: str,
        head: str,
        room: CapacityCondition = ANY_CAPACITY,
    ) -> ParticipantsSnapshot:
        self._backend._is_postgres = _is_postgres(connection)  # for its `announcers`
        if head and plain._stored_name(name) != name:
            path = json.dumps(name)
            if len(path) <= plain._MAX_LISTED:
                head = head.replace("{", f'{{"path":{path},', 1)  # a listing could not undo the hash
        values = {"owner": entry.owner, "entry": entry.new, "span": span_us, "match": match, "head": head}
        values |= {"end": PARTICIPANTS_END, "n0": f"~{entry.owner}", "d0": entry.data, "most": room.max_cost}
        for at, (part, cost) in enumerate(room.costs.items()):
            values |= {f"part{at}": part, f"longer{at}": f"{part}.", f"cost{at}": cost}
        ways = ["join"] if self._backend.can_batch(connection) else ["append", "make"] if head else ["append"]
        for what in [*ways, "reuse"] if head else ways:
            if what == "reuse" and room.costs and (found := self.read(connection, name)).owner:
                return found  # the usual answer to a try, which then needs one statement less
            cursor = _run(connection, what, name, values, len(room.costs))
            if cursor is NO_TABLE and head:
                make_table(connection, "zkcoord_locks", prefix_of(connection))
                break
            if snapshot := self._written(connection, name, cursor, is_one=what == "join"):
                if what != "join" and entry.data:
                    _run(connection, "tell", name, values, 1)
                self._backend.sweep(connection)
                return snapshot
        return self.read(connection, name)

    def apply_edits(
        self,
        connection: Any,
        name: str,
        edits: Sequence[ParticipantEdit],
        span_us: int,
        notified: Mapping[str, int] = NO_NOTIFICATIONS,
    ) -> ParticipantsSnapshot:
        values: dict[str, Any] = {
            "span": span_us,
            "bumps": int(any(TOKEN_PLACEHOLDER in one.new for one in edits)),
        }
        for at, one in enumerate(edits):
            values |= {
                f"n{at}": f"~{one.owner}",
                f"d{at}": one.data,
                f"old{at}": one.old,
                f"new{at}": one.new,
            }
        # The edits of one request are alike.
        also = "tell" if edits[0].data else "" if edits[0].new else "untell"
        is_one = bool(also) and self._backend.can_batch(connection)
        cursor = _run(connection, f"swap_and_{also}" if is_one else "swap", name, values, len(edits))
        snapshot = self._written(connection, name, cursor, is_one=is_one)
        if also and not is_one and (snapshot or also == "untell"):
            _run(connection, also, name, values, len(edits))
        if snapshot and notified:
            self.notify(connection, name, notified)
        return snapshot or self.read(connection, name)

    def max_edits(self, connection: Any) -> int:
        # Each edit is a nested function call, and the parsers of MySQL and SQLite have small stacks.
        return 128 if _is_postgres(connection) else 16

    def read(self, connection: Any, name: str) -> ParticipantsSnapshot:
        cursor = _run(connection, "look", name, {})
        return _snapshot(next_row(cursor), False)

    def delete_if_unchanged(self, connection: Any, name: str, text: str, owners: Collection[str]) -> bool:
        if len(owners) > _ROWS:
            return False  # they are removed in several steps
        values = {"text": text, **_names(owners)}
        is_one = owners and self._backend.can_batch(connection)
        is_closed = _has_changed(
            _run(connection, "close_and_untell" if is_one else "close", name, values, len(owners))
        )
        if not is_closed and not owners:
            clock.sleep(_TICK_S)
            return any(_has_changed(_run(connection, what, name, values)) for what in ("close", "vacate"))
        if is_closed and owners and not is_one:
            _run(connection, "untell", name, values, len(owners))
        return is_closed

    def descriptions(self, connection: Any, name: str, owners: Sequence[str]) -> Mapping[str, bytes]:
        found: dict[str, bytes] = {}
        for start in range(0, len(owners), _ROWS):
            some = owners[start : start + _ROWS]
            rows = all_rows(_run(connection, "told", name, _names(some), len(some)))
            found |= {key[1:]: data.encode() for key, data in rows}
        return found

    def notify(self, connection: Any, name: str, tokens: Mapping[str, int]) -> None:
        if _is_postgres(connection):
            _run(connection, "call", name, {"calls": ",".join(f"{one} {tokens[one]}" for one in tokens)})

    def _written(
        self, connection: Any, name: str, cursor: Any, *, is_one: bool
    ) -> ParticipantsSnapshot | None:
        """Return the path after a statement that has changed it. Any later state will do as well."""
        if is_one or _is_postgres(connection):
            row = next_row(cursor)
            return _snapshot(row, True) if row else None
        return self.read(connection, name)._replace(is_changed=True) if _has_changed(cursor) else None


def _snapshot(row: Any, is_changed: bool) -> ParticipantsSnapshot:
    if not row or row[2] <= row[3]:
        return ParticipantsSnapshot(is_changed=is_changed)
    return ParticipantsSnapshot(row[0], row[1], int(row[3]), is_changed)


def _names(owners: Collection[str]) -> dict[str, str]:
    return {f"n{at}": f"~{owner}" for at, owner in enumerate(owners)}


def _is_postgres(connection: Any) -> bool:
    return plain._KINDS[driver_name_of(connection)] is plain._POSTGRES


def _has_changed(cursor: Any) -> bool:
    return bool(cursor.rowcount > 0)


def _run(connection: Any, what: str, name: str, values: dict[str, Any], size: int = 0) -> Any:
    """As `run_if_table_exists`, for a statement about a lock and `size` members. Repeats it after a collision."""
    values = {**values, "name": plain._stored_name(name), "written": 0}
    until = clock.now() + _COLLIDE_S
    while True:
        try:
            result = run_if_table_exists(_ROSTERS.run, connection, what, values, size)
            connection.on_reply()
            return result
        except Exception as error:
            if not is_locked(error):
                raise
            if clock.now() >= until:
                raise BlockedError(blocked_reason_of(error, connection)) from error
            # If a message has got as far as its answer, the repeat has only the descriptions left to write.
            values["written"] |= rows_before_error(error).rowcount


def _parts(kind: str, size: int) -> dict[str, str]:
    dialect = plain._KINDS[kind]
    own = _OF_POSTGRES if dialect is plain._POSTGRES else _OF_MYSQL if dialect is plain._MYSQL else _OF_SQLITE

    def joined(*parts: str) -> str:
        return f"concat({', '.join(parts)})" if own is _OF_MYSQL else f"({' || '.join(parts)})"

    def filled(text: str, token: str = "{new_token}") -> str:
        """Return the expression for a string whose placeholders are replaced."""
        for mark, number in ((TOKEN_PLACEHOLDER, token), (EXPIRY_PLACEHOLDER, "{expiry}")):
            text = f"replace({text}, '{mark}', {number if own is _OF_MYSQL else f'CAST({number} AS TEXT)'})"
        return text

    edited = "data"
    for at in range(size):
        edited = f"replace({edited}, :old{at}, {filled(f':new{at}')})"
    # A string occurs as often as the roster grows if each occurrence gets one more character. 1.0 avoids an overflow.
    costs = [
        f"1.0 * :cost{at} * ({{characters}}(replace(data, :part{at}, :longer{at})) - {{characters}}(data))"
        for at in range(size)
    ]
    made = {
        "has_room": f"AND {' + '.join(costs)} <= :most" if costs else "",
        "first_roster": joined(":head", filled(":entry", "{began}"), ":end"),
        "next_roster": joined(":head", filled(":entry"), ":end"),
        "longer_roster": joined(
            f"substr(data, 1, {{characters}}(data) - {len(PARTICIPANTS_END)})", filled(":entry"), ":end"
        ),
        "edited": edited,
        "member": _MEMBER.replace("#", "0"),
        "members": " UNION ALL ".join(_MEMBER.replace("#", str(at)) for at in range(size)),
        "rows": "VALUES " + ", ".join(f"(:n{at}, 0, '', {{expiry}}, :d{at}, '', 0)" for at in range(size)),
    }
    return {**dialect, **_STATEMENTS, **own, **made}


_ROSTERS = Statements(_parts)
