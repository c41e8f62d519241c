"""
Sends the statements of a `Batch` to PostgreSQL in one round trip.

They form one message, which the server runs as one transaction. It begins only when the whole message has arrived, so
a client that is paused or cut off keeps no row locked. That would not hold for psycopg's pipeline mode.

A driver may return only the last result of such a message. So each statement appends its rows to a setting of the
transaction, as JSON, and the last statement reads that. asyncpg returns no rows at all, so with drivers for
asyncio that statement sends them as a notice.

The statements run in the order of their locks' names, so that two batches lock rows in the same order. A batch waits
only briefly for a row. After that, it is halved until the blocked statement is found, whose step then runs alone.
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

#: A statement's text, as for `SqlSession.run`, and its values.
type Statement = tuple[str, dict[str, Any]]

_BEGIN = "SET LOCAL lock_timeout = '100ms'; SET LOCAL zkcoord.answers = ''"
_APPEND = (
    "SELECT set_config('zkcoord.answers', concat(current_setting('zkcoord.answers'), ',',"
    " coalesce(json_agg(answer), '[]')), true) IS NULL FROM answer"
)
_END = "SELECT current_setting('zkcoord.answers')"
_END_AS_NOTICE = "DO $$ BEGIN RAISE INFO 'zkcoord%', current_setting('zkcoord.answers'); END $$"

_VALUE = re.compile(r"%\((\w+)\)s")
_TYPES = {int: "bigint", float: "double precision"}

#: Most statements that one session prepares for batches.
_MOST_PREPARED = 64


def send_batch(
    session: SqlSession, statements: list[Statement]
) -> list[BufferedResult | RunAloneError | None]:
    """A `Send`. The answer None means that nothing was changed, and that the step has to send its own statement."""
    order = sorted(range(len(statements)), key=lambda number: statements[number][1]["name"])
    answers = dict(zip(order, _send(session, [statements[number] for number in order]), strict=True))
    return [answers[number] for number in range(len(statements))]


def _send(session: SqlSession, statements: list[Statement]) -> list[BufferedResult | RunAloneError | None]:
    try:
        return [*map(BufferedResult, _rows_of_each(session, statements))]
    except Exception as error:
        if code_of(error) == "26000":  # psycopg deallocates all prepared statements after a rollback
            session.prepared.clear()
        if not is_locked(error):
            if classify(error) is ErrorKind.OUTAGE:
                raise
            return [None] * len(statements)  # Each step handles its own error, such as a missing table.
    if len(statements) == 1:
        return [RunAloneError()]
    half = len(statements) // 2
    return _send(session, statements[:half]) + _send(session, statements[half:])


def _rows_of_each(session: SqlSession, statements: list[Statement]) -> list[list[Any]]:
    session.replan_if_due(len(statements))
    statements = [(_for_batch(session, text, values), values) for text, values in statements]
    run = _run_on_bridge if hasattr(session.raw, "bridged_dialect") else _run_on_cursor
    answers = run(session, statements).removeprefix(",")
    rows: list[list[Any]] = json.loads(f"[{answers}]", object_pairs_hook=_values)
    return rows


def _run_on_cursor(session: SqlSession, statements: list[Statement]) -> str:
    """Run the statements with psycopg or psycopg2, and return the setting."""
    is_psycopg2 = session.driver_name == "psycopg2"
    cursor = session.raw.cursor() if is_psycopg2 else sys.modules["psycopg"].ClientCursor(session.raw)
    texts = [cursor.mogrify(text, values) for text, values in statements]
    if is_psycopg2:
        texts = [text.decode() for text in texts]
    cursor.execute(session.tag + ";".join([_BEGIN, *texts, _END]))
    while not is_psycopg2 and cursor.nextset():
        pass
    return str(next_row(cursor)[0])


def _run_on_bridge(session: SqlSession, statements: list[Statement]) -> str:
    """Run the statements with a driver for asyncio, and return the setting."""
    texts = [text % {name: _literal(value) for name, value in values.items()} for text, values in statements]
    notices = session.raw.run_script(session.tag + ";".join([_BEGIN, *texts, _END_AS_NOTICE]))
    for notice in notices:
        if notice.startswith("zkcoord,"):
            return str(notice.removeprefix("zkcoord"))
    raise ConnectionError("a proxy has dropped the notice with the answers")


def _literal(value: object) -> str:
    """Return text or a number in SQL. With ``E``, a backslash means the same under any setting of the server."""
    if isinstance(value, str):
        return "CAST(E'" + value.replace("\\", "\\\\").replace("'", "''") + "' AS text)"
    return f"CAST('{value!r}' AS {_TYPES[type(value)]})"


def _for_batch(session: SqlSession, text: str, values: dict[str, Any]) -> str:
    """Return a statement as a batch sends it: prepared if the session allows, since planning it costs most."""
    query = _appending_rows(text.removeprefix(session.tag))
    if not session.prepares_statements:
        return query
    key = text, *map(type, values.values())
    if key not in session.prepared:
        if len(session.prepared) >= _MOST_PREPARED:
            return query
        name = f"zkcoord_{os.urandom(6).hex()}"
        names = list(dict.fromkeys(_VALUE.findall(query)))
        types = [_TYPES.get(type(values[value]), "unknown") for value in names]
        numbered = _VALUE.sub(lambda value: f"${names.index(value[1]) + 1}", query)
        session.rows(f"PREPARE {name} {_listed(types)} AS {numbered}")
        session.prepared[key] = f"EXECUTE {name} {_listed([f'%({value})s' for value in names])}"
    return session.prepared[key]


def _listed(words: list[str]) -> str:
    return f"({', '.join(words)})" if words else ""


def _values(columns: list[tuple[str, Any]]) -> list[Any]:
    return [value for _, value in columns]


@lru_cache(maxsize=256)
def _appending_rows(text: str) -> str:
    """Rewrite a statement so that it appends its rows to the setting; a row for each change if it returns none."""
    outline = text
    count = 1
    while count:  # Blank out all that stands in parentheses, to find where the statement's own WITH ends.
        outline, count = re.subn(r"\([^()]*\)", lambda part: " " * len(part[0]), outline)
    start = next(re.finditer(r"\b(SELECT|INSERT|UPDATE|DELETE)\b", outline)).start()
    earlier = text[:start].strip()
    main = text[start:]
    if not main.startswith("SELECT") and "RETURNING" not in outline:
        main += " RETURNING 1"
    return f"{earlier + ',' if earlier else 'WITH'} answer AS ({main}) {_APPEND}"
