"""
What edited schedules, late starts and pending retries keep on a `store`, as in `sharing`. Since 0.4.0.

`write` stores it, and `read` goes on with it.
"""

import logging
import subprocess
import time
from unittest import mock

from common import ZKCOORD, listing, outcome, recipes, wait_until
from records import _client, _hosts
from stored import _clock_moved

#: The schedules before and after the edit, by path.
EDITS = {
    "/deployed/time": ("CRON_TZ=UTC 0 1 1 1 *", "CRON_TZ=UTC 0 3 1 7 *"),
    "/deployed/zone": ("CRON_TZ=UTC 0 1 1 1 *", "CRON_TZ=Asia/Tokyo 0 1 1 1 *"),
}
BEFORE, AFTER = 0, 1

#: Seconds after the writing: the retry is pending; it is missed, and the hourly job is late; that job is missing.
MOMENTS_S = (0, 4_500, 9_000)


def write(store):
    recipes.once("/deployed/late", slot="hour", late=1_800, client=_client(store))(lambda: None)()
    words = "run", *_hosts(store), "--slot-name", "batch-1", "--retry-delay", "30m", "/deployed/retried"
    with subprocess.Popen([*ZKCOORD, *words, "--", "false"]) as host:
        wait_until(lambda: _jobs(store).get("/deployed/retried", {}).get("state") == "failed")
        wait_until(lambda: not listing("locks", *_hosts(store), "--held", "/deployed"))
        host.kill()
    with _scheduler(store, BEFORE):
        wait_until(lambda: EDITS.keys() <= _jobs(store).keys())
    _deploy(store, AFTER)


def read(store, written_at):
    """List the jobs at each moment. Then start a host with the old schedules, during the deployment and after it."""
    found = {}
    for seconds in MOMENTS_S:
        with _clock_moved(written_at + seconds - time.time()):
            found[f"after {seconds} s"] = _jobs(store)
    for name, seconds in (("an old host restarts", 0), ("a rollback", 300)):
        with _clock_moved(written_at + seconds - time.time()):
            found[name] = outcome(_deploy, store, BEFORE)
    return found


def _jobs(store):
    keys = "every", "zone", "next_at", "state", "failing", "runs"
    jobs = listing("jobs", *_hosts(store), "/deployed") or []
    return {job["path"]: {key: job[key] for key in keys} for job in jobs}


def _scheduler(store, which):
    jobs = [recipes.once(path, slot=EDITS[path][which], client=_client(store)) for path in EDITS]
    return recipes.Scheduler(*(job(lambda: None) for job in jobs), catch_up=0)


def _deploy(store, which):
    """Start a scheduler, which warns that it has changed each schedule or not; return the stored schedules."""
    warnings, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logger = logging.getLogger("zkcoord.recipes.scheduler")
    with mock.patch.object(logger, "handlers", [handler]), _scheduler(store, which):
        wait_until(lambda: all(any(path in text for text in warnings) for path in EDITS))
    return {path: [job["every"], job["zone"]] for path, job in _jobs(store).items() if path in EDITS}
