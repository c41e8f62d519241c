"""Which signals stop a job: one table of signals, senders and kinds of command. Each command exits with 0."""

import math
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from tests.support.subprocesses import cli, programs
from tests.support.waiting import wait_until
from zkcoord.cli.run.processes import descendants, reread, send_signal

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

#: The signal or WINCH ends the work, and USR1 makes it send the signal itself.
WORK = """\
import os, signal, sys, time
folder, kind, number, leaves_helper = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4] == "True"
supervisor, is_over = os.getppid(), False

def touch(name):
    open(f"{folder}/{name}", "w").close()

def wait_for(condition):
    for _ in range(5_000):
        if condition():
            return
        time.sleep(0.02)

def is_judged():
    return os.path.exists(f"{folder}/judged")

def end(*_):
    global is_over
    is_over = True

def tidy_up(*_):
    signal.signal(number, signal.SIG_IGN)
    time.sleep(0.3)
    end()

def send_itself(*_):
    if not os.path.exists(f"{folder}/by child"):
        os.kill(supervisor, number)
        os.killpg(0, number)
    elif os.fork():
        os.wait()
    else:
        signal.signal(number, signal.SIG_IGN)
        os.killpg(0, number)
        os._exit(0)
    touch("sent")
    wait_for(is_judged)  # the supervisor knows a sender only while that lives

signal.signal(signal.SIGUSR1, signal.SIG_IGN)
if leaves_helper:
    signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: touch("ending"))
    if not os.fork():
        wait_for(is_judged)
        os._exit(0)
if kind == "has a worker":
    signal.signal(number, signal.SIG_IGN)
    if os.fork():
        os.wait()
        os._exit(0)
signal.signal(number, {"ignores": signal.SIG_IGN, "ignores a second": tidy_up}.get(kind, end))
signal.signal(signal.SIGWINCH, end)
signal.signal(signal.SIGUSR1, send_itself)
if kind == "ignores":  # Linux keeps it pending, which shows that it has come
    signal.pthread_sigmask(signal.SIG_BLOCK, [number])
touch("begun")
wait_for(lambda: is_over or signal.sigpending())
os._exit(0)
"""

SIGNALS = signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM
KINDS = "handles", "ignores a second", "has a worker", "ignores"


class Job:
    """A job on a terminal, below a shell that leads the session, as under ``ssh -t``."""

    def __init__(self, folder, kind, number, options, leaves_helper):
        self.folder, self.number = folder, number
        hook = f"echo $ZKCOORD_OUTCOME $ZKCOORD_EXIT_CODE > {folder}/outcome"
        work = sys.executable, "-ISc", WORK, str(folder), kind, str(number.value), str(leaves_helper)
        run = *cli.PROGRAM, "run", "--slot-name=a", "--on-end", hook, *options, "/a", "--", *work
        command = ["/bin/sh", "-c", '"$@"; true', "sh", *run]
        self.terminal = cli.on_terminal(f"sqlite:///{folder}/locks.db", command=command)
        self.processes = []

    def wait_begun(self):
        self.wait_for("begun")
        wait_until(lambda: 2 == len({one.group for one in self._of_zkcoord()}))  # the witness has moved
        self.processes = descendants(self.terminal.pid)
        self.run, self.supervisor, *self.below = (one.pid for one in self.processes)

    def _of_zkcoord(self):
        """Return the supervisor and the witness."""
        return [one for one in descendants(self.terminal.pid) if one.name == "lock-keeper"]

    def wait_polled(self):
        """Wait until the supervisor and the witness have polled again. They sleep between polls."""

        def sleeps(pid):
            try:
                status = Path(f"/proc/{pid}/status").read_text()
            except FileNotFoundError, ProcessLookupError:  # the witness exits once it counts a signal
                return math.inf
            return int(re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", status)[1])

        before = {one.pid: sleeps(one.pid) for one in self._of_zkcoord()}
        wait_until(lambda: all(sleeps(pid) >= count + 2 for pid, count in before.items()))

    def wait_judged(self):
        self.wait_polled()
        (self.folder / "judged").touch()

    def wait_for(self, name):
        wait_until((self.folder / name).exists)

    def outcome(self):
        file = self.folder / "outcome"
        return wait_until(lambda: file.exists() and file.read_text().strip())

    def living(self):
        return [one.pid for one in filter(None, map(reread, self.processes)) if one.state not in "ZX"]

    def close(self):
        for pid in self.living():
            send_signal(pid, signal.SIGKILL)
        if self.terminal.fd is not None:
            os.close(self.terminal.fd)
        os.waitpid(self.terminal.pid, 0)


def to_run(job):
    send_signal(job.run, job.number)


def to_slow_run(job):
    """As ``kill RUN COMMAND`` does, if the command exits before `run` has passed its signal on."""
    send_signal(job.run, signal.SIGSTOP)
    wait_until(lambda: "(stopped)" in Path(f"/proc/{job.run}/status").read_text())
    send_signal(job.run, job.number)
    commands = [one for one in job.processes[2:] if one.name != "lock-keeper"]
    for one in commands:
        send_signal(one.pid, signal.SIGWINCH)
    wait_until(lambda: not any(map(reread, commands)))
    send_signal(job.run, signal.SIGCONT)


def ancestor(job):
    """As systemd does."""
    for pid in job.supervisor, *job.below:
        send_signal(pid, job.number)


def stranger(job):
    """As ``pkill -f`` does, if `run` is too slow to pass its signal on."""
    programs.run(["sh", "-c", f"kill -{job.number.value} {job.supervisor} {' '.join(map(str, job.below))}"])


def stranger_to_zkcoord(job):
    programs.run(["sh", "-c", f"kill -{job.number.value} {job.run} {job.supervisor}"])


def terminal(job):
    if job.number == signal.SIGHUP:
        os.close(job.terminal.fd)
        job.terminal.fd = None
    else:
        job.terminal.type(b"\x03" if job.number == signal.SIGINT else b"\x1c")


def itself(job):
    """As ``timeout -s INT`` and ``kill 0`` do."""
    send_signal(job.run, signal.SIGUSR1)
    job.wait_for("sent")
    job.wait_judged()


def its_child(job):
    """As ``sh -c 'kill 0'`` does, which is gone before the witness polls."""
    (job.folder / "by child").touch()
    itself(job)


def after_the_end(job):
    send_signal(job.run, signal.SIGWINCH)
    job.wait_for("ending")
    send_signal(job.supervisor, job.number)
    send_signal(job.run, job.number)
    job.wait_judged()


#: The sender, the options, and whether it stops a command that does not ignore the signal.
SENDERS = [
    (to_run, [], True),
    (to_run, ["--let-finish"], False),
    (to_slow_run, [], True),
    (ancestor, ["--let-finish"], True),
    (stranger, [], True),
    (stranger_to_zkcoord, ["--let-finish"], False),
    (terminal, [], True),
    (terminal, ["--let-finish"], True),
    (itself, [], False),
    (after_the_end, [], False),
    (its_child, [], False),
]


def table():
    """Each sender meets each kind of command and each of its signals. Each kind meets each signal."""
    for row, (sender, options, stops) in enumerate(SENDERS):
        numbers = SIGNALS[:3] if sender is terminal else SIGNALS
        for column, kind in enumerate(KINDS):
            number = numbers[(row + column) % len(numbers)]
            name = "-".join([sender.__name__, *(one[2:] for one in options), kind, number.name])
            yield pytest.param(sender, options, kind, number, stops, id=name)


@pytest.mark.parametrize(("sender", "options", "kind", "number", "stops"), list(table()))
def test_signal_stops_a_job_or_not(tmp_path, sender, options, kind, number, stops):
    is_stop = stops and (kind != "ignores" or sender is to_slow_run)
    job = Job(tmp_path, kind, number, options, leaves_helper=sender is after_the_end)
    try:
        job.wait_begun()
        if kind in ("ignores", "has a worker"):
            job.wait_polled()
        sender(job)
        if not stops:
            send_signal(job.run, signal.SIGWINCH)

        assert (f"failed {128 + number}" if is_stop else "done 0") == job.outcome()
        wait_until(lambda: not job.living())
    finally:
        job.close()
