"""
A plugin for pytest that divides the tests into four runs by what they need, and keeps that division true.

``--run=NAME`` selects one, and a call that chooses no tests makes the quick run. A test that starts a program without a
mark fails, and ``--list-slow`` lists slow ones without.

PYTEST_DONT_REWRITE: fixtures import this module before pytest does.
"""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from multiprocessing.process import BaseProcess

import pytest

RUNS = ("quick", "more", "timing", "system")

#: A test with one of these marks may start programs.
MAY_START = ("timing", "smoke", "system")

#: Fixtures that start programs, and so give their tests the mark ``system``.
SYSTEM_FIXTURES = frozenset(
    {"run_script", "spawn", "own_zookeeper", "container_server", "slow_ensemble", "quick_ensemble", "java"}
)

#: Beyond so many seconds of the processor, or of real time, a test needs a mark.
SLOW_PROCESSOR_S, SLOW_S = 0.5, 1.0

#: Python's audit events for a new process.
_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.spawn", "os.system"})

#: What the current test has started; None while that is allowed.
_started: list[str] | None = None

_BEGAN = pytest.StashKey[tuple[float, float]]()


def run_of(item: pytest.Item) -> str:
    """Return the one run that has this test."""
    if item.get_closest_marker("timing"):
        return "timing"
    if item.get_closest_marker("smoke"):
        return "quick"
    if item.get_closest_marker("system"):
        return "system"
    is_further_variant = hasattr(item, "callspec") and any(item.callspec.indices.values())
    return "more" if is_further_variant or item.get_closest_marker("slow") else "quick"


@contextmanager
def shared_server() -> Iterator[None]:
    """Start a server in this block that all tests share: the one that happens to come first needs no mark for it."""
    global _started
    before, _started = _started, None
    try:
        yield
    finally:
        _started = before


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--run", choices=RUNS, help="only the tests of this run")
    parser.addoption("--list-slow", action="store_true", help="list the tests that slow the quick run down")


def _chosen_run(config: pytest.Config) -> str | None:
    """Return the run to make, or None if the arguments choose among all tests."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    has_filter = any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf"))
    return config.getoption("run") or (None if has_paths or has_filter else "quick")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if SYSTEM_FIXTURES.intersection(getattr(item, "fixturenames", ())):
            item.add_marker("system")
    if run := _chosen_run(config):
        config.hook.pytest_deselected(items=[item for item in items if run_of(item) != run])
        items[:] = [item for item in items if run_of(item) == run]


@cache
def _listen() -> None:
    """Python cannot remove an audit hook, so it is added only for a test that needs it."""

    def hear(event: str, arguments: tuple[object, ...]) -> None:
        if _started is not None and event in _EVENTS:
            _started.append(f"{event} {arguments[1] if event == 'subprocess.Popen' else ''}"[:200].strip())

    def start(process: BaseProcess, start=BaseProcess.start) -> None:
        if _started is not None:
            _started.append("multiprocessing")
        start(process)

    sys.addaudithook(hear)
    BaseProcess.start = start  # "spawn" and "forkserver" have no event


def _fail_if_started() -> None:
    if _started:
        first = _started[0]
        _started.clear()
        pytest.fail(f"it starts a program, so it needs @pytest.mark.system: {first}", pytrace=False)


def _has_mark(item: pytest.Item, *names: str) -> bool:
    return any(map(item.get_closest_marker, names))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    global _started
    item.stash[_BEGAN] = time.process_time(), time.perf_counter()
    # A long run may start more than its tests do otherwise. Files with other names are in none of the four runs.
    is_divided = item.path.match("test_*.py") and "ZKCOORD_FULL_DONE" not in os.environ
    if is_divided and not _has_mark(item, *MAY_START):
        _listen()
        _started = []
    try:
        return (yield)
    finally:
        _started = None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    result = yield
    _fail_if_started()
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item):
    result = yield
    processor_s, real_s = (
        time.process_time() - item.stash[_BEGAN][0],
        time.perf_counter() - item.stash[_BEGAN][1],
    )
    is_slow = processor_s > SLOW_PROCESSOR_S or real_s > SLOW_S
    if is_slow and run_of(item) == "quick" and not _has_mark(item, "smoke"):
        item.user_properties.append(("slow", (processor_s, real_s)))
    _fail_if_started()
    return result


def pytest_terminal_summary(terminalreporter) -> None:
    reports = (report for reports in terminalreporter.stats.values() for report in reports)
    slow = sorted(
        (*seconds, report.nodeid)
        for report in reports
        for name, seconds in getattr(report, "user_properties", ())
        if name == "slow"
    )
    if slow and terminalreporter.config.getoption("list_slow"):
        terminalreporter.section("slow tests without a mark: make them faster, or add @pytest.mark.slow")
        for processor_s, real_s, test in reversed(slow):
            terminalreporter.line(f"{processor_s:5.1f} s of the processor, {real_s:5.1f} s in all: {test}")
