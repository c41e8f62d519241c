"""Stand-ins for Windows and macOS, for every day. A real Python for Windows runs in ``elsewhere.py``."""

import re
import socket
import subprocess
import sys

import pytest

from tests.support.subprocesses import cli
from zkcoord import _platform
from zkcoord.cli.app import run
from zkcoord.testing import NoZooKeeperError, ZooKeeperServer

QUESTION = re.compile(
    r"\bsys\.platform\b|\bos\.name\b(?!=)|\b(?:has|get)attr\((?:os|fcntl|select|signal|socket|time),"
)

LIKE_WINDOWS = """
import _signal, _socket, asyncio, concurrent.futures.thread, multiprocessing.synchronize, os, pkgutil
import select, signal, socket, sys, threading, time
import celery.app.task, celery.backends.rpc, click, rich.console

for name in "ALRM CHLD CONT HUP KILL PIPE QUIT STOP TSTP TTIN TTOU USR1 USR2 WINCH _BLOCK _SETMASK".split():
    delattr(signal, "SIG" + name)
del signal.pthread_sigmask, _signal.pthread_sigmask, signal.sigtimedwait, time.clock_gettime
del os.fork, os.eventfd, os.killpg, select.poll, select.epoll, socket.MSG_DONTWAIT, _socket.MSG_DONTWAIT
sys.modules.update(fcntl=None, termios=None, tty=None)
sys.platform = "win32"
import zkcoord
sys.platform = "linux"  # else the standard library would look for modules that only Windows has

for module in pkgutil.walk_packages(zkcoord.__path__, "zkcoord."):
    if not module.name.endswith(("__main__", ".journal")):
        __import__(module.name)
with zkcoord.server.EmbeddedServer() as server, zkcoord.Coordinator(server.hosts) as client:
    with zkcoord.ZkLock("/held", client=client), zkcoord.cli.common.signals.SignalWaiter() as mailbox:
        signal.raise_signal(signal.SIGINT)
        assert ([signal.SIGINT], []) == mailbox.wait(None)
        sys.exit(zkcoord.cli.app.run(["locks", "--hosts", server.hosts]))
"""


def test_only_one_module_asks_about_the_system():
    sources = cli.ROOT.glob("zkcoord/**/*.py")

    assert ["_platform.py"] == [path.name for path in sources if QUESTION.search(path.read_text("utf-8"))]


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="takes away what Linux has")
def test_without_posix_every_module_loads_and_a_lock_is_listed():
    done = subprocess.run([sys.executable, "-c", LIKE_WINDOWS], capture_output=True, text=True, cwd=cli.ROOT)

    assert (0, "") == (done.returncode, done.stderr)
    assert "/held" in done.stdout


def test_a_mutex_need_not_know_of_forks_until_there_is_one():
    unlock = _platform.fork_unlocker(object())

    with pytest.raises(AttributeError):
        unlock()


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="takes away what Linux has")
def test_without_epoll_a_command_says_nothing_of_it(zk_hosts):
    like_macos = {"PYTHONPATH": str(cli.ROOT / "tests/systems/like_macos")}

    assert (0, "", "") == cli.finish(cli.start(zk_hosts, "run", "/a", "--", "true", env=like_macos))


@pytest.mark.parametrize(
    "words", ["run /a -- true", "elect /a -- true", "serve --port 0 --data folder", "top"]
)
def test_a_command_that_needs_posix_says_so_in_one_line(words, zk_default, monkeypatch, capsys, tmp_path):
    run([words.split()[0], "--help"])  # loads its modules as this system needs them
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setattr(_platform, "IS_WINDOWS", True)

    assert 64 == run(words.split())
    assert re.fullmatch(r"zkcoord: .+ needs Linux or macOS: on Windows, .+\n", capsys.readouterr().err)
    assert [] == list(tmp_path.iterdir())


def test_an_installed_zookeeper_is_not_started_on_windows(monkeypatch):
    monkeypatch.setattr(_platform, "IS_WINDOWS", True)

    with pytest.raises(NoZooKeeperError, match="needs Linux or macOS"):
        ZooKeeperServer().start()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_QUICKACK")
def test_acknowledging_on_a_unix_socket_is_no_error():
    """Each acquire on MySQL would pay for the error, which is checked against all signal handlers."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.send(b"answer")

        _platform.acknowledge_now(ours.fileno())

        assert b"answer" == ours.recv(10)
