"""The fixture that runs pyright."""

import shutil
import sys

import pytest

from tests.support.servers.java import need


@pytest.fixture
def pyright(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The command that runs it. It needs no network."""
    need("Node.js (apt-get install nodejs)", bool(shutil.which("node")))  # or pyright would download one
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # or it would ask PyPI for a newer version
    return [sys.executable, "-m", "pyright"]
