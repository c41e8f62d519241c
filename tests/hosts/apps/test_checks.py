"""Each check of the scenario fails on the fault that it is for, and passes without that fault."""

import os
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from tests.hosts.apps import checks, scenario, web
from tests.hosts.apps.backups import Backups
from tests.hosts.apps.checks import Levels
from tests.hosts.apps.gateway import Gateway, Upstream
from tests.hosts.apps.shop import Shop
from tests.hosts.apps.site import Host, Service, environment
from tests.hosts.apps.web import Request
from tests.support.subprocesses.processes import is_alive
from tests.support.waiting import wait_until

LEVELS = Levels(connections=20, logins=30, threads=40, memory_mb=200)


def ended(code, out="", err=""):
    return subprocess.CompletedProcess([], code, out, err)


#: A check, arguments that pass, arguments that fail, and a part of the message.
CASES = [
    (
        checks.failed_requests,
        [[Request("search", 0)]],
        [[Request("search", 0, True, "status 503")]],
        "status 503",
    ),
    (
        checks.shared_locks,
        [["grant.lost path='/a'"]],
        [["", "up\n/a: both would run under it at the same time"]],
        "/a",
    ),
    (checks.job_alarms, [[ended(0)]], [[ended(0), ended(1, "/backup missing")]], "/backup missing"),
    (checks.job_alarms, [[ended(0)]], [[ended(0, err="a warning")]], "a warning"),
    (checks.growth, [LEVELS, LEVELS, 2], [LEVELS, LEVELS._replace(connections=27), 2], "connections"),
    (checks.growth, [LEVELS, LEVELS, 2], [LEVELS, LEVELS._replace(logins=51), 2], "logins"),
    (checks.growth, [LEVELS, LEVELS, 2], [LEVELS, LEVELS._replace(threads=47), 2], "threads"),
    (checks.growth, [LEVELS, LEVELS, 2], [LEVELS, LEVELS._replace(memory_mb=217), 2], "memory"),
    (checks.lost_updates, [{1: 30}, {1: 30}], [{1: 20}, {1: 30}], "1 has 20, not 30"),
    (checks.missing_work, ["items", [1], [1, 2]], ["items", [1, 3], [1, 2]], "items are missing, 1: 3"),
    (checks.repeated_work, ["runs", "ab"], ["runs", "aba"], "2 × a"),
    (checks.exceeded_limit, ["downloads", 2, [1, 2]], ["downloads", 2, [1, 3, 2]], "3 downloads"),
    (checks.two_leaders, [[7, 7, 9]], [[7, 9, 7]], "7 after 9"),
]


@pytest.mark.parametrize(("check", "good", "bad", "words"), CASES, ids=[case[-1] for case in CASES])
def test_a_check_names_its_fault(check, good, bad, words):
    assert [] == list(check(*good))
    (problem,) = check(*bad)
    assert words in problem


@pytest.mark.parametrize("kind", [Shop, Gateway, Backups])
@pytest.mark.parametrize(
    "line",
    [
        "2027-01-08 01:30:00,000 WARNING zkcoord.grant grant.lost path='/a' reason='expired'",
        "2027-01-08 01:30:00,000 ERROR zkcoord.recipes.scheduler /a: cannot be scheduled: it has another schedule",
        "zkcoord: /backups/a: attempt 1 of 1 at 2027-01-08T01:30Z failed with exit code 143",
        "Traceback (most recent call last):",
    ],
)
def test_a_warning_or_an_error_is_unusual_even_in_a_deployment(kind, line):
    assert list(checks.unusual_lines([f"host-1: {line}"], f"{kind.usual}|{kind.planned}|{scenario.LATE_RUN}"))


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")
def test_the_shipped_alerts_are_evaluated():
    healthy = "# HELP zkcoord_up\nzkcoord_up 1.0\n"
    failing = healthy + 'zkcoord_job_failing{path="/a b"} 1.0\n'

    assert [] == list(checks.firing_alerts([healthy, failing, healthy, None, healthy]))
    assert ["alerts fired, 2: JobFailed; LocksAreNotWatched"] == list(
        checks.firing_alerts([healthy, *[failing] * 3, *[None] * 7, healthy])
    )


LEAKING = """
import os, signal, threading
def leak(*_):
    global kept
    kept = b"x" * 30_000_000
    for _ in range(10):
        threading.Thread(target=threading.Event().wait).start()
    print("leaked")
signal.signal(signal.SIGUSR1, leak)
if not os.fork():
    os.setsid()
    print(os.getpid())
while True:
    signal.pause()
"""


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_leak_in_a_worker_of_a_host_is_seen(tmp_path):
    (tmp_path / "release").mkdir()
    host = Host("host", [sys.executable, "-c", LEAKING], tmp_path / "release", environment())
    try:
        worker = int(wait_until(host.new_lines)[0].split()[1])
        processes, *before = host.usage()
        os.kill(worker, signal.SIGUSR1)
        assert ["host: leaked"] == wait_until(host.new_lines)
        _, *after = host.usage()
    finally:
        host.kill()

    problems = checks.growth(Levels(0, 0, *before), Levels(0, 0, *after), processes)
    assert ["threads", "memory_mb"] == [problem.split()[0] for problem in problems]
    wait_until(lambda: not is_alive(worker))


def test_the_upstream_sees_overlaps():
    upstream = Upstream()
    with upstream.counted("searches", "acme"):
        upstream("/search", tenant="acme")
        upstream("/search", tenant="other")
    first, second = upstream("/cursors", tenant="acme"), upstream("/cursors", tenant="acme")

    assert [1, 2, 1] == [count for _, count in upstream.seen["searches"]]
    assert [None, "row 0\n"] == [upstream("/pages", tenant="acme", cursor=one) for one in (first, second)]


@pytest.mark.parametrize(
    ("answer", "slots", "words"),
    [(None, [], "serves_everybody"), ("fine", ["2200-01-01T00:00:04Z"], "follows_the_schedule")],
    ids=["requests fail", "the job keeps the other schedule"],
)
def test_an_application_that_does_not_recover_fails(answer, slots, words, tmp_path, monkeypatch):
    monkeypatch.setattr(web, "RECOVERY_S", 0)
    monkeypatch.setattr(web, "CALM_S", 0)
    with Shop(tmp_path, 0, 1) as app, Service(lambda path: answer) as service:
        app.hosts, app.period_s, app.slots_done = [Address(service.server_port)], 3, lambda: slots

        with pytest.raises(AssertionError, match=f"no recovery .* {words}"):
            app.recover()


START = 1_800_000_000  # 2027-01-15T08:00Z


@pytest.mark.parametrize(
    ("log", "is_busy", "missing"),
    [
        ("", True, "15 08:00:06; 15 08:00:15"),
        ("/shop/jobs/report: 2027-01-15T08:00:06Z is skipped: it is late", False, "15 08:00:06; 15 08:00:15"),
        ("/shop/jobs/cleanup: 2027-01-15T08:00:06Z is skipped: it is late", True, "15 08:00:06; 15 08:00:15"),
        ("/shop/jobs/report: 2027-01-15T08:00:06Z is skipped: it is late", True, "15 08:00:15"),
        (
            "/shop/jobs/report: the runs from 2027-01-15 08:00:12Z to 2027-01-15 08:00:18Z are left out: a stall",
            True,
            "15 08:00:06",
        ),
    ],
)
def test_a_timer_that_drops_every_third_run_fails(log, is_busy, missing, tmp_path):
    slots = [f"2027-01-15T08:00:{second:02}Z" for second in range(0, 22, 3)]
    with Shop(tmp_path, 0, 1) as app:
        app.period_s, app._calm_since, app.slots_done = 3, START, lambda: slots
        app.all_hosts = [SimpleNamespace(log=lambda: log)]
        assert [] == list(app.check_runs(is_busy=is_busy))

        del slots[2::3]
        (problem,) = app.check_runs(is_busy=is_busy)
    assert missing == problem.partition(": ")[2]


def test_a_job_that_no_host_takes_over_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(web, "RECOVERY_S", 0)
    with Shop(tmp_path, 0, 1) as app:
        app.hosts = [SimpleNamespace(pids=lambda: [7], kill=lambda: None)]
        app.stalled_run, app.listing = nullcontext, lambda *_: [{"pid": 7}]
        app.slots_done = lambda: ["2020-01-01T00:00Z"]

        with pytest.raises(AssertionError, match="not true within"):
            app.kill_during_run()


def test_a_night_without_its_housekeeping_fails(tmp_path):
    with Backups(tmp_path, 0, 1) as app:
        app._first_day = datetime(2027, 1, 1, 12, tzinfo=UTC)
        app._clock = SimpleNamespace(now=lambda: datetime(2027, 1, 4, 2, tzinfo=UTC))
        app._daily_calls, app._expected, app._messages = ["/vacuum"], [], []
        app._calls = [("/vacuum", f"2027-01-0{day}T04:00Z") for day in (1, 2, 3)]
        assert [] == list(app.check_data())

        app._calls.pop()
        assert ["commands are missing, 1: ('/vacuum', '2027-01-03T04:00Z')"] == list(app.check_data())


def test_a_backup_that_a_deployment_has_killed_fails(tmp_path):
    with Backups(tmp_path, 0, 1) as app:
        app._slot, app._may_finish = "2027-01-01T01:30Z", threading.Event()
        app._messages = [("/backups/backup-orders", app._slot, "failed")]
        assert ["the backup of 2027-01-01T01:30Z has failed"] == list(app._finish_backup())


class Address:
    def __init__(self, port):
        self.port = port


class Scripted(scenario.Application):
    """An application without processes. In one step it logs a warning, and a request fails."""

    name, usual = "shop", "^$"

    def __init__(self, directory, bad_step):
        super().__init__(directory, 0, 1)
        self._bad_step, self._lines, self._requests = bad_step, [], []
        self.all_hosts = [SimpleNamespace(log=str, new_lines=lambda: _taken(self._lines))]
        for step in (
            "start",
            "steady_traffic",
            "burst",
            "deploy",
            "kill_worker",
            "kill_during_run",
            "maintain_store",
            "recover",
        ):
            setattr(self, step, lambda *_, step=step: self._take(step))

    def _take(self, step):
        if step == self._bad_step:
            self._lines.append("a warning")
            self._requests.append(Request("search", 0, True, "status 503"))

    def take_requests(self):
        return _taken(self._requests)

    def levels(self):
        return LEVELS

    def check_runs(self, *, is_busy):
        return ["a run is missing"] * (self._bad_step == "check_runs")

    def check_data(self):
        return ["wrong data"] * (self._bad_step == "check_data")


def _taken(items):
    taken = items[:]
    items.clear()
    return taken


@pytest.mark.parametrize(
    ("bad_step", "blamed"),
    [
        ("burst", ["steady traffic and burst 1"] * 2 + ["steady traffic and burst 2"] * 2),
        ("deploy", ["deployment"] * 2 + ["rollback"] * 2),
        ("kill_worker", []),
        ("kill_during_run", []),
        ("check_runs", ["planned runs", "planned runs after the faults"]),
        ("maintain_store", []),
        ("check_data", ["data"]),
    ],
)
def test_only_a_fault_excuses_errors(bad_step, blamed, tmp_path, monkeypatch):
    monitor = SimpleNamespace(watching=nullcontext, lasting_alarms=list)
    monkeypatch.setattr(scenario, "Monitor", lambda app: monitor)

    assert blamed == [problem.partition(":")[0] for problem in scenario.play(Scripted(tmp_path, bad_step))]
