"""
Seeded deployments change the schedule of a job under timers: rolling ones, rollbacks, and old hosts that restart.

``ZKCOORD_JOB_SEEDS=5000`` runs more seeds: one here for every ten of `test_simulation`.
"""

import logging
import math
import os
from collections import Counter
from datetime import datetime

import pytest

from tests.support.virtual_time.faulty_store import FaultyStore
from tests.support.virtual_time.timer_hosts import Fleet
from tests.support.virtual_time.virtual import VirtualTime
from tests.support.virtual_time.virtual_hosts import prepare
from zkcoord.recipes._jobs.disputes import MAX_HEARTBEAT_INTERVAL_S, MAX_MISSED_HEARTBEATS
from zkcoord.recipes._jobs.timetable import timetable_of

SEEDS, BATCHES = int(os.environ.get("ZKCOORD_JOB_SEEDS", "60")) // 10, 6
SCHEDULES = (
    "minute",
    "2m",
    "7m",
    "CRON_TZ=UTC * * * * *",
    "CRON_TZ=UTC */4 * * * *",
    "CRON_TZ=Asia/Kolkata */4 * * * *",
    "CRON_TZ=UTC 1-59/5 * * * *",
    "CRON_TZ=UTC 0 3 * * *",
)

#: The job has the schedule of the remaining hosts so many seconds after the last other host has gone.
SETTLE_S = (MAX_MISSED_HEARTBEATS + 1) * MAX_HEARTBEAT_INTERVAL_S + 10

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # Hosts die with their loops.


class Simulation:
    def __init__(self, virtual):
        self.virtual, self.random = virtual, virtual.random
        self.memory = FaultyStore(virtual)
        self.memory.latency_s = self.random.choice((0.001, 0.02))
        self.fleet = Fleet(virtual, self.memory, is_async=False)
        self.hosts = []  # all that were ever started, with `schedule`, `since` and `until`
        self.events, self.problems = [], []

    def start(self, schedule):
        self.fleet.is_async = self.random.random() < 0.5
        host = self.fleet.start(self.fleet.job(slot=schedule))
        host.schedule, host.since, host.until = schedule, self.virtual.wall(), math.inf
        self.hosts.append(host)
        return host

    def end(self, host):
        # A host that is killed during a run causes an alarm and a retry, with or without a deployment.
        is_idle = 5 < self.virtual.wall() % 60 < 55
        host.kill() if is_idle and self.random.random() < 0.3 else host.stop()
        host.until = self.virtual.wall()

    def wait(self):
        self.virtual.sleep(self.random.uniform(0, self.random.choice((2, 30, 150))))

    def up(self):
        return [host for host in self.hosts if host.until == math.inf]

    def replace(self, host, schedule):
        self.start(schedule)
        self.wait()
        self.end(host)
        self.wait()

    def roll_out(self, schedule, *, is_halted=False):
        """Replace the hosts with another schedule one by one. One that is still waiting for its turn may restart."""
        while old := [host for host in self.up() if host.schedule != schedule]:
            self.replace(old[0], schedule)
            if len(old) > 1 and self.random.random() < 0.5:
                self.events.append("restart")
                self.end(old[1])
                self.start(old[1].schedule)
                self.wait()
            if is_halted:
                return

    def run(self):
        schedule = self.random.choice(SCHEDULES)
        for _ in range(self.random.choice((1, 2, 3))):
            self.start(schedule)
        alarms = self.fleet.watch(30)
        self.wait()
        for _ in range(2):
            new = self.random.choice([other for other in SCHEDULES if other != schedule])
            kind = self.random.choice(("deployment", "rollback", "halted rollback"))
            self.events.append(kind)
            self.roll_out(new, is_halted=kind == "halted rollback")
            if kind == "deployment":
                schedule = new
            self.roll_out(schedule)
            self.check_follows(schedule)
        self.check_runs()
        return self.problems + [f"alarm at {time}" for time in alarms]

    def check_follows(self, schedule):
        """Each planned time of the remaining hosts runs, punctually, and no other."""
        self.virtual.sleep(SETTLE_S)
        since, table = self.virtual.wall(), timetable_of(schedule)
        self.virtual.sleep_until(since // 60 * 60 + 8 * 60 + 30)
        planned = [table.planned_times_around(since)[1]]
        while planned[-1] < self.virtual.wall():
            planned.append(table.planned_times_around(planned[-1])[1])
        runs = [(moment(name), at) for _, name, _, at in self.fleet.runs if moment(name) > since]
        if planned[:-1] != [due for due, at in runs if at - due < 2]:
            self.problems.append(f"the job does not follow {schedule}: {runs}")

    def check_runs(self):
        for due, count in Counter(moment(name) for _, name, *_ in self.fleet.runs).items():
            if count > 1:
                self.problems.append(f"{due} has run {count} times")
        for _, name, host, _ in self.fleet.runs:
            peers = [other for other in self.hosts if other.schedule == host.schedule]
            if not any(other.since <= moment(name) <= other.until + SETTLE_S for other in peers):
                self.problems.append(f"the start of {host} has run {name}, which no host had planned")


def moment(name):
    return datetime.fromisoformat(name).timestamp()


@pytest.mark.slow
@pytest.mark.parametrize("batch", range(BATCHES))
def test_job_follows_the_remaining_hosts_without_a_double_run_or_an_alarm(batch, monkeypatch, caplog):
    prepare(monkeypatch)
    caplog.set_level(logging.CRITICAL, "zkcoord")
    for seed in range(batch, SEEDS, BATCHES):
        with VirtualTime(seed=seed) as virtual:
            simulation = Simulation(virtual)
            problems = simulation.run()
        assert not problems, f"seed {seed}, with {simulation.events}"
        assert simulation.fleet.runs or "0 3" in simulation.hosts[-1].schedule
