"""
Sends the statements of a `Batch` to PostgreSQL in one round trip.

A *batch* collects one statement from each of several *operations*, such as acquires and releases, that share
a connection. The statements form one message, which the server runs as one transaction. It begins only when
the whole message has arrived, so a client that is paused or cut off keeps no row locked. That would not hold
for psycopg's pipeline mode.

A driver may return only the last result of such a message. So each statement appends its rows as JSON to
``zkcoord.answers``, a setting of the transaction, and the last statement reads that setting. asyncpg returns
no rows at all, so with drivers for asyncio the last statement sends the setting as a notice.

The statements run in the order of their locks' names, so that two batches lock rows in the same order. A
batch waits only briefly for a row. After that, it is halved until the blocked statement is found, whose
operation is then repeated outside the batch.

A *session* is one connection. Its *tag* is an SQL comment by which another session can find its stuck statements.
"""

import json
import os
import re
import sys
from functools import lru_cache
from typing import Any

from zkcoord._stores.leases.batch import RunAloneError
from zkcoord._stores.leases.error_kinds import ErrorKind
from zkcoord._stores.sql.errors import classify, code_of, is_locked
from zkcoord._stores.sql.session import BufferedResult, SqlSession, next_row

#: A statement's text, which begins with the session's tag and has ``%(name)s`` placeholders, and its values.
type Statement = tuple[str, dict[str, Any]]

#: Begins a message: limits the wait for a row, and empties the setting.
_BEGIN = "SET LOCAL lock_timeout = '100ms'; SET LOCAL zkcoord.answers = ''"
#: Appends a comma to the setting, and then the rows of the subquery `answer` as a JSON array.
_APPEND = (
    "SELECT set_config('zkcoord.answers', concat(current_setting('zkcoord.answers'), ',',"
    " coalesce(json_agg(answer), '[]')), true) IS NULL FROM answer"
)
#: These end a message. They return the setting as a row, or as a notice that begins with "zkcoord".
_END = "SELECT current_setting('zkcoord.answers')"
_END_AS_NOTICE = "DO $$ BEGIN RAISE INFO 'zkcoord%', current_setting('zkcoord.answers'); END $$"

_PLACEHOLDER = re.compile(r"%\((\w+)\)s")
_TYPES = {int: "bigint", float: "double precision"}

#: Most statements that one session prepares for batches.
_MAX_PREPARED = 64


def send_batch(
    session: SqlSession, statements: list[Statement]
) -> list[BufferedResult | RunAloneError | None]:
    """
    Send statements together, and return an answer for each, in their order. Raises the driver's error in an outage.

    An answer is the statement's result; or a `RunAloneError` if it was blocked, so that its operation must be repeated
    outside the batch; or None if nothing was changed, and the operation has to send the statement itself.
    """
    # The value "name" of each statement is its lock's name.
    order = sorted(range(len(statements)), key=lambda number: statements[number][1]["name"])
    answers = dict(zip(order, _send(session, [statements[number] for number in order]), strict=True))
    return [answers[number] for number in range(len(statements))]


def _send(session: SqlSession, statements: list[Statement]) -> list[BufferedResult | RunAloneError | None]:
    """Send sorted statements as one message, or in halves if one is blocked. Return `send_batch`'s answer for each."""
    try:
        return [*map(BufferedResult, _rows_of_each(session, statements))]
    except Exception as error:
        # 26000 means an unknown prepared statement. psycopg deallocates all of them after a rollback.
        if code_of(error) == "26000":
            session.prepared.clear()
        # `is_locked` is true if a statement was blocked by another transaction, as after `_BEGIN`'s timeout.
        if not is_locked(error):
            if classify(error) is ErrorKind.OUTAGE:
                raise
            return [None] * len(statements)  # Each operation handles its own error, such as a missing table.
    if len(statements) == 1:
        return [RunAloneError()]
    half = len(statements) // 2
    return _send(session, statements[:half]) + _send(session, statements[half:])


def _rows_of_each(session: SqlSession, statements: list[Statement]) -> list[list[Any]]:
    """Run the statements as one message, and return a list of rows for each statement."""
    # Now and then, this makes the server plan the prepared statements again, for the table's new size.
    session.replan_if_due(len(statements))
    statements = [(_batch_text(session, text, values), values) for text, values in statements]
    # A *bridge* wraps a driver for asyncio, so that a thread can use it.
    run = _run_on_bridge if hasattr(session.raw, "bridged_dialect") else _run_on_cursor
    answers = run(session, statements).removeprefix(",")
    rows: list[list[Any]] = json.loads(f"[{answers}]", object_pairs_hook=_row_values)
    return rows


def _run_on_cursor(session: SqlSession, statements: list[Statement]) -> str:
    """Run the statements with psycopg or psycopg2, and return the text of the setting ``zkcoord.answers``."""
    is_psycopg2 = session.driver_name == "psycopg2"
    # psycopg's usual cursor binds values on the server, which allows only one statement in a message.
    cursor = session.raw.cursor() if is_psycopg2 else sys.modules["psycopg"].ClientCursor(session.raw)
    texts = [cursor.mogrify(text, values) for text, values in statements]
    if is_psycopg2:
        texts = [text.decode() for text in texts]
    cursor.execute(session.tag + ";".join([_BEGIN, *texts, _END]))
    # psycopg returns each statement's result, so skip to the last. psycopg2 returns only that one.
    while not is_psycopg2 and cursor.nextset():
        pass
    return str(next_row(cursor)[0])


def _run_on_bridge(session: SqlSession, statements: list[Statement]) -> str:
    """Run the statements with a driver for asyncio, and return the text of the setting ``zkcoord.answers``."""
    texts = [text % {name: _literal(value) for name, value in values.items()} for text, values in statements]
    notices = session.raw.run_script(session.tag + ";".join([_BEGIN, *texts, _END_AS_NOTICE]))
    for notice in notices:
        # The setting begins with the comma that `_APPEND` has put before the first answer.
        if notice.startswith("zkcoord,"):
            return str(notice.removeprefix("zkcoord"))
    raise ConnectionError("a proxy has dropped the notice with the answers")


def _literal(value: object) -> str:
    """Return text or a number as an SQL literal. With ``E``, a backslash means the same under any server setting."""
    if isinstance(value, str):
        return "CAST(E'" + value.replace("\\", "\\\\").replace("'", "''") + "' AS text)"
    return f"CAST('{value!r}' AS {_TYPES[type(value)]})"


def _batch_text(session: SqlSession, text: str, values: dict[str, Any]) -> str:
    """
    Return the text by which a batch runs a statement, and appends its rows to the setting.

    If the session allows, the statement is prepared at its first use, and the text is an ``EXECUTE``, since
    planning costs more than anything else.
    """
    query = _appending_rows(text.removeprefix(session.tag))
    if not session.prepares_statements:
        return query
    # A prepared statement has fixed types of parameters, so the types of the values are part of the key.
    key = text, *map(type, values.values())
    if key not in session.prepared:
        if len(session.prepared) >= _MAX_PREPARED:
            return query
        name = f"zkcoord_{os.urandom(6).hex()}"
        names = list(dict.fromkeys(_PLACEHOLDER.findall(query)))
        # With "unknown", the server infers a parameter's type from the statement.
        types = [_TYPES.get(type(values[value]), "unknown") for value in names]
        numbered = _PLACEHOLDER.sub(lambda value: f"${names.index(value[1]) + 1}", query)
        session.rows(f"PREPARE {name} {_in_parentheses(types)} AS {numbered}")
        session.prepared[key] = f"EXECUTE {name} {_in_parentheses([f'%({value})s' for value in names])}"
    return session.prepared[key]


def _in_parentheses(words: list[str]) -> str:
    """Return the words as a list in parentheses; empty if there are none."""
    return f"({', '.join(words)})" if words else ""


def _row_values(columns: list[tuple[str, Any]]) -> list[Any]:
    """Convert a JSON object, which is one row, to the list of its values."""
    return [value for _, value in columns]


@lru_cache(maxsize=256)
def _appending_rows(text: str) -> str:
    """
    Rewrite a statement so that it appends its rows to the setting.

    A write without ``RETURNING`` appends a row for each row that it changes, which gives its row count.
    """
    outline = text
    count = 1
    while count:  # Blank out all that stands in parentheses, to find where the statement's own WITH ends.
        outline, count = re.subn(r"\([^()]*\)", lambda part: " " * len(part[0]), outline)
    start = next(re.finditer(r"\b(SELECT|INSERT|UPDATE|DELETE)\b", outline)).start()
    with_clause = text[:start].strip()
    main = text[start:]
    if not main.startswith("SELECT") and "RETURNING" not in outline:
        main += " RETURNING 1"
    return f"{with_clause + ',' if with_clause else 'WITH'} answer AS ({main}) {_APPEND}"
