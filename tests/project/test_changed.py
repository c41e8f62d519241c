"""``scripts/test --changed`` takes the tests that matter first."""

import pytest

from tests import changed
from tests.changed import Expected, Imports, Stop


def test_nearest_tests_come_first() -> None:
    imports = Imports()

    assert "tests/lock/test_hold.py" == imports.nearest_tests({"zkcoord/_lock/hold.py"})[0]
    assert "tests/cli/run/test_run.py" in imports.nearest_tests({"zkcoord/cli/run/command.py"})[:5]


def test_tests_of_a_changed_message_are_found() -> None:
    expected = Expected('-        empty=f"no deadlock under {path_text(root)}",')

    assert "tests/cli/commands/test_why.py" in expected.files()[:3]
    assert expected.by('match="deadlock under"')
    assert not expected.by('match="no lock is here"')


@pytest.mark.parametrize(("first", "code"), [("pass", 0), ("assert False", 1)])
def test_run_ends_when_its_time_is_up(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, first: str, code: int
) -> None:
    monkeypatch.setattr(changed, "SECONDS", 0.0)
    pytester.makepyfile(f"def test_first(): {first}\ndef test_second(): pass")

    done = pytester.runpytest_inprocess("-p", "no:randomly", plugins=[Stop()])

    assert code == done.ret
    done.assert_outcomes(passed=1 - code, failed=code)
