"""
Programs that run to their end, each in a fork of one process that has zkcoord loaded: loading it is most of their work.

For tests in which the start of a program is not the point; `tests.support.cli` starts whole ones.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryFile
from types import TracebackType
from typing import Self

from tests.support.waiting import PATIENCE_S, in_thread

ROOT = Path(__file__).parents[2]

#: All that the programs load, apart from what few of them need.
LOADED = (
    "zkcoord.cli.run.loop, zkcoord.cli.common.look, zkcoord.cli.common.render, zkcoord.recipes, kazoo.client"
)


class Forks:
    """A context manager. `options` are for the interpreter."""

    def __init__(self, *options: str) -> None:
        self._orders, theirs = socket.socketpair()
        program = f"import {LOADED}; from tests.support.forks import serve; serve({theirs.fileno()})"
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, *options, "-c", program],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,  # of one kind with those of the programs: Python remembers it
                stderr=subprocess.STDOUT,
                cwd=ROOT,
                pass_fds=[theirs.fileno()],
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._orders.close()
        self._process.communicate(timeout=PATIENCE_S)

    def run(
        self, module: str, *arguments: str, env: Mapping[str, str], cwd: Path = ROOT, stdin: str = ""
    ) -> tuple[int, str, str]:
        """Run ``python -m module arguments`` with nothing but `env`; give its exit code, stdout and stderr."""
        (out, their_out), (err, their_err) = os.pipe(), os.pipe()
        with TemporaryFile("w+") as given:
            given.write(stdin)
            given.seek(0)
            order = json.dumps([module, arguments, dict(env), str(cwd)]).encode() + b"\n"
            socket.send_fds(self._orders, [order], [given.fileno(), their_out, their_err])
        os.close(their_out)
        os.close(their_err)
        with open(out) as output, open(err) as errors:
            said = [in_thread(stream.read) for stream in (output, errors)]
            code = in_thread(self._orders.recv, 16).result(2 * PATIENCE_S)
            assert code, self._process.communicate()
            return int(code), *(one.result(PATIENCE_S) for one in said)


def serve(orders_fd: int) -> None:
    """Run programs until nobody is left who could ask for one. Each returns from here, and ends as any program does."""
    gc.freeze()  # else each fork copies and searches all that is loaded when it ends
    with socket.socket(fileno=orders_fd) as orders:
        while True:
            order, descriptors, _, _ = socket.recv_fds(orders, 65_536, 3)
            while order and not order.endswith(b"\n"):
                order += orders.recv(65_536)
            if not order:
                return
            pid = os.fork()
            if not pid:
                break
            for descriptor in descriptors:
                os.close(descriptor)
            orders.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    module, arguments, environment, folder = json.loads(order)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[0] = folder
    sys.argv[1:] = arguments
    runpy._run_module_as_main(module)  # type: ignore[attr-defined]
