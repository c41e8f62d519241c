"""
`subprocess` for Python programs, which are forked from a process that has zkcoord loaded: loading is most of the work.

Use `subprocess` itself where the start is the point: what a program imports, and in which order; its terminal; who its
parent is.
"""

import atexit
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT, CompletedProcess, TimeoutExpired
from threading import Lock

from tests.support.waiting import PATIENCE_S, in_thread

ROOT = Path(__file__).parents[2]

#: How the variables begin that Python reads at its start. Programs that differ in one need servers of their own.
_READ_AT_START = ("PYTHON", "LANG", "LC_", "TZ")

_servers: dict[object, str] = {}
_starting = Lock()


def environment() -> dict[str, str]:
    """Return the variables of this process, with what lets a program find this code and show where it hangs."""
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path, "PYTHONFAULTHANDLER": "1"}


def _server(options: Sequence[str], env: Mapping[str, str]) -> str:
    """Return the address of the server for these options of the interpreter. It lives as long as this process."""
    key = (*options, *sorted(item for item in env.items() if item[0].startswith(_READ_AT_START)))
    with _starting:
        if key not in _servers:
            folder = tempfile.mkdtemp(prefix="zkcoord-forks-")
            atexit.register(shutil.rmtree, folder, ignore_errors=True)
            with socket.create_server(f"{folder}/socket", family=socket.AF_UNIX) as listener:
                command = [
                    sys.executable,
                    *options,
                    "-m",
                    "tests.support.fork_server",
                    str(listener.fileno()),
                ]
                # Python remembers whether its streams can seek. Pipes cannot, and that suits files, too.
                pipes = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE}
                server = subprocess.Popen(command, env=env, cwd=ROOT, pass_fds=[listener.fileno()], **pipes)
            with server.stdin, server.stdout, server.stderr:
                if not server.stdout.readline():
                    raise RuntimeError(f"no fork server with {options}: {server.communicate()[1].decode()}")
            atexit.register(lambda: (server.kill(), server.wait()))
            _servers[key] = f"{folder}/socket"
        return _servers[key]


class Popen:
    """Like `subprocess.Popen`, for ``[sys.executable, *options, "-m" or "-c", …]``. `env` defaults to `environment`."""

    def __init__(self, args, *, stdin=DEVNULL, stdout=None, stderr=None, env=None, cwd=ROOT, text=False):
        self.args, self.returncode = args, None
        python, *words = map(os.fspath, args)
        at = next((at for at, word in enumerate(words) if word in ("-m", "-c")), None)
        if python != sys.executable or at is None:
            raise ValueError(f"only [sys.executable, *options, '-m' or '-c', …] can be forked, not {args}")
        env = {name: os.fspath(value) for name, value in (environment() if env is None else env).items()}
        order = json.dumps([words[at:], env, str(Path(cwd or ".").resolve(strict=True))]).encode()
        address = _server(words[:at], env)
        self.stdin = self.stdout = self.stderr = self._outputs = None
        self._waiting = Lock()
        self._reports = socket.socket(socket.AF_UNIX)
        with ExitStack() as theirs:
            descriptors = []
            for name, wanted in ("stdin", stdin), ("stdout", stdout), ("stderr", stderr):
                if wanted == PIPE:
                    ours, given = os.pipe()[:: -1 if name == "stdin" else 1]
                    mode = ("w" if name == "stdin" else "r") + ("" if text else "b")
                    setattr(self, name, open(ours, mode))  # noqa: SIM115 - as in `subprocess`
                    theirs.callback(os.close, given)
                elif wanted == DEVNULL:
                    given = theirs.enter_context(open(os.devnull, "r+b")).fileno()
                elif wanted == STDOUT:
                    given = descriptors[1]
                else:
                    given = len(descriptors) if wanted is None else wanted
                descriptors.append(given if isinstance(given, int) else given.fileno())
            self._reports.connect(address)
            socket.send_fds(self._reports, [b" "], descriptors)
        self._reports.sendall(order)
        self._reports.shutdown(socket.SHUT_WR)
        self.pid = self._report()

    def _report(self) -> int:
        line = b""
        while not line.endswith(b"\n"):
            with suppress(ConnectionError):
                if byte := self._reports.recv(1):
                    line += byte
                    continue
            raise AssertionError("the fork server has ended")
        return int(line)

    def _has_ended(self, within_s: float) -> bool:
        if self._waiting.acquire(timeout=within_s):  # else another thread is waiting for it
            try:
                if self.returncode is None:
                    reports = select.poll()
                    reports.register(self._reports, select.POLLIN)
                    if reports.poll(1000 * within_s):
                        self.returncode = self._report()
                        self._reports.close()
            finally:
                self._waiting.release()
        return self.returncode is not None

    def poll(self):
        self._has_ended(0.0)
        return self.returncode

    def wait(self, timeout=None):
        end = None if timeout is None else time.monotonic() + timeout
        while not self._has_ended(_left(end, PATIENCE_S)):
            if not _left(end, PATIENCE_S):
                raise TimeoutExpired(self.args, timeout)
        return self.returncode

    def communicate(self, input=None, timeout=None):
        end = None if timeout is None else time.monotonic() + timeout
        if self._outputs is None:
            self._outputs = [in_thread(_drain, stream) for stream in (self.stdout, self.stderr)]
            in_thread(_feed, self.stdin, input)
        try:
            outputs = tuple(output.result(_left(end)) for output in self._outputs)
        except TimeoutError:
            raise TimeoutExpired(self.args, timeout) from None
        self.wait(_left(end))
        return outputs

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for stream in filter(None, (self.stdout, self.stderr)):
            stream.close()
        if self._outputs is None:  # else a thread of `communicate` closes it
            _feed(self.stdin, None)
        self.wait()


def _left(end, without_end=None):
    return without_end if end is None else max(0.0, end - time.monotonic())


def _drain(stream):
    if stream is None or stream.closed:
        return None
    with stream:
        return stream.read()


def _feed(stream, data):
    if stream is not None and not stream.closed:
        with suppress(BrokenPipeError), stream:
            if data:
                stream.write(data)


def run(args, *, input="", timeout=2 * PATIENCE_S, **options) -> CompletedProcess[str]:
    """Like `subprocess.run` with ``capture_output=True, text=True``."""
    with Popen(args, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True, **options) as process:
        try:
            out, err = process.communicate(input, timeout)
        except TimeoutExpired as error:
            process.send_signal(signal.SIGABRT)  # see `environment`
            error.stdout, error.stderr = process.communicate(timeout=PATIENCE_S)
            error.add_note(error.stderr)
            raise
        finally:
            process.kill()
    return CompletedProcess(args, process.returncode, out, err)
