"""
`SqlParticipantBackend`: stores semaphores and read/write locks in the table ``zkcoord_locks``.

A *member* is a holder or waiter of such a lock, and an *owner* is a member's id. The *participant list* is
one text with a header and an entry for each member; the statements call it the roster. This module only
appends to that text and replaces parts of it. The callers decide who holds the lock.

The list is the `data` of the lock's row, whose `owner` is `SHARED_OWNER`. The row expires at `until`, and its
`token` is the last fencing token that was given out. One statement changes the list, so the database puts all
changes in order, and no client is ever inside a transaction.

A member's *description* tells operators who the member is, and decides nothing. It is a row of its own: its
`name` is ``~`` and the member's id, and its `token` is 0, so that it is neither a holder nor a waiter of an
exclusive lock. Once it has expired, it is deleted with other old rows.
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

#: Seconds for which a statement is repeated while it collides with other transactions.
_COLLISION_RETRY_S = 0.15

#: The resolution of SQLite's clock, in seconds.
_TICK_S = 0.001

#: Most descriptions in one statement.
_MAX_DESCRIPTIONS = 64

# The statements by name, and the fragments that they include as {name}. `_parts` adds more fragments. Times
# are the server's clock in µs. The parameters:
# - :name is the lock's path as it is stored, and :span is the time in µs for which a written row lasts.
# - :head, :entry and :end are the header of a new list, the new member's entry, and the end of every list.
# - :n0, :n1, … are the names of the descriptions' rows, and :d0, :d1, … are the descriptions.
#
# The dialect of `sql.backend` adds {now}, the server's time, and on PostgreSQL {any_row}, a SELECT from the table to
# which conditions are appended. {names} is the list :n0, :n1, … An INSERT gives the columns in their order: name,
# token, owner, until, data, and two more that only exclusive locks use.
#
# On PostgreSQL, a statement that ends with {back} returns the `state` of the row that it has written.
# Elsewhere, it reports only its row count. MySQL assigns from left to right, so `data` stands before the
# `token` from which it is made.
_STATEMENTS = {
    # Fragment: the lock's row, if it has a participant list.
    "ours": f"name = :name AND owner = '{SHARED_OWNER}'",
    # Fragment: the columns that `_snapshot` takes.
    "state": "owner, data, until, {now} AS clock",
    # Returns the `state` of the lock's row, or no row.
    "look": "SELECT {state} FROM zkcoord_locks WHERE name = :name",
    # Fragments: the next token, and the time until which a row that is written now lasts.
    "new_token": "{greatest}(token + 1, {began})",
    "expiry": "{began} + :span",
    # Fragment: the server's time, which is the same throughout a statement.
    "began": "{now}",
    # Fragments that some dialects replace: the names of two functions, and two optional clauses.
    "greatest": "greatest",
    "characters": "length",
    "back": "",
    "fits_column": "",
    # Creates the lock's row, if it has none, with a list of :head, :entry and :end.
    "make": f"""INSERT {{or_ignore}} INTO zkcoord_locks SELECT :name, {{began}}, '{SHARED_OWNER}', {{expiry}},
 {{first_roster}}, '', 0 {{if_missing}} {{back}}""",
    "or_ignore": "OR IGNORE",
    "if_missing": "",
    # Writes such a new list into the lock's row, if that has expired or was released.
    "reuse": f"""UPDATE zkcoord_locks SET data = {{next_roster}}, token = {{new_token}}, owner = '{SHARED_OWNER}',
 until = {{expiry}} WHERE name = :name AND until <= {{now}} {{back}}""",
    # Appends :entry to an unexpired list that contains :match, does not contain :owner, and has enough capacity.
    "append": """UPDATE zkcoord_locks SET data = {longer_roster}, token = {new_token},
 until = {greatest}(until, {expiry}) WHERE {ours} AND until > {now}
 AND replace(data, :match, '') <> data AND replace(data, :owner, '') = data {has_room} {fits_column} {back}""",
    # Replaces :old0 by :new0, :old1 by :new1 and so on in an unexpired list, if that changes it. :bumps is 1
    # if the new texts use a new token.
    "swap": """UPDATE zkcoord_locks SET data = {edited}, token = CASE WHEN :bumps = 1 THEN {new_token} ELSE token END,
 until = {greatest}(until, {expiry}) WHERE {ours} AND until > {now} AND {edited} <> data {back}""",
    # Deletes the lock's row if its list is exactly :text. The next token will then be the clock, so the row
    # stays while its token is not behind the clock.
    "close": "DELETE FROM zkcoord_locks WHERE {ours} AND data = :text AND token < {now}",
    # Frees the row if its list is exactly :text, and keeps it with its token, like that of a released exclusive lock.
    "vacate": "UPDATE zkcoord_locks SET owner = '', until = 0, data = '' WHERE {ours} AND data = :text",
    # Creates or replaces descriptions.
    "tell": "INSERT INTO zkcoord_locks {rows} {or_replace}",
    "or_replace": "ON CONFLICT (name) DO UPDATE SET until = excluded.until, data = excluded.data",
    # Deletes the descriptions :n0, :n1, …
    "untell": "DELETE FROM zkcoord_locks WHERE name IN ({names})",
    # Returns the row name and the text of each of those descriptions that exists.
    "told": "SELECT name, data FROM zkcoord_locks WHERE name IN ({names})",
}
_POSTGRES_OVERRIDES = {
    # The server would round a float as `extra_float_digits` says.
    "state": "owner, data, CAST(until AS BIGINT), {now} AS clock",
    "began": "CAST(extract(epoch FROM statement_timestamp()) * 1000000 AS BIGINT)",
    "back": "RETURNING {state}",
    "or_ignore": "",
    "if_missing": "WHERE :head <> '' AND NOT EXISTS ({any_row} AND name = :name) ON CONFLICT DO NOTHING",
    # The next four each combine statements in one round trip.
    #
    # Runs ``append``, or ``make`` if :head is not empty, and then stores the description :d0 unless that is
    # empty. Returns the row's new `state`; no row if nothing was written.
    "join": """WITH added AS ({append}), made AS ({make}), done AS (SELECT * FROM added UNION ALL SELECT * FROM made),
 told AS (INSERT INTO zkcoord_locks SELECT :n0, 0, '', {expiry}, :d0, '', 0 FROM done WHERE :d0 <> '' {or_replace})
 SELECT * FROM done""",
    # These two run ``swap``, and return its result. They store or delete the descriptions in any case.
    "swap_and_tell": "WITH told AS ({tell}) {swap}",
    "swap_and_untell": "WITH told AS ({untell}) {swap}",
    # Runs ``close``, and deletes the descriptions if the list is exactly :text.
    "close_and_untell": "WITH told AS ({untell} AND EXISTS (SELECT 1 FROM zkcoord_locks WHERE {ours} AND data = :text))"
    " {close}",
    # Sends a notification for each "OWNER TOKEN" in :calls, which commas separate. The channel is named after
    # the start of the owner.
    "call": f"""SELECT pg_notify('zkcoord_' || left(message, {CHANNEL_CHARS}), message)
 FROM unnest(string_to_array(:calls, ',')) AS message""",
}
_MYSQL_OVERRIDES = {
    "characters": "char_length",
    "or_ignore": "IGNORE",
    "or_replace": "ON DUPLICATE KEY UPDATE until = VALUES(until), data = VALUES(data)",
    "fits_column": "AND length(data) < 60000",  # TEXT has 64 KB, and a lenient server would cut it
    # The next four each combine statements in one message. Each statement commits by itself, and a message that
    # collides is repeated. :written is 1 if an earlier attempt has changed the list, and else 0. @zkcoord becomes
    # positive if either attempt has. The first three return the row's `state` if the list was changed, and else no row.
    #
    # Runs ``append``, or else ``make`` if :head is not empty, and then stores the description :d0.
    "join": """{append};SET @zkcoord = ROW_COUNT() + :written;{make} FROM DUAL WHERE @zkcoord = 0 AND :head <> '';
 SELECT ROW_COUNT() + @zkcoord, {note};{answer};INSERT INTO zkcoord_locks {member} {or_replace}""",
    # Runs ``swap``, and then stores the descriptions.
    "swap_and_tell": """{swap};SELECT ROW_COUNT() + :written, {note};{answer};
 INSERT INTO zkcoord_locks {members} {or_replace}""",
    # Deletes the descriptions, and runs ``swap``. That must be the last write: if it were repeated, it would
    # change nothing, and the release would report a loss.
    "swap_and_untell": "{untell};{swap};{after} WHERE ROW_COUNT() > 0",
    # Deletes the descriptions, and runs ``close``. If that fails, `apply_edits` removes the same members.
    "close_and_untell": "{untell};{close}",
    # Fragment: ends a SELECT that stores the count of changes in @zkcoord, and the list in @roster. Writes depend on
    # these variables, since a replica would compute another ROW_COUNT(), and a subquery would lock the list's row.
    "note": "max(data) INTO @zkcoord, @roster FROM zkcoord_locks WHERE name = :name",
    # Fragment: returns the `state` of the lock's row if @zkcoord is positive.
    "answer": "{after} WHERE @zkcoord > 0",
    # Fragment: returns the `state` of the lock's row. It has a row even if another client has deleted the
    # list meanwhile.
    "after": """SELECT owner, data, coalesce(until, 0) AS until, {now} AS clock
 FROM (SELECT 1) AS one LEFT JOIN zkcoord_locks ON name = :name""",
}
#: The row of one description in such a message; ``#`` stands for its index. It is written only if the message
#: has changed the list, and the member is still in the list.
_DESCRIPTION_ROW = (
    "SELECT :n#, 0, '', {expiry}, :d#, '', 0 FROM DUAL WHERE @zkcoord > 0 AND instr(@roster, substr(:n#, 2))"
)
_SQLITE_OVERRIDES = {"greatest": "max"}


class SqlParticipantBackend:
    """
    Reads and changes participant lists in a database. It implements the protocol `ParticipantBackend`.

    In its methods, `name` is a lock's path. A write keeps the list for at least `span_us` µs. In a text that
    is written, the database replaces `TOKEN_PLACEHOLDER` by a new token, and `EXPIRY_PLACEHOLDER` by the time
    at which `span_us` ends. A method raises `BlockedError` if other transactions keep blocking its statement.
    """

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
        header: str,
        condition: CapacityCondition = ANY_CAPACITY,
    ) -> ParticipantsSnapshot:
        """
        Append a member to the list, or begin a list if the path is free. Return the path's state afterwards.

        The lock's row can be in three states, and each has its statement: ``append`` for a live list, ``make`` for a
        missing row, and ``reuse`` for an expired or released row. They are tried in that order until one writes, which
        needs no read beforehand. If the connection can send several statements in one message (`can_batch`), ``join``
        does the first two, and stores the description, in one round trip.

        The snapshot's `is_changed` tells whether the member was added; if not, the caller sees from the snapshot why.
        It is not added if the list contains it already, so a request may arrive twice. If the table is missing and
        `header` is not empty, this creates the table, and adds nobody.

        Args:
            entry: the member's id (`owner`), its entry in the list (`new`) and its description (`data`).
            match: a text that an existing list must contain. It occurs only in lists of the caller's kind of lock, and
                of its number of permits if it names one.
            header: the header of a new list. If it is empty, no list is begun.
            condition: an existing list must have room. Each occurrence of a string from `costs` in the list has that
                string's cost, and the sum must not exceed `max_cost`.
        """
        # The backend of exclusive locks uses this flag to tell whether waiters can listen for notifications.
        self._backend._is_postgres = _is_postgres(connection)
        # `_stored_name` returns the path itself, or a hash for a path that cannot be a row's name.
        if header and plain._stored_name(name) != name:
            path = json.dumps(name)
            if len(path) <= plain._MAX_LISTED_PATH_CHARS:
                # The row's name is a hash, from which a listing could not get the path back. So make the path the first
                # field of the header's JSON object.
                header = header.replace("{", f'{{"path":{path},', 1)
        values = {"owner": entry.owner, "entry": entry.new, "span": span_us, "match": match, "head": header}
        values |= {
            "end": PARTICIPANTS_END,
            "n0": f"~{entry.owner}",
            "d0": entry.data,
            "most": condition.max_cost,
        }
        # `_parts` builds the condition on the capacity from these parameters and from ``most``.
        for index, (substring, cost) in enumerate(condition.costs.items()):
            values |= {f"part{index}": substring, f"longer{index}": f"{substring}.", f"cost{index}": cost}
        if self._backend.can_batch(connection):
            statements = ["join", "reuse"] if header else ["join"]
        else:
            statements = ["append", "make", "reuse"] if header else ["append"]
        for statement in statements:
            # Only a non-blocking acquire has costs, and if it gets here, the path is usually in use. So read first,
            # which then saves a statement: ``reuse`` would fail, and the read would have to follow anyway.
            if statement == "reuse" and condition.costs and (current := self.read(connection, name)).owner:
                return current
            cursor = _run(connection, statement, name, values, len(condition.costs))
            if cursor is NO_TABLE and header:
                make_table(connection, "zkcoord_locks", prefix_of(connection))
                break
            if snapshot := self._state_after_write(connection, name, cursor, is_combined=statement == "join"):
                # Only ``join`` has stored the description already.
                if statement != "join" and entry.data:
                    _run(connection, "tell", name, values, 1)
                # Now and then, this deletes the rows of unused locks and dead waiters.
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
        """
        Replace each edit's `old` text by its `new` text in the list, and return the path's state afterwards.

        This is how entries are renewed and removed. An edit whose `old` text is missing is skipped, since somebody has
        changed or removed that entry meanwhile. Edits with `data` also store their members' descriptions, and edits
        without `new` delete those: in the same message if the connection can batch, and else afterwards.

        If the list has changed, the waiters in `notified` are notified. The caller expects that they hold the lock
        after these edits, and gives the fencing token of each by its owner.
        """
        values: dict[str, Any] = {
            "span": span_us,
            "bumps": int(any(TOKEN_PLACEHOLDER in edit.new for edit in edits)),
        }
        for index, edit in enumerate(edits):
            values |= {
                f"n{index}": f"~{edit.owner}",
                f"d{index}": edit.data,
                f"old{index}": edit.old,
                f"new{index}": edit.new,
            }
        # The edits of one request are alike, so the first tells whether descriptions are stored or deleted.
        if edits[0].data:
            description_statement = "tell"
        elif edits[0].new:
            description_statement = ""
        else:
            description_statement = "untell"
        is_combined = bool(description_statement) and self._backend.can_batch(connection)
        cursor = _run(
            connection,
            f"swap_and_{description_statement}" if is_combined else "swap",
            name,
            values,
            len(edits),
        )
        snapshot = self._state_after_write(connection, name, cursor, is_combined=is_combined)
        # Store descriptions only if the list has changed, but delete them in any case.
        if description_statement and not is_combined and (snapshot or description_statement == "untell"):
            _run(connection, description_statement, name, values, len(edits))
        if snapshot and notified:
            self.notify(connection, name, notified)
        return snapshot or self.read(connection, name)

    def max_edits(self, connection: Any) -> int:
        """Return how many edits one call of `apply_edits` may have."""
        # Each edit is a nested function call, and the parsers of MySQL and SQLite have small stacks.
        return 128 if _is_postgres(connection) else 16

    def read(self, connection: Any, name: str) -> ParticipantsSnapshot:
        """Return the path's state. Its `owner` is empty if the path is free."""
        cursor = _run(connection, "look", name, {})
        return _snapshot(next_row(cursor), False)

    def delete_if_unchanged(self, connection: Any, name: str, text: str, owners: Collection[str]) -> bool:
        """
        Free the path if its list is exactly `text`, and delete the descriptions of `owners`, its members.

        Return whether the path was freed. That fails if the list has changed, and can fail for the sake of tokens: a
        new row takes the clock as its token, so ``close`` deletes no row whose token the clock has not passed yet.

        * With `owners`, the last members are leaving, and this is only a shortcut. After False, the caller removes them
          with `apply_edits`, and calls this again if the list is then unused.
        * Without `owners`, the list is already empty. So this tries again after a tick of the clock, and finally frees
          the row with ``vacate``, which keeps its token.
        """
        if len(owners) > _MAX_DESCRIPTIONS:
            return False  # too many descriptions for one statement
        values = {"text": text, **_description_names(owners)}
        is_combined = owners and self._backend.can_batch(connection)
        is_closed = _has_changed(
            _run(connection, "close_and_untell" if is_combined else "close", name, values, len(owners))
        )
        if not is_closed and not owners:
            clock.sleep(_TICK_S)
            return any(
                _has_changed(_run(connection, statement, name, values)) for statement in ("close", "vacate")
            )
        if is_closed and owners and not is_combined:
            _run(connection, "untell", name, values, len(owners))
        return is_closed

    def descriptions(self, connection: Any, name: str, owners: Sequence[str]) -> Mapping[str, bytes]:
        """Return the descriptions of these members by owner, as far as they exist."""
        descriptions: dict[str, bytes] = {}
        for start in range(0, len(owners), _MAX_DESCRIPTIONS):
            chunk = owners[start : start + _MAX_DESCRIPTIONS]
            rows = all_rows(_run(connection, "told", name, _description_names(chunk), len(chunk)))
            descriptions |= {row_name[1:]: data.encode() for row_name, data in rows}
        return descriptions

    def notify(self, connection: Any, name: str, tokens: Mapping[str, int]) -> None:
        """On PostgreSQL, send each owner in `tokens` a notification with its token. Elsewhere, do nothing."""
        if _is_postgres(connection):
            _run(
                connection, "call", name, {"calls": ",".join(f"{owner} {tokens[owner]}" for owner in tokens)}
            )

    def _state_after_write(
        self, connection: Any, name: str, cursor: Any, *, is_combined: bool
    ) -> ParticipantsSnapshot | None:
        """
        Return the path's state after a write, whose result is `cursor`; None if the write has not changed the list.

        PostgreSQL and combined statements return the state themselves. Otherwise it is read now, since any
        later state will do as well.
        """
        if is_combined or _is_postgres(connection):
            row = next_row(cursor)
            return _snapshot(row, True) if row else None
        return self.read(connection, name)._replace(is_changed=True) if _has_changed(cursor) else None


def _snapshot(row: Any, is_changed: bool) -> ParticipantsSnapshot:
    """Convert a row of owner, data, expiry and the server's time. A missing or expired row means a free path."""
    if not row:
        return ParticipantsSnapshot(is_changed=is_changed)
    owner, text, until_us, now_us = row
    if until_us <= now_us:
        return ParticipantsSnapshot(is_changed=is_changed)
    return ParticipantsSnapshot(owner, text, int(now_us), is_changed)


def _description_names(owners: Collection[str]) -> dict[str, str]:
    """Return the parameters ``n0``, ``n1``, …: the names of the rows with these members' descriptions."""
    return {f"n{index}": f"~{owner}" for index, owner in enumerate(owners)}


def _is_postgres(connection: Any) -> bool:
    return plain._DIALECTS[driver_name_of(connection)] is plain._POSTGRES


def _has_changed(cursor: Any) -> bool:
    return bool(cursor.rowcount > 0)


def _run(connection: Any, statement: str, name: str, values: dict[str, Any], size: int = 0) -> Any:
    """
    Run a named statement about the lock `name`. Return its result, or `NO_TABLE` if the table is missing.

    `size` is the length of the statement's lists of members, edits or costs. A statement that collides with
    another transaction is repeated for `_COLLISION_RETRY_S`; after that, this raises `BlockedError`.
    """
    values = {**values, "name": plain._stored_name(name), "written": 0}
    deadline = clock.now() + _COLLISION_RETRY_S
    while True:
        try:
            result = run_if_table_exists(_PARTICIPANT_LISTS.run, connection, statement, values, size)
            # This restarts the timeout of the running operation, which may need several round trips.
            connection.on_reply()
            return result
        except Exception as error:
            # `is_locked` recognizes the errors of a collision with another transaction.
            if not is_locked(error):
                raise
            if clock.now() >= deadline:
                raise BlockedError(blocked_reason_of(error, connection)) from error
            # A MySQL message can collide after its first statements have committed. If it had returned the state, the
            # list has been changed, and :written tells the repeat that only the descriptions are left to write.
            values["written"] |= rows_before_error(error).rowcount


def _parts(driver_name: str, size: int) -> dict[str, str]:
    """Return all statements and fragments for a driver, with lists of `size` members, edits or costs."""
    dialect = plain._DIALECTS[driver_name]
    if dialect is plain._POSTGRES:
        overrides = _POSTGRES_OVERRIDES
    elif dialect is plain._MYSQL:
        overrides = _MYSQL_OVERRIDES
    else:
        overrides = _SQLITE_OVERRIDES

    def concatenated(*parts: str) -> str:
        """Return the SQL expression that concatenates these expressions."""
        return f"concat({', '.join(parts)})" if overrides is _MYSQL_OVERRIDES else f"({' || '.join(parts)})"

    def fill_in(text: str, token: str = "{new_token}") -> str:
        """Return the SQL expression for `text` with its placeholders replaced by the token and the expiry."""
        for placeholder, number in ((TOKEN_PLACEHOLDER, token), (EXPIRY_PLACEHOLDER, "{expiry}")):
            replacement = number if overrides is _MYSQL_OVERRIDES else f"CAST({number} AS TEXT)"
            text = f"replace({text}, '{placeholder}', {replacement})"
        return text

    edited = "data"
    for index in range(size):
        edited = f"replace({edited}, :old{index}, {fill_in(f':new{index}')})"
    # The capacity in use is the sum of each string's cost times its occurrences in the list. To count those,
    # each occurrence is replaced by a string that is one character longer. 1.0 avoids an overflow.
    costs = [
        f"1.0 * :cost{index} * ({{characters}}(replace(data, :part{index}, :longer{index})) - {{characters}}(data))"
        for index in range(size)
    ]
    generated = {
        "has_room": f"AND {' + '.join(costs)} <= :most" if costs else "",
        "first_roster": concatenated(":head", fill_in(":entry", "{began}"), ":end"),
        "next_roster": concatenated(":head", fill_in(":entry"), ":end"),
        "longer_roster": concatenated(
            f"substr(data, 1, {{characters}}(data) - {len(PARTICIPANTS_END)})",
            fill_in(":entry"),
            ":end",
        ),
        "edited": edited,
        "member": _DESCRIPTION_ROW.replace("#", "0"),
        "members": " UNION ALL ".join(_DESCRIPTION_ROW.replace("#", str(index)) for index in range(size)),
        "rows": "VALUES "
        + ", ".join(f"(:n{index}, 0, '', {{expiry}}, :d{index}, '', 0)" for index in range(size)),
    }
    return {**dialect, **_STATEMENTS, **overrides, **generated}


#: `Statements` expands the fragments that `_parts` returns, and runs a statement by its name.
_PARTICIPANT_LISTS = Statements(_parts)
