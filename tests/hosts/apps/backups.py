"""
The backups in the scenario: ``zkcoord cron`` on three hosts, and ZooKeeper with TLS.

The crontab keeps its nightly times. The scenario steps the time of day of the whole site from one run to the next, and
a timer notices such a step within 5 s.
"""

import os
import shutil
import subprocess
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path
from unittest.mock import patch

from tests.hosts.apps import checks
from tests.hosts.apps.scenario import RECOVERY_S, Application, edit
from tests.hosts.apps.site import Service, environment
from tests.support.servers.tls import CERTIFICATE, KEY
from tests.support.servers.transports import pem_file
from tests.support.servers.zookeeper import THRIFTY, ZooKeeperServer, free_port
from tests.support.subprocesses.programs import ROOT
from tests.support.waiting import wait_until
from zkcoord.recipes._jobs.timer import MAX_SLEEP_S

#: A job that is safe to repeat, so it keeps the default of three attempts.
EXPORT = """\
# job: /backups/export
0 4 * * * curl -fsS -X POST "$DATABASES/orders/export" && curl -fsS -X POST "$DATABASES/orders/upload"
"""

#: Seconds for which the backup goes on after its host has got TERM. That is longer than the grace period.
FINISHING_S = 6


class Clock:
    """The time of day of all processes that are started with `variables`."""

    def __init__(self, directory):
        library, self._file = directory / "clock.so", directory / "clock"
        source = ROOT / "tests" / "tools" / "compare" / "clock.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-O1", source, "-o", library], check=True)
        self._file.write_bytes(bytes(8))
        self._offset_s = 0
        self._noticed_at = 0  # when every timer has woken up since the last `step_to`
        self.variables = {"LD_PRELOAD": str(library), "CLOCK_FILE": str(self._file), "TZ": "UTC"}

    def now(self):
        return datetime.fromtimestamp(time.time() + self._offset_s, UTC)

    def step(self, delta):
        self._offset_s += round(delta.total_seconds())
        with self._file.open("r+b") as file:
            file.write(self._offset_s.to_bytes(8, "little", signed=True))

    def step_to(self, hour, minute):
        """Step to a second before the next such time, and return the slot of that time."""
        # A timer that slept through two steps would rightly warn that it has left out a run.
        time.sleep(max(0, self._noticed_at - time.monotonic()))
        self._noticed_at = time.monotonic() + MAX_SLEEP_S + 1
        now = self.now()
        due = now.replace(hour=hour, minute=minute, second=0, microsecond=0)
        due += timedelta(days=due <= now)
        self.step(due - now - timedelta(seconds=1))
        return f"{due:%Y-%m-%dT%H:%MZ}"


class Backups(Application):
    name = "backups"
    usual = r"running jobs\.cron: \d+ jobs$|Z begins$|Z is done after "
    planned = Application.planned + "|: got TERM: "
    zkcoord = ("./start.sh",)

    def start(self):
        self._calls = []  # The path and the current slot of each request to the databases.
        self._messages = []  # The job, slot and outcome of each message from --on-end.
        self._expected = []
        self._is_dumping = threading.Event()
        self._may_finish = threading.Event()
        self._stalls_export = False
        self._is_exporting = threading.Event()
        self._time = 1, 30
        self._slot = None
        self._clock = Clock(self.directory)
        self._clock.step_to(12, 0)
        self._first_day = self._clock.now() + timedelta(days=1)
        port = self._start_zookeeper()
        url = self.enter_context(Service(self._answer)).url
        self.callback(self._may_finish.set)
        variables = environment(DATABASES=url, MONITOR=f"{url}/monitor", **self._clock.variables)
        self.variables = {**variables, "ZKCOORD_HOSTS": f"localhost:{self.at_a_distance(port)}"}
        self.operator_variables = {**variables, "ZKCOORD_HOSTS": f"localhost:{self.operators_port(port)}"}
        self._prepare_releases()
        # A new JVM takes seconds for its first TLS handshake, and the hosts would rightly warn of that.
        wait_until(lambda: 0 == self.command("jobs").returncode)
        self.hosts = [self._start(self.first) for _ in range(3)]
        self._wait_until_running()
        wait_until(lambda: len(self.listing("jobs")) == 1 + self._housekeeping)

    def _start_zookeeper(self):
        port = free_port()
        config = {
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "secureClientPort": str(port),
            "secureClientPortAddress": "127.0.0.1",
            "ssl.clientAuth": "need",
        }
        for store in ("ssl.keyStore", "ssl.trustStore"):
            config |= {f"{store}.type": "PEM", f"{store}.location": pem_file()}
        self._zookeeper = ZooKeeperServer(tick_time_ms=1000, config=config, java_options=THRIFTY)
        with patch.dict(os.environ, self._clock.variables):
            self.enter_context(self._zookeeper)
        return port

    def _prepare_releases(self):
        (tls := self.first / "tls").mkdir()
        for name, text in (("ca.pem", CERTIFICATE), ("client.crt", CERTIFICATE), ("client.key", KEY)):
            (tls / name).write_text(text)
        customers = range(8 * self.scale)
        with (self.first / "crontab").open("a") as crontab:
            crontab.writelines(
                f'0 4 * * * curl -fsS -X POST "$DATABASES/customer-{n}/vacuum"\n' for n in customers
            )
        self._housekeeping = 3 + len(customers)
        self._daily_calls = ["/orders/vacuum", "/orders/export", "/orders/upload"]
        self._daily_calls += [f"/customer-{n}/vacuum" for n in customers]
        converted = self.command("cron", "--convert", "/backups", "crontab")
        assert 0 == converted.returncode, converted.stderr
        (self.first / "jobs.cron").write_text(converted.stdout + EXPORT)
        shutil.copytree(self.first, self.second)
        edit(self.second / "jobs.cron", "30 1 * * *", "30 2 * * *")

    def _start(self, release):
        return self.start_host(["./start.sh"], release, self.variables)

    def _wait_until_running(self):
        wait_until(lambda: all("running jobs.cron" in host.log() for host in self.hosts))

    # --- the databases and the monitor

    def _answer(self, path, job=None, slot=None, outcome=None):
        if path == "/monitor":
            self._messages.append((job, slot, outcome))
            return ""
        if (
            path == "/orders/export" and self._stalls_export
        ):  # Its caller is killed, so this export does not count.
            self._stalls_export = False
            self._is_exporting.set()
            self._may_finish.wait()
            return None
        if not path.endswith("/dump"):
            self._calls.append((path, self._housekeeping_slot()))
            return ""
        self._calls.append((path, self._slot))
        self._is_dumping.set()
        self._may_finish.wait()
        return "the dump"

    def _begin_backup(self):
        """Step to the next night. Return the host that runs the backup, which goes on until `_finish_backup`."""
        self._is_dumping.clear()
        self._may_finish.clear()
        self._slot = self._clock.step_to(*self._time)
        assert self._is_dumping.wait(RECOVERY_S), f"no host has begun the backup of {self._slot}"
        return self._host_that_runs(b"backup.py")

    def _host_that_runs(self, word):
        (host,) = (host for host in self.hosts if _has_argument(host, word))
        return host

    def _finish_backup(self, *outcomes):
        self._may_finish.set()
        ((_, outcome),) = wait_until(lambda: self._ends(self._slot), RECOVERY_S)
        if outcome not in (outcomes or ["done"]):
            yield f"the backup of {self._slot} has {outcome}"
        if outcome == "done":
            self._expected.append(f"orders-{self._slot[:10]}.sql.gz")

    def _ends(self, slot):
        return [(job, outcome) for job, ended, outcome in self._messages if ended == slot]

    # --- the steps

    def steady_traffic(self):
        """One night's backup takes half an hour, for which the other hosts stand by."""
        self._begin_backup()
        time.sleep(1)
        self._clock.step(timedelta(minutes=30))
        time.sleep(1.5)  # The exporter is scraped meanwhile.
        return self._finish_backup()

    def burst(self):
        """All housekeeping is due in the same minute."""
        slot = self._clock.step_to(4, 0)
        wait_until(lambda: len(self._ends(slot)) >= self._housekeeping, RECOVERY_S)
        if failed := [job for job, outcome in self._ends(slot) if outcome != "done"]:
            yield "jobs failed, " + checks.some(failed)

    def deploy(self, release):
        """
        Replace the hosts while the backup runs, and the housekeeping is caught up. No command handles TERM.

        The backup's host gets TERM first, and is replaced when it has ended.
        """
        busy = self._begin_backup()
        busy.process.terminate()
        finished_at = time.monotonic() + FINISHING_S * (release == self.second)
        for old in list(self.hosts):
            if old is not busy:
                old.process.terminate()
                yield from self._replace(old, release)
        time.sleep(max(0, finished_at - time.monotonic()))
        yield from self._finish_backup()
        # The last host comes minutes later. In real time, the others would by then have noticed that the old are gone.
        yield from self._replace(busy, release, timedelta(minutes=5))
        self._wait_for_housekeeping()
        self._time = (2, 30) if release == self.second else (1, 30)
        schedule = f"{self._time[1]} {self._time[0]} * * *"
        wait_until(lambda: schedule in [job["every"] for job in self.listing("jobs")], RECOVERY_S)

    def _replace(self, old, release, after=timedelta()):
        if (code := old.wait_for_exit()) != 0:
            yield f"{old.name} ended with {code} after TERM"
        self._clock.step(after)
        self.hosts[self.hosts.index(old)] = self._start(release)
        self._wait_until_running()

    def _wait_for_housekeeping(self):
        """A step over 04:00 makes the hosts catch that run up."""
        wait_until(lambda: len(self._ends(self._housekeeping_slot())) >= self._housekeeping, RECOVERY_S)

    def _housekeeping_slot(self):
        return f"{self._clock.now() - timedelta(hours=4):%Y-%m-%d}T04:00Z"

    def kill_worker(self):
        """Cut the power of the host that runs the backup. A converted line has one attempt, as under cron."""
        busy = self._begin_backup()
        self._wait_for_housekeeping()
        busy.kill()
        self.hosts[self.hosts.index(busy)] = self._start(self.first)
        return self._finish_backup("died")

    def kill_during_run(self):
        """Cut the power of the host that runs the export. One of the others repeats the line."""
        self._may_finish.clear()
        self._stalls_export = True
        slot = self._clock.step_to(4, 0)
        assert self._is_exporting.wait(RECOVERY_S), f"no host has begun the export of {slot}"
        wait_until(lambda: len(self._ends(slot)) >= self._housekeeping - 1, RECOVERY_S)
        busy = self._host_that_runs(b"/orders/export")
        busy.kill()
        self._may_finish.set()
        self._wait_for_housekeeping()
        if ("/backups/export", "done") not in self._ends(slot):
            yield f"no host has taken over the export of {slot}"
        self.hosts[self.hosts.index(busy)] = self._start(self.first)
        self._wait_until_running()

    def maintain_store(self):
        """Restart ZooKeeper during a backup. A slow restart may outlast the session, and so cost that run."""
        self._begin_backup()
        self._wait_for_housekeeping()
        with patch.dict(os.environ, self._clock.variables):
            self._zookeeper.restart()
        return self._finish_backup("done", "failed", "died")

    def recover(self):
        self._begin_backup()
        yield from self._finish_backup()
        self._wait_for_housekeeping()

    def check_data(self):
        saved = [file.name for file in self.directory.glob("*/*.sql.gz")]
        yield from checks.missing_work("backups", self._expected, saved)
        days = (self._clock.now() - timedelta(hours=4)).date() - self._first_day.date()
        slots = [f"{self._first_day + timedelta(day):%Y-%m-%d}T04:00Z" for day in range(days.days + 1)]
        yield from checks.missing_work("commands", product(self._daily_calls, slots), self._calls)
        yield from checks.repeated_work("commands", self._calls)
        yield from checks.repeated_work("messages", [(job, slot) for job, slot, _ in self._messages])


def _has_argument(host, ending):
    for pid in host.pids():
        with suppress(OSError):
            if ending + b"\0" in Path(f"/proc/{pid}/cmdline").read_bytes():
                return True
    return False
