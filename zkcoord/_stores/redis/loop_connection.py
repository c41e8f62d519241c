"""
`RedisLoopConnection`: a connection of redis-py while an event loop has borrowed it; see `leases.pipeline`.

redis-py still connects, logs in, encrypts and parses. Only its socket does not wait meanwhile. With
``disconnect_on_error=False``, redis-py keeps the start of an answer whose end is missing, and parses it again later.

A connection of ``redis.asyncio`` would not do. Only its own loop can close it, so a program that closes its loop by
hand would get a `ResourceWarning`, and each `asyncio.run` would have to log in anew.
"""

import os
import socket
import ssl
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, Protocol
lazy from asyncio import AbstractEventLoop

from zkcoord._runtime.signals import is_from_handler
from zkcoord._stores.leases.backend import LeaseCommand

_WOULD_WAIT = (BlockingIOError, ssl.SSLWantReadError)


class ScriptRequest(Protocol):
    """A request, and the meaning of its answer."""

    def packed(self, connection: Any, command: str) -> bytes:
        """Return the request, with ``EVAL`` or ``EVALSHA`` as its command."""

    @property
    def parse_reply(self) -> Callable[[Any], object]: ...


def loop_connection_of(
    connection: Any, call_of: Callable[[Any, LeaseCommand], ScriptRequest]
) -> RedisLoopConnection | None:
    """As `PoolBackend.loop_connection`. Only for redis-py's own classes: a subclass, such as that of fakeredis, may
    read in any way."""
    is_usual = type(connection).__module__ in ("redis.connection", "redis.sentinel")
    return (
        RedisLoopConnection(connection, call_of)
        if is_usual and isinstance(connection._sock, socket.socket)
        else None
    )


class RedisLoopConnection:
    """The `LoopConnection` of Redis."""

    _reader: _SocketWatcher | None = None

    def __init__(self, connection: Any, call_of: Callable[[Any, LeaseCommand], ScriptRequest]) -> None:
        from redis import exceptions  # here, since an import for each answer is slow

        self._errors = exceptions
        self._connection = connection
        self._call_of = call_of
        self._socket: socket.socket = connection._sock
        self._timeout_s = self._socket.gettimeout()
        self._calls: deque[tuple[ScriptRequest, object]] = deque()
        self._unsent: list[bytes] = []

    def open(self, loop: AbstractEventLoop, on_readable: Callable[[], None]) -> bool:
        if (eviction := self._connection.zkcoord_eviction) is not None and eviction.is_refusing:
            return False  # here, each refusal would cost the connection
        reader = _readers.get(self._socket)
        if reader is None or reader.loop is not loop:
            try:
                reader = _SocketWatcher(loop, self._socket)
                _readers[self._socket] = reader
            except (NotImplementedError, OSError) as error:  # an unusual loop, or no file descriptor is left
                if is_from_handler(error):
                    raise
                return False
        self._reader = reader
        reader.on_readable = on_readable
        self._socket.settimeout(0.0)
        return True

    def send(self, question: LeaseCommand, tag: object) -> None:
        self._send(self._call_of(self._connection, question), tag, "EVALSHA")

    def _send(self, call: ScriptRequest, tag: object, command: str) -> None:
        self._calls.append((call, tag))
        self._unsent.append(call.packed(self._connection, command))

    def flush(self) -> None:
        connection, unsent, self._unsent = self._connection, self._unsent, []
        if unsent:
            if (watch := connection.zkcoord_watch) is not None:
                watch.check(connection)
            connection.send_packed_command([b"".join(unsent)], check_health=False)

    def receive(self) -> tuple[object, object] | None:
        while True:
            try:
                answer = self._connection.read_response(disconnect_on_error=False)
            except self._errors.NoScriptError as error:
                error.__traceback__ = None  # as in `backend._send_script`
                self._send(*self._calls.popleft(), "EVAL")
            except self._errors.ConnectionError as error:
                if isinstance(error.__context__, _WOULD_WAIT):
                    return None
                raise
            else:
                call, tag = self._calls.popleft()
                return tag, call.parse_reply(answer)

    def close(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.on_readable = None
            if self._socket.fileno() >= 0:  # else redis-py has closed it
                self._socket.settimeout(self._timeout_s)


class _SocketWatcher:
    """
    Has a loop watch a socket. Only the loop keeps it alive.

    It stays after a loan, since the next one is probably the same loop's. It leaves when the socket becomes readable
    between two loans: a thread has got an answer, or the connection has ended. The loop gets a descriptor of its own,
    or it would confuse that of a closed connection with the next file's.

    Attributes:
        loop: None when it has left.
        on_readable: None between two loans.
    """

    on_readable: Callable[[], None] | None = None
    loop: AbstractEventLoop | None = None
    _descriptor: int | None = None

    def __init__(self, loop: AbstractEventLoop, end: socket.socket) -> None:
        descriptor = os.dup(end.fileno())
        self._descriptor = descriptor
        # Not in the caller's context, whose variables would stay alive.
        Context().run(loop.add_reader, descriptor, self._read, loop, descriptor)
        self.loop = loop

    def _read(self, loop: AbstractEventLoop, descriptor: int) -> None:
        if (on_readable := self.on_readable) is not None:
            on_readable()
        else:
            self.loop = None
            loop.remove_reader(descriptor)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:  # `os` may be gone at exit
        if self._descriptor is not None:
            close(self._descriptor)


#: The newest of each socket.
_readers = weakref.WeakValueDictionary[socket.socket, _SocketWatcher]()
