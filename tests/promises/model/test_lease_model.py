"""The deadline rule survives every order of events, and the simpler ones do not (`search.cpp`, `rules.py`)."""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.promises.model.rules import CASES, READ_WRITE, Case

pytestmark = pytest.mark.system

SOURCE = Path(__file__).with_name("search.cpp")

#: Set by ``python -m tests.tools.full lease-model``: the long searches too, which need up to 6 GB.
IS_FULL = bool(os.environ.get("ZKCOORD_LEASE_MODEL"))


@pytest.fixture(scope="session")
def program(request: pytest.FixtureRequest) -> Path:
    """The search, compiled once for each version of its source."""
    compiler = next(filter(None, map(shutil.which, ("c++", "g++", "clang++"))), None)
    if compiler is None:
        pytest.skip("the search needs a C++ compiler")
    assert request.config.cache is not None
    digest = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:16]
    program = Path(request.config.cache.mkdir("lease-model")) / digest
    if not program.exists():
        unfinished = program.with_suffix(f".{os.getpid()}")
        subprocess.run([compiler, "-O2", "-std=c++17", "-o", unfinished, SOURCE], check=True)
        unfinished.replace(program)
    return program


def search(program: Path, case: Case) -> str:
    """What the search prints."""
    options = [word for word in f"{case.faults} {case.rule}".split() if "=" in word]
    chain = " ".join(word for word in case.rule.split() if "=" not in word)
    return subprocess.run([program, *options, chain], check=True, capture_output=True, text=True).stdout


@pytest.mark.timeout(3600 if IS_FULL else 120)
@pytest.mark.parametrize(
    "case", [case for case in CASES if IS_FULL or not case.is_long], ids=lambda case: f"{case[0]}, {case[1]}"
)
def test_rule(program: Path, case: Case) -> None:
    found = search(program, case)
    if IS_FULL:
        print(f"{case.rule:52} {case.faults:36} {found.splitlines()[0]}")

    assert found.startswith("holds" if case.holds else "fails"), found


def test_a_failure_comes_with_the_events_that_lead_to_it(program: Path) -> None:
    found = search(program, Case(READ_WRITE, "", False))

    assert "L sends a ping" in found
    assert "client has the answer, and believes" in found.splitlines()[-2]
