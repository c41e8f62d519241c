"""
The launcher: a process that forks a supervisor for each run of ``zkcoord cron``.

``zkcoord cron`` runs the jobs of a crontab on several hosts. A *run* is one host's attempt at one scheduled time of a
job, and starts the job's command only if it gets the job's lock. A *supervisor* is the process that starts that
command, passes signals on to it, and terminates it before the lock expires. The *link* is the socket over which a run
talks to its supervisor.

``zkcoord run``, which runs one command under a lock, forks its supervisor before it has threads. ``cron`` needs
supervisors long after that, and a process with threads cannot fork safely. So it forks the launcher first, and sends it
three descriptors for each supervisor: that one's end of the link, and the run's stdout and stderr.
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
    Forks the launcher, and sends it requests. Create it before any other thread starts.

    The launcher ends with the ``with`` block, or when this process dies.

    Attributes:
        socket: becomes readable if the launcher has died.
    """

    def __init__(self) -> None:
        self.socket: socket.socket
        self.socket, launcher_end = socket.socketpair()
        ignored = supervisor.ignored_signals()
        self._pid = os.fork()
        if self._pid == 0:
            self.socket.close()
            _serve(launcher_end, ignored)
        launcher_end.close()
        # Process 1 of a container inherits each orphan. `reap_orphans` ignores SIGCHLD, so that the kernel reaps them.
        if os.getpid() == 1:
            supervisor.reap_orphans()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        # Process 1 ignores SIGCHLD here, so the kernel reaps the launcher. POSIX then even allows `waitpid` to block
        # until all children have ended.
        if os.getpid() != 1:
            with suppress(ChildProcessError):
                os.waitpid(self._pid, 0)

    def launch(self, output: PrefixedOutput) -> socket.socket:
        """Start a supervisor, and return the link to it. If it cannot start, the link is closed from the other end."""
        run_end, supervisor_end = socket.socketpair()
        # `open_pipes` yields the write ends of two new pipes, which `output` reads, and closes them here afterwards.
        with supervisor_end, output.open_pipes() as (stdout, stderr), suppress(ConnectionError):
            # Descriptors can only be sent along with data, so send one byte.
            socket.send_fds(self.socket, [b"."], [supervisor_end.fileno(), stdout, stderr])
        return run_end


class LaunchedLink(supervisor.SupervisorLink):
    """
    A run's link, whose supervisor is started only when `socket` is first used.

    Most runs never need a supervisor: another host has the job's lock, and they only wait for that host.
    """

    def __init__(self, launcher: Launcher, output: PrefixedOutput) -> None:
        # The base class's constructor is not called, since it would fork a supervisor from this process.
        self._launcher = launcher
        self._output = output
        # The base class keeps the beginning of an incomplete message here.
        self._received = b""

    @cached_property
    def socket(self) -> socket.socket:  # type: ignore[override]
        return self._launcher.launch(self._output)

    def close(self) -> None:
        """
        If a supervisor was started, make it exit, and wait a limited time for that.

        A supervisor exits when its link is closed, and first kills the command if that still runs.
        """
        # `cached_property` stores its value there at the first use.
        if "socket" in vars(self):
            with self.socket, suppress(OSError):
                self.socket.shutdown(socket.SHUT_WR)
                self.socket.settimeout(supervisor.EXIT_TIMEOUT_S)
                while self.socket.recv(65_536):  # until the supervisor has exited
                    pass


def _serve(requests: socket.socket, ignored: frozenset[int]) -> NoReturn:
    """
    In the launcher: fork a supervisor for each request, and exit when the socket `requests` is closed.

    `ignored` has the signals that ``zkcoord cron`` ignored at its start, and that the commands ignore, too.
    """
    try:
        os.setsid()  # so that a terminal's signals reach only `cron`, which passes them on once
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        # `FORWARDED_SIGNALS` are those that `cron` passes on to the commands; they must not end the launcher. With
        # SIGCHLD ignored, the kernel reaps the supervisors.
        for number in (*FORWARDED_SIGNALS, signal.SIGCHLD):
            signal.signal(number, signal.SIG_IGN)
        # Receive one byte and three descriptors. There are none once the other end is closed.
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
    """
    In a child of the launcher: become a supervisor. `descriptors` are its link, its stdout and its stderr.

    `Supervisor` needs a process group to which it returns the terminal after the command. It gets the launcher's, as a
    mere formality: since `setsid`, these processes have no terminal.

    USR1 and USR2 reload other cron daemons, so an operator may send them to ``cron``, which passes them on. By default
    they would kill the running commands. With `needs_handler`, they reach only those processes of a shell command line
    that have a handler for them.
    """
    try:
        link, *streams = descriptors
        os.set_inheritable(link, False)
        for number, stream in enumerate(streams, 1):
            os.dup2(stream, number)
            os.close(stream)
        # `Supervisor.run` exits the process, so the exit code below means an error.
        supervisor.Supervisor(socket.socket(fileno=link), os.getpgrp(), ignored, needs_handler=True).run()
    finally:
        os._exit(exit_codes.INTERNAL)
