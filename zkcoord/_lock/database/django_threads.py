"""Tells quickly that a thread is in no ``atomic`` block. Asking Django for its connections would slow each lock."""

import threading
from typing import Any
from weakref import ref

from zkcoord._runtime.user_code import open_connections


class _Thread(threading.local):
    #: The connections that were open in this thread when it first asked, and those that it has opened since.
    connections: list[ref[Any]] | None = None


_thread = _Thread()


def may_be_in_block() -> bool:
    """Return False if none of this thread's connections is inside ``atomic``. The program has imported Django."""
    if (connections := _thread.connections) is None:
        from django.db.backends.signals import connection_created

        # For a weak receiver, Django would add a finalizer with each call.
        connection_created.connect(_on_connect, weak=False)
        connections = _thread.connections = [*map(ref, open_connections())]
    for weak in connections:  # noqa: SIM110 - `any` takes longer
        if (connection := weak()) is not None and connection.in_atomic_block:
            return True
    return False


def _on_connect(connection: Any, **_: object) -> None:
    if _thread.connections is not None:
        others = [weak for weak in _thread.connections if weak() not in (None, connection)]
        _thread.connections = [*others, ref(connection)]
