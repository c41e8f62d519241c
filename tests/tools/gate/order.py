"""A plugin for pytest that tells pytest-xdist which tests stay on one worker, and which to hand out first."""

from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]

#: Fixtures that start servers or Java for more than one file. All files that use one go to the same worker.
COSTLY = ("slow_ensemble", "quick_ensemble", "java", "place", "hosts_of")

#: Files whose programs run under `nice`. They keep one worker from the start, and fill the gaps between other tests.
PATIENT = ("project/test_static.py", "docs/test_site.py", "project/test_typing.py")

#: Files and folders that take long, so that none of them is left for the end. `--durations=50` shows candidates.
FIRST = (
    *PATIENT,
    "promises/ensemble",
    "cli/run/test_run.py",
    "lock/test_any_store.py",
    "zk_locks/test_every_kind.py",
    "leases/test_stores.py",
    "leases/sites",
    "cli/commands/test_demo.py",
    "cli/run/test_slot.py",
    "interop",
    "promises/test_deadlines.py",
    "zk_locks/test_operators.py",
    "docs",
    "recipes/work_queue",
    "recipes/test_config_watch.py",
    "recipes/test_breaks.py",
    "recipes/partitioner",
    "cli/commands/test_schedules.py",
    "promises",
    "recipes/service_registry",
    "tools",
    "recipes/leader_election",
    "cli/common/test_options.py",
    "cli/exporter",
    "zk_locks",
    "engine/faults",
    "znodes",
    "releases",
    "runtime/test_processes.py",
    "recipes",
    "cli",
    "coordinator",
    "leases",
    "server",
    "testing",
    "runtime",
    "project",
    "kazoo",
    "hosts",
    "lock",
    "compat",
)


def rank(path: Path) -> int:
    return next((at for at, name in enumerate(FIRST) if path.is_relative_to(TESTS / name)), len(FIRST))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    groups = {item.path: name for item in items for name in COSTLY if name in item.fixturenames}
    groups |= {TESTS / name: "patient" for name in PATIENT}
    ranks = {path: rank(path) for path in {item.path for item in items}}
    items.sort(key=lambda item: ranks[item.path])
    for item in items:
        item.add_marker(pytest.mark.xdist_group(groups.get(item.path) or item.nodeid.partition("::")[0]))
