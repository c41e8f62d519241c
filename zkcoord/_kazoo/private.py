"""
Functions that use private names of kazoo. Other code uses them only in `zkcoord._kazoo`.

`zkcoord._kazoo.fit` refuses a release of kazoo that changes one of them.

They are needed because kazoo's public methods can block forever while disconnected, and run callbacks on the thread
that also runs users' callbacks.
"""

import socket
import threading
from typing import Any

from kazoo.client import KazooClient

from zkcoord import _platform
from zkcoord._runtime import process

#: Flags to send without blocking, and without a SIGPIPE: programs that may be piped into `head` let that end them.
AT_ONCE: int = _platform.MSG_DONTWAIT | _platform.MSG_NOSIGNAL


def ask(client: KazooClient, request: Any) -> Any:
    """Send a request for which kazoo has no method. Returns kazoo's ``IAsyncResult``."""
    answer = client.handler.async_result()
    client._call(request, answer)
    return answer


def wake(client: KazooClient, count: int = 1) -> bool:
    """
    Wake kazoo's connection thread to send `count` requests. Never blocks.

    kazoo sends one request for each byte that it reads from a socket pair. Additional bytes do no harm. Returns False
    if the socket's buffer had no room for all bytes.
    """
    wake_socket = client._connection._write_sock
    if wake_socket is None:
        return True  # closed meanwhile: the state listener ends the requests
    try:
        return wake_socket.send(b"\0" * count, AT_ONCE) in (count, None)  # None: see `zkcoord._engine.owned`
    except BlockingIOError:
        return False
    except OSError:
        return True


def is_live(client: KazooClient) -> bool:
    """Whether the connection is up. After a disconnect, this is False before pending requests fail."""
    return client._live.is_set()


def is_stopped(client: KazooClient) -> bool:
    """Whether the client was never started, or was stopped."""
    return client._stopped.is_set()


def has_ended(client: KazooClient) -> bool:
    """
    Whether the client will not reconnect by itself: it is stopped, or its connection thread has ended after an error.

    This looks for the thread, because kazoo's state is the same for a client that is just starting. It does not use
    ``is_alive``, which can return False forever for a running thread after a Ctrl-C (Python 3.11 and 3.12).
    """
    if is_stopped(client):
        return True
    routine = client._connection._connection_routine
    # `is_live` first, because it is faster; it is only true while the thread runs.
    return not is_live(client) and routine is not None and routine not in threading.enumerate()


def is_inherited(client: KazooClient) -> bool:
    """Whether this is a forked child, and the client is connected in its parent: only there its thread runs."""
    routine = (
        client._connection._connection_routine
    )  # None if the client has connected before `start` has stored it
    return is_live(client) and routine is not None and not process.runs_here(routine)


def requested_timeout_s(client: KazooClient) -> float:
    """Return the session timeout that the client asks for, in seconds."""
    return client._session_timeout / 1000


def is_kazoo_thread(client: KazooClient, thread: threading.Thread) -> bool:
    """Whether `thread` belongs to the client. An acquire on such a thread would never end."""
    return is_connection_thread(client, thread) or thread in client.handler._workers


def is_connection_thread(client: KazooClient, thread: threading.Thread) -> bool:
    """Whether `thread` reads the client's socket. It also calls the state listeners. No request must wait there."""
    return thread is client._connection._connection_routine


def pause(client: KazooClient, seconds: float) -> None:
    """Sleep, but not beyond the client's stop."""
    client._stopped.wait(seconds)


def has_socket(client: KazooClient) -> bool:
    """Whether a server has accepted the connection of the current attempt."""
    return client._connection._socket is not None


def forget_session(client: KazooClient) -> None:
    """Between two attempts to connect: make the next one ask for a new session."""
    client._session_id = None


def drop_connection(client: KazooClient) -> None:
    """
    Make the client reconnect, because the server does not answer any more.

    kazoo itself would not notice: it only sends pings while it has no other requests, and zkcoord's heartbeats are such
    requests.
    """
    connection = client._connection._socket
    if connection is not None:
        try:
            socket.socket.shutdown(connection, socket.SHUT_RDWR)
        except (OSError, ValueError):
            return
