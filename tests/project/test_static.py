"""The static checks, and the coverage of the pure core. They are tests so that one summary counts everything."""

import subprocess
import sysconfig
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]


def check(program, *arguments):
    command = [Path(sysconfig.get_path("scripts"), program), *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)


@pytest.mark.parametrize(
    "command",
    [
        "mypy",
        pytest.param("ruff check .", marks=pytest.mark.smoke),
        pytest.param("ruff format --check .", marks=pytest.mark.smoke),
        pytest.param("lint-imports --no-cache", marks=pytest.mark.smoke),
    ],
)
def test_check_finds_nothing(command):
    check(*command.split())


def test_core_and_errors_have_no_branch_that_their_fixed_examples_leave_out(tmp_path, monkeypatch):
    monkeypatch.setenv("COVERAGE_FILE", str(tmp_path / "coverage"))
    check(
        *(
            "pytest",
            "-q",
            "-p",
            "no:cacheprovider",
            "-m",
            "not hypothesis",
            "tests/core",
            "tests/stores/zookeeper/rules",
            "tests/project/test_errors.py",
        ),
        *("-pno:anyio", "-pno:xdist"),
        *("-p", "no:zkcoord"),  # our own plugin would import them before anybody counts
        *(
            "--cov=zkcoord._core",
            "--cov=zkcoord._stores.zookeeper.rules",
            "--cov=zkcoord.errors",
            "--cov-report=term:skip-covered",
            "--cov-fail-under=100",
        ),
    )
