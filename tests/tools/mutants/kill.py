"""Applies one mutant after the other to a copy of the project, and sees which tests notice."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.changed import Imports
from tests.tools.mutants.faults import Mutant

ROOT = Path(__file__).parents[3]

#: The suites in the order in which they are asked: the quick ones first. None needs a real server.
SUITES: dict[str, tuple[str, ...]] = {
    "nearest": (),  # the `FIRST` files of `tests/unit` and of `tests/conformance` that are nearest to the fault
    "core": tuple(f"tests/unit/{path.name}" for path in ROOT.glob("tests/unit/test_core_*.py")),
    # The three are about our own tools; in a copy, mypy has no cache and takes longer than a test may.
    "unit": (
        "tests/unit",
        *(f"--ignore-glob=*/test_{name}.py" for name in ("core_*", "changed", "mutants", "typing")),
    ),
    "property": ("tests/property", "-k", "not server and not paths"),
    "simulation": ("tests/promises/simulation", "-k", "no_schedule"),
    "conformance": (
        "tests/conformance",
        "tests/engine/faults/test_own_node.py",
        "-k",
        "embedded or own_node",
    ),
}

#: Schedules for each mutant; those that matter are found within some hundreds.
SEEDS = 6_000

FIRST = 10

_COPIED = ("zkcoord", "tests", "scripts", "stubs", "pyproject.toml", "README.md", "docs", "CHANGELOG.md")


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


def copy(to: Path) -> None:
    """Copy what the tests need."""
    for name in _COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, to / name, ignore=shutil.ignore_patterns("__pycache__"))
        elif source.exists():
            shutil.copy(source, to / name)


def killers(mutant: Mutant, suites: Sequence[str], *, first_only: bool) -> Iterator[str]:
    """Yield the suites that kill a mutant, with the seconds that took and the test that failed."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        copy(root)
        mutate(mutant, root)
        # What is for threads has the fault, too: else the test that compares the two would find every one of them.
        subprocess.run([sys.executable, "scripts/make_sync.py"], cwd=root, check=True)
        nearest = Imports().nearest_tests({name for name, _, _ in mutant.edits})
        first = [name for name in nearest if name.startswith("tests/unit/")][:FIRST]
        first += [name for name in nearest if name.startswith("tests/conformance/")][:FIRST]
        for suite in suites:
            arguments, begun = SUITES[suite] or (first and [*first, "-k", "not real"]), time.monotonic()
            if arguments and (failed := _failed(root, arguments)):
                yield f"{suite} ({time.monotonic() - begun:.0f} s, {failed})"
                if first_only:
                    return


def _failed(root: Path, arguments: Sequence[str]) -> str:
    """Return the test that fails, or else the last that pytest says; nothing if all pass."""
    command = [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:randomly", "-p", "no:cacheprovider"]
    with (root / "said").open("w+") as said:  # no pipe: a server that outlives its test would keep it open
        code = subprocess.run(
            [*command, "--timeout=180", *arguments],
            cwd=root,
            env={**os.environ, "ZKCOORD_SIMULATION_SEEDS": str(SEEDS)},
            stdout=said,
            stderr=subprocess.STDOUT,
            check=False,
        ).returncode
        said.seek(0)
        lines = said.read().splitlines()
    if code not in (0, 1, 2, 3):  # 2 and 3: the mutant broke pytest's own run, a timeout included
        raise RuntimeError(f"pytest {' '.join(arguments)} ended with {code}: {lines[-1:]}")
    failures = [line.split(" - ")[0] for line in lines if line.startswith(("FAILED ", "ERROR "))]
    return [*lines, *failures][-1] if code else ""
