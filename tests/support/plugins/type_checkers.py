"""The fixture that runs pyright."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest


@pytest.fixture
def pyright() -> list[str]:
    """The command that runs it."""
    if "ZKCOORD_PYRIGHT" not in os.environ:
        pytest.skip("long: python -m tests.tools.full types")
    pytest.importorskip("pyright")
    command = [sys.executable, "-m", "pyright"]  # loads itself from npm when it first runs
    if subprocess.run([*command, "--version"], capture_output=True, check=False).returncode:
        pytest.skip("pyright cannot be loaded from npm")
    return command
