"""
The launcher: a process that forks a supervisor for each run of ``zkcoord cron``.

``zkcoord run`` forks its supervisor before it has threads. ``cron`` needs supervisors long after that, and a process
with threads cannot fork safely. So it forks the launcher first, and sends it three descriptors for each run: the link
to the supervisor, and the run's stdout and stderr.
"""

import os
import signal
import socket
from contextlib import suppress
from functools import cached_property
from typing import NoReturn, Self

from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.signals import FORWARDED_SIGNALS
from zkcoord.cli.cron.output import PrefixedOutput
from zkcoord.cli.run import supervisor


class Launcher:
    """
    Create it before any other thread starts. The launcher ends when this is closed, or this process dies.

    Attributes:
        socket: becomes readable if the launcher has died.
    """

    def __init__(self) -> None:
        self.socket: socket.socket
        self.socket, theirs = socket.socketpair()
        ignored = supervisor.ignored_signals()
        self._pid = os.fork()
        if self._pid == 0:
            self.socket.close()
            _serve(theirs, ignored)
        theirs.close()
        if os.getpid() == 1:
            supervisor.reap_orphans()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        if os.getpid() != 1:  # which would wait for all of its children
            with suppress(ChildProcessError):
                os.waitpid(self._pid, 0)

    def launch(self, output: PrefixedOutput) -> socket.socket:
        """Start a supervisor, and return the link to it. If it cannot start, the link is closed from the other end."""
        mine, theirs = socket.socketpair()
        with theirs, output.open_pipes() as (stdout, stderr), suppress(ConnectionError):
            socket.send_fds(self.socket, [b"."], [theirs.fileno(), stdout, stderr])
        return mine


class LaunchedLink(supervisor.SupervisorLink):
    """A supervisor that starts at its first use, since most hosts only wait for another one's run."""

    def __init__(self, launcher: Launcher, output: PrefixedOutput) -> None:
        self._launcher = launcher
        self._output = output
        self._received = b""

    @cached_property
    def socket(self) -> socket.socket:  # type: ignore[override]
        return self._launcher.launch(self._output)

    def close(self) -> None:
        if "socket" in vars(self):
            with self.socket, suppress(OSError):
                self.socket.shutdown(socket.SHUT_WR)
                self.socket.settimeout(supervisor.EXIT_TIMEOUT_S)
                while self.socket.recv(65_536):  # until it has ended
                    pass


def _serve(requests: socket.socket, ignored: frozenset[int]) -> NoReturn:
    try:
        os.setsid()  # so that a terminal's signals reach only `cron`, which passes them on once
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for number in (*FORWARDED_SIGNALS, signal.SIGCHLD):  # the kernel then reaps the supervisors
            signal.signal(number, signal.SIG_IGN)
        while descriptors := socket.recv_fds(requests, 1, 3)[1]:
            with suppress(OSError):  # the system has no process left
                if os.fork() == 0:
                    requests.close()
                    _supervise(descriptors, ignored)
            for descriptor in descriptors:
                os.close(descriptor)
    finally:
        os._exit(exit_codes.OK)


def _supervise(descriptors: list[int], ignored: frozenset[int]) -> NoReturn:
    try:
        link, *streams = descriptors
        os.set_inheritable(link, False)
        for number, stream in enumerate(streams, 1):
            os.dup2(stream, number)
            os.close(stream)
        supervisor.Supervisor(socket.socket(fileno=link), os.getpgrp(), ignored, needs_handler=True).run()
    finally:
        os._exit(exit_codes.INTERNAL)
