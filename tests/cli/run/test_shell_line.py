"""A signal for a shell command line, under the real supervisor. `cron` and ``run --shell`` share these rules."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.subprocesses import cli, programs
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord._runtime import clock
from zkcoord.cli.run import processes, supervisor

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

#: Notes each signal, needs longer than the grace period to finish, and exits with its argument.
WORK = """\
import os, signal, sys, time
asked = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1}
for number in asked:
    signal.signal(number, print)
signal.pthread_sigmask(signal.SIG_BLOCK, asked)
def note(word):
    with open("log", "a") as log:
        print(word, file=log)
open("ready", "w").close()
signal.sigwait(asked)
note("signal")
while os.path.exists("linger"):
    time.sleep(0.05)
while signal.sigtimedwait(asked, 0.15):
    note("again")
print("output", flush=True)
note("finished")
sys.exit(int(sys.argv[1]))
"""
FINISHED = ["signal", "finished"]

SUPERVISOR = """\
import os, socket, sys
from zkcoord.cli.run.supervisor import Supervisor
Supervisor(socket.socket(fileno=int(sys.argv[1])), 0, frozenset()).run()
"""


@pytest.fixture(scope="module")
def link():
    with supervised() as started:
        yield started


@contextmanager
def supervised(preamble="", wrapper=()):
    ours, theirs = socket.socketpair()
    ours.settimeout(PATIENCE_S)
    command = [*wrapper, sys.executable, "-c", preamble + SUPERVISOR, str(theirs.fileno())]
    options = {"stdin": subprocess.DEVNULL, "pass_fds": [theirs.fileno()], "env": programs.environment()}
    with theirs, subprocess.Popen(command, **options), ours:
        yield supervisor._MessageSocket(ours)


class Line:
    def __init__(self, link, shell, folder):
        self.link, self.shell, self.folder = link, shell, folder
        (folder / "work").write_text(f"#!{sys.executable} -IS\n{WORK}")
        (folder / "script").write_text("#!/bin/sh\n./work 0\necho next >> log\n")
        (folder / "upload").write_text(
            f"#!{sys.executable} -IS\nopen(0).read()\nopen('log', 'a').write('uploaded')"
        )
        for name in ("work", "script", "upload"):
            (folder / name).chmod(0o755)

    def start(self, text, **more):
        argv = [self.shell, "-c", f"cd {self.folder}; {text}"]
        env = {"PATH": os.environ["PATH"]}
        until = clock.now() + 600
        self.link.send(do="spawn", argv=argv, is_shell=True, env=env, until=until, grace=0.05, **more)
        self.pid = self.event("started")["pid"]
        wait_until((self.folder / "ready").exists)

    def event(self, name):
        while not (found := [event for event in self.link.read() if event["event"] == name]):
            pass
        return found[0]

    def send(self, number=signal.SIGTERM):
        self.link.send(do="signal", number=number)

    def end(self):
        """Return the exit code, and the words of the log."""
        self.ended = self.event("ended")
        assert not processes.is_group_alive(self.pid)
        return cli.as_in_shell(os.waitstatus_to_exitcode(self.ended["status"])), self.log()

    def log(self):
        return (self.folder / "log").read_text().split() if (self.folder / "log").exists() else []


@pytest.fixture(params=["dash", "bash"])
def line(request, link, tmp_path, executable_tmp):
    return Line(link, shutil.which(request.param) or pytest.skip("this shell is not installed"), tmp_path)


@pytest.mark.parametrize(
    ("text", "code", "log"),
    [
        ("./work 0", 0, FINISHED),
        ("true && ./work 3 > out 2>&1", 3, FINISHED),
        ("(./work 0 > out; exit $?)", 0, FINISHED),
        ("./work 0 2>&1 | cat | tac >> log", 0, [*FINISHED, "output"]),
        ("{ ./work 0; echo rest; } | tac >> log", 0, [*FINISHED, "rest", "output"]),
        ("echo input | ./work 3", 3, FINISHED),
        ("sleep 600 | ./work 3", 3, FINISHED),
        ('echo "$(./work 0)" >> log', 0, [*FINISHED, "output"]),
        ("./work 0 & wait", 0, FINISHED),
        ("./work 0 && echo next >> log", 0, [*FINISHED, "next"]),
        ("./work 0; exit 4", 4, FINISHED),
        # Success is not reported for work that was cut short, and a filter does not take its input for complete.
        ("./work 3; echo next >> log", 3, FINISHED),
        ("./work 3 | ./upload", 3, FINISHED),
        ("sh -c 'touch ready; exec sleep 600' | ./upload", 143, []),
        ("sh -c 'touch ready; exec sleep 600' || true; echo next >> log", 143, []),
        # These shells get the signal, but the command still has its time.
        ("./script", 143, FINISHED),
        ("while :; do ./work 0; done", 143, FINISHED),
        ("trap 'exit 5' TERM; ./work 0; echo next >> log", 5, FINISHED),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_command_gets_one_term_its_time_and_its_exit_code(line, text, code, log):
    line.start(text)
    line.send()
    assert (code, log) == line.end()


@pytest.mark.skipif(not shutil.which("flock"), reason="flock is not installed")
@pytest.mark.parametrize(
    ("text", "code", "log"),
    [
        ("flock -n lock ./work 0", 0, FINISHED),
        ("exec flock lock ./work 3", 3, FINISHED),
        ("flock -n lock ./work 0 | tac >> log && exit 4", 4, [*FINISHED, "output"]),
        ("flock lock ./work 3 | ./upload; echo next >> log", 3, FINISHED),
        # A script's own flock is not suspended, or the script would wait for it forever.
        ("sh -c 'trap : TERM; flock lock ./work 0; exit 5'", 5, FINISHED),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_flock_does_not_hide_the_exit_code_of_its_command(line, text, code, log):
    line.start(text)
    line.send()
    assert (code, log) == line.end()


@pytest.mark.parametrize("name", ["INT", "HUP", "QUIT", "USR1"])
def test_other_signals_spare_the_shell_too(line, name):
    line.start("./work 0 | cat && exit 4")
    line.send(signal.Signals[f"SIG{name}"])
    assert (4, FINISHED) == line.end()


def test_background_command_that_ignores_int_is_not_waited_for(line):
    line.start("sleep 600 & ./work 3; true")
    line.send(signal.SIGINT)
    assert (3, FINISHED) == line.end()


def test_command_in_a_group_of_its_own_finishes(line):
    line.start("timeout 600 ./work 0 && exit 4")
    line.send()
    assert 4 == line.end()[0]


@pytest.mark.parametrize("text", ["./work 0 | cat", "./script"])
@pytest.mark.parametrize("cause", ["second signal", "deadline"])
def test_command_that_takes_too_long_is_still_killed(line, text, cause):
    (line.folder / "linger").touch()
    line.start(text)
    line.send()
    wait_until(line.log)
    if cause == "deadline":
        line.link.send(do="until", at=clock.now())
    else:
        line.send(signal.SIGKILL)
    code, log = line.end()
    assert (True, ["signal"]) == (code in (137, 143), log)
    assert (cause == "deadline") == line.ended["is_ended_by_us"]


@pytest.mark.usefixtures("executable_tmp")
def test_run_with_shell_exits_with_the_code_of_its_command(tmp_path):
    line = Line(None, None, tmp_path)
    words = "run", "--shell", "--grace", "0.05", "/a", f"cd {tmp_path} && ./work 3 | cat"
    with cli.start(f"sqlite:///{tmp_path}/locks.db", *words) as process:
        wait_until((tmp_path / "ready").exists)
        process.terminate()
        assert (3, "output\n", "") == cli.finish(process)
    assert FINISHED == line.log()


@pytest.mark.parametrize(
    ("text", "code", "log"),
    [
        ("./work 0 && exec sleep 600", 0, FINISHED),
        ("./work 0 | tac >> log; echo next >> log", 0, [*FINISHED, "output"]),
        ("{ ./work 0; echo rest; } | tac >> log", 0, [*FINISHED, "output"]),
        ("./work 3; exec sleep 600", 3, FINISHED),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_line_of_a_leader_starts_nothing_further(line, text, code, log):
    line.start(text, is_leader=True)
    line.send()
    assert (code, log) == line.end()


@pytest.mark.usefixtures("executable_tmp")
def test_elect_ends_after_term_although_its_command_exits_with_zero(tmp_path):
    line = Line(None, None, tmp_path)
    words = "elect", "--shell", "/a", f"cd {tmp_path}; ./work 0 && echo next >> log"
    with cli.start(f"sqlite:///{tmp_path}/locks.db", *words) as process:
        wait_until((tmp_path / "ready").exists)
        process.terminate()
        assert (0, FINISHED) == (cli.finish(process)[0], line.log())


def test_cont_after_term_does_not_let_the_line_go_on(line):
    line.start("./work 3; echo next >> log")
    line.send()
    line.send(signal.SIGCONT)
    assert (3, FINISHED) == line.end()


KILLED = "sh -c 'touch ready; exec sleep 600'"

SLOW_SCAN = """\
import time
from zkcoord.cli.run import shell_line
scan, shell_line._SUSPEND_S = shell_line.descendants, 0.01
shell_line.descendants = lambda pid: time.sleep(0.05) or scan(pid)
"""
NO_STOP = """\
import signal
from zkcoord.cli.run import shell_line
send, shell_line._SUSPEND_S = shell_line.send_signal, 0.01
shell_line.send_signal = lambda pid, number: number == signal.SIGSTOP or send(pid, number)
"""


@pytest.mark.parametrize("trouble", [SLOW_SCAN, NO_STOP], ids=["slow scan", "shell does not stop"])
@pytest.mark.usefixtures("executable_tmp")
def test_killed_work_has_failed_on_an_overloaded_host(tmp_path, trouble):
    with supervised(trouble) as link:
        line = Line(link, "/bin/sh", tmp_path)
        line.start(f"{KILLED}; echo next >> log")
        line.send()
        assert (143, []) == line.end()


NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"


@pytest.mark.parametrize(
    "text",
    [
        f"{NOBODY} sh -c 'echo >&3; exec sleep 600' 3> fifo; echo next >> log",
        f"{NOBODY} sh -c 'echo >&3; exec sleep 600' 3> fifo | ./upload",
        f"""sh -c 'trap "exec {NOBODY} false" TERM; echo > fifo; while :; do sleep 0.05; done'; echo next >> log""",
    ],
    ids=["list", "pipeline", "after the signal"],
)
@pytest.mark.usefixtures("executable_tmp")
def test_killed_work_of_another_user_has_failed(tmp_path, text):
    """Without SYS_PTRACE, as in a container, /proc shows the exit status 0 for it."""
    container = ["setpriv", "--bounding-set=-sys_ptrace"]
    if not shutil.which("setpriv") or subprocess.run([*container, *NOBODY.split(), "true"]).returncode:
        pytest.skip("needs root and setpriv")
    os.mkfifo(tmp_path / "fifo")
    with supervised(wrapper=container) as link:
        line = Line(link, "/bin/sh", tmp_path)
        line.start(f"setsid -f sh -c 'read _ < fifo; touch ready'; {text}")
        line.send()
        assert (143, []) == line.end()


def test_status_of_a_process_that_is_gone_is_unknown():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        (process,) = (one for one in processes.descendants(os.getpid()) if one.pid == child.pid)
    assert processes.exit_status(process) is None
