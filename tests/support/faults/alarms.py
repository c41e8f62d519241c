"""A real signal whose handler raises after a given time."""

import signal
from _thread import interrupt_main
from collections.abc import Iterator
from types import FrameType

import pytest

from tests.support.faults.unguarded import is_finalizing

#: Looking through it is one long step for Python.
LARGE = [0] * 4_000_000


class Struck(Exception):
    """What the signal raises, as Ctrl-C does KeyboardInterrupt."""


#: Whether a signal is due. Python may run its handler late if other threads are busy: then it must not raise any more.
due: list[float] = []


def strike_in(seconds: float) -> None:
    due.append(seconds)
    signal.setitimer(signal.ITIMER_REAL, seconds)


def striking() -> Iterator[None]:
    """The signal arrives during ``1 in striking()``. That is one step, so its handler runs only at the next call."""
    due.append(0.0)
    return map(interrupt_main, [signal.SIGALRM])


def strike_no_more() -> None:
    due.clear()
    signal.setitimer(signal.ITIMER_REAL, 0)


@pytest.fixture(autouse=True)
def _handler() -> Iterator[None]:
    def strike(signum: int, frame: FrameType | None) -> None:
        if due and is_finalizing(frame):  # where Python would only report it
            signal.setitimer(signal.ITIMER_REAL, 0.0001)
        elif due:
            due.clear()
            raise Struck

    before = signal.signal(signal.SIGALRM, strike)
    yield
    signal.signal(signal.SIGALRM, before)
