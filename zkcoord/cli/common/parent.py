"""
Ends a command whose parent has ended, as the shell of a pipeline's cancelled step does.

Only a change of the parent's pid shows that: 0, 1 and a subreaper can all be the first. On Windows, it never changes.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from zkcoord import _platform

#: Seconds between two checks.
_POLL_S = 0.5

#: The parent when the command line began. `main` sets it, before the slow imports.
first_pid: int | None = None


class Orphaned(BaseException):
    """The parent of this process has ended."""


@contextmanager
def ended_with_parent() -> Iterator[Callable[[], None]]:
    """Raise `Orphaned` in the main thread once the parent has ended. Yield a function that checks this at once."""
    pid = os.getppid() if first_pid is None else first_pid
    is_over = threading.Event()
    has_raised = False

    def check() -> None:
        nonlocal has_raised
        if os.getppid() != pid:
            has_raised = True
            raise Orphaned

    def wake(*_: object) -> None:
        if not has_raised:  # the clean-up must run
            check()

    def watch() -> None:
        while not is_over.wait(_POLL_S):
            if os.getppid() != pid:
                _platform.wake_main_thread()

    with ExitStack() as stack:
        if _platform.WAKE_SIGNAL and threading.current_thread() is threading.main_thread():
            stack.callback(signal.signal, _platform.WAKE_SIGNAL, signal.signal(_platform.WAKE_SIGNAL, wake))
            stack.callback(is_over.set)
            threading.Thread(target=watch, name="zkcoord-cli-parent", daemon=True).start()
        yield check
