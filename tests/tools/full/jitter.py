"""
Finds races, in tests and in zkcoord: ``python -m tests.tools.full.jitter [PYTEST ARGUMENTS]``; else the quick run.

Each Python thread pauses at random for up to 0.4 s; see ``jitter.c``. A run cannot be repeated, because the operating
system schedules the threads. Needs Linux and a C compiler.
"""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory


def main(arguments: list[str]) -> int:
    with TemporaryDirectory() as folder:
        source, library = Path(__file__).with_suffix(".c"), f"{folder}/jitter.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        command = [sys.executable, "-m", "pytest" if arguments else "tests.tools.gate", *arguments]
        return subprocess.run(command, env={**os.environ, "LD_PRELOAD": library}).returncode


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
