"""The benchmark itself: that it measures, not what. Its figures are for people, on a machine that does nothing else."""

import json
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.support.servers.zookeeper import find_classpath, find_java
from tests.tools.bench import growth, rates, work_queues
from tests.tools.bench.__main__ import CASES as ALL_CASES
from tests.tools.bench.__main__ import PAGE, main
from tests.tools.bench.cases import QUICK, figure
from tests.tools.bench.processes import AtRevision, Lab
from tests.tools.bench.report import rows
from tests.tools.bench.subjects import REDIS_LOCKS

CASES = ("cycle", "waiters-10", "held")
SUBJECTS = ("kazoo", "zkcoord", "zkcoord on kazoo")

UNIQUE = {"Celery, new"} | {
    f"{name}, {kind}"
    for name in ("celery-once", "celery-singleton", "UniqueTask")
    for kind in ("new", "duplicate")
}


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(not (find_java() and find_classpath()), reason="it starts an installed ZooKeeper")
def test_a_moment_of_it_gives_figures_for_everybody(tmp_path: Path) -> None:
    target, plots = tmp_path / "figures.json", tmp_path / "plots"
    chosen = [word for case in CASES for word in ("--case", case)]
    chosen += [word for subject in (*SUBJECTS, *REDIS_LOCKS) for word in ("--subject", subject)]
    runner = CliRunner()

    done = runner.invoke(main, ["--quick", "--json", str(target), "--plots", str(plots), *chosen])

    assert 0 == done.exit_code, done.output
    result = json.loads(target.read_text())
    figures = {name: set(case["figures"]) for name, case in result["cases"].items()}
    assert {*SUBJECTS, *REDIS_LOCKS} == figures["cycle"]
    assert all("client CPU us" in one for one in result["cases"]["cycle"]["figures"].values())
    assert set(SUBJECTS) == figures["waiters-10"]
    assert {"zkcoord, 1 held", f"zkcoord, {QUICK.held} held"} == figures["held"]
    assert {f"bench-{case}.svg" for case in CASES} == {plot.name for plot in plots.iterdir()}
    again = runner.invoke(main, ["--from", str(target)])
    assert all(f"| {case} | " in again.output for case in CASES)


@pytest.mark.system
@pytest.mark.skipif(not (find_java() and find_classpath()), reason="it starts an installed ZooKeeper")
@pytest.mark.parametrize(
    ("case", "subjects", "units"),
    [
        ("batch", {"zkcoord, 5", "zkcoord, 50"}, {"CPU ms each", "KB each", "skipped", "failed"}),
        ("claimers", {"zkcoord, 4 claimers", "zkcoord, 64 claimers"}, {"CPU ms an item"}),
        ("check", {"without an interval", "with an interval"}, {"CPU ns"}),
        (
            "until",
            {
                f"{front}, {events}"
                for front in ("tasks", "threads")
                for events in ("without until", "one event", "an event each")
            },
            {"% of a core"},
        ),
        ("commands", {"zkcoord"}, {"--help, ms", "run, ms"}),
        pytest.param(
            "reserve-zookeeper",
            {"NonBlockingLease", "Reservation"},
            {"us", "client CPU us", "packets sent"},
            marks=pytest.mark.filterwarnings("ignore:.*utcnow:DeprecationWarning:kazoo"),
        ),
        ("reserve-crowded-zookeeper", {"alone", "beside 50"}, {"us", "client CPU us"}),
        ("any-lock-zookeeper", {"ZkLock", "Lock", "ZkLock, new", "Lock, new"}, {"us", "client CPU us"}),
        pytest.param(  # a docstring of celery-once warns when it is compiled
            "unique",
            UNIQUE,
            {"us", "client CPU us"},
            marks=pytest.mark.filterwarnings("ignore:.*invalid escape"),
        ),
        ("work-queue", {"kazoo", "run"}, {"items a second"}),
    ],
)
def test_a_case_gives_its_figures(case, subjects, units, tmp_path):
    target = tmp_path / "figures.json"

    done = CliRunner().invoke(
        main, ["--quick", "--json", str(target), "--case", case, "--subject", "zkcoord"]
    )

    assert 0 == done.exit_code, done.output
    figures = json.loads(target.read_text())["cases"][case]["figures"]
    assert dict.fromkeys(subjects, units) == {subject: set(found) for subject, found in figures.items()}


@pytest.mark.system
@pytest.mark.skipif(not (find_java() and find_classpath()), reason="it starts an installed ZooKeeper")
def test_work_queues_are_measured_beside_kazoos():
    done = CliRunner().invoke(work_queues.main, ["--quick", "trickle-4", "backlog-1000"])

    assert 0 == done.exit_code, done.output
    assert 5 == done.output.count("requests an item")


@pytest.mark.system
@pytest.mark.skipif(not (find_java() and find_classpath()), reason="it starts an installed ZooKeeper")
def test_growth_is_measured_for_the_chosen_rows():
    done = CliRunner().invoke(growth.main, ["--quick", "--store=zookeeper", "semaphore", "crowd-readers/why"])

    assert 0 == done.exit_code, done.output
    found = [line.split(" | ") for line in done.output.splitlines() if "| zookeeper |" in line]
    assert ["| semaphore/batch", "| crowd-readers/why"] == [cells[0] for cells in found]
    assert all(int(cells[5].split()[0]) > 0 for cells in found)  # requests


@pytest.mark.parametrize(
    ("title", "code"), [("reservation/fill", 0), ("reservation/release, acquire and renew one", 1)]
)
def test_growth_demands_that_one_call_of_a_reservation_is_linear(monkeypatch, title, code):
    def row(title, times):
        return title, (20, 200), [dict.fromkeys(growth.FLOORS, size) for size in (100, 100 * times)]

    monkeypatch.setattr(growth, "sweep", lambda *_: [row(title, 21), row("reservation/holders", 10)])
    done = CliRunner().invoke(growth.main, ["--store=redis", "reservation"])

    assert (code, True) == (done.exit_code, "×21.0" in done.output)


@pytest.mark.parametrize(
    ("cpu_ms_of_rounds", "ratio"),
    [
        pytest.param([(100, 1000), (60, 1000), (100, 1000)], 10, id="one fast moment"),
        pytest.param([(60, 1000)] * 2 + [(100, 1000)] * 4, 10, id="two fast moments"),
        pytest.param([(100, 1400), (100, 900), (100, 1400)] * 5, 14, id="too much growth"),
    ],
)
def test_growth_tells_noise_from_growth(cpu_ms_of_rounds, ratio):
    rounds = iter(cpu_ms_of_rounds)

    def measure_round():
        return [("step", [growth.FLOORS | {"CPU ms": cpu_ms} for cpu_ms in next(rounds)])]

    medians = growth.medians_of_rounds("row", measure_round, 3)

    assert ratio == growth.ratios(*medians["row/step"])["CPU ms"]
    assert [] == list(rounds)


@pytest.mark.parametrize(("module", "row"), [(growth, "semaphore"), (rates, "gather")])
def test_an_unknown_row_is_refused(module, row):
    done = CliRunner().invoke(module.main, [row, "no-such-row"])

    assert 2 == done.exit_code
    assert "no row is named no-such-row" in done.output


@pytest.mark.system
@pytest.mark.skipif("RedisLock" not in REDIS_LOCKS, reason="it starts an installed Redis")
def test_rates_are_measured_for_the_chosen_rows():
    names = ["redis/10x8", "redis/lone", "redis/quota", "redis/timeout", "redis/settle", "limits/gather"]

    done = CliRunner().invoke(rates.main, ["--quick", *names])

    assert 0 == done.exit_code, done.output
    found = [line.split(" | ") for line in done.output.splitlines()[2:]]
    assert [f"| {name}" for name in names] == [cells[0] for cells in found]
    assert all(float(cells[2]) > 0 for cells in found)  # requests


@pytest.mark.parametrize(
    ("starts", "seconds", "share"),
    [
        ([0, 0, 1, 1, 2, 2], 2.5, 1),
        ([0, 0, 2, 2, 4, 4], 4.5, 0.5),
        ([0, 0, 1, 1], 8, 0.25),
        ([7.5], 8, 1 / 16),
    ],
    ids=["full", "half", "stalled", "late"],
)
def test_the_share_of_a_rate_flatters_no_run(starts, seconds, share):
    assert share == rates.share_of_rate(starts, 2, seconds)


def test_the_vendor_of_the_rates_refuses_what_exceeds_its_window():
    half = rates.TOKENS // 2
    arrivals = [(0, half), (1, half), (2, 1), (rates.TOKEN_WINDOW_S, half), (rates.TOKEN_WINDOW_S + 0.5, 1)]

    assert [0, 1, rates.TOKEN_WINDOW_S] == [
        arrived_at for arrived_at, _ in rates.accepted_by_vendor(arrivals)
    ]


@pytest.mark.system
def test_an_unknown_revision_is_refused() -> None:
    done = CliRunner().invoke(main, ["--against", "no-such-revision"])

    assert 2 == done.exit_code
    assert "Invalid value for --against" in done.output


def test_a_case_that_would_measure_the_working_tree_twice_is_refused():
    done = CliRunner().invoke(main, ["--against", "HEAD", "--case", "loop-50"])

    assert 2 == done.exit_code
    assert "not with loop-50" in done.output


@pytest.mark.system
@pytest.mark.skipif("RedisLock" not in REDIS_LOCKS, reason="it starts an installed Redis")
@pytest.mark.skipif(not (find_java() and find_classpath()), reason="it starts an installed ZooKeeper")
def test_a_revision_runs_its_own_code_in_each_kind_of_process(tmp_path, capfd):
    (tmp_path / "zkcoord.py").write_text("raise SystemExit('the code of the revision')")
    subject = AtRevision("RedisLock", "v1", str(tmp_path))

    with Lab() as lab:
        for case in ("redis-threads-busy", "usage-new-redis", "batch"):
            with pytest.raises((RuntimeError, subprocess.CalledProcessError)):
                ALL_CASES[case].run(lab, (subject,), QUICK)
            assert "the code of the revision" in capfd.readouterr().err, case


def test_cases_of_the_page_exist():
    assert set() == set(PAGE) - set(ALL_CASES)


def test_figures_are_medians_and_quartiles() -> None:
    assert {"median": 3, "low": 1.5, "high": 4.5, "n": 5} == figure([5, 1, 4, 2, 3])
    assert {"median": 7, "low": 7, "high": 7, "n": 1} == figure([7])


def test_ratios_are_to_the_first_subject_of_a_case() -> None:
    result = {
        "cases": {
            "c": {"figures": {"a": {"us": figure([200, 200])}, "b": {"us": figure([100]), "x": figure([1])}}}
        }
    }
    assert [
        ("c", "a", "us", "200 (200–200)", "1.00"),
        ("c", "b", "us", "100", "0.50"),
        ("c", "b", "x", "1", ""),
    ] == rows(result)


def test_a_subject_has_a_ratio_to_itself_at_the_revision():
    times = {"peer": 100, "SqlLock at v1, SQLite": 400, "SqlLock, SQLite": 200}
    figures = {subject: {"us": figure([us])} for subject, us in times.items()}

    found = rows({"cases": {"c": {"against": "v1", "figures": figures}}})

    assert ["1.00", "4.00", "2.00 (0.50 of v1)"] == [row[-1] for row in found]
