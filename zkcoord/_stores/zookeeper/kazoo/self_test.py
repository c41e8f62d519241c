"""
Plays a short session with an untested release of kazoo, whose private names may have kept their spelling only.

The client is made for it, and its server is the other end of a socket pair.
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

#: Longest wait for each step, in seconds. Only a kazoo that fails needs it.
_PATIENCE_S = 5.0

_SESSION = 17
_ASKED_S = 120
_GRANTED_S = 90
_GET_DATA = 4


def run_self_test() -> None:
    """Raise an exception unless kazoo connects, sends and answers as `session.borrowed` expects."""
    near, far = socket.socketpair()
    with near, far:
        far.settimeout(_PATIENCE_S)
        handler: Any = OwnedClientHandler(_PATIENCE_S)
        handler.create_connection = lambda *_, **__: near
        silent = logging.Logger("rehearsal", logging.CRITICAL + 1)
        client = KazooClient(
            timeout=_ASKED_S,
            handler=handler,
            logger=silent,
            connection_retry={"max_tries": 0, "sleep_func": handler.sleep_func},
        )
        try:
            _play(client, far)
        except (TimeoutError, ConnectionError) as error:
            raise ValueError("it does not send a request") from error
        finally:
            far.close()
            with signals.ignoring_errors():  # the first error says more
                client.stop()
                client.close()


def _play(client: Any, server: socket.socket) -> None:
    connects, sends, reads = (
        _spy(client._connection, one) for one in ("_connect", "_send_request", "_read_header")
    )
    _expect("_session_timeout", private.requested_timeout_s(client) == _ASKED_S)
    _expect("_queue, _pending", type(client._queue) is type(client._pending) is deque)
    _expect("_data_watchers, _child_watchers", client._data_watchers == client._child_watchers == {})
    client.start_async()
    _receive(server)
    _send(server, struct.pack(">iiqi16s?", 0, _GRANTED_S * 1000, _SESSION, 16, b"", False))
    # All deadlines come from this time, or from that of `_send_request`.
    _expect("_connect", math.isclose(_next(connects)[1][0] * 1.5 / 1000, _GRANTED_S))
    _expect("_session_id", client._session_id == _SESSION)
    _expect("_live, _stopped", private.is_live(client) and not private.is_stopped(client))
    _expect("_connection_routine", client._connection._connection_routine in threading.enumerate())

    answers: SimpleQueue[object] = SimpleQueue()
    request = SimpleNamespace(type=_GET_DATA, serialize=lambda: b"?", deserialize=lambda data, at: data[at:])
    result = SimpleNamespace(set=answers.put, set_exception=answers.put)
    client._call(request, result)
    client._queue.append((request, result))
    private.wake(client)
    for _ in range(2):
        xid = int.from_bytes(_receive(server)[:4])
        _expect("_send_request", math.isclose(_next(sends)[0][0] * 1.5, _GRANTED_S))
        _expect("_pending", client._pending[0][0] is request)
        _send(server, struct.pack(">iqi", xid, 1, 0) + b"!")
        header, data, at = _next(reads)[1][:3]
        _expect("_read_header", (header.xid, data[at:]) == (xid, b"!"))
        _expect("_call", _next(answers) == b"!")


def _spy(connection: object, name: str) -> SimpleQueue[Any]:
    """Return a queue that gets the arguments and the result of each call of a method."""
    calls: SimpleQueue[Any] = SimpleQueue()
    method = getattr(connection, name)

    def call(*given: object, **named: object) -> object:
        result = method(*given, **named)
        calls.put((given, result))
        return result

    vars(connection)[name] = call
    return calls


def _expect(names: str, is_right: bool) -> None:
    if not is_right:
        raise ValueError(names)


def _next(queue: SimpleQueue[Any]) -> Any:
    return clock.get_until(queue, clock.now() + _PATIENCE_S)


def _send(server: socket.socket, frame: bytes) -> None:
    server.sendall(len(frame).to_bytes(4) + frame)


def _receive(server: socket.socket) -> bytes:
    return server.recv(int.from_bytes(server.recv(4)))
