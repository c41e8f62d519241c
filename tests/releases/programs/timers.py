"""
What `Scheduler`, ``zkcoord cron`` and ``zkcoord pause`` keep on a `store`, as in `sharing`. Since 0.3.0.

`write` stores it, and `read` goes on with it.
"""

import subprocess
import threading
import time
from pathlib import Path

from common import PATIENCE_S, ZKCOORD, command, listing, outcome, recipes
from records import _client, _hosts
from stored import _clock_moved

#: Schedules by path. Only the first one has run.
SCHEDULED = {
    "/timers/often": "2s",
    "/timers/yearly": "CRON_TZ=Europe/Berlin 0 3 1 1 *",
    "/timers/calendar": "Mon..Fri 07:00 Asia/Tokyo",
    "/timers/twice": ["CRON_TZ=UTC 0 1 1 2 *", "CRON_TZ=UTC 30 2 1 8 *"],
}
CRONTAB = """CRON_TZ=Europe/Berlin
# job: /timers/cron/minutely
* * * * * true
# job: /timers/cron/failing --attempts 1 --keep-output
* * * * * echo 'no space left'; exit 3
# job: /timers/cron/yearly
0 4 1 1 * true
# job: /timers/cron/yearly
0 5 1 7 * true
"""
PAUSED = {"/timers/paused": "CRON_TZ=UTC * * * * *", "/timers/resumed": "CRON_TZ=UTC * * * * *"}


def write(store):
    hosts = _hosts(store)
    _schedule(store)
    Path("crontab").write_text(CRONTAB)
    with subprocess.Popen([*ZKCOORD, "cron", *hosts, "crontab"], stdout=subprocess.DEVNULL) as cron:
        give_up = time.monotonic() + 60 + PATIENCE_S
        while _ended_runs(store, "/timers/cron") < 2:
            assert time.monotonic() < give_up, "cron has not run its jobs"
            time.sleep(0.5)
        cron.terminate()
    for path, slot in PAUSED.items():
        recipes.once(path, slot=slot, client=_client(store))(lambda: None)()
        assert not command("pause", *hosts, "--for", "2h", "--reason", "Zoë moves the database", path)[0]
    assert not command("resume", *hosts, "/timers/resumed")[0]


def read(store, written_at):
    """Read them as if they had just been written, and two minutes later start the jobs that were paused."""
    with _clock_moved(written_at - time.time()):
        jobs = listing("jobs", *_hosts(store), "/timers")
        keys = "every", "zone", "next_at", "paused_until", "runs"
        found = {job["path"]: {key: job[key] for key in keys} for job in jobs}
    with _clock_moved(written_at + 120 - time.time()):
        found |= {f"start of {path}": outcome(_start, store, path) for path in PAUSED}
    return found | {"Scheduler": outcome(_schedule, store)}


def _start(store, path):
    ran = []
    recipes.once(path, slot=PAUSED[path], client=_client(store))(lambda: ran.append(path))()
    return ran


def _schedule(store):
    """Let a scheduler run until the frequent job has run; return whether it has."""
    has_run = threading.Event()

    def work():
        has_run.set()

    jobs = [
        recipes.once(path, slot=slot, client=_client(store))(work if slot == "2s" else lambda: None)
        for path, slot in SCHEDULED.items()
    ]
    with recipes.Scheduler(*jobs, catch_up=60):
        return [has_run.wait(PATIENCE_S)]


def _ended_runs(store, root):
    jobs = listing("jobs", *_hosts(store), root) or []
    return sum(any(run["state"] in ("done", "failed") for run in job["runs"]) for job in jobs)
