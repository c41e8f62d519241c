"""Signals that raise in the main thread at random moments leave nothing behind and disturb no other thread."""

import json
import os
import signal
import subprocess
import sys
from math import inf

import pytest

from tests.support.samples.seeds import SEED

pytestmark = pytest.mark.timing

SIGNALS = int(os.environ.get("ZKCOORD_SIGNALS", "150"))

#: Seconds that a signal may take, with the cycles between two of them, on a busy machine.
EACH_S = 0.2

#: The most seconds that another thread may need for a lock. The full run asks for a quiet machine.
MOST_S = 1.0 if "ZKCOORD_SIGNALS" in os.environ else inf


def test_signals_at_random_moments_leave_nothing_behind(hosts: str, root: str, proxy, transport) -> None:
    hosts = proxy.hosts if transport else hosts
    command = [sys.executable, "-m", "tests.promises.signals.struck", hosts, root, str(SIGNALS), str(SEED)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            output, _ = process.communicate(timeout=60 + SIGNALS * EACH_S)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGUSR1)  # it shows its threads
            raise
        finally:
            process.kill()

    assert 0 == process.returncode
    found = json.loads(output)
    longest_s = found.pop("longest_s")
    print(f"the longest time that a lock took another thread: {longest_s:.3f} s")
    as_it_should_be = {"errors": [], "stuck": [], "left": [], "states": [], "is_same_session": True}
    assert as_it_should_be == found
    assert longest_s <= MOST_S
