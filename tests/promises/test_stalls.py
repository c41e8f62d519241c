"""Calls that hold the GIL: leases survive those of a tenth of their length, and a loss names the stall."""

import subprocess
import sys

import pytest

from tests.support.servers.lease_servers import kind, server, store  # noqa: F401
from zkcoord.server import EmbeddedServer

BUSY = """
import ctypes
with make(5.0):
    for _ in range(14):
        ctypes.PyDLL(None).usleep(400_000)
"""
STALLED = """
import ctypes, logging, sqlite3, sys, threading, zkcoord
logging.basicConfig(stream=sys.stdout)
logged, last = threading.Event(), logging.Handler()
last.emit = lambda record: "grant.lost" in record.getMessage() and logged.set()
logging.root.addHandler(last)
with {lock}:
    ctypes.PyDLL(None).sleep(2)
    logged.wait(20)
"""


@pytest.mark.system
def test_a_lease_survives_calls_that_hold_the_gil(store):  # noqa: F811
    ended = subprocess.run(store.script(BUSY), capture_output=True, text=True, timeout=60, check=False)
    assert 0 == ended.returncode, ended.stderr


@pytest.mark.timing
@pytest.mark.parametrize(
    ("lock", "setting"),
    [
        (
            "zkcoord.ZkLock('/a', client=zkcoord.Coordinator(sys.argv[1], session_timeout=2))",
            "session_timeout",
        ),
        ("zkcoord.SqlLock('/a', client=lambda: sqlite3.connect(sys.argv[2]), lease=2)", "lease"),
    ],
    ids=["zookeeper", "sql"],
)
def test_error_and_log_name_the_stall_and_the_remedy(lock, setting, tmp_path):
    with EmbeddedServer(tick_time=0.25) as zookeeper:
        command = [sys.executable, "-c", STALLED.format(lock=lock), zookeeper.hosts, tmp_path / "locks.db"]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    for text in ended.stderr.partition("GrantLostError: ")[2], ended.stdout.partition("grant.lost")[2]:
        assert "this process was stalled for" in text, ended
        assert f"another process, or raise {setting}" in text
