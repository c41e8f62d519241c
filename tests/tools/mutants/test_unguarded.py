"""The experiment without guards names tests that exist, and accepts only the failure that it expects."""

import pytest

from tests.tools.mutants import unguarded
from tests.tools.mutants.guarded_tests import GUARDED
from tests.tools.mutants.kill import ROOT

TESTS = """
import pytest

@pytest.mark.parametrize("way", ["sees", "blind", "crashes", "skips"])
def test_it(way):
    assert way != "sees", "two holders"
    if way == "crashes":
        raise TimeoutError
    if way == "skips":
        pytest.skip()
"""


def test_listed_tests_exist():
    for files in GUARDED.values():
        for file, tests in files.items():
            text = (ROOT / file).read_text("utf-8")
            assert [] == [test for test in tests if f"def {test}(" not in text], file


@pytest.mark.system
@pytest.mark.parametrize(
    ("test", "verdicts"),
    [
        ("test_it", [unguarded.NOTICED, unguarded.PASSED, unguarded.OTHER_FAILURE, unguarded.SKIPPED]),
        ("test_renamed", [unguarded.NOT_RUN]),
    ],
)
def test_each_variant_is_judged_by_its_own_failure(tmp_path, test, verdicts):
    (tmp_path / "test_some.py").write_text(TESTS)

    found = unguarded.results(tmp_path, "test_some.py", {test: "two holders"})

    assert verdicts == [one.verdict for one in found]
