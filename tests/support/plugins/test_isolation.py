"""What one file of tests leaves does not reach the next."""

import pytest

from tests.support.plugins.fixtures import ROOT

pytestmark = pytest.mark.system

LEAVES = """
import signal, sqlite3, sys
from zkcoord import Coordinator, SqlLock, ZkLock, configure

def test_it(zk_server, tmp_path):
    signal.signal(signal.SIGINT, lambda *_: None)
    sys.coordinator = Coordinator(zk_server.hosts)
    sys.coordinator.connect()
    configure(zk_server.hosts)
    ZkLock("/a").queue()
    sys.grant = SqlLock("/a", client=lambda: sqlite3.connect(tmp_path / "db"), lease=600).acquire()
"""

FINDS = """
import signal, sys
import zkcoord

def test_ctrl_c():
    assert signal.default_int_handler is signal.getsignal(signal.SIGINT)

def test_coordinator():
    assert sys.coordinator.is_closed

def test_default():
    zkcoord.configure("127.0.0.1:1")

def test_lease():
    assert sys.grant.lost
"""


def test_handlers_coordinators_and_leases_end_with_their_file(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makepyfile(test_a=LEAVES, test_b=FINDS)

    pytester.runpytest_subprocess("-p", "tests.support.plugins.isolation", "-pno:randomly").assert_outcomes(
        passed=5
    )


FAILS = """
import gc, socket
from zkcoord import SqlLock

def test_fails(tmp_path):
    grant, connection = SqlLock("/a", client=f"sqlite:///{tmp_path}/db", lease=600).acquire(), socket.socket()
    assert False

def test_neighbour():
    gc.collect()
"""


def test_what_a_failed_test_leaves_open_does_not_fail_its_neighbour(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makepyfile(FAILS)

    result = pytester.runpytest_subprocess(
        "-p", "tests.support.plugins.isolation", "-pno:randomly", "-Werror"
    )

    result.assert_outcomes(failed=1, passed=1)
