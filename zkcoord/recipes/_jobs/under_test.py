"""
Recognizes a test whose job does nothing because an earlier test has done the slot.

A *slot* is one scheduled time or named run of a job, and runs only once. An *attempt* is one start of its work.

A job's records are committed on zkcoord's own connection, so they outlive the rollback at the end of a test.
Outside of tests, a slot that is done is the normal case, and worth no message.
"""

import os
import sys
import threading

#: The test that has last begun an attempt, and the paths and slots of its attempts.
_attempts: tuple[object, set[tuple[str, str]]] = None, set()


def record_attempt(path: str, slot: str) -> None:
    """Remember that the running test, if there is one, has made an attempt."""
    global _attempts
    if (test := _running_test()) is not None:
        if _attempts[0] != test:
            _attempts = test, set()
        _attempts[1].add((path, slot))


def earlier_test_warning(path: str, slot: str) -> str | None:
    """
    Return the warning for a call that has found its slot ended.

    Return None outside of tests, or if the running test has itself made an attempt at that slot.
    """
    test = _running_test()
    if test is None or (_attempts[0] == test and (path, slot) in _attempts[1]):
        return None
    return (
        f"not run: slot {slot} of {path} is already recorded, probably by an earlier test. No rollback removes a job's"
        " records: give each test an empty store, with zkcoord.testing.fake_store() or the fixture zk_fake_store"
    )


def _running_test() -> object:
    """Return what identifies the test that pytest or unittest is running in this process; None if there is none."""
    if "_pytest" in sys.modules and (name := os.environ.get("PYTEST_CURRENT_TEST")):
        return name.rpartition(" ")[0]  # without the phase, such as "(setup)"
    case = getattr(sys.modules.get("unittest.case"), "TestCase", None)
    if case is None:
        return None
    # unittest does not publish the running test. Tests run in the main thread, also if the job is called in another.
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        if frame.f_code is getattr(case.run, "__code__", None):
            return frame.f_locals["self"].id()
        frame = frame.f_back
    return None
