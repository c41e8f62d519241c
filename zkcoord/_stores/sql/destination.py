"""
Tells from their settings whether two SQLAlchemy engines point to the same tables, without connecting.

Comparing the objects would not do, since an application factory makes a new engine at each call.
"""

from typing import Any

from zkcoord._stores.sql.sources import dependencies_of

#: The drivers' options that choose a server, database or schema, each with its usual spelling.
_DESTINATION_OPTIONS = {
    **{name: name for name in "host hostaddr port unix_socket service user dsn conninfo".split()},
    **{name: name for name in "options server_settings init_command read_default_file".split()},
    **dict.fromkeys(("database", "dbname", "db"), "database"),
}


def destination_of(engine: Any) -> object:
    """
    Return a value that is equal for two engines if all their settings that can choose the tables are equal.

    Pools and passwords do not count. A custom ``creator`` and the user's listeners count with their code and
    the variables that they read.
    """
    url = engine.url
    # The attribute is private. If SQLAlchemy lacks it, `check_engine` has reported that.
    creator = getattr(engine.pool, "_creator", None)
    options = {
        "host": url.host,
        "port": url.port,
        "user": url.username,
        "database": url.database,
        **url.query,
    }
    creator_dependencies = []
    # SQLAlchemy's default creator has the driver's arguments in its closure.
    if getattr(creator, "__qualname__", "") == "create_engine.<locals>.connect":
        # `dependencies_of` returns a function's code, and the values of its defaults, closure and globals.
        for dependency in dependencies_of(creator):
            if isinstance(dependency, dict):
                # These are the keyword arguments, which include ``connect_args``.
                options |= dependency
            elif isinstance(dependency, list | tuple) and engine.name == "sqlite":
                # These are the positional arguments. SQLite's first one is the file's absolute path.
                options["database"] = dependency[0]
    else:
        creator_dependencies = dependencies_of(creator)
    chosen = {
        _DESTINATION_OPTIONS[name]: str(value)
        for name, value in options.items()
        if name in _DESTINATION_OPTIONS and value
    }
    events = engine.pool.dispatch
    listeners = [*engine.dialect.dispatch.do_connect, *events.connect, *events.checkout]
    dialect_name = "mysql" if engine.name == "mariadb" else engine.name
    # A listener may take the schema from any object that it uses.
    return (
        dialect_name,
        chosen,
        creator_dependencies,
        [dependencies_of(listener) for listener in listeners if not _is_sqlalchemys(listener)],
    )


def _is_sqlalchemys(function: object) -> bool:
    return (getattr(function, "__module__", None) or "").startswith("sqlalchemy.")
