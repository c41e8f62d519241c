"""The shipped dashboard shows the present, as Prometheus' own `promtool` evaluates its queries."""

import json
import shutil
import subprocess

import pytest

from tests.support.checks.manual import DOCS

pytestmark = [pytest.mark.system, pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")]

DASHBOARD = json.loads((DOCS / "howto" / "prometheus" / "dashboard.json").read_text("utf-8"))
PANELS = {panel["title"]: panel for panel in DASHBOARD["panels"]}

#: What the exporter says of one lock with a holder and three waiters.
BUSY = {
    "zkcoord_up": 1,
    "zkcoord_locks": 1,
    'zkcoord_lock_holders{path="/a"}': 1,
    'zkcoord_lock_waiters{path="/a"}': 3,
    'zkcoord_deadlocks{certain="yes"}': 0,
}
IDLE = {"zkcoord_up": 1, "zkcoord_locks": 0, 'zkcoord_deadlocks{certain="yes"}': 0}


def expression(target):
    return target["expr"].replace("$instance", ".*").replace("$__rate_interval", "4m")


def shown(title):
    """Return the query for the number in a panel. Of a range, Grafana shows the last value that exists."""
    (target,) = PANELS[title]["targets"]
    return expression(target) if target.get("instant") else f"last_over_time(({expression(target)})[3h:1m])"


@pytest.fixture
def check(tmp_path):
    """``check(series, {query: number or None})`` asserts the results at minute 19. Series have a value a minute."""

    def check(series, expected):
        questions = [
            {
                "expr": query,
                "eval_time": "19m",
                "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
            }
            for query, value in expected.items()
        ]
        inputs = [{"series": name, "values": values} for name, values in series.items()]
        test = {"interval": "1m", "input_series": inputs, "promql_expr_test": questions}
        file = tmp_path / "test.json"
        file.write_text(json.dumps({"tests": [test]}))
        done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
        assert 0 == done.returncode, done.stdout + done.stderr

    return check


def test_each_query_is_valid(check):
    check({}, {expression(target): None for panel in PANELS.values() for target in panel["targets"]})


def test_each_single_number_is_of_the_present():
    targets = [target for panel in PANELS.values() if panel["type"] == "stat" for target in panel["targets"]]

    assert {True} == {target.get("instant") for target in targets}


@pytest.mark.parametrize(
    ("now", "expected"),
    [(BUSY, [1, 1, 3, 0]), (IDLE, [0, 0, 0, 0]), ({"zkcoord_up": 0}, [None] * 4), ({}, [None] * 4)],
    ids=["busy", "no lock in use", "store down", "exporter down"],
)
def test_numbers_follow_the_last_scrape(check, now, expected):
    series = {name: f"{value}x17 {now.get(name, 'stale')}" for name, value in BUSY.items()}
    queries = map(shown, ["Locks", "Held", "Waiting", "Deadlocks"])

    check(series, dict(zip(queries, expected, strict=True)))


@pytest.mark.parametrize(
    ("values", "is_shown"),
    [
        pytest.param("0x9 1x9", True, id="first loss"),
        pytest.param("_x10 1x9", True, id="loss before the first export"),
        pytest.param("_x10 1 stale", True, id="process that exits after its loss"),
        pytest.param("3x9 4x9", True, id="later loss"),
        pytest.param("1x7 stale 0 0 1x8", True, id="first loss after a restart"),
        pytest.param("0x19", False, id="no loss"),
        pytest.param("3x19", False, id="old losses"),
        pytest.param("3x4 stale _x6 3x7", False, id="old losses after failed scrapes"),
    ],
)
def test_new_losses_are_shown(check, values, is_shown):
    (target,) = PANELS["Losses, by reason"]["targets"]
    has_risen = f"count(max_over_time(({expression(target)})[12m:1m]) > 0)"

    check({'zkcoord_losses_total{zkcoord_reason="deleted"}': values}, {has_risen: 1 if is_shown else None})
