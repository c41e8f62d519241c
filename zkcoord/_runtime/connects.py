"""
Keeps the process from exiting while one of zkcoord's threads opens a connection (a *connect*).

Drivers load certificates without the GIL, PyMySQL even for a connection without TLS. If the process exits
meanwhile, OpenSSL frees what that thread is using, and the process ends with a segmentation fault.

The exit waits at most `_EXIT_WAIT_S`. That does not cover a slower connect, or locks that are used during an
`atexit` function that was registered before zkcoord was imported.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from zkcoord._runtime import clock

#: Longest wait of the exit, in seconds.
_EXIT_WAIT_S = 0.9

#: A connect that is this many seconds old is waiting for the network, even on a busy machine. The exit ignores it.
_MAX_CONNECT_AGE_S = 2.5

#: Seconds after the exit's wait in which no connect begins; by then, Python has stopped its threads. Connects
#: cannot be refused for good, since an `atexit` function that runs after zkcoord's may use a lock.
_PAUSE_S = 0.1

#: Seconds between two checks whether that pause has ended, and between two checks whether all connects have.
_PAUSE_POLL_S = 0.01
_CONNECT_POLL_S = 0.001

#: The start time of each connect that is in progress, by the id of its thread.
_connect_starts: dict[int, float] = {}
# New connects wait until this time. None before `finish`, and after `resume`.
_paused_until: float | None = None


@contextmanager
def in_progress() -> Iterator[None]:
    """Make the exit wait for the connect in the ``with`` block. During the exit's pause, wait first. Can be nested."""
    thread = threading.get_ident()
    if thread in _connect_starts:
        yield
        return
    try:
        # Register the connect before checking for the pause. `finish` does the opposite, so either the exit sees this
        # connect, or this thread sees the pause.
        _connect_starts[thread] = clock.now()
        while _is_paused():
            # The exit must not wait for a connect that has not begun.
            del _connect_starts[thread]
            clock.sleep(_PAUSE_POLL_S)
            _connect_starts[thread] = clock.now()
        yield
    finally:
        _connect_starts.pop(thread, None)


def _is_paused() -> bool:
    return _paused_until is not None and clock.now() < _paused_until


def finish() -> None:
    """Wait for the connects in progress, and pause new connects. This is the last thing that zkcoord does at exit."""
    global _paused_until
    deadline = clock.now() + _EXIT_WAIT_S
    _paused_until = deadline + _PAUSE_S
    with suppress(KeyboardInterrupt):  # it only ends the wait: the process is exiting already
        # Wait until no connect is left, the deadline has passed, or even the newest connect is too old to matter.
        while (starts := list(_connect_starts.values())) and clock.now() < min(
            deadline, max(starts) + _MAX_CONNECT_AGE_S
        ):
            clock.sleep(_CONNECT_POLL_S)
    _paused_until = clock.now() + _PAUSE_S


def resume() -> None:
    """Undo `finish`, since a later `atexit` function uses a lock. A daemon thread cannot cut the pause short."""
    global _paused_until
    if _paused_until is not None and not (_is_paused() and threading.current_thread().daemon):
        _paused_until = None


def are_finished() -> bool:
    """Return whether the exit has waited for connects, and no lock was used since."""
    return _paused_until is not None


def forget() -> None:
    """Forget the parent's connects, in a forked child."""
    global _paused_until
    _connect_starts.clear()
    _paused_until = None
