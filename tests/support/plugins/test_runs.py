"""The division into four runs, on small suites of its own."""

import re
from pathlib import Path

import pytest

from tests.support.plugins.runs import RUNS
from tests.tools.gate.__main__ import outcome

pytestmark = pytest.mark.system

MARKED = """
import pytest
from pytest import mark

@pytest.fixture
def run_script(): pass

def test_plain(): pass
@mark.slow
def test_slow(): pass
@pytest.fixture(params="ab")
def store(): pass
@mark.parametrize("_", "xy")
def test_variants(store, _): pass
@mark.smoke
def test_main(store): pass
@mark.system
def test_system(): pass
def test_fixture(run_script): pass
@mark.smoke
def test_smoke(run_script): pass
@mark.timing
def test_timing(): pass
@mark.timing
@mark.smoke
@mark.system
def test_all(): pass
"""

STARTING = """
import multiprocessing, os, subprocess, threading
import pytest
from tests.support.plugins.runs import shared_server

def start(): subprocess.run(["true"])

@pytest.fixture
def before(): start()
@pytest.fixture
def after(): yield; start()

def test_subprocess(): start()
def test_shell(): os.system("true")
def test_fork(): os.waitpid(os.fork() or os._exit(0), 0)
def test_thread(): (thread := threading.Thread(target=start)).start(); thread.join()
def test_spawn():
    for _ in range(2):
        (process := multiprocessing.get_context("spawn").Process(target=int)).start(); process.join()
def test_before(before): pass
def test_after(after): pass
@pytest.mark.slow
def test_slow(): start()

def test_nothing(): pass
def test_shared():
    with shared_server(): start()
MARKS = pytest.mark.system, pytest.mark.timing, pytest.mark.smoke
@pytest.mark.parametrize("_", [pytest.param(0, marks=mark) for mark in MARKS])
def test_marked(_): start()
"""

SLOW = """
import time
import pytest
from tests.support.plugins import runs

runs.SLOW_PROCESSOR_S, runs.SLOW_S = 0.2, 1000

def compute():
    end = time.process_time() + 0.3
    while time.process_time() < end: pass

def test_unmarked(): compute()
@pytest.mark.slow
def test_marked(): compute()
def test_fast(): pass
"""


FAILING = """
import pytest

@pytest.fixture
def broken(): raise OSError("no server")

def test_good(): pass
def test_bad(): raise ValueError("wrong\\n" * 1000)
def test_set_up(broken): pass
@pytest.mark.smoke
@pytest.mark.parametrize("_", range(3))
def test_later(broken, _): pass
"""


@pytest.fixture
def run_suite(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    # A long run sets this variable, which lets every test start programs.
    monkeypatch.delenv("ZKCOORD_FULL_DONE", raising=False)

    def run(text, *arguments):
        pytester.makepyfile(test_it=text)
        options = (
            "-p",
            "tests.support.plugins.runs",
            "-p",
            "tests.support.plugins.recap",
            "-q",
            "-Wignore",
            "-rfE",
        )
        return pytester.runpytest_subprocess(*options, *arguments).stdout.str()

    return run


def test_each_test_is_in_exactly_one_run(run_suite):
    found = {run: re.findall(r"::test_(\S+)", run_suite(MARKED, "--co", f"--run={run}")) for run in RUNS}

    assert {
        "quick": ["plain", "variants[a-x]", "main[a]", "main[b]", "smoke"],
        "more": ["slow", "variants[a-y]", "variants[b-x]", "variants[b-y]"],
        "timing": ["timing", "all"],
        "system": ["system", "fixture"],
    } == found


@pytest.mark.parametrize(
    ("arguments", "count"),
    [("", 5), ("-p xdist -n1", 5), ("test_it.py", 13), ("-k variants", 4), ("-m slow", 1)],
)
def test_a_call_that_chooses_no_tests_makes_the_quick_run(run_suite, arguments, count):
    assert f"\n{count} passed" in run_suite(MARKED, *arguments.split())


def test_an_unmarked_test_that_starts_a_program_fails(run_suite):
    said = run_suite(STARTING, "test_it.py")

    failed = set(re.findall(r"^(?:FAILED|ERROR) test_it.py::test_(\w+)", said, re.MULTILINE))
    assert {"subprocess", "shell", "fork", "thread", "spawn", "before", "after", "slow"} == failed
    assert "needs @pytest.mark.system: subprocess.Popen ['true']" in said


@pytest.mark.parametrize("workers", [(), ("-p", "xdist", "-n1")], ids=["alone", "on a worker"])
def test_the_summary_lists_unmarked_slow_tests_on_request(run_suite, workers):
    said = run_suite(SLOW, "test_it.py", "--list-slow", *workers)

    assert ["unmarked"] == re.findall(r"s in all: test_it.py::test_(\w+)", said)
    assert "unmarked" not in run_suite(SLOW, *workers)


@pytest.mark.parametrize("workers", [(), ("-p", "xdist", "-n1")], ids=["alone", "on a worker"])
def test_the_first_failures_of_a_run_are_kept_in_short(run_suite, pytester, workers):
    run_suite(FAILING, "--run=quick", *workers)

    head, bad, set_up, _ = (pytester.path / ".pytest_cache/d/recap/quick").read_text().splitlines()
    assert "the quick run, failures: 5" == head
    assert re.fullmatch(r"FAILED test_it.py::test_bad - test_it.py:\d+: ValueError: wrong .{,300}", bad)
    assert set_up.endswith("OSError: no server")


@pytest.mark.parametrize(
    ("codes", "expected"), [([0, 0, 0], 0), ([5, 1, 0], 1), ([0, 5, 5], 0), ([5, 5, 5], 5)]
)
def test_all_runs_together_fail_if_one_does_or_none_has_tests(codes, expected):
    assert expected == outcome(codes)
