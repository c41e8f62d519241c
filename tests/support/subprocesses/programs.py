"""Starts programs so that they find this code, and show where they hang."""

import os
import signal
import subprocess
from pathlib import Path
from subprocess import DEVNULL, PIPE, CompletedProcess, TimeoutExpired

from tests.support.waiting import PATIENCE_S

ROOT = Path(__file__).parents[3]

#: A program's working directory on Linux, by a name that fits into the 107 bytes of a socket's path.
CWD = "/proc/self/cwd"


def environment() -> dict[str, str]:
    """Return the variables of this process, with what lets a program find this code and show where it hangs."""
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path, "PYTHONFAULTHANDLER": "1"}


def start(args, *, stdin=DEVNULL, env=None, cwd=ROOT, **options) -> subprocess.Popen:
    """Like `subprocess.Popen`; `env` defaults to `environment`."""
    return subprocess.Popen(args, stdin=stdin, env=environment() if env is None else env, cwd=cwd, **options)


def run(args, *, input="", timeout=2 * PATIENCE_S, **options) -> CompletedProcess[str]:
    """Like `subprocess.run` with ``capture_output=True, text=True``."""
    with start(args, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True, **options) as process:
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
