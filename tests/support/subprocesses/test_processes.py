"""A test's processes do not outlive it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.subprocesses.processes import is_alive
from tests.support.waiting import wait_until

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]

CHILD = """
import time
from tests.support.subprocesses.processes import end_with_parent
end_with_parent(0.05)
print("here", flush=True)
time.sleep(600)
"""

PARENT = f"""
import os, subprocess, sys
child = subprocess.Popen([sys.executable, "-c", {CHILD!r}], stdout=subprocess.PIPE, text=True)
assert child.stdout.readline() == "here\\n"
print(child.pid, flush=True)
os._exit(0)  # without a word, as a killed test run
"""


def test_who_ends_with_its_parent_does() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PARENT],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env={**os.environ},
        check=True,
    )
    wait_until(lambda: not is_alive(int(done.stdout)))
