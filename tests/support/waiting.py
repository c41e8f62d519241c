"""Waiting for things in tests: bounded, by condition, never by a guess of how long something takes."""

import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from types import FrameType
from typing import Any

#: Most seconds that anything in a test may take before it counts as hung. Long: the machine may have much else to do.
PATIENCE_S = 45.0

#: By how much a deadline may be missed, in seconds: two cores with more to do than they can are late by that much.
ROOM_S = 1.5

#: The shortest timeout for a call that needs a server's answer before its time is up, for example to learn that a lock
#: is busy. With less, a busy machine turns the expected error into a `ConnectionLostError`.
ANSWER_S = 1.0

#: The first looks are this far apart, later ones a tenth of the time waited: each may ask a server.
_POLL_S = 0.005
_LONGEST_POLL_S = 0.05


def wait_until[T](condition: Callable[[], T], timeout: float = PATIENCE_S) -> T:
    """
    Look again and again until ``condition()`` is true, and return what it returned.

    Raises:
        AssertionError: it was not true within ``timeout`` seconds.
    """
    began = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began
        assert waited_s < timeout, f"not true within {timeout} s: {condition}"
        time.sleep(min(max(_POLL_S, waited_s / 10), _LONGEST_POLL_S))
    return value


def frame_of(thread: threading.Thread) -> FrameType | None:
    """Return where a thread is."""
    return sys._current_frames().get(thread.ident or 0)


class Call[T](Future[T]):
    """What a thread of its own is doing. If `result` waits in vain, its error shows where that thread is."""

    thread: threading.Thread

    def result(self, timeout: float | None = None) -> T:
        try:
            return super().result(timeout)
        except TimeoutError as error:
            if not self.done() and (frame := frame_of(self.thread)) is not None:
                error.add_note("".join(traceback.format_stack(frame)))
            raise


def in_thread[T](function: Callable[..., T], *arguments: Any, name: str | None = None) -> Call[T]:
    """Run ``function`` on a new thread of its own; ``.result(timeout)`` gives what it returned or raised."""
    call: Call[T] = Call()

    def run() -> None:
        try:
            call.set_result(function(*arguments))
        except BaseException as error:
            call.set_exception(error)

    call.thread = threading.Thread(target=run, name=name, daemon=True)
    call.thread.start()
    return call


#: The threads that ran when the test began; `tests/conftest.py` keeps it.
earlier_threads: set[threading.Thread] = set()


def coordinator_threads() -> list[str]:
    """Return the names of the threads that this test's coordinators have now, without those that all tests share."""
    names = [thread.name for thread in threading.enumerate() if thread not in earlier_threads]
    shared = "zkcoord-lease-", "zkcoord-log-", "zkcoord-background"
    return [name for name in names if name.startswith("zkcoord-") and not name.startswith(shared)]
