"""
Runs a short session with an untested release of kazoo, to check that its private names still behave as expected.

A name may have kept its spelling but changed its meaning. The test creates its own client, and acts as the server on
the other end of a socket pair. It needs no network.
"""

import logging
import math
import socket
import struct
import threading
from collections import deque
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

from kazoo.client import KazooClient

from zkcoord._runtime import clock, signals
from zkcoord._stores.zookeeper.kazoo import private
from zkcoord._stores.zookeeper.kazoo.handler import OwnedClientHandler

#: The timeout for each wait in the test, in seconds. Only a kazoo that fails the test reaches it.
_TIMEOUT_S = 5.0

#: The session id that the fake server assigns.
_SESSION_ID = 17
#: The session timeout that the client requests, and the one that the fake server grants, in seconds.
_REQUESTED_TIMEOUT_S = 120
_GRANTED_TIMEOUT_S = 90
#: ZooKeeper's operation code for ``getData``.
_GET_DATA = 4


def run_self_test() -> None:
    """Raise an exception unless kazoo connects, sends requests and reads replies as `session.borrowed` expects."""
    client_end, server_end = socket.socketpair()
    with client_end, server_end:
        server_end.settimeout(_TIMEOUT_S)
        # This is zkcoord's subclass of kazoo's handler. kazoo asks its handler for each socket, and gets the pair's
        # end.
        handler: Any = OwnedClientHandler(_TIMEOUT_S)
        handler.create_connection = lambda *_, **__: client_end
        silent_logger = logging.Logger("rehearsal", logging.CRITICAL + 1)
        client = KazooClient(
            timeout=_REQUESTED_TIMEOUT_S,
            handler=handler,
            logger=silent_logger,
            connection_retry={"max_tries": 0, "sleep_func": handler.sleep_func},
        )
        try:
            _act_as_server(client, server_end)
        except (TimeoutError, ConnectionError) as error:
            raise ValueError("it does not send a request") from error
        finally:
            server_end.close()
            with signals.ignoring_errors():  # the first error says more
                client.stop()
                client.close()


def _act_as_server(client: Any, server: socket.socket) -> None:
    """
    Start the client, and act as its server for the handshake and two requests.

    After each step, check kazoo's private state. Raise `ValueError` with the names that do not behave as expected.
    """
    connect_calls, send_calls, read_calls = (
        _spy(client._connection, method_name) for method_name in ("_connect", "_send_request", "_read_header")
    )
    _expect("_session_timeout", private.requested_timeout_s(client) == _REQUESTED_TIMEOUT_S)
    _expect("_queue, _pending", type(client._queue) is type(client._pending) is deque)
    _expect("_data_watchers, _child_watchers", client._data_watchers == client._child_watchers == {})
    client.start_async()
    # Discard the client's request to connect.
    _receive(server)
    # The reply to the handshake: protocol version, timeout, session id, the password's length and bytes, and read-only.
    _send(server, struct.pack(">iiqi16s?", 0, _GRANTED_TIMEOUT_S * 1000, _SESSION_ID, 16, b"", False))
    # kazoo's read timeout is two thirds of the granted session timeout. All of zkcoord's deadlines are derived from it,
    # as `_connect` returns it in milliseconds, or as `_send_request` receives it in seconds. It is the first item of
    # that result (``[1][0]`` of a recorded call), and the first of those arguments (``[0][0]``).
    _expect("_connect", math.isclose(_next_item(connect_calls)[1][0] * 1.5 / 1000, _GRANTED_TIMEOUT_S))
    _expect("_session_id", client._session_id == _SESSION_ID)
    _expect("_live, _stopped", private.is_live(client) and not private.is_stopped(client))
    _expect("_connection_routine", client._connection._connection_routine in threading.enumerate())

    replies: SimpleQueue[object] = SimpleQueue()
    # These two stand in for kazoo's request and its future. The request decodes a reply to its raw body.
    request = SimpleNamespace(
        type=_GET_DATA, serialize=lambda: b"?", deserialize=lambda data, offset: data[offset:]
    )
    result = SimpleNamespace(set=replies.put, set_exception=replies.put)
    # Queue one request through kazoo's own method, and another one in the way that `private` does.
    client._call(request, result)
    client._queue.append((request, result))
    private.wake(client)
    for _ in range(2):
        xid = int.from_bytes(_receive(server)[:4])
        _expect("_send_request", math.isclose(_next_item(send_calls)[0][0] * 1.5, _GRANTED_TIMEOUT_S))
        # An entry of `_pending` begins with the request that waits for its reply.
        _expect("_pending", client._pending[0][0] is request)
        # The reply: xid, zxid and error code, and then the body.
        _send(server, struct.pack(">iqi", xid, 1, 0) + b"!")
        header, data, offset = _next_item(read_calls)[1][:3]
        _expect("_read_header", (header.xid, data[offset:]) == (xid, b"!"))
        _expect("_call", _next_item(replies) == b"!")


def _spy(connection: object, name: str) -> SimpleQueue[Any]:
    """Wrap the connection's method `name`. Return a queue that gets (positional arguments, result) after each call."""
    calls: SimpleQueue[Any] = SimpleQueue()
    method = getattr(connection, name)

    def call(*args: object, **kwargs: object) -> object:
        result = method(*args, **kwargs)
        calls.put((args, result))
        return result

    vars(connection)[name] = call
    return calls


def _expect(names: str, is_right: bool) -> None:
    """Raise `ValueError` with `names`, the private names under test, unless the check `is_right`."""
    if not is_right:
        raise ValueError(names)


def _next_item(queue: SimpleQueue[Any]) -> Any:
    """Return the queue's next item; raise `queue.Empty` if none arrives in time."""
    return clock.get_until(queue, clock.now() + _TIMEOUT_S)


def _send(server: socket.socket, frame: bytes) -> None:
    """Send a packet to the client, preceded by its length."""
    server.sendall(len(frame).to_bytes(4) + frame)


def _receive(server: socket.socket) -> bytes:
    """Return the client's next packet, without the length that precedes it."""
    return server.recv(int.from_bytes(server.recv(4)))
