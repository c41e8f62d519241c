"""
The long run ``python -m tests.tools.full pythons``: all runs but the system run on each declared version of Python.

Of the system run, it has only the tests of imports. `scripts/test` makes the environments.
A version that it cannot get fails.
"""

import os
import re
import subprocess

import pytest

from tests.tools.mirror import ROOT

DECLARED = re.findall(r'Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text("utf-8"))

#: With these, the tests would behave as in a long run.
_OF_LONG_RUNS = ("ZKCOORD_SEED", "ZKCOORD_FULL_DONE")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("run", ["quick", "more", "timing", "system tests/runtime/test_imports.py"])
@pytest.mark.parametrize("version", DECLARED)
def test_run(version, run):
    variables = {name: value for name, value in os.environ.items() if name not in _OF_LONG_RUNS}
    variables["ZKCOORD_TEST_PYTHON"] = version
    print(f"\nPython {version}", flush=True)

    code = subprocess.run([ROOT / "scripts/test", *run.split()], env=variables, check=False).returncode

    assert 69 != code, f"Python {version} could not be set up, so nothing has run on it"
    assert 0 == code
