"""Ctrl-C leaves no lock taken."""

from __future__ import annotations

import signal
from contextlib import suppress

from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord._runtime.mutex import Mutex


def test_signals_leave_it_free() -> None:
    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        for number in range(100):
            mutex = Mutex()
            with suppress(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, 1e-5 + number * 3e-6)
                while True:
                    with mutex:
                        pass
            assert in_thread(mutex.acquire, False).result(PATIENCE_S)
    finally:
        signal.signal(signal.SIGALRM, before)
