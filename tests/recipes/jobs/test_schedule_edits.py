"""An edited schedule under `Scheduler` and `AsyncScheduler`, in virtual time. It begins on January 4 at 12:00 UTC."""

import asyncio
from datetime import UTC, datetime

import pytest

from tests.support.virtual_time.timer_hosts import HOURLY, Fleet
from zkcoord import ConfigError
from zkcoord._runtime.deadline import Deadline
from zkcoord.cli.app import run
from zkcoord.recipes._jobs import disputes
from zkcoord.recipes._jobs.jobs import Job

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # Hosts die with their grants.


def hourly(minute):
    return f"CRON_TZ=UTC {minute} * * * *"


def daily(hour, zone="UTC"):
    return f"CRON_TZ={zone} 0 {hour} * * *"


class Deployments(Fleet):
    def host(self, slot, catch_up=None, **options):
        return self.start(self.job(slot=slot, **options), catch_up=catch_up)

    def began(self):
        """Return the minute in which each run began."""
        return [f"{datetime.fromtimestamp(at, UTC):%H:%M}" for *_, at in self.runs]

    def stored(self):
        return Job("/a", self.memory.url).read_history(Deadline(1)).schedule


@pytest.fixture(params=["threads", "asyncio"])
def fleet(request, virtual, memory, monkeypatch):
    for module in ("timer", "timer_async"):  # No clock is stepped here.
        monkeypatch.setattr(f"zkcoord.recipes._jobs.{module}.MAX_SLEEP_S", 3600.0)
    return Deployments(virtual, memory, request.param == "asyncio")


def changes(caplog):
    return [text for text in caplog.messages if "the schedule has changed" in text]


@pytest.mark.parametrize(
    ("order", "old", "new", "began"),
    [
        ("rolling", hourly(0), hourly(40), ["13:00", "13:40"]),
        (
            "old host stops first",
            hourly(0),
            hourly(5),
            ["13:00", "14:05"],
        ),  # 13:05 has passed before the edit.
        ("old host is killed", "30m", daily(14), ["12:30", "13:00", "14:00"]),
        ("rolling", daily(3), "30m", ["13:30", "14:00"]),
        ("rolling", "hour", "day", ["13:00"]),
        ("old host stops first", "day", "hour", ["14:00"]),
        ("rolling", "hour", HOURLY, ["13:00", "14:00"]),
        ("old host is killed", daily(14), daily(15, "Europe/Berlin"), ["14:00"]),
        ("rolling", hourly(0), [hourly(0), "*-*-* 13:45 UTC"], ["13:00", "13:45", "14:00"]),
    ],
    ids=str,
)
def test_job_follows_an_edit_without_an_extra_run_or_an_alarm(fleet, caplog, order, old, new, began):
    alarms, host = fleet.watch(240), fleet.host(old)
    fleet.until("13:10")
    if order == "old host stops first":
        host.stop()
    fleet.host(new)
    fleet.until("13:12")
    host.kill() if "killed" in order else host.stop()
    fleet.until("14:15")
    assert (began, []) == (fleet.began(), alarms)
    assert 1 == len(changes(caplog)) == len(caplog.messages)


def test_log_names_both_schedules_and_the_next_run(fleet, caplog):
    fleet.host("5m")
    fleet.until("12:01")
    fleet.host(daily(3, "Europe/Berlin"))
    fleet.until("12:06")
    assert [
        "/a: the schedule has changed from 5m to 0 3 * * * (Europe/Berlin); the next run is at 2027-01-05 02:00:00Z",
        "/a: the job keeps the schedule 0 3 * * * (Europe/Berlin) of other hosts, but this host has 5m",
        "/a: 2027-01-04T12:05Z is not run: the job has the schedule 0 3 * * * (Europe/Berlin) of other hosts",
    ] == [text.partition(": it does not")[0] for text in caplog.messages]


@pytest.mark.slow
@pytest.mark.parametrize("at", ["12:20", "14:20"], ids=["at once", "after the dispute"])
def test_job_follows_a_rollback(fleet, caplog, at):
    alarms, first = fleet.watch(240), fleet.host(hourly(30))
    fleet.until("12:10")
    second = fleet.host(hourly(50))
    fleet.until("12:11")
    first.stop()
    fleet.until(at)
    before = len(fleet.runs)
    fleet.host(hourly(30))
    fleet.virtual.sleep(120)
    second.stop()
    fleet.virtual.sleep(3600)
    assert (["30"], []) == ([time[3:] for time in fleet.began()[before:]], alarms)
    assert 2 == len(changes(caplog))


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [(13, 17), (17, 13)])
def test_old_hosts_keep_their_run_if_a_deployment_is_withdrawn(fleet, old, new):
    """The old host is idle all the time, so it sees nothing of the new one."""
    alarms = fleet.watch(600)
    fleet.host(daily(old), catch_up=0)
    fleet.until("12:10")
    failed = fleet.host(daily(new))
    fleet.until("12:20")
    failed.kill()
    fleet.until("17:01")
    assert ([f"{old}:00"], []) == (fleet.began(), alarms)


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["restart", "reschedule"])
def test_operator_ends_the_alarm_after_a_deployment_that_ran_and_was_withdrawn(fleet, memory, remedy):
    alarms, host = fleet.watch(60), fleet.host(daily(13))
    fleet.until("12:01")
    withdrawn = fleet.host("5m")
    fleet.until("12:06")
    withdrawn.stop()
    fleet.until("12:15")
    assert alarms  # The store looks as if all hosts had died.

    if remedy == "restart":
        host.stop()
        fleet.host(daily(13))
    else:
        assert 0 == run(["--hosts", memory.url, "reschedule", "--slot", daily(13), "/a"])
    fleet.until("12:16")
    alarms.clear()
    fleet.until("13:01")
    assert (["12:05", "13:00"], []) == (fleet.began(), alarms)


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [(13, 14), (14, 13)])
def test_old_host_that_restarts_during_a_deployment_costs_no_run(fleet, caplog, old, new):
    alarms, host = fleet.watch(600), fleet.host(daily(old))
    fleet.until("12:10")
    first = fleet.host(daily(new), catch_up=0)
    fleet.until("12:11")
    fleet.host(daily(new), catch_up=0)
    first.stop()  # The host that has changed the schedule need not stay.
    fleet.until("12:40")
    host.kill()
    host = fleet.host(daily(old))
    fleet.until("12:45")
    host.stop()
    fleet.until("14:10")
    assert ([f"{new}:00"], []) == (fleet.began(), alarms)
    assert 1 == len(changes(caplog))


@pytest.mark.slow
@pytest.mark.parametrize("event", ["restarts", "outages", "a wrong clock"])
def test_hosts_that_disagree_for_good_keep_one_schedule_and_warn(fleet, virtual, memory, caplog, event):
    slots, hosts = ["CRON_TZ=UTC 0 * * * *", "CRON_TZ=Asia/Kolkata 0 * * * *"], []
    for slot in slots:
        hosts.append(fleet.host(slot))
        virtual.sleep(60)
    for number in range(4):
        fleet.until(f"{12 + number // 2}:{10 + number % 2 * 30}")
        if event == "restarts":
            hosts[number % 2].stop()
            virtual.sleep(20)
            hosts[number % 2] = fleet.host(slots[number % 2])
        elif event == "outages":
            memory.go_down(90 + 7 * number)
        elif event == "a wrong clock" and number == 2:
            hosts[0].ahead_s = 600
    fleet.until("14:20")
    assert ["12:30", "13:30"] == fleet.began()
    assert 1 == len(changes(caplog))
    assert 2 == caplog.text.count("is not run: the job has the schedule 0 * * * * (Asia/Kolkata)")


@pytest.mark.slow
def test_host_with_a_clock_in_the_future_does_not_keep_the_schedule_after_its_end(fleet):
    fleet.host(hourly(30))
    fleet.until("12:01")
    wrong = fleet.host(daily(3))
    wrong.ahead_s = 10 * 3600
    fleet.until("12:35")
    wrong.kill()
    fleet.until("13:31")
    assert "13:30" == fleet.began()[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("leaves", "last"),
    [
        ("12:59:50", "13:00"),  # It is gone at 13:00, but its silence is still too short to tell.
        ("13:10", "13:01"),  # It has done the run of this hour.
    ],
)
def test_planned_time_during_a_rollback_runs_if_the_other_hosts_were_gone(fleet, leaves, last):
    fleet.host(hourly(0))
    fleet.virtual.sleep(1)
    other = fleet.host("CRON_TZ=UTC 1,45 * * * *")
    fleet.until(leaves)
    other.stop()
    fleet.until("13:59")
    names = [name for name, _ in fleet.times()]
    assert ["12:01", "12:45", last] == names


@pytest.mark.slow
def test_period_is_not_left_without_a_run_if_hosts_leave_between_the_two_times(fleet):
    fleet.host(hourly(0))
    fleet.virtual.sleep(1)
    other = fleet.host(hourly(15))
    fleet.until("13:05")
    other.stop()
    fleet.until("14:01")
    assert ["12:15", "13:00", "14:00"] == [name for name, _ in fleet.times()]


@pytest.mark.slow
def test_edit_waits_for_the_run_that_is_going_on(fleet):
    alarms, host = fleet.watch(60), fleet.host(hourly(0), takes_s=600)
    fleet.until("13:01")
    fleet.host(hourly(30))
    fleet.until("13:05")
    assert "0 * * * *" == fleet.stored()
    host.stop()
    fleet.until("13:31")
    assert (["13:00", "13:30"], []) == (fleet.began(), alarms)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["killed", "failed"])
def test_run_that_the_deployment_has_interrupted_is_retried(fleet, memory, end):
    host = fleet.host(hourly(0), takes_s=600, fails=lambda attempt: end == "failed", retry_delay=60)
    fleet.until("13:00:30")
    fleet.host(hourly(30))
    if end == "killed":
        host.kill()
    fleet.until("13:31")
    runs = Job("/a", memory.url).read_history(Deadline(1)).runs
    assert [("13:00", 2, "done"), ("13:30", 1, "done")] == [
        (r.slot[11:16], r.number, r.state) for r in runs[1:]
    ]


@pytest.mark.slow
def test_time_that_both_schedules_have_runs_once_under_two_names(fleet):
    """The clock of the old host is ahead, so it has done 13:00 before the new host starts."""
    alarms, host = fleet.watch(240), fleet.host("hour")
    host.ahead_s = 30
    fleet.until("12:59:40")
    host.stop()
    fleet.host(HOURLY)
    fleet.until("14:01")
    assert (["12:59", "14:00"], []) == (fleet.began(), alarms)


def test_day_that_is_done_in_the_former_zone_is_neither_repeated_nor_missing(fleet):
    alarms, host = fleet.watch(1800), fleet.host("CRON_TZ=Asia/Tokyo day")
    fleet.until("16:00")
    host.stop()
    host = fleet.host("CRON_TZ=UTC day")
    fleet.until("16:01")
    host.stop()  # A day of heartbeats would only make this test slow.
    fleet.until("23:59", day=5)
    fleet.host("CRON_TZ=UTC day")
    fleet.until("00:01", day=6)
    assert (["2027-01-05", "2027-01-06"], []) == ([name for _, name, *_ in fleet.runs], alarms)


def test_job_is_missing_by_its_new_schedule(fleet):
    alarms, host = fleet.watch(60), fleet.host(daily(3))
    fleet.until("12:01")
    host.stop()
    host = fleet.host("5m")
    fleet.until("12:06")
    host.stop()
    fleet.until("12:14")
    assert alarms


def test_edit_keeps_the_history_and_a_pause(fleet, memory):
    host = fleet.host("5m")
    fleet.until("12:06")
    assert 0 == run(["--hosts", memory.url, "pause", "/a", "--for", "10m"])
    host.stop()
    fleet.host("10m")
    fleet.until("12:21")
    assert ["12:05", "12:20"] == [
        one.slot[11:16] for one in Job("/a", memory.url).read_history(Deadline(1)).runs
    ]


@pytest.mark.slow
def test_operator_chooses_among_hosts_that_disagree(fleet, memory):
    fleet.host(hourly(0))
    fleet.virtual.sleep(1)
    fleet.host(hourly(30))
    fleet.until("13:10")
    assert 0 == run(["--hosts", memory.url, "reschedule", "--slot", hourly(0), "/a"])
    fleet.until("15:10")
    assert ["12:30", "14:00", "15:00"] == fleet.began()


@pytest.mark.slow
def test_timer_yields_to_an_operator_until_that_schedule_misses_a_run(fleet, virtual, memory):
    """The other host has no timer of zkcoord's, and so sends no heartbeats."""

    def call():
        result = fleet.job(slot=hourly(30))()()
        return asyncio.run(result) if fleet.is_async else result

    alarms, host = fleet.watch(60), fleet.host(hourly(0))
    fleet.until("12:10")
    with pytest.raises(ConfigError, match="zkcoord reschedule"):
        call()
    assert 0 == run(["--hosts", memory.url, "reschedule", "--slot", hourly(30), "/a"])
    for hour in (12, 13):
        fleet.until(f"{hour}:30")
        call()
        virtual.sleep(35 * 60)
        host.stop()
        host = fleet.host(hourly(0))
    fleet.until("15:01")
    assert (["12:30", "13:30", "15:00"], []) == (fleet.began(), alarms)


@pytest.mark.slow
def test_timer_is_idle_again_after_the_dispute(fleet, memory):
    host = fleet.host("5m")
    fleet.until("12:01")
    host.stop()
    fleet.host(daily(3))
    fleet.until("13:10")
    steps = memory.steps.total()
    fleet.until("23:00")
    assert steps == memory.steps.total()
    assert ["/a"] == [*memory.lock_states["/a/lock"].records]


@pytest.mark.parametrize("fields", [{"beat_at": "now"}, {"beat_s": 0}, {"rival_beat_s": None}, {"new": 1}])
def test_unreadable_dispute_is_over(fields):
    assert disputes.Dispute() == disputes.dispute_of(fields)


def test_rival_that_is_first_after_an_outage_waits_for_the_heartbeat():
    dispute = disputes.Dispute(holder="2m", beat_at=1000.0, beat_s=25.0)
    rival = disputes.ConflictingSchedule(is_starting=True)
    polls = [rival.may_replace("5m", "2m", dispute, None, now) for now in (1001.0, 2000.0, 2025.0, 2050.0)]
    assert [False, False, False, True] == polls


@pytest.mark.parametrize(
    ("old", "new", "slots", "left_out"),
    [
        (daily(13), [daily(13), daily(1)], ["13:00"], []),
        ([daily(13), daily(1)], daily(13), ["13:00"], []),
        (daily(13), daily(14, "Europe/Berlin"), ["13:00"], []),
        ("hour", "30m", ["13:00"], []),
        ("5m", HOURLY, ["13:00"], ["13:00 13:10"]),
        (HOURLY, "5m", ["13:10"], ["13:00 13:00"]),  # As without an edit, only the newest time is caught up.
        (HOURLY, hourly(5), [], ["13:00 13:00"]),
    ],
    ids=str,
)
def test_edit_keeps_a_missed_run_that_both_schedules_plan(fleet, caplog, old, new, slots, left_out):
    host = fleet.host(old)
    fleet.until("12:59")
    host.stop()
    fleet.runs.clear()
    fleet.until("13:12")
    for _ in range(2):
        fleet.host(new)
    fleet.until("13:14")
    assert slots == [slot for slot, _ in fleet.times()]
    lost = [one.zkcoord_fields for one in caplog.records if one.zkcoord_event == "scheduler.times_left_out"]
    assert left_out == [f"{one['first'][11:16]} {one['last'][11:16]}" for one in lost]


@pytest.mark.parametrize("is_done", [True, False], ids=["done", "too late"])
def test_edit_does_not_catch_up_a_shared_run_that_is(fleet, caplog, is_done):
    host = fleet.host(daily(13))
    fleet.until("13:01" if is_done else "12:59")
    host.stop()
    fleet.until("13:12")
    fleet.host([daily(13), daily(1)], catch_up=None if is_done else 60)
    fleet.until("13:30")
    assert (["13:00"] * is_done, not is_done) == (fleet.began(), "13:00Z is not caught up" in caplog.text)
