"""
`RedisLoopConnection`: lets an event loop send acquires and releases on a connection of redis-py, without a thread.

The loop borrows the connection from zkcoord's pool for a while; `leases.pipeline` does that. redis-py still connects,
logs in, encrypts and parses. But its socket is non-blocking during the loan. With ``disconnect_on_error=False``,
redis-py keeps the start of a reply whose end is missing, and parses it again later.

A connection of ``redis.asyncio`` would not do. Only its own loop can close it, so a program that closes its
loop by hand would get a `ResourceWarning`, and each `asyncio.run` would have to log in anew.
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

#: What a non-blocking socket raises if no data has arrived.
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError)


class ScriptRequest(Protocol):
    """A call of a Lua script. `parse_reply` turns the script's reply into the result."""

    def packed(self, connection: Any, command: str) -> bytes:
        """Return the request in Redis's protocol, with ``EVAL`` or ``EVALSHA`` as its command."""

    @property
    def parse_reply(self) -> Callable[[Any], object]: ...


def loop_connection_of(
    connection: Any, call_of: Callable[[Any, LeaseCommand], ScriptRequest]
) -> RedisLoopConnection | None:
    """
    Wrap a connection for an event loop. `call_of` turns an acquire or release into the call of a script.

    Return None unless the connection is open and of one of redis-py's own classes: a subclass, such as that
    of fakeredis, may read in any way.
    """
    is_redis_py_class = type(connection).__module__ in ("redis.connection", "redis.sentinel")
    return (
        RedisLoopConnection(connection, call_of)
        if is_redis_py_class and isinstance(connection._sock, socket.socket)
        else None
    )


class RedisLoopConnection:
    """A connection that an event loop has borrowed. No method waits. For one thread at a time."""

    _watcher: _SocketWatcher | None = None  # None outside a loan

    def __init__(self, connection: Any, call_of: Callable[[Any, LeaseCommand], ScriptRequest]) -> None:
        # Imported here, since an import for each reply is slow.
        from redis import exceptions

        self._errors = exceptions
        self._connection = connection
        self._call_of = call_of
        self._socket: socket.socket = connection._sock
        self._timeout_s = self._socket.gettimeout()
        # The calls that have no reply yet, oldest first, each with its tag.
        self._calls: deque[tuple[ScriptRequest, object]] = deque()
        self._unsent: list[bytes] = []

    def open(self, loop: AbstractEventLoop, on_readable: Callable[[], None]) -> bool:
        """
        Begin the loan: have `loop` call `on_readable` when replies arrive.

        Return False if the loop cannot watch the socket, or the server is refusing grants for lack of memory.
        """
        # zkcoord's check of the server's memory, if the server reports it. `is_refusing` says that the last check has
        # refused a lock.
        if (eviction := self._connection.zkcoord_eviction) is not None and eviction.is_refusing:
            return False  # during a loan, each such refusal would cost the connection
        watcher = _watchers.get(self._socket)
        if watcher is None or watcher.loop is not loop:
            try:
                watcher = _SocketWatcher(loop, self._socket)
                _watchers[self._socket] = watcher
            except (NotImplementedError, OSError) as error:  # an unusual loop, or no file descriptor is left
                if is_from_handler(error):  # an exception of a signal handler must reach the program
                    raise
                return False
        self._watcher = watcher
        watcher.on_readable = on_readable
        self._socket.settimeout(0.0)
        return True

    def send(self, question: LeaseCommand, tag: object) -> None:
        """Queue an acquire or release for the next `flush`. `receive` returns `tag` with its result."""
        self._send(self._call_of(self._connection, question), tag, "EVALSHA")

    def _send(self, call: ScriptRequest, tag: object, command: str) -> None:
        """Queue a call for the next `flush`. `command` is "EVAL" or "EVALSHA"."""
        self._calls.append((call, tag))
        self._unsent.append(call.packed(self._connection, command))

    def flush(self) -> None:
        """Send the queued requests. Raises `ConnectionError` if Sentinel has named another master."""
        connection, unsent, self._unsent = self._connection, self._unsent, []
        if unsent:
            # Only a connection whose server Sentinel has named has this watch of the master.
            if (watch := connection.zkcoord_watch) is not None:
                watch.check(connection)
            connection.send_packed_command([b"".join(unsent)], check_health=False)

    def receive(self) -> tuple[object, object] | None:
        """
        Return the tag and result of the oldest request; None if its reply has not arrived in full.

        If the server does not know a script, the request is queued again with the script's text, for the next `flush`.
        """
        while True:
            try:
                reply = self._connection.read_response(disconnect_on_error=False)
            except self._errors.NoScriptError:
                self._send(*self._calls.popleft(), "EVAL")
            except self._errors.ConnectionError as error:
                # redis-py reports a socket that has no more data yet as a `ConnectionError`.
                if isinstance(error.__context__, _WOULD_BLOCK):
                    return None
                raise
            else:
                call, tag = self._calls.popleft()
                return tag, call.parse_reply(reply)

    def close(self) -> None:
        """End the loan, and make the socket block again. Safe to call twice, or on a broken connection."""
        watcher, self._watcher = self._watcher, None
        if watcher is not None:
            watcher.on_readable = None
            if self._socket.fileno() >= 0:  # else redis-py has closed it
                self._socket.settimeout(self._timeout_s)


class _SocketWatcher:
    """
    Has an event loop watch a socket. Between two loans, only the loop keeps this object alive.

    The watch continues after a loan, since the next loan is probably the same loop's. It ends when the socket
    becomes readable between two loans: then a thread has got a reply, or the connection has ended. The loop
    gets a file descriptor of its own, or it would confuse that of a closed connection with the next file's.

    Attributes:
        loop: the loop that watches; None once the watch has ended.
        on_readable: the callback of the current loan; None between two loans.
    """

    on_readable: Callable[[], None] | None = None
    loop: AbstractEventLoop | None = None
    _descriptor: int | None = None

    def __init__(self, loop: AbstractEventLoop, watched_socket: socket.socket) -> None:
        descriptor = os.dup(watched_socket.fileno())
        self._descriptor = descriptor
        # Not in the caller's context, whose variables would stay alive.
        Context().run(loop.add_reader, descriptor, self._read, loop, descriptor)
        self.loop = loop

    def _read(self, loop: AbstractEventLoop, descriptor: int) -> None:
        """Handle a readable socket: call the loan's callback, or end the watch if there is no loan."""
        if (on_readable := self.on_readable) is not None:
            on_readable()
        else:
            self.loop = None
            loop.remove_reader(descriptor)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:  # `os` may be gone at exit
        if self._descriptor is not None:
            close(self._descriptor)


#: The newest watcher of each socket.
_watchers = weakref.WeakValueDictionary[socket.socket, _SocketWatcher]()
