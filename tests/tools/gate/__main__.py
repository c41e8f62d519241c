"""
The four runs: ``python -m tests.tools.gate [quick | more | timing | system | all] [PYTEST ARGUMENTS]``; by default the
first. ``shuffled`` is the first two in a random order.

Each is one run of pytest-xdist, whose workers share a real server. The plugin `runs` says which tests it has.
"""

import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.plugins.runs import RUNS
from tests.support.servers.zookeeper import (
    THRIFTY,
    NoZooKeeperError,
    ServerStartError,
    ZooKeeperServer,
    find_zookeeper,
)
from zkcoord.testing import installed

ROOT = Path(__file__).parents[3]

#: Tests wait for much of their time. Those of timing must leave two cores mostly idle all the same.
WORKERS = {"quick": 4, "more": 4, "timing": 3, "system": 3}

SEVERAL = {"all": RUNS, "shuffled": ("quick", "more")}

OPTIONS = (
    *("-pno:anyio", "-pno:pytest_cov"),  # not used, but asked about each test
    *("-q", "--dist=loadfile"),
    "--max-worker-restart=0",  # a new worker would run the test that hung once more
)


@contextmanager
def one_zookeeper() -> Iterator[None]:
    """Start a real server for all workers, if possible: one for each would cost more processor time than its tests."""
    with TemporaryDirectory() as folder:
        try:
            server = find_zookeeper()
            if isinstance(server, ZooKeeperServer):  # as the tests start some more
                classes = f"{folder}/zookeeper.jsa"
                ZooKeeperServer(java_options=(f"-XX:ArchiveClassesAtExit={classes}",)).start().stop()
                os.environ["ZKCOORD_TEST_CLASSES"] = classes
                installed.JVM_FLAGS += (f"-XX:SharedArchiveFile={classes}", *THRIFTY)
            server.start()
        except NoZooKeeperError, ServerStartError:
            yield  # the tests say so, or are skipped
            return
        os.environ["ZKCOORD_TEST_HOSTS"] = server.hosts
        try:
            yield
        finally:
            server.stop()


def run(name: str, arguments: list[str]) -> int:
    print(f"zkcoord: the {name} run", flush=True)
    command = [sys.executable, "-m", "pytest", *OPTIONS, f"-n{WORKERS[name]}", f"--run={name}", *arguments]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            return process.wait()
        finally:
            process.terminate()


def outcome(codes: list[int]) -> int:
    """Return the first failure. Arguments may leave a run without tests, but not all of them."""
    of_tests = [code for code in codes if code != pytest.ExitCode.NO_TESTS_COLLECTED]
    return next(filter(None, of_tests or codes), 0)


def shuffling(arguments: list[str]) -> list[str]:
    """Return pytest's arguments for a random order of files and of the tests in them, and print the seed."""
    seeds = [word for word in arguments if word.startswith("--randomly-seed=")]
    seed = seeds[-1] if seeds else f"--randomly-seed={random.randrange(10**9)}"
    print(f"zkcoord: to repeat this order: scripts/test shuffled {seed}", flush=True)
    return ["-prandomly", "--randomly-dont-reset-seed", "--no-loadscope-reorder", *arguments, seed]


def main(arguments: list[str]) -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    chosen = arguments.pop(0) if arguments and arguments[0] in (*RUNS, *SEVERAL) else "quick"
    if chosen == "shuffled":
        arguments = shuffling(arguments)
    with one_zookeeper():
        return outcome([run(name, arguments) for name in SEVERAL.get(chosen, [chosen])])


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
