"""
Jobs over many slots, on hosts that die and whose clocks differ, while servers restart.

``ZKCOORD_JOB_SLOTS`` sets how many slots there are; ``python -m tests.tools.full jobs`` does 500, and a whole year.
"""

import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest

from tests.recipes.jobs.cron_host import BEHIND, EVERY, MIDNIGHT
from tests.support.servers.zookeeper import four_letter, free_port
from tests.support.subprocesses.cli import PROGRAM, environment
from tests.support.waiting import wait_until
from zkcoord.recipes import once

ROOT = Path(__file__).parents[3]
IS_FULL = "ZKCOORD_JOB_SLOTS" in os.environ
SLOTS = int(os.environ.get("ZKCOORD_JOB_SLOTS", "3"))

#: Seconds by which the clocks of the hosts are ahead of the slowest.
AHEAD_S = (0, 20, 45, 70, 90) if IS_FULL else (0, 45, 90)

#: What a minute takes. A session lasts for some of them, so slots pile up behind a host that has died.
MINUTE_S = 1.5
SESSION_S = 5.0

#: The servers restart in so manieth minute.
RESTART_EVERY = 25

pytestmark = pytest.mark.timeout(240 + 8 * MINUTE_S * SLOTS)


class Server:
    """``zkcoord serve`` with a folder, which survives its end."""

    def __init__(self, data: Path) -> None:
        self.port = free_port()
        self._log = data.with_suffix(".log")
        self.hosts = f"127.0.0.1:{self.port}"
        self._command = [
            *PROGRAM,
            "serve",
            "--port",
            str(self.port),
            "--data",
            str(data),
            "--tick-time",
            "1",
        ]
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log)
        wait_until(self._is_ready)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, self._log.read_text()[-2_000:]
        try:
            return "Mode" in four_letter("127.0.0.1", self.port, "srvr")
        except OSError:
            return False


@pytest.mark.system
def test_every_slot_is_done_once_whatever_dies(tmp_path):
    """Twice only where a host died behind its work, and then the second run was told."""
    server, log, errors = Server(tmp_path / "data"), tmp_path / "log", tmp_path / "errors"
    # The ordinary run has one death behind the work, and none before it.
    first = 0 if IS_FULL else BEHIND - 1
    last = first + SLOTS - 1
    began = time.time() + 2 * MINUTE_S - first * MINUTE_S
    crons: dict[int, subprocess.Popen[bytes]] = {}

    def start(ahead_s: int, minute: int) -> None:
        numbers = map(str, (MINUTE_S, began, ahead_s, minute, last, SESSION_S))
        with errors.open("ab") as err:
            crons[ahead_s] = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "tests.recipes.jobs.cron_host",
                    server.hosts,
                    "/cron/job",
                    str(log),
                    *numbers,
                ],
                cwd=ROOT,
                env=environment(server.hosts),
                stderr=err,
                process_group=0,
            )

    restarts = 0
    try:
        for ahead_s in AHEAD_S:
            start(ahead_s, first)
        while any(cron.poll() is None for cron in crons.values()):
            time.sleep(0.05)
            now = (time.time() - began) / MINUTE_S
            for ahead_s, cron in list(crons.items()):
                next_one = int(now + ahead_s / 60) + 2  # it is away for a minute or two
                if cron.poll() == -9 and next_one <= last:
                    start(ahead_s, next_one)
            if now >= RESTART_EVERY * (restarts + 1):
                restarts += 1
                server.kill()
                server.start()
    finally:
        for cron in crons.values():
            with suppress(ProcessLookupError):
                os.killpg(cron.pid, signal.SIGKILL)  # with the commands that still wait
            cron.wait()
        server.kill()

    runs = defaultdict(list)
    for line in log.read_text().splitlines():
        slot, attempt = line.split()
        runs[slot].append(int(attempt))
    minutes = {
        f"{MIDNIGHT + timedelta(minutes=minute):%Y-%m-%dT%H:%MZ}": minute for minute in range(first, last + 1)
    }
    assert [] == sorted(minutes.keys() - runs.keys()), errors.read_text()[-5_000:]
    twice = {slot: attempts for slot, attempts in runs.items() if len(attempts) > 1}
    assert {} == {slot: attempts for slot, attempts in twice.items() if minutes[slot] % EVERY != BEHIND}
    assert all([1, 2] == attempts for attempts in twice.values())
    assert twice
    told = sum(attempts[0] == 2 for attempts in runs.values())
    print(
        f"{len(runs)} slots, {restarts} restarts of the server; deaths: {told} before and {len(twice)} behind the work"
    )


# --- a year

#: Days on which the clocks change, from 1 January on, and those before; a full run takes the whole year.
CHANGES = {"Europe/London": (87, 297), "Europe/Berlin": (87, 297), "America/New_York": (66, 304)}


class Died(BaseException):
    """The process has ended in the middle of the job."""


@pytest.mark.slow
@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    ("zone", "at"), [("Europe/London", 0), ("Europe/Berlin", 1), ("America/New_York", 19)]
)
def test_no_occasion_of_a_year_is_missing_or_done_twice(make_coordinator, monkeypatch, path, zone, at):
    """Half past `at` each day, and each hour in New York. Of three processes, two die or are away now and then."""
    random, done = Random(0), []
    clock = SimpleNamespace(now=None)
    monkeypatch.setattr("zkcoord._runtime.clock.local", lambda: clock.now)

    def job(occasion, may_die):
        if may_die and random.random() < 0.2:
            raise Died
        done.append(occasion)

    clients = [make_coordinator() for _ in range(3)]
    daily = [once(f"{path}/day", slot="day", client=client, attempts=9)(job) for client in clients]
    hourly = [once(f"{path}/hour", slot="hour", client=client, attempts=9)(job) for client in clients]
    occasions = []
    days = range(366) if IS_FULL else [day + more for day in CHANGES[zone] for more in (0, 1)]
    for hour in (24 * day + hour for day in days for hour in range(24)):
        clock.now = (datetime(2026, 1, 1, 0, 30, tzinfo=UTC) + timedelta(hours=hour)).astimezone(
            ZoneInfo(zone)
        )
        due = [daily] * (clock.now.hour == at) + [hourly] * (zone == "America/New_York")
        for functions in due:
            occasion = ("day" if functions is daily else "hour", hour)
            occasions.append(occasion)
            for number, function in enumerate(functions):
                if number == 2 or random.random() < 0.8:
                    try:
                        function(occasion, number < 2)
                    except Died:
                        continue

    assert occasions == done
