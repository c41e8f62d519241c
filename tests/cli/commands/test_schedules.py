"""A job with a schedule over days: its hosts, what `zkcoord jobs` says, and what operators can do."""

import json
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from tests.support.subprocesses import cli
from tests.support.waiting import wait_until
from zkcoord import ConfigError, ZkLock
from zkcoord.recipes import RunOnce, SlotFailedError, SlotName, SlotWarning, once
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.recipes._jobs.slots import SlotState, slot_at

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture
def at(monkeypatch):
    """``at("08 01:30")`` sets the clock of hosts and operators to that time in January 2027. The 8th is a Friday."""

    def set_clock(text, zone="UTC"):
        moment = datetime.fromisoformat(f"2027-01-{text}").replace(tzinfo=ZoneInfo(zone))
        monkeypatch.setattr("zkcoord._runtime.clock.wall", moment.timestamp)
        monkeypatch.setattr("zkcoord._runtime.clock.local", lambda: moment)

    return set_clock


@pytest.fixture
def start(at, path, coordinator):
    def call(slot, *when, work=lambda: True):
        at(*when)
        return once(path, slot=slot, client=coordinator, attempts=1)(work)()

    return call


@pytest.fixture
def shown(at, path, zkcoord):
    return lambda when: at(when) or json.loads(zkcoord("jobs", path, "--json")[1])[0]


@pytest.mark.parametrize(
    ("slot", "following", "healthy", "missing"),
    [
        ("0 7 * * 1-5", "11T07:00", "11 07:30", "11 10:01"),
        ("*/5 * * * *", "08T07:05", "08 07:06", "08 07:08"),
        ("0 6,7 * * *", "09T06:00", "09 06:10", "09 06:45"),
        ("week", "15T07:00", "15 08:00", "16 08:00"),
        ("day", "09T07:00", "09 08:00", "09 10:01"),
    ],
)
def test_a_job_is_missing_only_after_a_run_was_due(
    start, shown, zkcoord, path, slot, following, healthy, missing
):
    start(slot, "08 07:00:01")
    job = shown(healthy)
    assert ("done", slot, f"2027-01-{following}") == (job["state"], job["every"], job["next_at"][:16])
    assert slot in zkcoord("jobs", path)[1]
    assert start("test", missing)
    assert "missing" == shown(missing)["state"]
    assert start(slot, missing)
    assert "done" == shown(missing)["state"]


@pytest.mark.parametrize("command", ["jobs", "why"])
def test_a_run_that_has_not_started_is_reported_before_it_is_missing(start, shown, zkcoord, path, command):
    start("30 1 * * *", "08 01:30:01")
    assert "done" == shown("09 03:00")["state"]
    code, _, err = zkcoord(command, path)
    assert 0 == code
    assert f"{path} is late, and will count as missing at 2027-01-09 04:30:00Z" in err
    assert "a run was due at 2027-01-09 01:30:00Z, but no host has started it" in err
    assert (0, "", "") == zkcoord("jobs", "--check", path)


@pytest.mark.parametrize(
    ("slot", "late", "when", "is_late"),
    [
        ("30 1 * * *", 0, "09 01:32:00", False),
        ("30 1 * * *", 0, "09 01:32:01", True),
        ("30 1 * * *", 0, "09 04:31", False),  # It is missing.
        ("30 1 * * *", 3600, "09 02:32:00", False),
        ("30 1 * * *", 3600, "09 02:32:01", True),
        ("*-*-* 01:30", 0, "09 01:33", True),
        (["30 1 * * *", "0 12 * * *"], 0, "08 12:03", True),
        ("day", 0, "09 03:00", False),
        ("6h", 0, "08 07:40", False),
        ("week", 0, "15 03:00", False),
    ],
)
def test_only_a_run_with_a_fixed_time_can_be_late(at, coordinator, zkcoord, path, slot, late, when, is_late):
    at("08 01:30:01")
    once(path, slot=slot, client=coordinator, late=late)(lambda: None)()
    at(when)
    assert is_late == ("is late" in zkcoord("jobs", path)[2])


def test_a_run_that_a_pause_has_skipped_is_not_late(start, at, zkcoord, path):
    start("30 1 * * *", "08 01:30")
    at("09 01:00")
    assert 0 == zkcoord("pause", path, "--for", "1h")[0]
    at("09 03:00")
    assert "" == zkcoord("jobs", path)[2]


def test_a_run_is_late_behind_one_that_hangs(start, at, zkcoord, path):
    err = start("30 1 * * *", "08 01:30", work=lambda: at("09 03:00") or zkcoord("jobs", path)[2])
    assert "is late" in err
    assert "the last one still has the lock" in err


def test_check_of_a_failed_job_does_not_mention_a_late_run(start, at, zkcoord, path):
    with pytest.raises(ZeroDivisionError):
        start("30 1 * * *", "08 01:30", work=lambda: 1 / 0)
    before = zkcoord("jobs", "--check", path)
    at("09 03:00")
    assert before == zkcoord("jobs", "--check", path)
    assert all(text in zkcoord("jobs", path)[2] for text in ("is late", "has failed"))


@pytest.mark.parametrize("slot", ["30 1 * * *", "day"])
def test_a_run_that_hangs_does_not_hide_the_missing_ones(start, shown, zkcoord, path, slot):
    def hang():
        return shown("09 01:31"), shown("09 09:00"), zkcoord("jobs", path)[1]

    long, hung, plain = start(slot, "08 01:30", work=hang)
    assert ("running", "missing", "running") == (long["state"], hung["state"], hung["runs"][0]["state"])
    assert "missing" in plain


@pytest.mark.parametrize(
    ("slot", "name", "when", "state"),
    [
        ("30 1 * * *", "2027-01-09T01:30Z", "09 09:00", "done"),
        ("30 1 * * *", "2027-01-10T01:30Z", "10 09:00", "done"),
        ("30 1 * * *", "2027-01-09T01:30Z", "10 09:00", "missing"),
        ("30 1 * * *", "2027-01-08T01:30Z", "09 09:00", "missing"),
        ("CRON_TZ=Asia/Tokyo 30 10 * * *", "2027-01-09T01:30Z", "09 09:00", "done"),
        ("day", "2027-01-09", "09 10:30", "done"),
        ("week", "2027-W02", "17 09:00", "done"),
    ],
)
def test_a_run_that_is_made_up_for_by_its_name_is_not_missing(start, shown, slot, name, when, state):
    start(slot, "08 01:30")
    assert "missing" == shown(when)["state"]
    start(SlotName(name), when)
    assert state == shown(when)["state"]


def test_starts_that_waited_out_an_outage_may_run_in_any_order(at, shown, coordinator, path):
    at("08 07:31")
    job = Job(path, coordinator)
    job.ensure_record()
    with job.lock() as grant:
        for minute in (20, 30, 25, 10):
            slot = slot_at("*/5 * * * *", datetime(2027, 1, 8, 7, minute, tzinfo=ZoneInfo("UTC")))
            job.record_finish(grant, job.begin_attempt(grant, slot))
    assert ["done", "missing"] == [shown(when)["state"] for when in ("08 07:32", "08 07:40")]


def test_a_clock_that_was_ahead_does_not_hide_missing_runs(start, shown):
    start("30 1 * * *", "28 01:30")
    start("30 1 * * *", "08 01:30")
    assert "missing" == shown("09 09:00")["state"]


def test_a_host_with_other_times_is_refused_and_stores_nothing(start, zk, path):
    assert start("@daily", "08 00:00", "Europe/Berlin")
    before = zk.get(path)
    for slot, zone in (
        ("@daily", "UTC"),
        ("@daily", "Africa/Lagos"),
        ("0 0 * * 1-5", "Europe/Berlin"),
        ("day", "UTC"),
    ):
        with pytest.raises(ConfigError, match=r"@daily \(Europe/Berlin\).*zkcoord reschedule"):
            start(slot, "08 00:00", zone)
    assert before == zk.get(path)
    assert not start("0 0 * * *", "08 00:00", "Europe/Paris")


@pytest.mark.parametrize(("old", "new"), [("day", "hour"), ("hour", "day"), ("minute", "hour")])
def test_minute_hour_and_day_conflict(start, old, new):
    assert start(old, "08 01:30")
    with pytest.raises(ConfigError, match=f"zkcoord reschedule --slot {new} "):
        start(new, "08 01:30")


@pytest.mark.filterwarnings("error")
def test_day_runs_each_date_once_in_any_zone(start):
    starts = [start("day", f"{day} 01:30", zone) for day in ("08", "09") for zone in ("Asia/Tokyo", "UTC")]
    assert [True, None] * 2 == starts


@pytest.mark.parametrize(
    ("old", "new", "changed", "following"),
    [
        ("day", "30 1 * * *", "08 01:31", "09 01:30"),
        ("30 1 * * *", "0 3 * * *", "08 12:00", "09 03:00"),
        ("30 1 * * *", "0 3 * * *", "09 01:00", "09 03:00"),
        ("30 1 * * *", "CRON_TZ=Asia/Tokyo 30 1 * * *", "08 12:00", "08 16:30"),
        ("30 1 * * *", "day", "08 12:00", "09 01:30"),
        ("day", "hour", "08 01:40", "08 02:30"),
    ],
)
def test_a_change_neither_doubles_nor_drops_a_run(
    start, at, shown, zkcoord, path, old, new, changed, following
):
    assert start(old, "08 01:30:01")
    at(changed)
    code, out, _ = zkcoord("reschedule", "--slot", new, path)

    assert (0, True, "done") == (code, following in out, shown(changed)["state"])
    assert not start(new, changed)
    assert [True, None] == [start(new, following) for _ in range(2)]
    with pytest.raises(ConfigError, match="not run"):
        start(old, following)


@pytest.mark.parametrize("new", ["30 1 * * *", "0 3 * * *"])
def test_a_run_that_is_owed_stays_so_after_a_change(start, at, shown, zkcoord, path, new):
    start("day", "08 01:30:01")
    at("09 09:00")
    assert [64, 0] == [zkcoord("reschedule", "--slot", slot, path)[0] for slot in ("nightly", new)]
    assert "missing" == shown("09 09:00")["state"]
    assert start(new, "09 09:00")


def test_a_late_call_is_told_of_a_failure_or_a_used_name(start):
    with pytest.raises(ZeroDivisionError):
        start("day", "08 01:30", work=lambda: 1 / 0)
    with pytest.raises(SlotFailedError, match="ZeroDivisionError"):
        start("day", "08 01:32")
    with pytest.raises(SlotFailedError, match="01:30"):
        start("day", "08 09:00")
    assert [True, None] == [start("backup", when) for when in ("08 10:00", "08 10:05")]
    with pytest.warns(SlotWarning, match="is a name"):
        assert not start("backup", "08 11:00")
    assert not start(SlotName("backup"), "08 11:00")


@pytest.mark.system
def test_the_command_says_so_without_a_terminal_and_runs_again(hosts, coordinator, zk, path):
    def run(*options):
        return cli.finish(cli.start(hosts, "run", *options, path, "--", "printenv", "ZKCOORD_ATTEMPT"))

    Job(path, coordinator).ensure_record()
    for name, outcome in (("nightly", "done"), ("payday", "done"), ("1", "failed")):
        fields = {"v": 1, "recipe": "run-once", "outcome": outcome, "attempt": 3, "at": 0}
        zk.create(f"{path}/slot-{name}", json.dumps(fields).encode())

    code, out, err = run("--slot", "nightly")
    assert (64, "", True) == (code, out, "--slot-name" in err)
    code, out, err = run("--slot", "payday")
    assert (0, "", True, True) == (code, out, "looks like a schedule" in err, "was done at 1970" in err)
    assert (0, "", "") == run("--slot-name", "nightly")
    code, out, err = run("--slot", "1")
    assert (1, "", True) == (code, out, f"zkcoord forget {path} --slot-name 1`" in err)
    assert (0, "4\n", "") == run("--slot", "1", "--again")
    job = RunOnce(path, client=coordinator)
    assert [False, True] == [job.run(repr, slot="1", again=again).ran for again in (False, True)]


def test_a_malformed_expression_stores_nothing(zkcoord, zk, path):
    code, _, err = zkcoord("run", "--slot", "0 25 * * *", path, "--", "true")
    assert (64, True, None) == (code, "bad hour" in err, zk.exists(path))


def test_forget_deletes_only_an_idle_job(zkcoord, coordinator, zk, path):
    job, below = (RunOnce(each, client=coordinator) for each in (path, f"{path}/below"))
    assert 1 == job.run(lambda _: zkcoord("forget", "-y", path)[0], slot="1").value
    below.run(repr, slot="1")
    assert 64 == zkcoord("forget", path)[0] == zkcoord("forget", "-y", f"{path}/none")[0]
    assert 64 == zkcoord("forget", "-y", f"{path}/slot-1")[0]
    assert 0 == zkcoord("forget", "-y", path)[0]
    assert [below.path] == [one["path"] for one in json.loads(zkcoord("jobs", path, "--json")[1])]
    assert (0, []) == (zkcoord("forget", "-y", below.path)[0], zk.get_children(path))
    assert below.run(repr, slot="1").ran


@pytest.mark.slow
@pytest.mark.parametrize("end", [SlotState.DONE, SlotState.FAILED, SlotState.DIED, SlotState.ASKED])
def test_a_job_of_each_minute_stays_small_however_it_ends(coordinator, zk, path, monkeypatch, end):
    monkeypatch.setattr("zkcoord.recipes._jobs.slots._RETENTION_PERIODS", 0)
    monkeypatch.setattr("zkcoord.recipes._jobs.slots._MIN_RETENTION_S", 0)
    monkeypatch.setattr("zkcoord.recipes._jobs.jobs._MAX_SLOTS_OF_STUCK_JOB", 5)
    RunOnce(path, client=coordinator).run(repr, slot="kept")
    job = Job(path, coordinator)
    with job.lock() as grant:
        for minute in range(40):
            slot = slot_at("* * * * *", datetime(2027, 1, 8, 0, minute, tzinfo=ZoneInfo("UTC")))
            job.request_slot(slot)
            turn = None if end is SlotState.ASKED else job.begin_attempt(grant, slot)
            if end in (SlotState.DONE, SlotState.FAILED):
                (job.record_finish if end is SlotState.DONE else job.record_failure)(grant, turn)
    assert len(zk.get_children(path)) < 15
    assert zk.exists(f"{path}/slot-kept")


@pytest.mark.parametrize("command", ["why", "holders"])
def test_the_path_of_a_job_shows_its_runner(zkcoord, coordinator, path, command):
    job = RunOnce(path, client=coordinator, name="the backup")
    assert "the backup" in job.run(lambda _: zkcoord(command, path)[1], slot="day").value


def test_the_runner_is_asked_and_broken_by_the_path_of_its_job(zkcoord, coordinator, path):
    job = Job(path, coordinator)
    job.ensure_record()
    assert 1 == zkcoord("revoke", path)[0]
    grant = job.lock().acquire()
    assert "asked" in zkcoord("revoke", path)[1]
    assert [1, 0] == [zkcoord("break", path, "--token", str(one), "-y")[0] for one in (1, grant.token)]
    wait_until(lambda: grant.lost)
    grant.release()


@pytest.mark.parametrize("options", [{"label": "nightly"}, {"owner": "request-7"}, {}], ids=str)
def test_history_gives_a_holder_one_name(zkcoord, coordinator, path, options):
    def events():
        return json.loads(zkcoord("history", path, "--json")[1])

    grant = ZkLock(path, client=coordinator, **options).acquire()
    zkcoord("break", path, "--token", str(grant.token), "--yes")
    wait_until(lambda: grant.lost and len(events()) == 2)
    grant.release()
    assert 1 == len({event["holder"] for event in events()})


@pytest.mark.parametrize("slot", ["daily", "*-*-* 00:00:00", ["0 0 * * 5", "Sat 00:00"]])
def test_an_on_calendar_text_and_several_schedules_repeat(start, shown, slot):
    assert [True, None, True] == [start(slot, when) for when in ("08 00:00:01", "08 00:00:20", "09 00:00:01")]
    assert "done" == shown("09 12:00")["state"]


def test_a_second_schedule_is_refused_with_its_cure_and_then_added(at, start, shown, zkcoord, path):
    noon, evening = "CRON_TZ=UTC 0 12 * * *", "CRON_TZ=UTC 30 17 * * *"
    start(noon, "08 12:00")
    with pytest.raises(ConfigError, match=r"give --slot twice.*a path of its own"):
        start(evening, "08 17:30")
    at("08 17:00")
    assert 0 == zkcoord("reschedule", "--slot", noon, "--slot", evening, path)[0]
    assert "2027-01-08T17:30" == shown("08 17:00")["next_at"][:16]
    assert start([evening, noon], "08 17:30")
    assert start([noon, evening], "09 12:00")


def fail():
    raise RuntimeError("disk full")


@pytest.mark.slow
def test_trials_change_no_state(start, shown):
    with pytest.raises(RuntimeError):
        start("30 1 * * *", "08 01:30", work=fail)
    for number in range(12):
        start(SlotName(f"test-{number}"), f"08 09:{number:02}")
    assert ("failed", 10) == (shown("08 10:00")["state"], len(shown("08 10:00")["runs"]))
    start(SlotName("2027-01-07T01:30Z"), "08 10:00")  # the night before
    assert "failed" == shown("08 10:00")["state"]
    start("30 1 * * *", "09 01:30")
    with pytest.raises(RuntimeError):
        start(SlotName("test"), "09 09:00", work=fail)
    assert ("done", False) == (shown("09 10:00")["state"], shown("09 10:00")["failing"])


def test_check_fails_from_a_failure_until_a_success_and_while_missing(at, start, zkcoord, path):
    def check():
        return zkcoord("jobs", "--check", path)

    assert 1 == check()[0]  # a mistyped path, or an emptied store
    start("30 1 * * *", "08 01:30")
    assert (0, "", "") == check()
    with pytest.raises(RuntimeError):
        start("30 1 * * *", "09 01:30", work=fail)
    assert (1, True) == (check()[0], "failed" in check()[1])
    assert 1 == start("30 1 * * *", "10 01:30", work=check)[0]
    assert 0 == check()[0]
    at("11 09:00")
    assert (1, True) == (check()[0], "no host has started it" in check()[2])
    assert 0 == zkcoord("jobs", path)[0]


@pytest.mark.parametrize("command", ["jobs", "why"])
def test_commands_say_how_a_job_has_failed(start, zkcoord, path, command):
    with pytest.raises(RuntimeError):
        start("30 1 * * *", "08 01:30", work=fail)
    err = zkcoord(command, path)[2]
    assert f"{path} has failed: attempt 1 at 2027-01-08T01:30Z" in err
    assert "ended with RuntimeError" in err
    assert "keep_output=True" in err
