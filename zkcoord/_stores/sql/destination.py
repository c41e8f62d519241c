"""Tells from their settings whether two engines lead to the same tables. An application factory makes a new one."""

from typing import Any

from zkcoord._stores.sql.sources import dependencies_of

#: The drivers' options that choose a server, database or schema, each with its usual spelling.
_CHOOSING = {
    **{name: name for name in "host hostaddr port unix_socket service user dsn conninfo".split()},
    **{name: name for name in "options server_settings init_command read_default_file".split()},
    **dict.fromkeys(("database", "dbname", "db"), "database"),
}


def destination_of(engine: Any) -> object:
    """Return a value that is equal for engines that differ only in what moves no table, such as pools and passwords."""
    # `check_engine` has reported its lack
    url = engine.url
    creator = getattr(engine.pool, "_creator", None)
    options = {
        "host": url.host,
        "port": url.port,
        "user": url.username,
        "database": url.database,
        **url.query,
    }
    own_creator = []
    if getattr(creator, "__qualname__", "") == "create_engine.<locals>.connect":
        for one in dependencies_of(creator):
            if isinstance(one, dict):
                options |= one  # these have ``connect_args``
            elif isinstance(one, list | tuple) and engine.name == "sqlite":
                options["database"] = one[0]  # the absolute path
    else:
        own_creator = dependencies_of(creator)
    chosen = {_CHOOSING[name]: str(value) for name, value in options.items() if name in _CHOOSING and value}
    events = engine.pool.dispatch
    listeners = [*engine.dialect.dispatch.do_connect, *events.connect, *events.checkout]
    kind = "mysql" if engine.name == "mariadb" else engine.name
    # A listener may take the schema from any object that it uses.
    return kind, chosen, own_creator, [dependencies_of(one) for one in listeners if not _is_sqlalchemys(one)]


def _is_sqlalchemys(function: object) -> bool:
    return (getattr(function, "__module__", None) or "").startswith("sqlalchemy.")
