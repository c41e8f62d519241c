"""Runs a program several times, as a reader does in several terminals."""

import re
import signal
import sys

import pytest

from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import SHARED_LOCK
from tests.support.waiting import PATIENCE_S, wait_until


class Terminal:
    """A running Python program. Its stdout is appended to the file `screen`, which programs may share."""

    def __init__(self, arguments, env, screen, errors):
        self.screen, self.errors = screen, errors
        with screen.open("a") as out, errors.open("a") as err:
            command = [sys.executable, "-W", "error", *arguments]
            self.process = programs.start(command, env=env, cwd=screen.parent, stdout=out, stderr=err)

    def shows(self, pattern):
        """Return the groups of each whole line that matches."""
        assert "Traceback" not in self.errors.read_text(), self.errors.read_text()
        return re.findall(f"(?m)^{pattern}(?=\n)", self.screen.read_text())

    def wait_for(self, pattern):
        """Wait for a line that matches, and return the groups of the last one."""
        return wait_until(lambda: self.shows(pattern))[-1]

    def finish(self):
        """Wait for an end without a traceback, and return the exit code."""
        code, errors = self.process.wait(PATIENCE_S), self.errors.read_text()
        assert "Traceback" not in errors, errors
        assert SHARED_LOCK not in errors
        return code

    def stop(self, signum=signal.SIGTERM):
        self.process.send_signal(signum)
        return self.finish()


@pytest.fixture
def terminal(hosts, root, zk, tmp_path):
    """``terminal(program, *arguments, screen=None)`` starts a `Terminal`, with `root` as its chroot."""
    zk.create(root)
    started = []

    def start(*arguments, screen=None, hosts=hosts):
        env = {**programs.environment(), "ZKCOORD_HOSTS": hosts + root, "PYTHONUNBUFFERED": ""}
        name = f"terminal-{len(started)}"
        started.append(Terminal(arguments, env, tmp_path / (screen or name), tmp_path / f"{name}.err"))
        return started[-1]

    yield start
    for one in started:
        one.process.kill()
        one.process.wait()
        print(one.process.args, one.screen.read_text(), one.errors.read_text(), sep="\n")
