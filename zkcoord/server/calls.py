"""
`CallQueue`: lets other threads run functions on the one thread that serves the embedded server's sockets.

That thread waits in a selector. A caller queues its function, wakes the thread by writing a byte to a socket pair, and
waits for the result.
"""

import _thread
import socket
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future

#: The most wake-up bytes that one `run` reads. Any others keep the socket readable for the next one.
RECEIVE_BYTES = 4096


class CallQueue:
    """
    A queue of functions for one thread. A selector reports this object as readable if there are any.

    ``call`` and ``close`` may be called from any thread, the other methods only from the one that runs the functions.
    """

    def __init__(self) -> None:
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self._waiting: deque[Callable[[], None]] = deque()
        # Guards `is_closed`, so that no function is queued after `close`. It is a bare lock because a profiler wraps
        # `threading.Lock`, and Ctrl-C could leave the wrapper locked.
        self._close_lock = _thread.allocate_lock()
        self.is_closed: bool = False

    def fileno(self) -> int:
        """Return the descriptor for a selector."""
        return self._wake_reader.fileno()

    def call[T](self, function: Callable[[], T]) -> T:
        """Run a function on the other thread; return its result or raise its error, or RuntimeError after `close`."""
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(function())
            except BaseException as error:  # raised in the calling thread
                future.set_exception(error)

        with self._close_lock:
            if self.is_closed:
                raise RuntimeError("the embedded server is not running: call start() first")
            self._waiting.append(run)
        self._wake()
        return future.result()

    def close(self) -> None:
        """Reject further calls, and wake the thread. May be called again."""
        with self._close_lock:
            self.is_closed = True
        self._wake()

    def run(self) -> None:
        """Consume the wake-up bytes, and run all queued functions."""
        try:
            self._wake_reader.recv(RECEIVE_BYTES)
        except BlockingIOError:
            pass
        while self._waiting:
            self._waiting.popleft()()

    def end(self) -> None:
        """Run the remaining functions and close the descriptors."""
        self.close()
        self.run()
        self._wake_writer.close()  # first: a late wake-up must not raise SIGPIPE
        self._wake_reader.close()

    def abandon(self) -> None:
        """Close the descriptors in a forked child."""
        self._close_lock = _thread.allocate_lock()  # a thread of the parent may have held the old one
        self.is_closed = True
        self._wake_reader.close()
        self._wake_writer.close()

    def _wake(self) -> None:
        """Make the socket readable, so that the selector of the serving thread returns."""
        try:
            self._wake_writer.send(b"!")
        except OSError:  # buffer full: a wake-up is already pending; closed: the thread has ended
            pass
