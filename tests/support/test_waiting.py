"""A look at where a thread hangs does not hang itself."""

import sys

import pytest

from tests.support.subprocesses import programs

pytestmark = pytest.mark.system

# A finalizer that lets other threads run, in a collection that the look starts, while those threads come and go.
LOOKS = """
import gc, threading, time
from tests.support.waiting import in_thread

class Garbage:
    def __init__(self):
        self.itself = self

    def __del__(self):
        time.sleep(0.002)

done = threading.Event()
call = in_thread(done.wait)
for threshold in range(1, 60):
    gc.collect(0)
    gc.set_threshold(10_000)
    ends = threading.Event()
    for _ in range(3):
        in_thread(ends.wait)
    ends.set()
    gc.collect(0)
    Garbage()
    gc.set_threshold(threshold)
    try:
        call.result(0)
    except TimeoutError as error:
        assert "threading.py" in error.__notes__[0]
"""


def test_a_look_at_a_thread_survives_a_garbage_collection():
    done = programs.run([sys.executable, "-c", LOOKS], timeout=20)

    assert (0, "") == (done.returncode, done.stderr)
