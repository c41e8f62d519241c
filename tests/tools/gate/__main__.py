"""
The static checks and all tests: ``python -m tests.tools.gate [PYTEST ARGUMENTS]``, which scripts/test runs.

It is one run of pytest-xdist, whose workers share a real server.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.zookeeper import (
    THRIFTY,
    NoZooKeeperError,
    ServerStartError,
    ZooKeeperServer,
    find_zookeeper,
)
from zkcoord.testing import installed

ROOT = Path(__file__).parents[3]

#: Most tests wait for most of their time. More workers would make each other late on two cores.
#: One of them is for `order.PATIENT`.
WORKERS = 8

OPTIONS = (
    *("-pno:anyio", "-pno:pytest_cov"),  # not used, but asked about each test
    *("-p", "tests.tools.gate.order", "-p", "tests.tools.gate.reports"),
    *("-q", f"-n{WORKERS}", "--dist=loadgroup", "--no-loadscope-reorder"),
    "--max-worker-restart=0",  # a new worker would run the test that hung once more
)


@contextmanager
def one_zookeeper() -> Iterator[bool]:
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
        except (NoZooKeeperError, ServerStartError):
            yield False  # the tests say so, or are skipped
            return
        os.environ["ZKCOORD_TEST_HOSTS"] = server.hosts
        try:
            yield True
        finally:
            server.stop()


@contextmanager
def pytest(*arguments: str, **options) -> Iterator[subprocess.Popen[bytes]]:
    """Start pytest; it does not outlive the block."""
    with subprocess.Popen([sys.executable, "-m", "pytest", *arguments], cwd=ROOT, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def main(arguments: list[str]) -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.environ["ZKCOORD_TEST_WHOLE"] = "1"  # see tests/support/seeds.py
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with ExitStack() as stack:
        # Compile the tests and what they import once, while Java starts; else each worker would do it.
        compiling = [
            stack.enter_context(pytest("--collect-only", "-qq", half, *arguments, stdout=subprocess.DEVNULL))
            for half in ("--ignore-glob=tests/[a-p]*/*", "--ignore-glob=tests/[!a-p]*/*")
        ]
        has_real = stack.enter_context(one_zookeeper())
        fewer = ("-p", "tests.tools.gate.variants") if has_real else ()
        for process in compiling:
            process.wait()
        return stack.enter_context(pytest(*fewer, *OPTIONS, *arguments)).wait()


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
