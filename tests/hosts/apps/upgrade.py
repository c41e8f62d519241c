"""
The long run ``python -m tests.tools.full upgrade``: the last release's applications follow the changelog.

It needs the history of the repository and a package index.
"""

import re
import shutil
import sysconfig
from collections import Counter
from itertools import chain
from pathlib import Path
from signal import SIGTERM
from unittest.mock import patch

import pytest

from tests.hosts.apps import checks
from tests.hosts.apps.backups import Backups
from tests.hosts.apps.gateway import Gateway
from tests.hosts.apps.scenario import Monitor, edit, play
from tests.hosts.apps.shop import Shop, manage
from tests.hosts.apps.test_apps import missing_for, require
from tests.releases.running import REPOSITORY, check_out, install
from tests.releases.samples import LAST
from tests.support.subprocesses import programs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)


class Upgrading:
    """
    Runs an application on the zkcoord in ``folder/old``, and its release `upgraded` on that in ``folder/new``.

    Attributes:
        operator: "old" or "new", for the operator's commands.
        sides, releases: the same for each host, and its directory.
    """

    def __init__(self, folder, directory):
        self._folder = folder
        self.examples = folder / "source" / "docs" / "examples"
        self.prepared, self.upgraded = directory / "prepared", directory / "upgraded"
        self.operator = "old"
        self.sides, self.releases = {}, {}
        super().__init__(directory, 0.002, 1)

    def take_the_changelogs_steps(self):
        """Edit `prepared`."""

    def check_before_upgrade(self):
        """Return the finished processes of what the changelog says to run with the new release."""
        return []

    def python(self, side):
        return str(self._folder / side / "bin" / "python")

    def on(self, side, variables):
        path = f"{self._folder / side / 'bin'}:{variables['PATH']}"
        return {**variables, "PATH": path, "PYTHONPATH": ""}

    @property
    def operator_variables(self):
        return self.on(self.operator, self._operator_variables)

    @operator_variables.setter
    def operator_variables(self, variables):
        self._operator_variables = variables

    def start_host(self, command, release, variables, port=None):
        side = "new" if release == self.upgraded else "old"
        command = [self.python(side), "-m", *command] if port else command
        host = super().start_host(command, release, self.on(side, variables), port)
        self.sides[host], self.releases[host] = side, release
        return host

    def strangers(self):
        """Yield the hosts whose process has another interpreter than that of their side."""
        for host in self.hosts:
            words = Path(f"/proc/{host.process.pid}/cmdline").read_text().split("\0")
            if words[0] != self.python(self.sides[host]):
                yield f"{host.name} runs {words}"

    def histories(self, side):
        """Return the finished runs of each job, the newest first."""
        with patch.object(self, "operator", side):
            jobs = self.listing("jobs")
        return {job["path"]: [str(run) for run in job["runs"] if run["state"] == "done"] for job in jobs}


class UpgradingWeb(Upgrading):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.usual += "|Z begins$"
        file, line = self.work  # As `zkcoord cron` does, each run says that it begins.
        says = "    print(f\"{__import__('zkcoord').__file__}: {slot} begins\")\n"
        edit(self.first / file, line, says + line)

    def strangers(self):
        yield from super().strangers()
        for host, side in self.sides.items():
            for file in set(re.findall(r"(\S+): \S+ begins$", host.log(), re.MULTILINE)):
                if not Path(file).is_relative_to(self._folder / side):
                    yield f"{host.name} has imported {file}"

    def steady_traffic(self):
        for _ in range(4):
            super().steady_traffic()

    def upgrade_one(self):
        old = next(host for host in self.hosts if self.sides[host] == "old")
        self.replace(old, self.upgraded)
        wait_until(lambda: not self._open[old])
        old.process.terminate()
        if (code := old.wait_for_exit()) not in (0, -SIGTERM):
            yield f"{old.name} ended with {code} after TERM"


class UpgradingShop(UpgradingWeb, Shop):
    work = "shop/jobs.py", "    revenue = Order"

    def check_before_upgrade(self):
        """The tests need the nightly schedule."""
        shop, variables = self.examples / "shop", self.on("new", self._command_variables)
        return [manage(shop, variables, "test", python=self.python("new"))]

    def send_invoices(self, host):
        side = self.sides[host]
        release, variables = self.releases[host], self.on(side, self._command_variables)
        return manage(release, variables, "send_invoices", python=self.python(side))

    def check_data(self):
        self._reports_before_faults = self.slots_done()
        return super().check_data()


class UpgradingGateway(UpgradingWeb, Gateway):
    work = "gateway.py", '    await call("POST", "/usage"'


class UpgradingBackups(Upgrading, Backups):
    def check_before_upgrade(self):
        command = [*self.zkcoord, "cron", "--check", "jobs.cron"]
        return [programs.run(command, cwd=self.upgraded, env=self.on("new", self.variables))]

    def upgrade_one(self):
        """Replace a host during the backup. If it is the backup's own host, it finishes that first."""
        busy = self._begin_backup()
        old = min((host for host in self.hosts if self.sides[host] == "old"), key=lambda host: host is busy)
        old.process.terminate()
        if old is busy:
            wait_until(lambda: "got TERM" in old.log())
            yield from self._finish_backup()
        yield from self._replace(old, self.upgraded)
        if old is not busy:
            yield from self._finish_backup()
        self._wait_for_housekeeping()
        yield from self.burst()  # Else the next night's step would skip 04:00, and rightly raise alarms.


def lost_runs(before, after):
    """A history has ten runs, of which one may be under way. Only newer runs may push others out."""
    for job, runs in before.items():
        room = max(0, 9 - len(set(after[job]) - set(runs)))
        yield from checks.missing_work(f"runs of {job}", runs[:room], after[job])


def take_steps(app, step, is_busy):
    def serve(found, monitor):
        """Add what was wrong since the last call, and during a round of traffic."""
        with monitor.watching(found):
            found += app.steady_traffic() or ()
            found += app.burst() or ()
        requests, lines = app.take_requests(), {host: host.new_lines() for host in app.all_hosts}
        found += checks.failed_requests(requests)
        found += checks.unusual_lines(chain(*lines.values()), f"{app.usual}|: got TERM: ")
        found += app.strangers()
        runs = Counter(app.sides[host] for host in lines for line in lines[host] if line.endswith("Z begins"))
        print(f"hosts {[app.sides[host] for host in app.hosts]}, {len(requests)} requests, runs {dict(runs)}")

    with step("the last release") as found:
        app.start()
        monitor = Monitor(app)
        serve(found, monitor)

    with step("the changelog's steps") as found:
        shutil.copytree(app.first, app.prepared, ignore=shutil.ignore_patterns("*.sql.gz"))
        app.take_the_changelogs_steps()
        shutil.copytree(app.prepared, app.upgraded)
        found += app.deploy(app.prepared)
        found += [done.stdout + done.stderr for done in app.check_before_upgrade() if done.returncode]

    before = app.histories("old")
    for number in range(1, len(app.hosts) + 1):
        with step(f"upgrade of host {number}") as found:
            found += app.upgrade_one()
            serve(found, monitor)
            for side in ("old", "new"):
                found += lost_runs(before, app.histories(side))

    with step("upgrade of the operator") as found:
        found += monitor.lasting_alarms()
        app.operator = "new"
        monitor = Monitor(app, "new-exporter")
        serve(found, monitor)
        found += monitor.lasting_alarms()

    with step("data") as found:
        found += app.check_runs(is_busy=is_busy)
        found += app.check_data()
        found += checks.shared_locks(host.log() for host in app.all_hosts)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The last release's source, and two environments that have it. In the second, pip upgrades it in place."""
    folder = tmp_path_factory.mktemp("releases")
    source = check_out(LAST, folder / "source")
    for side in ("old", "new"):
        install(folder / side, "--no-deps", source)
        packages = sysconfig.get_path("purelib", "venv", {"base": folder / side})
        Path(packages, "examples.pth").write_text(sysconfig.get_path("purelib"))
    install(folder / "new", "--no-deps", "--upgrade", REPOSITORY)
    return folder


def test_pip_leaves_nothing_of_the_last_release(folder):
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": folder / "new"}))
    [record] = packages.glob("*.dist-info/RECORD")
    installed = {packages / line.partition(",")[0] for line in record.read_text().splitlines()}
    files = {path for path in packages.rglob("*") if path.is_file() and path.suffix != ".pyc"}

    assert {packages / "examples.pth"} == files - installed


@pytest.mark.parametrize(
    "kind", [UpgradingShop, UpgradingGateway, UpgradingBackups], ids=lambda kind: kind.name
)
def test_an_operator_sees_no_problem(kind, folder, tmp_path, request):
    require(missing_for(kind.name))
    if kind.name == "backups":
        request.getfixturevalue("executable_tmp")  # for the library that sets its clock

    with kind(folder, tmp_path) as app:
        assert [] == play(app, take_steps)
