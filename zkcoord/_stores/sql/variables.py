"""
Takes snapshots of the variables that the user's connect function reads, so that they can be compared.

A lock's ``client=`` may be a *connect function*, such as ``lambda: connect(dsn)``, which opens a database connection.
Locks whose functions read equal values share connections, and a value that changes may mean another database.
"""

import json
import os
from typing import Any

from zkcoord._runtime import signals
from zkcoord._stores.sql import sources


def copy_dependencies(client: Any) -> list[Any]:
    """
    Return a function's code and the values that it reads, with a shallow copy of each dictionary.

    A client that is no function, such as an engine, is its own only dependency.
    """
    # The values are the function's arguments, and those of its closure and its globals that it reads.
    return [_copied(dependency) for dependency in sources.dependencies_of(client)]


def _copied(value: Any) -> Any:
    """Return a copy of a dictionary, and anything else as it is."""
    try:
        return {**value} if isinstance(value, dict) else value
    # `isinstance` loads a lazy proxy object, which may fail here.
    except Exception as error:
        # Here and below: an exception that a signal handler has raised must still reach the program.
        signals.reraise_if_from_handler(error)
        return value


def fingerprint(setting: object) -> object:
    """
    Return a value by which a setting can be compared with others.

    That is the text of a string, integer or path, the JSON of a dictionary, and the id of any other object.
    The text of such an object would not do, since it may hide a password or URL.
    """
    if type(setting) is dict:
        # If the whole dictionary cannot become JSON, take its entries one by one, with the value's id as the last
        # resort.
        return _as_json(setting) or tuple(
            _as_json({name: value}) or id(value) for name, value in setting.items()
        )
    try:
        return str(setting) if isinstance(setting, str | int | os.PathLike) else id(setting)
    except Exception as error:  # a lazy object that cannot be loaded here
        signals.reraise_if_from_handler(error)
        return id(setting)


def _as_json(settings: dict[Any, Any]) -> str:
    """Return a dictionary as JSON, with fingerprints for the values that JSON lacks; "" if that fails."""
    try:
        return json.dumps(settings, default=fingerprint, skipkeys=True)
    except Exception as error:  # it contains itself, or another thread is changing it
        signals.reraise_if_from_handler(error)
        return ""
