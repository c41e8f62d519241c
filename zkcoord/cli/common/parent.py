"""
Ends a command whose parent process has ended, for example the shell of a cancelled step in a CI pipeline.

The only sign of that is a change of the parent's pid. The value itself says nothing, since 0, 1 or a subreaper can be
the parent from the start. On Windows, the pid never changes.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from zkcoord import _platform

#: Seconds between two checks.
_POLL_S = 0.5

#: The parent's pid when the command line started. `cli.main` sets it before the slow imports.
first_pid: int | None = None


class Orphaned(BaseException):
    """The parent of this process has ended."""


@contextmanager
def ended_with_parent() -> Iterator[Callable[[], None]]:
    """
    Raise `Orphaned` in the main thread if the parent ends during the ``with`` block.

    A background thread polls the parent's pid, and sends a signal whose handler raises. Yields a function that makes
    the same check at once.
    """
    parent_pid = os.getppid() if first_pid is None else first_pid
    is_done = threading.Event()
    has_raised = False

    def check() -> None:
        nonlocal has_raised
        if os.getppid() != parent_pid:
            has_raised = True
            raise Orphaned

    def wake(*_: object) -> None:
        if not has_raised:  # a second exception would interrupt the clean-up
            check()

    def watch() -> None:
        while not is_done.wait(_POLL_S):
            if os.getppid() != parent_pid:
                _platform.wake_main_thread()

    with ExitStack() as stack:
        # `wake_main_thread` sends `WAKE_SIGNAL`, which is SIGURG, or 0 on a system without it. Only the main thread can
        # install a handler. Otherwise, only the yielded function checks.
        if _platform.WAKE_SIGNAL and threading.current_thread() is threading.main_thread():
            # Install the handler now, and restore the previous one at the end.
            stack.callback(signal.signal, _platform.WAKE_SIGNAL, signal.signal(_platform.WAKE_SIGNAL, wake))
            stack.callback(is_done.set)
            threading.Thread(target=watch, name="zkcoord-cli-parent", daemon=True).start()
        yield check
