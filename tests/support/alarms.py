"""A real signal whose handler raises after a given time."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from types import FrameType

import pytest

from tests.support.unguarded import is_finalizing

#: Looking through it is one step for Python, and takes longer than `STRIKE_S`.
LARGE = [0] * 4_000_000
STRIKE_S = 0.005


class Struck(Exception):
    """What the signal raises, as Ctrl-C does KeyboardInterrupt."""


#: Whether a signal is due. Python may run its handler late if other threads are busy: then it must not raise any more.
due: list[float] = []


def strike_in(seconds: float) -> None:
    due.append(seconds)
    signal.setitimer(signal.ITIMER_REAL, seconds)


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
