"""
The static checks and all tests, in parts beside each other: ``python -m tests.parts``, which scripts/test runs.

Most tests wait for most of their time. A part that fails shows all it said; at the end stands what failed, and the
summary of each part.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.zookeeper import NoZooKeeperError, ServerStartError, ZooKeeperServer, find_zookeeper

ROOT = Path(__file__).parents[1]

#: More would only make each other late on two cores: with 8, a run takes 15 % longer.
AT_A_TIME = 6

PYTHON = (sys.executable, "-m")
CHECKS = (
    (*PYTHON, "ruff", "check", "."),
    (*PYTHON, "ruff", "format", "--check", "."),
    (*PYTHON, "mypy"),
    # The pure core and the errors have no branch that their own unit tests leave out. Without our own plugin, which
    # would import them before anybody counts.
    (
        *(*PYTHON, "pytest", "-q", "-p", "no:zkcoord", "tests/project/test_errors.py"),
        *sorted(str(path) for path in ROOT.glob("tests/unit/test_core_*.py")),
        *("--cov=zkcoord._core", "--cov=zkcoord.errors", "--cov-branch"),
        *("--cov-report=term:skip-covered", "--cov-fail-under=100"),
    ),
)

#: What pytest is given for each part, the longest first; "the rest" is all that no other part and no check has.
TESTS = {
    "recipes, A to O": ("tests/recipes", "--ignore-glob=*/test_[p-z]*.py"),
    "conformance, C and D": ("tests/conformance", "--ignore-glob=*/test_[!cd]*.py"),
    "fault, A to M": ("tests/promises", "--ignore-glob=*/test_[n-z]*.py"),
    "fault, N to Z": ("tests/promises", "--ignore-glob=*/test_[!n-z]*.py"),
    "conformance, O to Z": ("tests/conformance", "--ignore-glob=*/test_[!o-z]*.py"),
    "ensemble": ("tests/promises/ensemble",),
    "recipes, P to Z": ("tests/recipes", "--ignore-glob=*/test_[a-o]*.py"),
    "the rest": (),
    "docs, bench": ("tests/docs", "tests/tools/bench"),
    "conformance, E to N": ("tests/conformance", "--ignore-glob=*/test_[!e-n]*.py"),
    "conformance, A and B": ("tests/conformance", "--ignore-glob=*/test_[!ab]*.py"),
    "interop": ("tests/interop",),
}


def parts() -> dict[str, Sequence[Sequence[str]]]:
    """Return the commands of each part; the first that fails ends it."""
    folders = {word for words in TESTS.values() for word in words if word.startswith("tests/")}
    rest = ("tests", "--ignore-glob=*/test_core_*.py", *(f"--ignore={folder}" for folder in sorted(folders)))
    return {
        **{name: [(*PYTHON, "pytest", *(words or rest))] for name, words in TESTS.items()},
        "checks": CHECKS,
    }


#: What runs now, to be ended with us.
running: set[subprocess.Popen[str]] = set()


def run(commands: Sequence[Sequence[str]]) -> tuple[bool, str]:
    """Whether all went well, and what they said."""
    said = ""
    for command in commands:
        with subprocess.Popen(
            command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            running.add(process)
            said += process.communicate()[0]
        running.remove(process)
        if process.returncode:
            return False, said
    return True, said


@contextmanager
def one_zookeeper() -> Iterator[None]:
    """Start a real server for all parts: each of its own would cost more processor time than its tests."""
    with TemporaryDirectory() as folder:
        try:
            server = find_zookeeper()
            if isinstance(server, ZooKeeperServer):  # as the tests start some more
                classes = f"{folder}/zookeeper.jsa"
                ZooKeeperServer(java_options=(f"-XX:ArchiveClassesAtExit={classes}",)).start().stop()
                os.environ["ZKCOORD_TEST_CLASSES"] = classes
            server.start()
        except (NoZooKeeperError, ServerStartError):
            yield  # the tests say so, or are skipped
            return
        os.environ["ZKCOORD_TEST_HOSTS"] = server.hosts
        try:
            yield
        finally:
            server.stop()


def end(*_signal: object) -> None:
    """End with all parts, at once: a pytest that is told to end gives its servers back."""
    for process in running.copy():
        process.terminate()
    os._exit(143)


def main() -> int:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, end)
    began, failed, last = time.monotonic(), [], []
    print(f"zkcoord: {AT_A_TIME} of these at a time: {', '.join(parts())}", flush=True)
    os.environ["ZKCOORD_TEST_WHOLE"] = "1"  # see tests/conftest.py
    with ThreadPoolExecutor(AT_A_TIME) as pool:
        # Compile shared modules once, while Java starts; else each part would do it.
        compiling = pool.submit(run, [(*PYTHON, "pytest", "--collect-only", "tests/zk_locks/test_lock.py")])
        with one_zookeeper():
            compiling.result()
            names = {pool.submit(run, commands): name for name, commands in parts().items()}
            for future in as_completed(names):
                name, (is_green, said) = names[future], future.result()
                lines = [line for line in said.splitlines() if line] or ["nothing said"]
                summary = next((line for line in reversed(lines) if " passed" in line), lines[-1])
                print(f"zkcoord: {name}: {summary}" if is_green else said, flush=True)
                failed += [line for line in lines if line.startswith(("FAILED ", "ERROR "))]
                if not is_green:
                    failed.append(f"FAILED part: {name}")
                last.insert(0 if name == "checks" else len(last), summary if is_green else lines[-1])
    print(f"\nzkcoord: {time.monotonic() - began:.0f} s\n" + "\n".join([*failed, *last]))
    return 1 if failed else 0


if __name__ == "__main__":
    raise SystemExit(main())
