"""
Decides whether a signal has stopped a job. A command that exits with 0 after that may only have tidied up.

INT, TERM, HUP or QUIT stops a job if it comes from the terminal or from outside the job, while the command runs, and
was not ignored before it came. There are three ways to learn of one:

- The supervisor passes it on for ``run``. A command that gets it directly, too, may exit first. So it counts until
  ``run`` knows of the exit.
- The supervisor gets it too, since systemd and ``pkill -f`` signal each process. With ``--let-finish``, only an
  ancestor counts as its sender: another may have meant zkcoord alone.
- The *witness* gets it, a process in the command's group, since a terminal signals only that group. So do ``timeout``
  and ``kill 0`` within the job, so only the kernel and the ancestors count. The supervisor cannot be in that group,
  which ``timeout -s KILL`` kills.

Both processes block these signals, and poll for them. A handler may begin to ignore its signal, so each poll also reads
what the job ignores, and a signal must be ignored at the polls before and after it.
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
    Judges the signals of one command. Create it in the supervisor, once the command has started.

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
        self._above = {0, *ancestors(self._supervisor)}  # 0 is the kernel, which signals for the terminal
        self._counts_strangers = not lets_finish
        self._group: int | None = None  # the only group that gets the signals too; None = the whole job does
        self._ignored: frozenset[int] = frozenset()  # at the last poll
        self._dismissal: int | None = None  # the witness exits when this pipe is closed

    def on_forwarded(self, number: int, recipients: list[ProcessInfo]) -> None:
        """Judge a signal that is passed on. `recipients` were read before that; there are none without ``/proc``."""
        ignores = [one.ignores(number) for one in recipients if one.pid != self.witness]
        if not (ignores and all(ignores)):
            self.stopped_by = number

    def on_late_signal(self, number: int) -> None:
        """Judge a signal that ``run`` has got before it knew of the exit. Nothing shows what was ignored then."""
        if number in TERMINATING_SIGNALS:
            self.stopped_by = number

    def poll(self) -> None:
        """Judge the signals that this process has got since the last call."""
        if not self.is_listening:
            return
        if not _platform.IS_LINUX:  # No sender is known, but a terminal never sends TERM.
            self.stopped_by = min(
                signal.sigpending() & TERMINATING_SIGNALS - {signal.SIGTERM}, default=self.stopped_by
            )
            return
        # Read these first: if a handler has changed them, its signal is pending by now.
        before = self._ignored
        now = ignored_by_all(TERMINATING_SIGNALS, self._command, self._supervisor, self._group)
        self._ignored = before if now is None else now
        while got := _platform.pop_pending_signal(*TERMINATING_SIGNALS):
            if got.si_signo not in before & self._ignored and self._counts(got.si_pid):
                self.stopped_by = got.si_signo

    def _counts(self, sender: int) -> bool:
        if sender in self._above:
            return True
        return self._counts_strangers and self._supervisor not in ancestors(sender)

    # --- the witness

    def start_witness(self, to_close: socket.socket) -> None:
        """Raises `OSError` if no process is left, or the command has already left its group."""
        reader, self._dismissal = os.pipe()
        try:
            self.witness = os.fork()
            if self.witness == 0:
                try:
                    os.close(self._dismissal)
                    to_close.close()
                    self._listen_in_group(reader)
                finally:
                    os._exit(self.stopped_by or 0)
        finally:
            os.close(reader)
        os.setpgid(self.witness, self._command)

    def _listen_in_group(self, dismissal: int) -> None:
        self._group = self._command
        self._counts_strangers = False
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        for number in (
            () if _platform.IS_LINUX else TERMINATING_SIGNALS
        ):  # only Linux keeps a signal that is ignored
            signal.signal(number, signal.SIG_DFL)
        self.poll()
        is_dismissed = False
        while not (self.stopped_by or is_dismissed):
            is_dismissed = bool(select.select([dismissal], [], [], _POLL_S)[0])
            self.poll()

    def on_child_exit(self, pid: int, status: int) -> None:
        """Take the witness's verdict. Once the command has exited, poll again, and let the witness do so and exit."""
        if pid == self.witness:
            self.stopped_by = os.WEXITSTATUS(status) or self.stopped_by
            self.witness = 0
        elif pid == self._command:
            self.poll()
            if self._dismissal is not None:
                os.close(self._dismissal)
            if self.witness:
                send_signal(self.witness, signal.SIGCONT)  # the job may have stopped its whole group
