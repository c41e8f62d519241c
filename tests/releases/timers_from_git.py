"""Part of the long run ``python -m tests.tools.full releases``: timers of the last release share a job with today's."""

import json
import subprocess
from collections import Counter
from contextlib import ExitStack
from datetime import datetime

import pytest

from tests.releases.from_git import new_python, old_python, place  # noqa: F401 (fixtures)
from tests.releases.running import PROGRAMS, Host
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.parametrize("place", ["embedded", "redis", "postgres", "sqlite"], indirect=True),
]


class Timers(ExitStack):
    """Hosts with one job. `python` has the interpreters of "old" and "new"."""

    def __init__(self, python, hosts, store, folder):
        super().__init__()
        self.python, self.hosts, self.store, self.folder = python, hosts, store, folder

    def host(self, release):
        return Host(self.python[release], self.hosts, self.folder)

    def start(self, release, schedule):
        host = self.host(release)
        process = self.enter_context(host.start(host.python, "-I", PROGRAMS, "scheduling.serve"))
        print(json.dumps([self.store, schedule, f"{release}/{schedule}"]), file=process.stdin, flush=True)
        return process

    def command(self, release, *words):
        host, store = self.host(release), self.hosts if self.store == "zookeeper" else self.store
        with host.start(
            host.python, "-I", "-m", "zkcoord", "--hosts", store, *words, stderr=subprocess.PIPE
        ) as process:
            output, errors = process.communicate(timeout=PATIENCE_S)
        assert 0 == process.returncode, errors
        return output

    def runs(self):
        """Return the planned time of each run, and the release and schedule of its host."""
        file = self.folder / "runs"
        lines = file.read_text().splitlines() if file.exists() else []
        return [(datetime.fromisoformat(slot), name) for slot, name in map(str.split, lines)]

    def wait_for(self, count, *names):
        """Wait until hosts with these names have done so many more runs."""
        before = len(self.runs())
        wait_until(lambda: sum(name in names for _, name in self.runs()[before:]) >= count)

    def doubled(self):
        return [
            planned for planned, count in Counter(planned for planned, _ in self.runs()).items() if count > 1
        ]


def stop(process):
    process.communicate(timeout=PATIENCE_S)
    assert 0 == process.returncode


@pytest.fixture
def timers(place, old_python, new_python, tmp_path):  # noqa: F811
    with Timers({"old": old_python, "new": new_python}, *place, tmp_path) as made:
        yield made


def test_old_and_new_timers_do_each_run_once(timers):
    old, new = "old/1s", "new/1s"
    first = timers.start("old", "1s")
    timers.wait_for(1, old)
    second = timers.start("new", "1s")
    timers.wait_for(8, old, new)
    stop(first)
    timers.wait_for(2, new)
    timers.start("old", "1s")
    timers.wait_for(4, old, new)
    stop(second)
    timers.wait_for(2, old)
    assert [] == timers.doubled()


def test_upgrade_may_edit_the_schedule_and_both_releases_read_the_result(timers):
    """Every time of the new schedule is also one of the old."""
    old, new = "old/1s", "new/2s"
    first = timers.start("old", "1s")
    timers.wait_for(2, old)
    second = timers.start("new", "2s")
    timers.wait_for(1, new)
    changed_at = len(timers.runs())
    stop(first)
    restarted = timers.start("old", "1s")  # An old host restarts during the deployment.
    timers.wait_for(3, new)
    assert {new} == {name for _, name in timers.runs()[changed_at:]}

    stop(restarted)  # left alone, it would roll the schedule back
    stop(second)
    for release in ("old", "new"):
        [job] = json.loads(timers.command(release, "jobs", "--json", "/shared"))
        assert ("/shared/timed", "2s") == (job["path"], job["every"])
        assert min(10, len(timers.runs())) == len(job["runs"])

    assert [] == timers.doubled()


@pytest.mark.parametrize("first", ["old", "new"])
def test_old_and_new_timers_agree_on_an_edit_and_its_rollback(timers, first):
    before, after = ("old", "new") if first == "old" else ("new", "old")
    original = timers.start(before, "1s")
    timers.wait_for(2, f"{before}/1s")
    edited = timers.start(after, "2s")
    timers.wait_for(1, f"{after}/2s")
    changed_at = len(timers.runs())
    stop(original)
    timers.start(before, "1s")  # A host with the former schedule restarts during the deployment.
    timers.wait_for(3, f"{after}/2s")
    assert {f"{after}/2s"} == {name for _, name in timers.runs()[changed_at:]}

    stop(edited)
    timers.wait_for(2, f"{before}/1s")
    assert [] == timers.doubled()
