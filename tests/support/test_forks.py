"""A forked program does what a started one does."""

import os
import signal
import subprocess
import sys
from subprocess import PIPE, STDOUT

import pytest

from tests.support import forks
from tests.support.waiting import PATIENCE_S, in_thread

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")

PROGRAMS = {
    "surroundings": "import os, sys; print(__name__, sys.argv, os.getcwd(), sorted(os.environ.items()))",
    "streams": "import sys; print(sys.stdin.read().upper() * 50_000); print('ä', file=sys.stderr)",
    "descriptors": "import os; print(sorted(os.listdir('/dev/fd')))",
    "signals": "from signal import *; print([getsignal(n) for n in range(1, 32)], pthread_sigmask(SIG_BLOCK, ()))",
    "exit": "import atexit, sys; atexit.register(print, 'last'); sys.exit(7)",
    "threads": "import threading; threading.Timer(0.1, print, ['awaited']).start()",
    "killed": "import os; os.kill(os.getpid(), 9)",
}


@pytest.mark.parametrize("code", PROGRAMS.values(), ids=PROGRAMS)
def test_program_ends_as_under_subprocess(code, tmp_path):
    command = [sys.executable, "-c", code, "a b", tmp_path]
    options = {"env": {**forks.environment(), "MORE": "ü"}, "cwd": tmp_path, "input": "given"}

    started = subprocess.run(command, capture_output=True, text=True, **options)

    assert vars(started) == vars(forks.run(command, **options))


def test_options_and_variables_of_the_interpreter_count():
    code = "import sys, warnings; print(sys.flags.optimize); warnings.warn('old')"
    env = {**forks.environment(), "PYTHONOPTIMIZE": "1"}

    done = forks.run([sys.executable, "-W", "error", "-c", code], env=env)

    assert (1, "1\n") == (done.returncode, done.stdout)
    assert done.stderr.endswith("UserWarning: old\n")


def test_program_runs_on_after_a_timeout_and_gets_signals():
    code = "import sys, time; print('up', file=sys.stderr); time.sleep(600)"
    with forks.Popen([sys.executable, "-c", code], stdout=PIPE, stderr=STDOUT) as process:
        try:
            assert b"up\n" == process.stdout.readline()
            beside = in_thread(process.wait)
            for wait in (process.wait, process.communicate):
                with pytest.raises(subprocess.TimeoutExpired):
                    wait(timeout=0.05)
            assert process.poll() is None
        finally:
            process.terminate()
        assert (b"", None) == process.communicate(timeout=PATIENCE_S)
    assert -signal.SIGTERM == process.returncode == beside.result(PATIENCE_S)


def test_folder_is_relative_to_that_of_the_test(tmp_path, monkeypatch):
    (tmp_path / "docs").mkdir()
    monkeypatch.chdir(tmp_path)

    done = forks.run([sys.executable, "-c", "import os; print(os.getcwd())"], cwd="docs")

    assert f"{tmp_path / 'docs'}\n" == done.stdout


@pytest.mark.parametrize(
    ("words", "folder", "error", "text"),
    [
        (["script.py"], ".", ValueError, "can be forked"),
        (["-Z", "-c", ""], ".", RuntimeError, "Unknown option: -Z"),
        (["-c", ""], "missing", FileNotFoundError, "missing"),
    ],
)
def test_what_cannot_start_is_no_exit_code(words, folder, error, text):
    with pytest.raises(error, match=text):
        forks.run([sys.executable, *words], cwd=folder)
