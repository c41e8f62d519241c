"""The deliberate faults still apply to the code as it is; `tests.tools.mutants` sees whether the tests find them."""

import ast
from pathlib import Path

import pytest

from tests.tools.mutants.faults import MUTANTS, Mutant
from tests.tools.mutants.guarded_tests import GUARDED
from tests.tools.mutants.kill import ROOT, mutate
from tests.tools.mutants.likely import ELSEWHERE, likely


@pytest.mark.parametrize("mutant", [*MUTANTS, *GUARDED], ids=lambda mutant: mutant.name)
def test_mutant_applies_and_is_python(mutant: Mutant, tmp_path: Path) -> None:
    for name, _, _ in mutant.edits:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text((ROOT / name).read_text())

    mutate(mutant, tmp_path)

    for name, _, _ in mutant.edits:
        ast.parse((tmp_path / name).read_text())


def test_mutant_that_does_not_apply_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file.py").write_text("one, two, two")
    for old in ("three", "two"):
        with pytest.raises(ValueError, match=r"has this [02] times"):
            mutate(Mutant("x", (("file.py", old, ""),)), tmp_path)


def test_guesses_are_for_mutants_that_exist() -> None:
    assert ELSEWHERE.keys() <= {mutant.name for mutant in MUTANTS}


def test_guesses_name_files_that_exist() -> None:
    files = {word for mutant in MUTANTS for word in likely(mutant) if word.endswith(".py")}
    assert [] == [file for file in files if not (ROOT / file).exists()]


def test_names_are_unique() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) >= 25
