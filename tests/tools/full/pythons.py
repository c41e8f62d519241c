"""
The long run ``python -m tests.tools.full pythons``: the four runs on each declared version of Python.

It is the workflow's job ``tests``. `scripts/test` makes the environments, and a version that it cannot get fails.
"""

import os
import re
import subprocess

import pytest

from tests.support.plugins.runs import RUNS
from tests.tools.mirror import ROOT

DECLARED = re.findall(r'Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text("utf-8"))

#: With these, the tests would behave as in a long run.
_OF_LONG_RUNS = ("ZKCOORD_SEED", "ZKCOORD_FULL_DONE")


def scripts_test(version, *arguments):
    variables = {name: value for name, value in os.environ.items() if name not in _OF_LONG_RUNS}
    variables |= {"ZKCOORD_TEST_PYTHON": version, "ZKCOORD_REQUIRE_REAL": "1"}
    return subprocess.run([ROOT / "scripts/test", *arguments], env=variables, check=False).returncode


@pytest.mark.timeout(3 * 3600)
@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize("version", DECLARED)
def test_run(version, run):
    print(f"\nPython {version}", flush=True)
    assert 0 == scripts_test(version, "--version"), f"Python {version} could not be set up"

    if run == "system" and not (ROOT / ".venvs" / version / "bin/uwsgi").exists():
        assert 0 == scripts_test(version, run, "-k", "not (hosts and uwsgi)")
        pytest.skip(f"all has passed but the tests in uWSGI: this Python {version} has no libpython")
    assert 0 == scripts_test(version, run)
