"""Takes snapshots of the variables that a client's function reads, so that they can be compared."""

import json
import os
from typing import Any

from zkcoord._runtime import signals
from zkcoord._stores.sql import sources


def copy_dependencies(client: Any) -> list[Any]:
    return [_copied(one) for one in sources.dependencies_of(client)]


def _copied(one: Any) -> Any:
    """Return a copy of a dictionary, and anything else as it is."""
    try:
        return {**one} if isinstance(one, dict) else one
    except Exception as error:  # a lazy object that cannot be loaded here
        signals.reraise_if_from_handler(error)
        return one


def fingerprint(one: object) -> object:
    """Return what tells a setting apart from others. Not the text of an object, which may hide a password or URL."""
    if type(one) is dict:
        return _as_json(one) or tuple(_as_json({name: value}) or id(value) for name, value in one.items())
    try:
        return str(one) if isinstance(one, str | int | os.PathLike) else id(one)
    except Exception as error:  # a lazy object that cannot be loaded here
        signals.reraise_if_from_handler(error)
        return id(one)


def _as_json(settings: dict[Any, Any]) -> str:
    try:
        return json.dumps(settings, default=fingerprint, skipkeys=True)
    except Exception as error:  # it contains itself, or another thread is changing it
        signals.reraise_if_from_handler(error)
        return ""
