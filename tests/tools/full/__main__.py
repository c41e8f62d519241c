"""
The runs that are too long for every day, or draw at random: ``python -m tests.tools.full NAME [--count N] [--seed N]``.

A run is cut into batches, each with a seed of its own, which is printed and repeats it. What a seed finds becomes a
fixed case of the ordinary run, which draws the same each time. What is done is written down: a run that was interrupted
goes on behind its last whole batch, unless ``--again``.
"""

import argparse
import json
import os
import random
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.promises.matrix.expected import CELLS
from tests.support.checks import margins

ROOT = Path(__file__).parents[3]
STATE = ROOT / ".pytest_cache" / "full-runs.json"
MARGINS = STATE.with_name("margins.jsonl")


@dataclass(frozen=True)
class Run:
    """
    One long run.

    Attributes:
        target: what pytest is given, separated by spaces.
        variable: the environment variable that tells the test how much to do.
        batch: how much in one go.
        count: how much in all, unless the command line says otherwise.
        has_margins: the test keeps its margins (`tests.support.checks.margins`); they are shown at the end.
    """

    target: str
    variable: str
    batch: int
    count: int
    about: str
    has_margins: bool = False


RUNS = {
    "chance": Run(
        "tests --ignore=tests/promises --ignore=tests/interop --ignore=tests/docs --ignore=tests/tools",
        "ZKCOORD_CHANCE",
        1,
        5,
        "runs of the tests that draw, with other examples, and of their neighbours in another order",
    ),
    "differential": Run(
        "tests/server/test_differential.py::test_random_operations_look_the_same_on_both",
        "ZKCOORD_DIFFERENTIAL_EXAMPLES",
        2_000,
        50_000,
        "random operations on the embedded server and on a real one",
    ),
    "cycles": Run(
        "tests/promises/test_resources.py::test_cycles_leave_everything_as_it_was",
        "ZKCOORD_CYCLES",
        10_000,
        10_000,
        "acquires and releases, after which everything is as it was",
    ),
    "simulation": Run(
        "tests/promises/simulation/test_simulation.py::test_no_schedule_breaks_a_promise",
        "ZKCOORD_SIMULATION_SEEDS",
        25_000,
        1_000_000,
        "schedules of the real engine on a simulated ensemble, in virtual time",
    ),
    "server-speed": Run(
        "tests/tools/bench/server_speed.py",
        "ZKCOORD_ZNODES",
        100_000,
        100_000,
        "znodes in the embedded server's memory; how soon it answers, and how fast beside a real one",
    ),
    "lease-model": Run(
        "tests/promises/model/test_lease_model.py",
        "ZKCOORD_LEASE_MODEL",
        1,
        1,
        "search of every order of events for two clients that believe in one lock",
    ),
    "refusals": Run(
        "tests/stores/zookeeper/coordinator/real_refusals.py",
        "ZKCOORD_REFUSALS",
        1,
        1,
        "rounds of all ways in which a real server turns a client away, with SASL and Kerberos",
    ),
    "hostile": Run(
        "tests/server/test_hostile.py::test_memory_stays_bounded_under_masses_of_broken_frames",
        "ZKCOORD_HOSTILE_FRAMES",
        100_000,
        100_000,
        "broken frames against the embedded server",
    ),
    "matrix": Run(
        "tests/promises/matrix/test_matrix_real.py::test_cell",
        "ZKCOORD_MATRIX_CELLS",
        80,
        sum(not cell.point.is_cold for cell in CELLS),
        "cells of the fault matrix on a real server",
    ),
    "tasks": Run(
        "tests/promises/test_many_tasks.py",
        "ZKCOORD_TASKS",
        10_000,
        10_000,
        "tasks of one process that wait at once",
    ),
    "asyncio": Run(
        "tests -k asyncio",
        "ZKCOORD_TEST_ASYNCIO",
        1,
        1,
        "runs of all tests that can be on asyncio, on both servers",
    ),
    "uvloop": Run(
        "tests -k asyncio",
        "ZKCOORD_TEST_UVLOOP",
        1,
        1,
        "runs of the same tests on uvloop",
    ),
    "ensemble": Run(
        "tests/promises/ensemble/test_follower_cut.py::test_holder_on_a_follower_that_is_cut_off_sees_its_loss_first"
        " tests/promises/ensemble/stalling_holders.py",
        "ZKCOORD_ENSEMBLE_RUNS",
        5,
        20,
        "cuts of a follower from its leader under holders of every kind, with sessions of 4, 6 and 15 s each,"
        " and as many server faults under holders that stall and waits that end",
        has_margins=True,
    ),
    "late-pings": Run(
        "tests/promises/ensemble/test_late_pings.py",
        "ZKCOORD_LATE_PINGS",
        4,
        4,
        "late pings under one holder, and as many paused leaders and restarted followers under 15 to 25",
        has_margins=True,
    ),
    "deserted": Run(
        "tests/promises/ensemble/test_leader_deserted.py",
        "ZKCOORD_DESERTED",
        1,
        10,
        "times that a leader is deserted under 8 holders with sessions of 4, 6, 10 and 15 s",
        has_margins=True,
    ),
    "quiet": Run(
        "tests/promises/ensemble/test_follower_cut.py::test_no_grant_is_lost_while_nothing_happens",
        "ZKCOORD_QUIET_S",
        60,
        60,
        "seconds of holding while nothing happens",
    ),
    "blips": Run(
        "tests/promises/test_blips.py",
        "ZKCOORD_BLIPS",
        50,
        50,
        "breaks of a connection shorter than T/4, of each session time",
    ),
    "listing": Run(
        "tests/cli/commands/test_many_locks.py",
        "ZKCOORD_LISTED_LOCKS",
        10_000,
        10_000,
        "locks of three members each, listed by the command line",
    ),
    "incident": Run(
        "tests/cli/commands/test_incident.py",
        "ZKCOORD_INCIDENT_LOCKS",
        10_000,
        10_000,
        "locks of all libraries, among which the command line answers the questions of an incident",
    ),
    "gc": Run(
        "tests/cli/commands/test_gc.py::test_clients_that_lock_meanwhile_see_no_error",
        "ZKCOORD_GC_ROUNDS",
        100,
        200,
        "holds of each of 50 clients, each with a session of its own, while their empty parents are deleted",
    ),
    "top": Run(
        "tests/cli/top/test_load.py",
        "ZKCOORD_TOP_S",
        30,
        30,
        "seconds of zkcoord top and the exporter beside 10,000 locks, with 100 changes a second",
    ),
    "exporter": Run(
        "tests/cli/exporter/test_exporter.py::test_many_locks_cost_few_requests_and_leave_nothing",
        "ZKCOORD_EXPORTED_LOCKS",
        10_000,
        10_000,
        "locks of three members each, of which a tenth change between two scrapes of zkcoord exporter",
    ),
    "election": Run(
        "tests/recipes/leader_election/test_election_rounds.py",
        "ZKCOORD_ELECTION_ROUNDS",
        50,
        200,
        "times that something happens to an elected leader, on the embedded server",
    ),
    "election-ensemble": Run(
        "tests/promises/ensemble/test_election_rounds.py",
        "ZKCOORD_ELECTION_ROUNDS_REAL",
        25,
        200,
        "the same on three real servers",
    ),
    "work-queue": Run(
        "tests/recipes/work_queue/test_work_queue_kills.py tests/recipes/work_queue/mixed_fleet.py",
        "ZKCOORD_QUEUE_ITEMS",
        10_000,
        10_000,
        "items of a work queue whose pools and older consumers are killed and paused, while a real server restarts",
    ),
    "urgent": Run(
        "tests/recipes/work_queue/test_work_queue.py -k urgent",
        "ZKCOORD_WAITING_ITEMS",
        100_000,
        100_000,
        "items that wait in a work queue while an urgent one is claimed, beside the time of a plain listing",
    ),
    "jobs": Run(
        "tests/recipes/jobs/test_many_slots.py tests/recipes/jobs/test_timetable.py tests/cli/commands/test_jobs.py",
        "ZKCOORD_JOB_SLOTS",
        500,
        500,
        "slots of a job on five hosts that die and whose clocks differ, while servers restart; and a year of days",
    ),
    "job-faults": Run(
        "tests/recipes/jobs/test_simulation.py tests/recipes/jobs/test_deployment_simulation.py",
        "ZKCOORD_JOB_SEEDS",
        2_000,
        2_000,
        "seeds of a job in virtual time, whose hosts die, pause, lose records, read stale ones and are deployed",
    ),
    "reservations": Run(
        "tests/recipes/reservation/test_random_faults.py",
        "ZKCOORD_RESERVATION_FAULTS",
        50,
        200,
        "kills, pauses, lost answers and restarts under a reservation, on an ensemble, Redis and PostgreSQL",
    ),
    "rate-faults": Run(
        "tests/recipes/rate_limit/test_random_faults.py tests/recipes/rate_limit/test_amendments.py",
        "ZKCOORD_RATE_SEEDS",
        100,
        1_000,
        "seeds of a rate limit in virtual time, with refunds, late and lost writes, kills, sweeps and clock steps",
    ),
    "rate-soak": Run(
        "tests/recipes/rate_limit/test_soak.py",
        "ZKCOORD_RATE_STARTS",
        3_000,
        3_000,
        "starts of a rate limit with waiters, on each store, whose size must level off",
    ),
    "rate-ensemble": Run(
        "tests/promises/ensemble/rate_faults.py",
        "ZKCOORD_RATE_FAULTS",
        30,
        90,
        "lost leaders, kills, freezes and lost replies under rate limits whose callers cancel, on three real servers",
    ),
    "unique": Run(
        "tests/celery/test_random_faults.py",
        "ZKCOORD_UNIQUE_REQUESTS",
        3_000,
        6_000,
        "unique Celery tasks of all kinds, with revokes and kills, on three stores and beside the last release",
    ),
    "children": Run(
        "tests/recipes/test_config_watch.py::test_many_children",
        "ZKCOORD_WATCHED_CHILDREN",
        100_000,
        100_000,
        "children of one znode, followed by a config watch",
    ),
    "requests": Run(
        "tests/recipes/test_each_request.py",
        "ZKCOORD_STRUCK_REQUESTS",
        45,
        45,
        "requests of each of five recipes, at which a connection is cut or a session ended",
    ),
    "partitions": Run(
        "tests/recipes/partitioner/test_partitioner_kills.py::test_no_shard_has_two_owners_and_none_is_without_for_long",
        "ZKCOORD_PARTITION_STRIKES",
        10,
        10,
        "times that one of a partitioner's 20 members is killed or paused",
    ),
    "shards": Run(
        "tests/recipes/partitioner/random_faults.py",
        "ZKCOORD_SHARD_STRIKES",
        12,
        12,
        "kills, pauses and cuts of a partitioner's members on each store, half of them of the last release",
    ),
    "signals": Run(
        "tests/promises/signals/test_signals.py",
        "ZKCOORD_SIGNALS",
        1_000,
        10_000,
        "signals that raise at random moments of a main thread that acquires and releases",
    ),
    "kills": Run(
        "tests/server/test_kills.py",
        "ZKCOORD_KILLS",
        25,
        200,
        "kill -9 of zkcoord serve --data under load, now and then with its disk full",
    ),
    "power-cuts": Run(
        "tests/server/test_journal.py::test_power_cuts_undo_nothing_that_was_synced",
        "ZKCOORD_POWER_CUTS",
        250,
        1_000,
        "power cuts that keep any part of what the server's log had not synced",
    ),
    "backups": Run(
        "tests/server/test_data.py::test_a_copy_that_is_made_while_it_runs_is_a_backup",
        "ZKCOORD_BACKUPS",
        250,
        1_000,
        "copies of a data folder that is written to meanwhile",
    ),
    "stored": Run(
        "tests/server/test_stored.py::test_folder_holds_the_live_state",
        "ZKCOORD_STORED_EXAMPLES",
        500,
        5_000,
        "random sequences of operations, after each of which the data folder holds what is in memory",
    ),
    "exits": Run(
        "tests/promises/signals/test_exits.py::test_ctrl_c_at_any_moment_of_one_long_step",
        "ZKCOORD_STRIKES",
        200,
        200,
        "signals at random moments of a `with` whose body is one long call of C code",
    ),
    "throttled": Run(
        "tests/stores/zookeeper/session/faults/test_throttled.py",
        "ZKCOORD_THROTTLED_S",
        60,
        60,
        "seconds of 20 clients on a real server that refuses what it has no time for",
    ),
    "stores": Run(
        "tests/lock/test_any_store.py tests/stores/sql/test_fence.py tests/stores/leases/test_stores.py"
        " tests/stores/redis/test_redis_clients.py tests/stores/sql/test_sql_clients.py"
        " tests/stores/leases/test_line.py tests/stores/sql/test_blocked.py tests/stores/leases/test_tokens.py"
        " tests/stores/leases/test_error_kinds.py tests/stores/leases/test_store_failover.py"
        " tests/stores/every_store tests/lock/test_commit_django.py"
        " tests/lock/test_any_semaphore.py tests/lock/test_any_read_write_lock.py"
        " tests/lock/test_any_check_interval.py tests/lock/test_any_until.py"
        " tests/runtime/test_imports.py",
        "ZKCOORD_STORES",
        1,
        1,
        "runs of the tests of any store, also on MariaDB and behind pgbouncer",
    ),
    "mysql": Run(
        "tests/stores/sql/real_mysql.py",
        "ZKCOORD_MYSQL",
        1,
        1,
        "runs on MySQL itself beside dumps and locked tables; micromamba installs it, unless $MYSQLD names it",
    ),
    "network": Run(
        # One cell at a time: its clients can take most of two cores, and a second cell would add to their times.
        "tests/promises/network/cells.py -p tests.promises.network.report --tb=short",
        "ZKCOORD_NETWORK",
        1,
        1,
        "rounds of five stores under six faults of a real network, which need root, iproute2 and nftables",
    ),
    "compare": Run(
        "tests/stores/leases/test_store_failover.py -k comparison",
        "ZKCOORD_COMPARED_S",
        300,
        300,
        "seconds that the whole of python -m tests.tools.compare may take",
    ),
    "frozen-demo": Run(
        "tests/promises/ensemble/frozen_demo.py",
        "ZKCOORD_FROZEN_DEMOS",
        5,
        1,
        "pairs of runs of scripts/demo on three servers: a follower is frozen before one, and during the other",
    ),
    "releases": Run(
        "tests/releases/from_git.py tests/releases/timers_from_git.py",
        "ZKCOORD_RELEASE_TURNS",
        10,
        10,
        "turns of old and new clients at each kind of lock on each store; the examples of the old manuals",
    ),
    "kazoo": Run(
        "-p tests.tools.full.kazoo_suite -W ignore --pyargs kazoo.tests",
        "ZKCOORD_KAZOO_SUITE",
        1,
        1,
        "runs of kazoo's own tests on the embedded server",
    ),
    "windows": Run(
        "tests/systems/elsewhere.py::test_windows",
        "ZKCOORD_ELSEWHERE",
        1,
        1,
        "runs of everyday use on Python for Windows, which need wine, micromamba and uv",
    ),
    "macos": Run(
        "tests/systems/elsewhere.py::test_macos",
        "ZKCOORD_ELSEWHERE",
        1,
        1,
        "runs of everyday use without what macOS lacks, and of mypy for macOS",
    ),
    "zookeepers": Run(
        "tests/systems/elsewhere.py::test_zookeeper tests/systems/elsewhere.py::test_curator",
        "ZKCOORD_ELSEWHERE",
        1,
        1,
        "runs of what depends on the server's version, on ZooKeeper 3.6 and 3.9, and with Curator 5.9",
    ),
    "debian": Run(
        "tests/tools/full/debian.py",
        "ZKCOORD_DEBIAN",
        1,
        1,
        "runs of scripts/demo and scripts/test all on a minimal Debian, which need root and debootstrap",
    ),
    "compat": Run(
        "tests/compat/their_suites.py",
        "ZKCOORD_COMPAT_SUITES",
        1,
        1,
        "runs of the tests of kazoo and tooz, from PyPI, on zkcoord.compat and a real server",
    ),
    "task-queues": Run(
        "tests/hosts/queues/real_workers.py tests/hosts/queues/unique_on_rabbitmq.py"
        " tests/hosts/queues/rate_on_rabbitmq.py",
        "ZKCOORD_TASK_QUEUES",
        1,
        1,
        "runs of jobs in Celery, RQ, Dramatiq, Huey, arq and taskiq, from PyPI; Celery tasks on RabbitMQ",
    ),
    "hosts": Run(
        "tests/hosts/test_servers.py tests/hosts/test_profiler.py",
        "ZKCOORD_HOST_REQUESTS",
        20,
        20,
        "requests for each of three locks in each set-up of uWSGI, gunicorn, uvicorn and Celery; Datadog's profiler",
    ),
    "apps": Run(
        "tests/hosts/apps/test_apps.py",
        "ZKCOORD_APPS",
        1,
        1,
        "rounds of the scenario with shop, gateway and backups, at 2 and 20 ms and also with ten times the traffic",
    ),
    "upgrade": Run(
        "tests/hosts/apps/upgrade.py",
        "ZKCOORD_UPGRADE",
        1,
        1,
        "upgrades of the last release's shop, gateway and backups, host by host and under traffic",
    ),
    "lowest": Run(
        "tests/project/lowest.py",
        "ZKCOORD_LOWEST",
        1,
        1,
        "uses of each dependency in its lowest declared version",
    ),
    "soak": Run(
        "tests/promises/test_soak.py",
        "ZKCOORD_SOAK_S",
        60,
        120,
        "seconds of everything at once, with sessions a tenth as long as usual",
    ),
}

#: The options of the run ``debian``, each with its default and its help. They reach the test as variables.
DEBIAN_OPTIONS = {
    "release": ("trixie", "its code name"),
    "mirror": ("http://deb.debian.org/debian", "where its packages come from"),
    "apt_config": ("", "a file of settings for its apt, such as a proxy"),
    "certificates": ("", "a file of the certificates that its pip and uv trust"),
    "tests": ("all", "the arguments of scripts/test"),
}


def debian_option(name: str) -> str:
    return os.environ.get(f"ZKCOORD_DEBIAN_{name.upper()}", DEBIAN_OPTIONS[name][0])


def main(arguments: list[str]) -> int:
    about = "; ".join(f"{name}: {run.about} ({run.count:,})" for name, run in RUNS.items())
    parser = argparse.ArgumentParser(prog="python -m tests.tools.full", description=about)
    parser.add_argument("name", nargs="?", choices=sorted(RUNS))
    parser.add_argument("--list", action="store_true", help="print the names of all runs as JSON")
    parser.add_argument("--count", type=int, help="how much in all")
    parser.add_argument("--again", action="store_true", help="from the beginning")
    parser.add_argument("--seed", type=int, help="that of the first batch; implies --again")
    parser.add_argument(
        "-k", metavar="WORDS", help="only these tests, as in `apps -k shop`; saves no progress"
    )
    group = parser.add_argument_group("options of the run debian", "With any of them, it saves no progress.")
    for name, (default, text) in DEBIAN_OPTIONS.items():
        group.add_argument(f"--{name.replace('_', '-')}", help=f"{text} (default: {default or 'none'})")
    options = parser.parse_args(arguments)
    if options.list:
        print(json.dumps(sorted(RUNS)))
        return 0
    if options.name is None:
        parser.error("name a run")
    of_debian = {name: value for name in DEBIAN_OPTIONS if (value := getattr(options, name))}
    if of_debian and options.name != "debian":
        parser.error("these options are only for the run debian")
    is_custom = bool(options.k or of_debian)
    run = RUNS[options.name]
    count = options.count or run.count
    state = json.loads(STATE.read_text()) if STATE.exists() else {}
    if options.again or is_custom or options.seed is not None or options.name not in state:
        state[options.name] = 0, random.randrange(10**9) if options.seed is None else options.seed
    done, first = state[options.name]
    if run.has_margins and not done:
        MARGINS.unlink(missing_ok=True)
    while done < count:
        size = min(run.batch, count - done)
        seed = first + done
        print(f"{options.name}: {done:,} of {count:,} done; --seed {seed} repeats what comes now", flush=True)
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-qs",
            *run.target.split(),
            *(["-k", options.k] if options.k else []),
            "--hypothesis-profile=chance",
            f"--hypothesis-seed={seed}",
            "-prandomly",
            f"--randomly-seed={seed}",
        ]
        STATE.parent.mkdir(exist_ok=True)
        variables = {
            run.variable: str(size),
            "ZKCOORD_FULL_DONE": str(done),
            "ZKCOORD_SEED": str(seed),
            margins.VARIABLE: str(MARGINS) if run.has_margins else "",
            **{f"ZKCOORD_DEBIAN_{name.upper()}": value for name, value in of_debian.items()},
        }
        code = subprocess.run(command, cwd=ROOT, env={**os.environ, **variables}, check=False).returncode
        if code:
            return code
        done += size
        if not is_custom:
            STATE.write_text(json.dumps({**state, options.name: (done, first)}))
    if run.has_margins and MARGINS.exists():
        print(margins.table(margins.load(MARGINS)))
    print(f"{options.name}: {done:,} done")
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
