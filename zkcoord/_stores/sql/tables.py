"""
zkcoord's tables: creates them, or lists the privileges that a restricted user needs.

``zkcoord_locks`` has rows for the locks and their waiters. ``zkcoord_records`` has *records*: small values that belong
to a lock and outlast its holders, such as the state of an election. The headers of `backend.py` and `records.py`
describe the columns. A client may have a *prefix*, which is put before the names of its tables.

A `SqlSession` is a connection to PostgreSQL or MySQL. Its `rows` runs a statement, and returns all rows.
"""

import re
from functools import lru_cache
from typing import Any

from zkcoord._runtime import signals
from zkcoord._stores.leases.error_kinds import mark_never_succeeded
from zkcoord._stores.sql.errors import code_of, is_duplicate_table
from zkcoord._stores.sql.session import SqlSession

#: Longest name in a table, in bytes. Longer paths are stored as a hash. So are paths that are not ASCII, which
#: connections with different character sets would store differently.
MAX_NAME_BYTES = 250

#: All tables, with their columns. `_columns` fills in the types {name} and {text}. A new table needs only an
#: entry here, and a call of `make_table` where it is found missing.
TABLES = {
    "zkcoord_locks": "name {name} PRIMARY KEY, token BIGINT NOT NULL, owner VARCHAR(32) NOT NULL,"
    " until DOUBLE PRECISION NOT NULL, data TEXT NOT NULL, next_owner VARCHAR(32) NOT NULL,"
    " next_until DOUBLE PRECISION NOT NULL, UNIQUE (token, name)",
    "zkcoord_records": "lock_name {name} NOT NULL, name {name} NOT NULL, lock_path {text} NOT NULL,"
    " path {text} NOT NULL, data {text} NOT NULL, version BIGINT NOT NULL, changed BIGINT NOT NULL,"
    " PRIMARY KEY (lock_name, name)",
}

_PRIVILEGES = "SELECT, INSERT, UPDATE, DELETE"

# Returns the roles of Supabase's web API, separated by commas; NULL on other servers. Supabase gives these
# roles all rights to each new table in the schema "public", and its public key grants them to anybody.
_WEB_API_ROLES = """SELECT string_agg(rolname, ', ' ORDER BY rolname) FROM pg_roles
 WHERE rolname IN ('anon', 'authenticated') AND rolname <> current_user
 AND EXISTS (SELECT 1 FROM pg_roles WHERE rolname = 'authenticator')"""

# Returns the quoted name of the schema that has the table of locks already, or else of the first in the
# search path that exists. `current_schema()` would leave out a schema that the user may not use.
_FIND_SCHEMA = """SELECT quote_ident(nspname) FROM pg_namespace
 JOIN unnest(regexp_split_to_array(current_setting('search_path'), ' *, *')) WITH ORDINALITY AS path (entry, place)
 ON nspname = replace(trim(BOTH '"' FROM entry), '$user', current_user)
 ORDER BY NOT EXISTS (SELECT 1 FROM pg_class WHERE relnamespace = pg_namespace.oid AND relname = 'zkcoord_locks'), place
 LIMIT 1"""

# Returns a row if MySQL has InnoDB, and its default engine has no transactions. To tie a user's transaction
# to a lock, zkcoord needs row locks, which MyISAM and Aria lack. Other default engines stay: in an NDB
# cluster, each node would have its own InnoDB table.
_NEEDS_INNODB = """SELECT engine FROM information_schema.engines WHERE engine = 'InnoDB' AND support = 'YES'
 AND EXISTS (SELECT 1 FROM information_schema.engines WHERE support = 'DEFAULT' AND transactions = 'NO')"""


@lru_cache(maxsize=512)
def prefixed(text: str, prefix: str) -> str:
    """Return a statement or a name with the prefix before each table, index and channel of zkcoord."""
    return re.sub(r"\bzkcoord_", f"{prefix}zkcoord_", text)


def make_table(connection: Any, table: str, prefix: str) -> None:
    """Create one of `TABLES`, unless another client is faster."""
    name = prefixed(table, prefix)
    is_postgres = getattr(connection, "is_postgres", None)  # None for SQLite
    engine = _engine_option(connection) if is_postgres is False else ""
    try:
        connection.cursor().execute(f"CREATE TABLE {name} ({_columns(table, is_postgres)}){engine}")
    except Exception as error:
        if not is_duplicate_table(error):
            # As a rule, an unknown error that repeats is retried if other requests have worked. With this mark, it is
            # reported as a refusal even then: a caller may have read first, and a read works without a table.
            mark_never_succeeded(error)
            raise
        return
    if is_postgres:
        for statement in _web_api_revokes(connection, name):
            connection.rows(statement)


def grant_statements(connection: SqlSession, prefix: str) -> str:
    """
    Return a message with all statements that the administrator must run for this connection's user.

    Return "" if the user and schema cannot be read.
    """
    try:
        user, schema = _user_and_schema(connection, prefix)
    except Exception as error:  # the connection has just broken
        signals.reraise_if_from_handler(error)
        return ""
    if not schema:
        return "No schema of the search_path exists"
    statements = _grants(user, schema, prefix, connection.is_postgres)
    if connection.is_postgres:
        names = ", ".join(f"{schema}.{prefixed(table, prefix)}" for table in TABLES)
        statements += [f"GRANT USAGE ON SCHEMA {schema} TO {user}", *_web_api_revokes(connection, names)]
    return _administrator_message(statements)


def grant_statements_for_login(error: Exception, prefix: str) -> str:
    """
    Return a message with the statements for the administrator, if the error says that a MySQL user may not
    even open the database. Return "" for any other error.
    """
    # MySQL's error 1044 names the account and the database: "Access denied for user 'U'@'H' to database 'D'".
    match = (
        re.search(r"'([^']*)'@'([^']*)'[^']*'([^']*)'", str(error.args[-1]))
        if code_of(error) == "1044"
        else None
    )
    if match is None:
        return ""
    user = f"`{match[1]}`@`{match[2]}`"
    database = f"`{match[3]}`"
    return _administrator_message(_grants(user, database, prefix, is_postgres=False))


def _grants(user: str, schema: str, prefix: str, is_postgres: bool) -> list[str]:
    """Return the statements that create all tables in a schema, and grant the user the privileges on them."""
    statements = []
    for table in TABLES:
        name = f"{schema}.{prefixed(table, prefix)}"
        statements.append(f"CREATE TABLE IF NOT EXISTS {name} ({_columns(table, is_postgres)})")
        statements.append(f"GRANT {_PRIVILEGES} ON {name} TO {user}")
    return statements


def _administrator_message(statements: list[str]) -> str:
    """Return the message that asks the administrator to run these statements."""
    return "A privilege is missing, so ask the administrator to run: " + "\n".join(
        f"{statement};" for statement in statements
    )


def _columns(table: str, is_postgres: bool | None) -> str:
    """Return a table's column definitions. `is_postgres` is False for MySQL, and None for SQLite."""
    if is_postgres is False:  # MySQL would compare text without regard to case
        return TABLES[table].format(name=f"VARBINARY({MAX_NAME_BYTES})", text="MEDIUMTEXT")
    return TABLES[table].format(name=f"VARCHAR({MAX_NAME_BYTES})" if is_postgres else "TEXT", text="TEXT")


def _engine_option(connection: SqlSession) -> str:
    """Return the end of MySQL's ``CREATE TABLE``; empty if the default engine will do."""
    # A server that is not MySQL, but speaks its protocol, may refuse the query.
    with signals.ignoring_errors():
        if connection.rows(_NEEDS_INNODB):
            return " ENGINE = InnoDB"
    return ""


def _user_and_schema(connection: SqlSession, prefix: str) -> tuple[str, str]:
    """
    Return the connection's user, and the schema or MySQL database for the tables, both quoted for a statement.

    The schema is empty if none of PostgreSQL's search path exists.
    """
    if connection.is_postgres:
        ((user, schema),) = connection.rows(
            f"SELECT quote_ident(current_user), ({prefixed(_FIND_SCHEMA, prefix)}) AS s"
        )
        return user, schema or ""
    ((account, database),) = connection.rows("SELECT current_user(), database()")
    user, _, host = account.rpartition("@")
    return f"`{user}`@`{host}`", f"`{database}`"


def _web_api_revokes(connection: SqlSession, name: str) -> list[str]:
    """
    Return the statement, if one is needed, that keeps tables out of the API that PostgREST makes of a schema.

    `name` is one table, or several with commas between them.
    """
    # A server that is not PostgreSQL, but speaks its protocol, may refuse the query.
    with signals.ignoring_errors():
        ((roles,),) = connection.rows(_WEB_API_ROLES)
        if roles:
            return [f"REVOKE ALL ON {name} FROM {roles}"]
    return []
