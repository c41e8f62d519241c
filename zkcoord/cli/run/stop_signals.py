"""
Decides whether a signal has stopped a job. A command that exits with 0 after that may only have tidied up.

A *job* is here the command of ``zkcoord run --slot`` with all its processes. This code runs in the *supervisor*, the
process between ``run`` and the command. With ``--let-finish``, ``run`` lets the command finish when a deployment stops
zkcoord, and does not pass the first signal on.

INT, TERM, HUP or QUIT stops a job if it comes from the terminal or from outside the job, while the command runs, and
was not ignored before it came. There are three ways to learn of such a signal:

- The supervisor passes it on for ``run``. A command that gets it directly, too, may exit first. So the signal counts
  until ``run`` knows of the exit.
- The supervisor gets it too, since systemd and ``pkill -f`` signal each process. With ``--let-finish``, it counts only
  if an ancestor has sent it: another sender may have meant zkcoord alone.
- The *witness* gets it. That is a process which is forked into the command's group, since a terminal signals only that
  group. So do ``timeout`` and ``kill 0`` within the job, so only signals from the kernel and the ancestors count. The
  supervisor itself cannot be in that group, which ``timeout -s KILL`` kills.

The supervisor and the witness block these signals, and poll for them. A handler may begin to ignore its signal, so each
poll also reads which signals the job ignores. A signal counts as ignored only if the job ignored it at the polls
before and after it.
"""

import os
import select
import signal
import socket

from zkcoord import _platform
from zkcoord.cli.common.signals import TERMINATING_SIGNALS
from zkcoord.cli.run.processes import ProcessInfo, ancestors, ignored_by_all, send_signal

#: Seconds between the witness's polls.
_POLL_S = 0.25


def forget_signals() -> None:
    """Discard the signals that have come before a command starts."""
    while _platform.IS_LINUX and _platform.pop_pending_signal(*TERMINATING_SIGNALS):
        pass


class SignalClassifier:
    """
    Finds out whether a signal has stopped one command. Create it in the supervisor, once the command has started.

    `command` is the command's process id, and `lets_finish` is the value of ``--let-finish``.

    Attributes:
        stopped_by: a signal that has stopped the command; None if there was none.
        witness: the witness's process id; 0 if there is none, or it has ended.
        is_listening: set it to False once signals to this process count no more.
    """

    def __init__(self, command: int, *, lets_finish: bool) -> None:
        self.stopped_by: int | None = None
        self.witness: int = 0
        self.is_listening: bool = True
        self._command = command
        self._supervisor = os.getpid()
        # The senders whose signals always count: the ancestors, and 0, the kernel, which signals for the terminal.
        self._ancestor_pids = {0, *ancestors(self._supervisor)}
        self._counts_other_senders = not lets_finish  # whether other senders outside the job count, too
        self._group: int | None = None  # the only group that gets the signals too; None = the whole job does
        self._ignored: frozenset[int] = frozenset()  # the signals that the job ignored at the last poll
        self._witness_stop_pipe: int | None = None  # the witness exits when this pipe is closed

    def on_forwarded(self, number: int, recipients: list[ProcessInfo]) -> None:
        """
        Record that a signal which the supervisor passes on has stopped the job, unless all `recipients` ignore it.

        `recipients` were read before the signal was sent. There are none without ``/proc``, and the signal counts.
        """
        ignores = [process.ignores(number) for process in recipients if process.pid != self.witness]
        if not (ignores and all(ignores)):
            self.stopped_by = number

    def on_late_signal(self, number: int) -> None:
        """
        Record a signal that ``run`` got before it knew of the command's exit.

        Each terminating signal counts, since nothing shows any more whether the command ignored it.
        """
        if number in TERMINATING_SIGNALS:
            self.stopped_by = number

    def poll(self) -> None:
        """Consume the signals that this process has got since the last call, and set `stopped_by` if one counts."""
        if not self.is_listening:
            return
        if not _platform.IS_LINUX:
            # Outside Linux, no sender is known. TERM does not count there, since a terminal never sends it.
            self.stopped_by = min(
                signal.sigpending() & TERMINATING_SIGNALS - {signal.SIGTERM}, default=self.stopped_by
            )
            return
        # Read the ignored signals first: if a handler has changed them, its signal is pending by now.
        ignored_before = self._ignored
        ignored_now = ignored_by_all(TERMINATING_SIGNALS, self._command, self._supervisor, self._group)
        # `ignored_by_all` returns None if the command has ended, or ``/proc`` hides it.
        self._ignored = ignored_before if ignored_now is None else ignored_now
        while pending := _platform.pop_pending_signal(*TERMINATING_SIGNALS):
            if pending.si_signo not in ignored_before & self._ignored and self._is_outside_sender(
                pending.si_pid
            ):
                self.stopped_by = pending.si_signo

    def _is_outside_sender(self, sender: int) -> bool:
        """Return whether a signal from the process `sender` counts as coming from outside the job."""
        if sender in self._ancestor_pids:
            return True
        # A sender that has the supervisor among its ancestors is part of the job.
        return self._counts_other_senders and self._supervisor not in ancestors(sender)

    # --- the witness

    def start_witness(self, to_close: socket.socket) -> None:
        """
        Fork the witness, and move it into the command's group. The witness closes the socket `to_close`.

        Its exit code is the signal that has stopped the job, or 0. Raises `OSError` if no process can be created, or
        the command has already left its group.
        """
        reader, self._witness_stop_pipe = os.pipe()
        try:
            self.witness = os.fork()
            if self.witness == 0:
                try:
                    os.close(self._witness_stop_pipe)
                    to_close.close()
                    self._listen_in_group(reader)
                finally:
                    os._exit(self.stopped_by or 0)
        finally:
            os.close(reader)
        os.setpgid(self.witness, self._command)

    def _listen_in_group(self, dismissal: int) -> None:
        """In the witness: poll until a signal has stopped the job, or the pipe `dismissal` is closed."""
        self._group = self._command
        self._counts_other_senders = False
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        # Only Linux keeps a blocked signal pending while it is ignored. Elsewhere, the witness must not ignore these.
        for number in () if _platform.IS_LINUX else TERMINATING_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        self.poll()
        is_dismissed = False
        while not (self.stopped_by or is_dismissed):
            is_dismissed = bool(select.select([dismissal], [], [], _POLL_S)[0])
            self.poll()

    def on_child_exit(self, pid: int, status: int) -> None:
        """
        Handle the exit of a child of the supervisor, with the wait status `status`.

        For the witness, record the signal that it has seen. For the command, poll once more, and make the witness poll
        and exit.
        """
        if pid == self.witness:
            self.stopped_by = os.WEXITSTATUS(status) or self.stopped_by
            self.witness = 0
        elif pid == self._command:
            self.poll()
            if self._witness_stop_pipe is not None:
                os.close(self._witness_stop_pipe)
            if self.witness:
                send_signal(self.witness, signal.SIGCONT)  # the job may have stopped its whole group
