"""A plugin for pytest that tells pytest-xdist which tests stay on one worker, and which to hand out first."""

from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]

#: Fixtures that start servers or Java for more than one file. All files that use one go to the same worker.
COSTLY = ("slow_ensemble", "quick_ensemble", "java", "place")

#: Files and folders that take long, so that none of them is left for the end. `--durations=50` shows candidates.
FIRST = ("promises",)


def rank(path: Path) -> int:
    return next((at for at, name in enumerate(FIRST) if path.is_relative_to(TESTS / name)), len(FIRST))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    groups = {item.path: name for item in items for name in COSTLY if name in item.fixturenames}
    ranks = {path: rank(path) for path in {item.path for item in items}}
    items.sort(key=lambda item: ranks[item.path])
    for item in items:
        item.add_marker(pytest.mark.xdist_group(groups.get(item.path) or item.nodeid.partition("::")[0]))
