"""Each shipped alert fires when it should and is quiet otherwise, as Prometheus' own `promtool` evaluates it."""

import json
import re
import shutil
import subprocess
from collections import defaultdict
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from zkcoord._lock.members import Member
from zkcoord._stores.zookeeper.monitoring.table import LockRow
from zkcoord.cli.commands.jobs import JobStatus
from zkcoord.cli.commands.queues import WorkQueueCounts
from zkcoord.cli.common.shards import ShardOwnership
from zkcoord.cli.exporter.metrics import LockCollector
from zkcoord.cli.exporter.scrape import ScrapeResult
from zkcoord.recipes._jobs.pauses import Pause, Pauses
from zkcoord.recipes._jobs.slots import JobAttempt, JobHistory, SlotState, slot_at

pytestmark = [pytest.mark.system, pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")]

ALERTS = Path(__file__).resolve().parents[2] / "docs" / "howto" / "prometheus" / "alerts.yaml"
START = datetime(2027, 1, 8, tzinfo=UTC).timestamp()
NIGHTLY, FREQUENT = ("0 0 * * *", 1_440), ("*/5 * * * *", 5)


@pytest.fixture
def fires(tmp_path):
    """``fires(series, {minute: names})`` asserts which alerts fire at some minutes. Series have a value a minute."""

    def check(series, expected):
        questions = [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"}) > bool 0',
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names.split()],
            }
            for minute, names in expected.items()
        ]
        series = {'up{job="zkcoord"}': f"1x{max(expected)}", **series}
        inputs = [{"series": name, "values": values} for name, values in series.items()]
        test = {"interval": "1m", "input_series": inputs, "promql_expr_test": questions}
        file = tmp_path / "test.json"
        file.write_text(
            json.dumps({"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": [test]})
        )
        done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
        assert 0 == done.returncode, done.stdout + done.stderr

    return check


def scraped(schedule, period, runs, minutes, pauses=()):
    """
    Return the exporter's series for a job. Each run has a letter for each attempt, and these take two minutes in all.

    "d" is done, "f" has failed, and the host of "k" is killed. "t" is a trial that succeeds.
    """
    events = defaultdict(list)
    for index, attempts in enumerate(runs):
        slot = slot_at(f"CRON_TZ=UTC {schedule}", datetime.fromtimestamp(START + index * period * 60, UTC))
        for number, letter in enumerate(attempts):
            events[index * period + 2 * number // len(attempts)].append((slot, number + 1, None))
            events[index * period + 2 * (number + 1) // len(attempts)].append((slot, number + 1, letter))
    job, scrapes = JobStatus("/backup", JobHistory(), pauses=Pauses(pauses)), []
    for minute in range(minutes + 1):
        now = START + minute * 60
        for slot, number, letter in events[minute]:
            history = job.history
            if letter is None:
                is_trial = runs[minute // period][number - 1] == "t"
                slot = slot_at("test", datetime.fromtimestamp(now, UTC)) if is_trial else slot
                run = JobAttempt(slot.name, slot.due, slot.asked, number, SlotState.RUNNING, "host", now)
                history = history.add(run, slot.schedule, slot.plan)
            elif letter != "k":
                history = history.with_last_ended(SlotState.FAILED if letter == "f" else SlotState.DONE, 60.0)
            job = replace(job, history=history, is_held=letter is None)
        scrapes.append(found_at(minute, jobs=(job,)))
    return series_of(scrapes)


def moment(minute):
    return datetime.fromtimestamp(START + minute * 60, UTC)


def found_at(minute, **seen):
    return ScrapeResult(None, 0.1, 3, 0.01, 0.0, 0, 0, moment(minute), **seen)


def series_of(scrapes, depth=None):
    """Return the exporter's series for one scrape a minute."""
    series = defaultdict(dict)
    for minute, found in enumerate(scrapes):
        for family in LockCollector(SimpleNamespace(scrape=lambda found=found: found), "/", depth).collect():
            for sample in family.samples:
                labels = ",".join(f'{name}="{value}"' for name, value in sample.labels.items())
                series[f"{sample.name}{{{labels}}}"][minute] = float(sample.value)
    return {
        name: " ".join(str(values.get(minute, "stale")) for minute in range(len(scrapes)))
        for name, values in series.items()
    }


@pytest.mark.parametrize("job", [NIGHTLY, FREQUENT], ids=["nightly", "five minutes"])
class TestJobs:
    @pytest.mark.parametrize("failure", ["fff", "k", "ft"], ids=["fails", "dies", "trial afterwards"])
    def test_a_failure_fires_through_the_next_run_until_one_succeeds(self, fires, job, failure):
        period = job[1]
        series = scraped(*job, [failure, failure, "d"], 2 * period + 3)
        firing = dict.fromkeys((4, period, period + 1, 2 * period + 1), "JobFailed")
        fires(series, {1: "", **firing, 2 * period + 3: ""})

    def test_an_attempt_that_the_next_one_mends_is_quiet(self, fires, job):
        fires(scraped(*job, ["fd", "kd"], job[1] + 4), dict.fromkeys((2, 3, 4, job[1] + 3, job[1] + 4), ""))

    def test_a_run_that_is_left_out_fires_until_the_next(self, fires, job):
        period, late = job[1], 181 if job is NIGHTLY else 3
        series = scraped(*job, ["d", "", "d"], 2 * period + 1)
        fires(series, {period + 1: "", period + late: "JobDidNotRun", 2 * period + 1: ""})

    def test_a_pause_is_quiet_until_a_run_after_it_is_left_out(self, fires, job):
        period, late = job[1], 181 if job is NIGHTLY else 3
        series = scraped(*job, ["d"], 2 * period + late, (Pause(START + 180, START + period * 90),))
        fires(series, {period + late: "", 2 * period: "", 2 * period + late: "JobDidNotRun"})


def backlog(items, claimed="8x90"):
    return {'zkcoord_queue_items{path="/a"}': items, 'zkcoord_queue_claimed{path="/a"}': claimed}


#: Series that are fine for ten minutes and then go wrong, and the minute from which the alert fires.
OTHERS = {
    "ZooKeeperDoesNotAnswer": ({"zkcoord_heartbeat_age_seconds": "0x9 60+60x30"}, 11),
    "LocksAreNotWatched": ({'up{job="zkcoord"}': "1x9 0x30"}, 15),
    "LockDeadlock": ({'zkcoord_deadlocks{certain="yes"}': "0x9 1x30"}, 11),
    "LockDeadlockPossible": ({'zkcoord_deadlocks{certain="no"}': "0x9 1x30"}, 25),
    "LockWasBroken": ({"zkcoord_breaks_total": "0x9 1x30"}, 10),
    "LockWaitIsLong": ({'zkcoord_lock_wait_age_seconds{path="/a"}': "0x9 60+60x30"}, 25),
    "LockIsHeldLong": (
        {
            'zkcoord_lock_hold_age_seconds{path="/a"}': "90000x40",
            'zkcoord_lock_wait_age_seconds{path="/a"}': "_x10 5x30",
        },
        10,
    ),
    "LockQueueIsLong": ({'zkcoord_lock_waiters{path="/a"}': "100x9 101x30"}, 20),
    "LockSequencesEnd": ({"zkcoord_sequences_left": "300000000x9 100000000x30"}, 10),
    "QueueHasDeadLetters": ({'zkcoord_queue_dead{path="/a"}': "0x9 1x30"}, 15),
    "QueueBacklogDoesNotShrink": (backlog("108x9 109+5x40"), 40),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_alerts_fire_on_time(fires, name):
    series, minute = OTHERS[name]
    fires(series, {minute - 1: "", minute: name})


def row(path, held_minute, waiting_minute, waiters, owner=None):
    """Return a lock with one holder. Its members have this owner."""
    members = tuple(Member(path, str(at), "exclusive", at, at, not at, 0, owner=owner) for at in range(2))
    return LockRow(path, "redis", 1, waiters, moment(held_minute), moment(waiting_minute), None, members)


def busy_but_healthy(minute):
    """A backup of hours and a leader of weeks with 150 standby hosts each, a job that is retried, and a busy lock."""
    slot = slot_at("CRON_TZ=UTC 0 0 * * *", moment(0))
    run = JobAttempt(slot.name, slot.due, slot.asked, 1, SlotState.RUNNING, "host", START)
    running = JobHistory().add(run, slot.schedule, slot.plan)
    retried = running.with_last_updated(retry_at=START + 3600).with_last_ended(SlotState.FAILED, 1.0)
    rows = (
        row("/app/backup/lock", 0, 0, 150),
        row("/app/leader", -30_000, -30_000, 150, owner="election-1"),
        row("/app/orders", minute - 0.1, minute - 0.1, 20),
    )
    jobs = JobStatus("/app/backup", running, is_held=True), JobStatus("/app/import", retried)
    return found_at(minute, rows=rows, jobs=jobs)


@pytest.mark.parametrize("depth", [None, 1])
def test_no_alert_fires_on_jobs_and_elections_that_work_as_designed(fires, depth):
    fires(series_of([busy_but_healthy(minute) for minute in range(41)], depth), dict.fromkeys(range(41), ""))


@pytest.mark.parametrize("depth", [None, 1])
@pytest.mark.parametrize("end", ["recovers", "is forgotten"])
def test_a_shard_that_is_owned_only_now_and_then_fires_until_that_ends(fires, depth, end):
    def at(minute):
        unowned = ("/app/shards/shard-00007",) * (5 <= minute < 20 and minute % 4 != 0)
        is_gone = minute >= 20 and end == "is forgotten"
        return found_at(minute, partitioners=() if is_gone else (ShardOwnership("/app/shards", 12, unowned),))

    firing = dict.fromkeys(range(12, 20), "ShardHasNoOwner")
    fires(series_of([*map(at, range(26))], depth), {6: "", **firing, 20 if end == "is forgotten" else 24: ""})


#: For each alert, a history that comes close to it and recovers by itself.
HEALTHY = {
    "ZooKeeperDoesNotAnswer": {"zkcoord_up": "1x9 0 1x20", "zkcoord_heartbeat_age_seconds": "0x9 40 0x20"},
    "LocksAreNotWatched": {'up{job="zkcoord"}': "1x9 0x3 1x20"},
    "JobDidNotRun": {'zkcoord_job_state{path="/a",state="running"}': "1x30"},
    "JobFailed": {'zkcoord_job_failing{path="/a"}': "0x9 1 1 0x20"},
    "LockDeadlock": {'zkcoord_deadlocks{certain="yes"}': "0x9 1 0x20"},
    "LockDeadlockPossible": {'zkcoord_deadlocks{certain="no"}': "0x9 1x10 0x20"},
    "LockWasBroken": {"zkcoord_breaks_total": "3x9 0x20"},  # the exporter restarts
    "LockWaitIsLong": {'zkcoord_lock_wait_age_seconds{path="/a"}': "0+60x14 0+60x14"},
    "LockIsHeldLong": {'zkcoord_lock_hold_age_seconds{path="/a"}': "90000+60x30"},
    "ReservationIsHeldLong": {'zkcoord_reservation_hold_age_seconds{path="/a"}': "13500+60x14 0+60x14"},
    "LockQueueIsLong": {'zkcoord_lock_waiters{path="/a"}': "0x9 500x8 0x20"},
    "ShardHasNoOwner": {
        'zkcoord_shards{path="/a"}': "12x30",
        'zkcoord_shards_owned{path="/a"}': "0 12x8 0 9 12x5 11 12x20",
    },
    "LockSequencesEnd": {"zkcoord_sequences_left": "2000000000-1000000x30"},
    "QueueHasDeadLetters": {'zkcoord_queue_dead{path="/a"}': "0x9 2x3 0x20"},
    "QueueBacklogDoesNotShrink": backlog("8 5000x25 8x5"),
}


@pytest.mark.parametrize("name", HEALTHY)
def test_each_alert_is_quiet_on_a_healthy_history(fires, name):
    fires(HEALTHY[name], dict.fromkeys(range(30), ""))


@pytest.mark.parametrize(
    ("series", "firing"),
    [
        pytest.param(backlog("500x90", "0x90"), range(30, 90), id="no workers"),
        pytest.param(backlog(" ".join(["520 500 480"] * 30)), range(30, 90), id="wavers"),
        pytest.param(backlog("500x49 490-10x40"), range(30, 56), id="more workers come"),
        pytest.param(backlog("8x9 100000-10x80"), (), id="a burst drains slowly"),
        pytest.param(backlog("500x90", "450x90"), (), id="many are at work"),
    ],
)
def test_backlog_fires_only_while_it_does_not_shrink(fires, series, firing):
    fires(series, {minute: "QueueBacklogDoesNotShrink" * (minute in firing) for minute in range(0, 90, 4)})


@pytest.mark.parametrize("depth", [None, 1])
@pytest.mark.parametrize(
    ("queue", "alerts"), [("/app/mail", ""), ("/app/other", "LockIsHeldLong LockQueueIsLong LockWaitIsLong")]
)
def test_idle_workers_are_quiet_but_a_lock_of_the_same_name_is_not(fires, depth, queue, alerts):
    rows, backlogs = (
        (row("/app/mail/consumers/idle", -30_000, -30_000, 150),),
        (WorkQueueCounts(queue, 0, 0, 0),),
    )
    fires(
        series_of([found_at(minute, rows=rows, queue_counts=backlogs) for minute in range(21)], depth),
        {20: alerts},
    )


def test_no_alert_is_without_a_test():
    shipped = set(re.findall(r"- alert: (\w+)", ALERTS.read_text("utf-8")))
    assert (
        shipped
        == {*OTHERS, "JobFailed", "JobDidNotRun", "ReservationIsHeldLong", "ShardHasNoOwner"}
        == set(HEALTHY)
    )


@pytest.mark.parametrize("dialect", ["redis", "sql"])
def test_long_queue_of_which_the_store_sees_only_the_front_fires(fires, dialect):
    series = {
        f'zkcoord_lock_waiters{{path="/a",dialect="{dialect}"}}': "16x40",
        'zkcoord_waiters{instance="web-1"}': "50x9 51x30",
        'zkcoord_waiters{instance="web-2"}': "50x40",
    }
    fires(series, {19: "", 20: "LockQueueIsLong"})


def test_standby_hosts_that_report_themselves_as_waiters_are_quiet(fires):
    series = {'zkcoord_lock_waiters{path="/leader",dialect="redis"}': "0x30", "zkcoord_waiters": "150x30"}
    fires(series, {30: ""})


@pytest.mark.parametrize(
    ("items", "alerts"),
    [
        pytest.param(lambda at: 1000 + 100 * at - 2000 * (at // 30), "QueueBacklogDoesNotShrink", id="dips"),
        pytest.param(lambda at: "stale" if at % 25 == 24 else 500, "QueueBacklogDoesNotShrink", id="gaps"),
        pytest.param(lambda at: 8 if at < 90 else 100_000 - 50 * at, "", id="a burst drains for hours"),
    ],
)
def test_backlog_is_judged_by_its_trend_over_hours(fires, items, alerts):
    values = [str(items(minute)) for minute in range(240)]
    claimed = (value if value == "stale" else "8" for value in values)
    fires(backlog(" ".join(values), " ".join(claimed)), dict.fromkeys(range(120, 240, 4), alerts))


def test_a_place_that_is_held_for_hours(fires):
    ages = {'zkcoord_reservation_hold_age_seconds{path="/restart"}': "0+60x250 stale"}
    fires(ages, {239: "", 242: "ReservationIsHeldLong", 253: ""})
