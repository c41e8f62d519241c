"""Ctrl-C leaves no lock taken."""

import re
import signal
from contextlib import suppress
from pathlib import Path

import zkcoord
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


def test_no_lock_that_ctrl_c_can_reach_comes_from_threading():
    """A profiler wraps those; see `tests/hosts/test_profiler.py`. A command ends at a signal, or only notes it."""
    root = Path(zkcoord.__file__).parent
    making = re.compile(r"threading\.R?Lock\(|from threading import .*Lock")
    found = {file.relative_to(root) for file in root.rglob("*.py") if making.search(file.read_text("utf-8"))}

    assert {
        "_runtime/mutex.py",  # under gevent
        "_stores/leases/batch.py",  # on the pool's threads
        "_stores/sql/bridge.py",  # the same
    } == {file.as_posix() for file in found if file.parts[0] != "cli"}
