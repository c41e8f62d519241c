"""A plugin for pytest that keeps the machine's zone data, settings, servers and mounts from deciding a test."""

import os
import time
import zoneinfo
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest


def pytest_configure() -> None:
    os.environ.pop("CDPATH", None)  # with it, a shell's `cd` prints, and may go elsewhere
    if hasattr(time, "tzset") and (tzdata := find_spec("tzdata")):
        _use_zones(str(Path(tzdata.origin).with_name("zoneinfo")))


def _use_zones(folder: str) -> None:
    """For Python and the C library, also in the programs that tests start. The system's may be old, or missing."""
    os.environ["TZDIR"] = os.environ["PYTHONTZPATH"] = folder
    zoneinfo.reset_tzpath()
    time.tzset()


@pytest.fixture(scope="session", autouse=True)
def _no_admin_server() -> Iterator[None]:
    """Commands may ask ZooKeeper's admin server, but port 8080 is the user's. Nothing can listen on port 0."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("zkcoord.cli.common.liveness._ADMIN_PORT", 0)
        yield


@pytest.fixture(scope="session")
def executable_tmp(tmp_path_factory: pytest.TempPathFactory) -> None:
    """For a test that runs a program or loads a library from its temporary directory. Not for the quick run."""
    probe = tmp_path_factory.mktemp("executable") / "probe"
    probe.touch(mode=0o700)
    if not os.access(probe, os.X_OK):
        pytest.skip("the temporary directory is mounted with noexec: set TMPDIR to another")
