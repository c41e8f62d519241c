"""Runs the command line: here, as a process, and as a process on a terminal of its own."""

import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S

ROOT = Path(__file__).parents[3]

#: Most seconds to the end of a process: many are started at a time, and each is an interpreter.
END_S = 2 * PATIENCE_S

#: A process of its own, whatever is installed on the path.
PROGRAM = [sys.executable, "-m", "zkcoord"]


def patched(**values: float) -> list[str]:
    """The program with other values of constants: ``folder__module__NAME=value``, of modules below zkcoord.cli."""
    lines = ["import sys, zkcoord.cli"]
    for name, value in values.items():
        folder, file, constant = name.split("__", 2)
        module = f"{folder}.{file}"
        lines.append(f"import zkcoord.cli.{module}")
        lines.append(f"assert hasattr(zkcoord.cli.{module}, {constant!r})")
        lines.append(f"zkcoord.cli.{module}.{constant} = {value}")
    return [sys.executable, "-c", "\n".join([*lines, "sys.exit(zkcoord.cli.main())"])]


def environment(hosts: str, **more: str) -> dict[str, str]:
    """The environment of a process: the hosts, this code, and nothing else that the program reads."""
    kept = {name: value for name, value in programs.environment().items() if not name.startswith("ZKCOORD_")}
    return {**kept, "ZKCOORD_HOSTS": hosts, **more}


def start(
    hosts: str,
    *arguments: str,
    env: Mapping[str, str] | None = None,
    stdin: int | None = subprocess.DEVNULL,
    program: Sequence[str] = PROGRAM,
) -> subprocess.Popen[str]:
    """Start ``zkcoord`` with pipes for its output."""
    return programs.start(
        [*program, *arguments],
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(hosts, **(env or {})),
    )


def as_in_shell(code: int) -> int:
    """The exit code of a process as shells show it: 128 and the number of the signal that ended it."""
    return code if code >= 0 else 128 - code


def finish(process: subprocess.Popen[str], stdin: str | None = None) -> tuple[int, str, str]:
    """Wait for a process; give its exit code, stdout and stderr. If it hangs, the error shows what its threads did."""
    try:
        out, err = process.communicate(stdin, timeout=END_S)
    except BaseException as error:
        process.send_signal(signal.SIGABRT)  # see `environment`
        error.add_note(process.communicate()[1])
        raise
    return as_in_shell(process.returncode), out, err


@dataclass
class Terminal:
    """A process on a pseudo-terminal, in a session of its own whose controlling terminal that is."""

    pid: int
    fd: int
    seen: bytearray = field(default_factory=bytearray)

    def type(self, text: bytes) -> None:
        """Press keys."""
        os.write(self.fd, text)

    def wait_for(self, wanted: bytes) -> None:
        """Read until something has been shown."""
        self._read(lambda: wanted in self.seen)
        assert wanted in self.seen, bytes(self.seen)

    def read_for(self, seconds: float) -> None:
        """Read for so long, so that the process need not wait for us."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            if select.select([self.fd], [], [], left)[0]:
                self.seen += os.read(self.fd, 65_536)

    def finish(self) -> tuple[int, bytes]:
        """Read to the end; give the exit code and all that was shown."""
        self._read(lambda: False)
        _pid, status = os.waitpid(self.pid, 0)
        os.close(self.fd)
        return as_in_shell(os.waitstatus_to_exitcode(status)), bytes(self.seen)

    def _read(self, is_enough: Callable[[], bool]) -> None:
        give_up = time.monotonic() + PATIENCE_S
        while not is_enough():
            assert time.monotonic() < give_up, bytes(self.seen)
            if not select.select([self.fd], [], [], 0.5)[0]:
                continue
            try:
                data = os.read(self.fd, 65_536)
            except OSError:  # Linux: the other end is closed
                return
            if not data:
                return
            self.seen += data


def on_terminal(hosts: str, *arguments: str, command: list[str] | None = None, **env: str) -> Terminal:
    """Start ``zkcoord`` (or a command) on a terminal of 100 columns."""
    argv = command or [*PROGRAM, *arguments]
    variables = environment(hosts, **{"COLUMNS": "100", "LINES": "40", "TERM": "xterm", **env})
    pid, fd = pty.fork()
    if pid == 0:
        try:
            os.execve(argv[0], argv, variables)
        finally:
            os._exit(99)
    return Terminal(pid, fd)


def parse(*words: str):
    """
    Return the context of a command line, made as the program makes it.

    click keeps state in its command objects, such as the flags for help. A context without the program's own as its
    parent would change them for all later tests.
    """
    from zkcoord.cli.app import cli
    from zkcoord.cli.common.options import CliSettings

    name, *arguments = words
    root = cli.make_context("zkcoord", [name], obj=CliSettings())
    return cli.get_command(root, name).make_context(name, arguments, root)
