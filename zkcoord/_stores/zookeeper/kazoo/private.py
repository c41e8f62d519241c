"""
Wraps private names of kazoo in functions. `compatibility` refuses a release of kazoo that changes one of these names.

They are needed because kazoo's public methods can block forever while disconnected, and run callbacks on the thread
that also runs users' callbacks.

A kazoo client has one *connection thread*, which does all its I/O. To send a request, a caller appends it to the
client's queue, and *wakes* that thread by writing one byte to a socket pair.
"""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kazoo.client import KazooClient
from kazoo.protocol.serialization import Sync
from kazoo.protocol.states import KeeperState

from zkcoord import _platform
from zkcoord._runtime import process
from zkcoord._stores.zookeeper.kazoo.records import full_path

#: Flags to send without blocking, and without a SIGPIPE. Programs that may be piped into `head` let that signal end
#: them.
NONBLOCKING_SEND_FLAGS: int = _platform.MSG_DONTWAIT | _platform.MSG_NOSIGNAL

#: In these states, kazoo fails a new request at once.
_REFUSING_STATES = (KeeperState.AUTH_FAILED, KeeperState.CLOSED, KeeperState.EXPIRED_SESSION)

#: With more requests queued than this, wake-ups are sent in bulk. A few hundred single bytes fill kazoo's socket, and
#: then its own ``stop()`` could block forever.
_MAX_SINGLE_WAKES = 64


def replace_call(client: KazooClient, wake_later: Callable[[], object]) -> None:
    """
    Make the client queue all its requests with `_enqueue`, unless its ``_call`` has already been replaced.

    kazoo's ``_call`` wakes its thread inside a bare ``except:``, which swallows Ctrl-C. Its ``send`` also blocks once
    some hundred requests wait, which lasts for a whole outage.

    Args:
        wake_later: called for each request that was queued without a wake-up. It must make another thread call `wake`.
    """
    # Only kazoo's own method is defined in that module. A replacement is not, whoever has made it.
    if getattr(client._call, "__globals__", {}).get("__name__") == "kazoo.client":
        vars(client)["_call"] = partial(_enqueue, client, wake_later)


def restore_call(client: KazooClient) -> None:
    """Undo `replace_call`, and wake kazoo's thread for all requests that wait. Never blocks."""
    # `replace_call` has stored a partial of `_enqueue` in the instance. Without it, the class's method applies again.
    if getattr(client._call, "func", None) is _enqueue:
        del vars(client)["_call"]
    if (count := len(client._queue)) and not wake(client, count):
        thread = threading.Thread(
            target=_wake_blocking, args=(client, count), name="zkcoord-wake", daemon=True
        )
        process.start(thread)


def _wake_blocking(client: KazooClient, count: int) -> None:
    """Wake the connection thread for `count` requests. Unlike `wake`, block while the socket's buffer is full."""
    wake_socket = client._connection._write_sock
    if wake_socket is not None:
        with suppress(OSError):  # The client was closed.
            wake_socket.sendall(b"\0" * count)


def _enqueue(
    client: KazooClient, wake_later: Callable[[], object], request: Any, async_result: Any
) -> object:
    """
    Queue a request and wake the connection thread, without blocking. This replaces kazoo's ``_call``.

    kazoo later sets the reply on `async_result`. If the thread is not woken here, even because of an exception,
    `wake_later` is called. In a state in which the client refuses requests, kazoo's own method fails the request.
    """
    if client.client_state in _REFUSING_STATES:
        return type(client)._call(client, request, async_result)
    is_woken = False
    try:
        client._queue.append((request, async_result))
        is_woken = len(client._queue) <= _MAX_SINGLE_WAKES and wake(client)
    finally:
        if not is_woken:
            wake_later()
    return None


def send_request(client: KazooClient, request: Any) -> Any:
    """Send a request for which kazoo has no method. Returns kazoo's ``IAsyncResult``."""
    async_result = client.handler.async_result()
    client._call(request, async_result)
    return async_result


def sync(client: Any, path: str) -> Any:
    """
    Send a ``sync``, which makes the server catch up with the leader. Returns kazoo's ``IAsyncResult``.

    kazoo's ``sync_async`` passes its reply through a `queue.Queue`, which Ctrl-C can leave locked for all users of the
    client. So that method is only used if `client` is a wrapper instead of a `KazooClient`. Do not rely on the path in
    the reply.
    """
    return (
        send_request(client, Sync(full_path(client, path)))
        if isinstance(client, KazooClient)
        else client.sync_async(path)
    )


def wake(client: KazooClient, count: int = 1) -> bool:
    """
    Wake kazoo's connection thread to send `count` requests. Never blocks.

    kazoo sends one request for each byte that it reads from a socket pair. Additional bytes do no harm. Returns False
    if the socket's buffer was too full for all bytes; otherwise True, also if the socket is closed.
    """
    wake_socket = client._connection._write_sock
    if wake_socket is None:
        # The client was closed meanwhile. zkcoord's listener for the client's state then ends the requests.
        return True
    # gevent's socket waits despite the flags, unless it gets a timeout, and raises if two greenlets wait.
    options = (
        (NONBLOCKING_SEND_FLAGS, 0.0)
        if type(wake_socket).__module__.startswith("gevent.")
        else (NONBLOCKING_SEND_FLAGS,)
    )
    try:
        # zkcoord's module `session.owned` may have replaced the socket by an object whose ``send`` returns None.
        return wake_socket.send(b"\0" * count, *options) in (count, None)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno is None:  # A signal handler has raised it, such as the `TimeoutError` of an alarm.
            raise
        return True


def is_live(client: KazooClient) -> bool:
    """Whether the connection is up. After a disconnect, this is False before pending requests fail."""
    return client._live.is_set()


def is_stopped(client: KazooClient) -> bool:
    """Whether the client was never started, or was stopped."""
    return client._stopped.is_set()


def will_not_reconnect(client: KazooClient) -> bool:
    """
    Whether the client will not reconnect by itself: it is stopped, or its connection thread has ended after an error.

    This looks for the thread, because kazoo's state is the same for a client that is just starting.
    """
    if is_stopped(client):
        return True
    routine = client._connection._connection_routine
    # Check `is_live` first, because it is faster; it is only true while the thread runs.
    return not is_live(client) and routine is not None and not routine.is_alive()


def is_inherited(client: KazooClient) -> bool:
    """Whether this is a forked child, and the client was connected in its parent, where alone its thread runs."""
    # This is the connection thread. It is None if the client has connected before kazoo's ``start`` has stored it.
    routine = client._connection._connection_routine
    return is_live(client) and routine is not None and not process.runs_in_this_process(routine)


def requested_timeout_s(client: KazooClient) -> float:
    """Return the session timeout that the client asks for, in seconds."""
    return client._session_timeout / 1000


def sasl_options(client: KazooClient) -> dict[str, str] | None:
    """Return the client's SASL login, if it has one."""
    return client._connection.sasl_options


def is_kazoo_thread(client: KazooClient, thread: threading.Thread) -> bool:
    """Whether `thread` belongs to the client. An acquire on such a thread would never end."""
    return is_connection_thread(client, thread) or thread in client.handler._workers


def is_connection_thread(client: KazooClient, thread: threading.Thread) -> bool:
    """Whether `thread` reads the client's socket. It also calls the state listeners. No request must wait there."""
    return thread is client._connection._connection_routine


def pause(client: KazooClient, seconds: float) -> None:
    """Sleep for `seconds`, or until the client is stopped."""
    client._stopped.wait(seconds)


def has_socket(client: KazooClient) -> bool:
    """Whether a server has accepted the connection of the current attempt."""
    return client._connection._socket is not None


def has_session(client: KazooClient) -> bool:
    """Whether the next attempt to connect would resume a session."""
    return client._session_id is not None


def forget_session(client: KazooClient) -> None:
    """Make the next attempt to connect request a new session. Call this only between two attempts."""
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
        except OSError, ValueError:
            return
