"""Applies one mutant after the other to a copy of the project, and sees which tests notice."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.tools.mutants.faults import Mutant
from tests.tools.mutants.likely import likely

ROOT = Path(__file__).parents[3]

_SIMULATION = ("tests/promises/simulation/test_simulation.py", "-k", "no_schedule")
_CHOOSING = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/stores/test_*.py"))

#: The suites in the order in which they are asked: the quick ones first.
SUITES: dict[str, tuple[str, ...]] = {
    "likely": (),  # depends on the mutant
    "simulation": _SIMULATION,
    "parts": (
        "tests/stores/zookeeper/session",
        "tests/core",
        "tests/stores/zookeeper/rules",
        "tests/runtime",
        "-m",
        "not real",
    ),
    "locks": (
        "tests/stores/zookeeper/locks",
        *_CHOOSING,
        "tests/stores/zookeeper/coordinator",
        "tests/lock",
        "-m",
        "not real",
    ),
    "faults": ("tests/stores/zookeeper/session/faults", "-m", "real"),
    "long-simulation": _SIMULATION,
}

#: Schedules of the simulation; those that matter are found within some hundreds.
SEEDS = {"simulation": 100, "long-simulation": 6_000}

_COPIED = (
    "zkcoord",
    "recipes",
    "tests",
    "scripts",
    "stubs",
    "pyproject.toml",
    "README.md",
    "docs",
    "CHANGELOG.md",
)


def mutate(mutant: Mutant, root: Path) -> None:
    """
    Apply a mutant to a copy.

    Raises:
        ValueError: a text does not stand there exactly once: the mutant has to follow the code.
    """
    for name, old, new in mutant.edits:
        path = root / name
        text = path.read_text()
        if text.count(old) != 1:
            raise ValueError(f"{mutant.name}: {name} has this {text.count(old)} times: {old!r}")
        path.write_text(text.replace(old, new))


class Kill(NamedTuple):
    """A suite that noticed a fault. `tests` is the test that failed, or the suite's arguments if pytest named none."""

    suite: str
    tests: tuple[str, ...]
    seconds: float

    def __str__(self) -> str:
        return f"{self.suite} ({self.seconds:.0f} s, {' '.join(self.tests)})"


@contextmanager
def copy() -> Iterator[Path]:
    """Copy what the tests need. The bytecode comes along, and stays valid because the files keep their times."""
    with tempfile.TemporaryDirectory() as folder:
        for name in _COPIED:
            (shutil.copytree if (ROOT / name).is_dir() else shutil.copy2)(ROOT / name, Path(folder, name))
        yield Path(folder)


@contextmanager
def mutated(mutant: Mutant) -> Iterator[Path]:
    """Give a copy that has the fault, also in the code for threads."""
    with copy() as root:
        mutate(mutant, root)
        if any(name.endswith("_async.py") for name, _, _ in mutant.edits):
            subprocess.run([sys.executable, "scripts/make_sync.py"], cwd=root, check=True)
        yield root


def killers(mutant: Mutant, suites: Sequence[str], *, first_only: bool) -> Iterator[Kill]:
    """Yield the suites that kill a mutant."""
    with mutated(mutant) as root:
        for suite in suites:
            arguments, begun = SUITES[suite] or likely(mutant), time.monotonic()
            if arguments and (tests := failed(root, suite, arguments)):
                yield Kill(suite, tests, time.monotonic() - begun)
                if first_only:
                    return


def fail_anyway(kills: Sequence[Kill]) -> list[str]:
    """Return killers that also fail in a copy without a fault."""
    runs = {(kill.suite, kill.tests) for kill in kills if len(kill.tests) > 1}
    for suite in SUITES:
        if tests := {kill.tests[0] for kill in kills if kill.suite == suite and len(kill.tests) == 1}:
            runs.add((suite, tuple(sorted(tests))))
    with copy() as root:
        return [test for suite, tests in sorted(runs) for test in failed(root, suite, tests)]


def failed(root: Path, suite: str, arguments: Sequence[str]) -> tuple[str, ...]:
    """Return the test that fails, or `arguments` if pytest names none; nothing if all pass."""
    seeds = {"ZKCOORD_SIMULATION_SEEDS": str(SEEDS[suite])} if suite in SEEDS else {}
    code, text = run_pytest(root, ["-x", "--tb=no", *arguments], **seeds)
    if code not in (0, 1, 2, 3):  # 2 and 3: the mutant broke pytest's own run
        raise RuntimeError(f"pytest {' '.join(arguments)} ended with {code}: {text[-500:]}")
    named = re.findall(r"^(?:FAILED|ERROR) (tests/[^\s\[]+(?:\[.*?\])?)(?: - |$)", text, re.MULTILINE)
    return tuple(named[:1] or arguments) if code else ()


def run_pytest(root: Path, arguments: Sequence[str], **variables: str) -> tuple[int, str]:
    """Run pytest in a copy. Return its exit code and its output."""
    command = [sys.executable, "-m", "pytest", "-q", "--timeout=180"]
    command += [f"-pno:{name}" for name in ("cacheprovider", "xdist", "pytest_cov", "anyio", "randomly")]
    variables |= {"PYTHONPATH": str(root), "PYTHONDONTWRITEBYTECODE": ""}
    variables["HYPOTHESIS_STORAGE_DIRECTORY"] = str(ROOT / ".hypothesis")  # else it parses every module again
    with tempfile.TemporaryFile("w+") as said:  # no pipe: a server that outlives its test would keep it open
        code = subprocess.run(
            [*command, *arguments],
            cwd=root,
            env={**os.environ, **variables},
            stdout=said,
            stderr=subprocess.STDOUT,
            check=False,
        ).returncode
        said.seek(0)
        return code, said.read()
