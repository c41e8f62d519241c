"""Hides zkcoord's tables from Alembic, which is never imported here."""

from zkcoord._stores.sql.tables import TABLES


def alembic_include_name(name: str | None, type_: str, parent_names: object = None) -> bool:
    """
    Keep Alembic's ``--autogenerate`` and ``check`` away from zkcoord's tables, in any schema and with any prefix.

        context.configure(connection=connection, include_name=zkcoord.alembic_include_name, ...)

    Without it, Alembic writes a migration that drops them, and with them the records of which jobs have run.

    Args:
        name, type_, parent_names: what Alembic gives to its hook ``include_name``.

    Returns:
        False for a table of zkcoord; True for all else.
    """
    is_ours = f"_{name}".endswith(tuple(f"_{table}" for table in TABLES))
    return not (type_ == "table" and is_ours)
