"""The cost of idle jobs and the delay of a start: `Scheduler` and ``zkcoord cron``, beside APScheduler with `once`."""

import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from tests.support.faults.distant import Distant
from tests.support.subprocesses import cli
from tests.support.waiting import wait_until
from tests.tools.bench.cases import QUICK, Case, _summed_up, figure
from zkcoord import Coordinator

TIMERS = ("APScheduler", "Scheduler")


def serve(kind, slot, count, path):
    """Run so many jobs in this process until stdin ends. Each run prints its time of day."""
    from apscheduler.schedulers.background import BackgroundScheduler
    from apscheduler.triggers.cron import CronTrigger

    from zkcoord.recipes import Scheduler, once

    def work():
        os.write(1, f"{time.time()}\n".encode())

    slots = [slot or yearly(number) for number in range(count)]
    jobs = [once(f"{path}/{number}", slot=one)(work) for number, one in enumerate(slots)]
    if kind == "Scheduler":
        scheduler = Scheduler(*jobs)
    else:
        logging.getLogger("apscheduler").setLevel(logging.ERROR)
        scheduler = BackgroundScheduler()
        for job, one in zip(jobs, slots, strict=True):
            trigger = CronTrigger(second=f"*/{one[:-1]}") if slot else CronTrigger.from_crontab(one)
            scheduler.add_job(job, trigger)
    scheduler.start()
    print("started", flush=True)
    sys.stdin.read()
    os._exit(0)


def yearly(number):
    """Return a schedule of its own for each job, half a year from now."""
    return f"{number % 60} {number // 60 % 24} 1 {(time.localtime().tm_mon + 5) % 12 + 1} *"


@contextmanager
def started(lab, kind, slot, count):
    """Yield a process with so many jobs. Without a slot, they are idle."""
    path = lab.path()
    with tempfile.NamedTemporaryFile("w") as crontab:
        command = [sys.executable, "-m", __spec__.name, json.dumps([kind, slot, count, path])]
        if kind == "cron":
            for number in range(count):
                print(f"# job: {path}/{number} -q\n{slot or yearly(number)} date +\\%s.\\%N", file=crontab)
            crontab.flush()
            command = [*cli.PROGRAM, "cron", crontab.name]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(command, env=cli.environment(lab.server.hosts), text=True, **pipes) as process:
            try:
                process.path = path
                process.stdout.readline()
                yield process
            finally:
                process.terminate()


def usage(pid):
    """Return a process's seconds of processor, its threads and its resident MB."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    used_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return used_s, int(fields[17]), int(fields[21]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def settle(lab, path, count):
    """Wait until a timer has made its jobs known."""
    with Coordinator(lab.server.hosts) as coordinator:
        client = coordinator.connect()
        wait_until(lambda: (stat := client.exists(path)) and stat.numChildren == count, 300.0)


def idle(lab, subjects, size):
    """
    APScheduler connects at its first run. zkcoord's timers have a session's threads and heartbeats from the start.

    The memory of ``zkcoord cron`` does not include its launcher, a fork that shares most of its pages.
    """
    found, watch_s = {}, 1.0 if size is QUICK else 15.0
    for count in (100,) if size is QUICK else (100, 1_000):
        for kind in (*TIMERS, "cron"):
            with started(lab, kind, None, count) as process:
                if kind != "APScheduler":
                    settle(lab, process.path, count)
                time.sleep(2.0)
                before_s, *_ = usage(process.pid)
                time.sleep(watch_s)
                after_s, threads, memory = usage(process.pid)
            found[f"{kind}, {count:,} jobs"] = {
                "% of a core": figure([100 * (after_s - before_s) / watch_s]),
                "threads": figure([threads]),
                "MB": figure([memory]),
            }
    return found


def moments(process, count):
    """Return the times that the next runs print."""
    return [float(process.stdout.readline().split()[-1]) for _ in range(count)]


def delay(lab, subjects, size):
    found = {}
    for kind in TIMERS:
        with started(lab, kind, "1s", 1) as process:
            found[kind] = {"ms": figure([1e3 * (at % 1) for at in moments(process, size.rounds + 2)[2:]])}
    if size is not QUICK:  # a crontab has no seconds
        with started(lab, "cron", "* * * * *", 1) as process:
            found["cron"] = {"ms": figure([1e3 * (at % 60) for at in moments(process, 1)])}
    return found


def together(lab, subjects, size):
    found = {}
    for kind in TIMERS if size is QUICK else (*TIMERS, "cron"):
        period_s = 60 if kind == "cron" else 10
        with started(lab, kind, "* * * * *" if kind == "cron" else "10s", 100) as process:
            planned, begun = (time.time() + 2) // period_s * period_s + period_s, []
            while len(begun) < 100 and (late_s := moments(process, 1)[0] - planned) < period_s:
                begun += [late_s] * (late_s >= 0)
        found[kind] = {"ran": figure([len(begun)]), "s until the last": figure([max(begun, default=0)])}
    return found


def crowd(lab, subjects, size):
    found = {}
    with Distant(int(lab.redis.hosts.rpartition(":")[2]), 0.002) as link:
        for kind in ("Scheduler", "AsyncScheduler") * size.contended_rounds:
            for count in (50, 100 if size is QUICK else 5_000):
                arguments = json.dumps([kind, f"redis://127.0.0.1:{link.port}", lab.path(), count])
                command = [sys.executable, "-m", "tests.tools.bench.timer_crowd", arguments]
                for name, value in json.loads(subprocess.check_output(command)).items():
                    found.setdefault(f"{kind}, {count:,} jobs", {}).setdefault(name, []).append(value)
    return _summed_up(found)


CASES = {
    "timer-idle": Case("a timer with idle jobs", ("zkcoord",), idle),
    "timer-delay": Case("from a planned time to the work", ("zkcoord",), delay),
    "timer-together": Case("100 jobs that are due together", ("zkcoord",), together),
    "timer-crowd": Case("5,000 jobs that are due together, on Redis at 2 ms", ("RedisLock",), crowd),
}

if __name__ == "__main__":
    serve(*json.loads(sys.argv[1]))
