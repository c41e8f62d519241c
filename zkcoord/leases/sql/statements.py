"""`Statements`: puts named statements together in a database's dialect, and runs them on any kind of connection."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from zkcoord.leases.sql import together, together_mysql
from zkcoord.leases.sql.client import prefix_of
from zkcoord.leases.sql.errors import is_missing_table
from zkcoord.leases.sql.session import Result, Session, kind_of, next_row
from zkcoord.leases.sql.tables import prefixed

#: The result of a statement whose table is missing: it has no rows.
NO_TABLE = Result([])


class Statements:
    """
    A set of named statements.

    ``parts_of(kind, size)`` returns them for a driver, as `kind_of` names it, and for lists of `size` values. A part
    includes another one as ``{name}``, and a value as ``:name``. ``{names}`` and ``{owners}`` are the lists
    ``:n0, :n1, …`` and ``:o0, :o1, …``.
    """

    def __init__(self, parts_of: Callable[[str, int], dict[str, str]]) -> None:
        self._parts_of = parts_of
        #: Returns the text of a statement, as `_spell` does.
        self.text: Callable[..., str] = cache(self._spell)

    def run(self, connection: Any, what: str, values: dict[str, Any], size: int = 0) -> Any:
        """
        Run a statement; return its cursor or result, which is valid until the next statement.

        ``values["name"]`` is the lock's name in the table. With a user's connection, give ``values["prefix"]``, too.
        """
        if isinstance(connection, Session):
            if (text := connection.texts.get((self, what, size))) is None:
                text = prefixed(self.text(connection.kind, what, True, size), prefix_of(connection))
                text = connection.texts[self, what, size] = connection.tag + text
            if (batch := getattr(connection, "zkcoord_batch", None)) is not None:
                send = together.send_together if connection.is_postgres else together_mysql.send_together
                return batch.ask(send, (text, values)) or connection.run(text, values)
            return connection.run(text, values)
        _check_file(connection)
        is_raw = not hasattr(connection, "exec_driver_sql")
        prefix = values["prefix"] if "prefix" in values else prefix_of(connection)
        text = prefixed(self.text(kind_of(connection), what, is_raw, size), prefix)
        if not is_raw:  # through SQLAlchemy, since the driver may be for asyncio
            return connection.execute(sys.modules["sqlalchemy"].text(text), values)
        cursor = connection.cursor()
        try:
            cursor.execute(text, values)
        except Exception as error:
            is_own_sqlite = hasattr(type(connection), "file")
            if not (is_own_sqlite and is_missing_table(error)):
                raise
            # While the file is locked, SQLite goes by the tables that this connection has last seen. A read updates
            # them, or says that the file is locked.
            cursor.execute("SELECT count(*) FROM sqlite_master").fetchall()
            cursor.execute(text, values)
        return cursor

    def _spell(self, kind: str, what: str, is_raw: bool, size: int = 0) -> str:
        """Return a statement with the placeholders of its driver if `is_raw`, and else with those of SQLAlchemy."""
        parts = self._parts_of(kind, size)
        for part in ("names", "owners"):
            parts[part] = ", ".join(f":{part[0]}{number}" for number in range(size))
        text = parts[what]
        while "{" in text:
            text = text.format_map(parts)
        return re.sub(r":(\w+)", r"%(\1)s", text) if is_raw and kind != "sqlite3" else text


def if_made(run: Callable[..., Any], *arguments: Any) -> Any:
    """Call a `Statements.run`, but return `NO_TABLE` if a table is missing. Only a write creates its table."""
    try:
        return run(*arguments)
    except Exception as error:
        if is_missing_table(error):
            return NO_TABLE
        raise


def all_rows(cursor: Any) -> list[Any]:
    """Return the remaining rows, each as `next_row` does."""
    return list(iter(partial(next_row, cursor), None))


def _check_file(connection: Any) -> None:
    """Raise if the file of a SQLite connection is no longer the one at its path."""
    path, opened = getattr(type(connection), "file", ("", None))
    if opened is not None and not os.path.samestat(opened, os.stat(path)):
        raise FileNotFoundError(f"{path} was replaced")  # in WAL mode, SQLite would go on with the old file
