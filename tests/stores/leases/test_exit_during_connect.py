"""No thread is inside a driver's connect when the process ends, since OpenSSL would crash."""

import os
import socket
import sys

import pytest

from tests.support.subprocesses import programs

pytestmark = pytest.mark.system

# `last` runs after zkcoord's exit hook, since it is registered before the import.
PROGRAM = """
import atexit, logging, os, sqlite3, sys, threading, time
atexit.register(lambda: last())
import zkcoord
logging.disable()

def connect():
    before_connect()
    return sqlite3.connect(sys.argv[1])

def begin_connect(rest):
    global before_connect
    began = threading.Event()
    before_connect = lambda: began.is_set() or (began.set(), rest())
    lock._renewer().pool.start_operation(id, float("inf"), id)
    began.wait()

before_connect = last = lambda: None
lock = zkcoord.SqlLock("/a", client=connect)
"""


@pytest.fixture
def output_of(tmp_path):
    def run(source):
        ended = programs.run([sys.executable, "-c", PROGRAM + source, str(tmp_path / "locks.db")])
        assert 0 == ended.returncode, ended.stderr
        return ended.stdout.split()

    return run


@pytest.mark.timing
def test_exit_waits_for_a_connect(output_of):
    source = """
last = lambda: print("exit")
begin_connect(lambda: (time.sleep(0.3), print("connected")))
"""
    assert ["connected", "exit"] == output_of(source)


def test_exit_does_not_wait_for_a_connect_that_hangs(output_of):
    assert [] == output_of("begin_connect(threading.Event().wait)")


def test_ctrl_c_ends_the_wait_without_a_traceback(output_of):
    source = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.stderr, connects = sys.stdout, zkcoord._runtime.connects
connects._MAX_CONNECT_AGE_S = connects._EXIT_WAIT_S = 600
def interrupt():
    while not connects.are_finished():
        time.sleep(0.001)
    time.sleep(0.1)
    signal.raise_signal(signal.SIGINT)
    threading.Event().wait()
begin_connect(interrupt)
"""
    assert [] == output_of(source)


def test_connect_is_held_back_during_the_exit(output_of):
    source = """
zkcoord._runtime.connects._PAUSE_S = 600
lock.acquire().release()
zkcoord.close_connections()
before_connect = lambda: print("connect")
last = lambda: (lock._renewer().pool.start_operation(id, float("inf"), id), time.sleep(0.2), print("exit"))
"""
    assert ["exit"] == output_of(source)


@pytest.mark.timing
def test_failed_release_is_not_repeated_during_a_later_exit_hook(output_of):
    source = """
grant, tries = zkcoord.SqlLock("/a", client=connect, lease=3).acquire(), []
def before_connect():
    tries.append(1)
    raise ConnectionRefusedError
zkcoord.close_connections()
last = lambda: (time.sleep(0.3), tries.clear(), time.sleep(1.2), print(len(tries)))
"""
    assert ["0"] == output_of(source)


def test_later_exit_hook_can_use_a_lock_at_once(output_of):
    source = """
zkcoord._runtime.connects._PAUSE_S = 600
last = lambda: print(lock.acquire(timeout=10).release())
"""
    assert ["True"] == output_of(source)


def test_failed_release_of_a_later_exit_hook_is_repeated(output_of):
    source = """
def refuse():
    raise ConnectionRefusedError
def last():
    global before_connect
    grant = zkcoord.SqlLock("/a", client=connect, lease=60).acquire()
    zkcoord.close_connections()
    before_connect = refuse
    grant.release()
    before_connect = lambda: None
    print(zkcoord.SqlLock("/a", client=lambda: connect()).acquire(timeout=10).release())
"""
    assert ["True"] == output_of(source)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_child_does_not_wait_for_its_parents_connect(output_of):
    source = """
zkcoord._runtime.connects._MAX_CONNECT_AGE_S = zkcoord._runtime.connects._EXIT_WAIT_S = 600
begin_connect(threading.Event().wait)
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""
    assert [] == output_of(source)


@pytest.mark.timing
@pytest.mark.parametrize(("kind", "scheme"), [("SqlLock", "mysql+pymysql"), ("RedisLock", "rediss")])
def test_exit_waits_for_a_driver_that_loads_certificates(output_of, kind, scheme):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        source = f"""
import ssl
def load(*_):
    began.set()
    time.sleep(0.3)
    print("loaded")
    raise OSError
began, ssl.SSLContext.load_default_certs, last = threading.Event(), load, lambda: print("exit")
lock = zkcoord.{kind}("/a", client="{scheme}://app@127.0.0.1:{silent.getsockname()[1]}/0")
threading.Thread(target=lock.acquire, daemon=True).start()
began.wait()
"""
        assert ["loaded", "exit"] == output_of(source)
