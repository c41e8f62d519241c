"""`zkcoord cron` with an edited schedule. The rules themselves are tested in virtual time, under `Scheduler`."""

import time

import pytest

from tests.support.subprocesses.cron_hosts import cron  # noqa: F401 (a fixture)
from tests.support.waiting import wait_until
from zkcoord._runtime.deadline import Deadline
from zkcoord.recipes._jobs.agenda import planned_slot

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]

OLD, NEW = "0 0 1 1 *", "0 0 1 7 *"


@pytest.fixture
def hosts_of(cron):  # noqa: F811
    """The hosts of a job with the schedule `OLD`, which has missed its last run. ``edit`` writes its lines."""

    def edit(*lines):
        named = (f"# job: {cron.path}/0\n{line}\n" for line in lines)
        (cron.folder / "crontab").write_text("CRON_TZ=UTC\n" + "".join(named))

    cron.job(0).register_schedule(planned_slot(f"CRON_TZ=UTC {OLD}", time.time() - 800 * 86_400))
    cron.edit, cron.schedule = edit, lambda: cron.job(0).read_history(Deadline(30)).schedule
    return cron


def test_edit_is_stored_and_logged_and_an_old_host_that_restarts_only_warns(hosts_of):
    hosts_of.edit(f"{NEW} echo ran")
    new = hosts_of.start()
    assert "1 job" in new.stderr.readline()
    assert f"the schedule has changed from {OLD} (UTC) to {NEW} (UTC)" in new.stderr.readline()

    hosts_of.edit(f"{OLD} echo ran")
    old = hosts_of.start()
    old.stderr.readline()
    assert f"keeps the schedule {NEW} (UTC) of other hosts" in old.stderr.readline()
    assert [(0, "")] * 2 == [hosts_of.end(process)[:2] for process in (old, new)]
    assert (NEW, []) == (hosts_of.schedule(), hosts_of.states())


@pytest.mark.parametrize(("second_command", "states"), [("true", ["failed", "done"]), ("false", ["failed"])])
def test_interrupted_run_is_retried_after_an_edit_if_its_command_is_known(hosts_of, second_command, states):
    hosts_of.edit(f"{OLD} echo begun; exec sleep 600")
    old = hosts_of.start()
    assert old.stdout.readline().endswith("begun\n")
    hosts_of.end(old)

    hosts_of.edit(f"{NEW} true", f"0 0 1 8 * {second_command}")
    new = hosts_of.start()
    new.stderr.readline()
    assert "the schedule has changed" in new.stderr.readline()
    wait_until(lambda: states == hosts_of.states())
    hosts_of.end(new)
    assert states == hosts_of.states()
