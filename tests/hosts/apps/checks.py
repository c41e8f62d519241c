"""
What an operator checks. Each function takes what was seen from outside the processes, and yields the problems in it.

`test_checks.py` shows that each of them can fail.
"""

import json
import math
import re
import subprocess
import tempfile
from collections import Counter
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.support.subprocesses.doc_pages import SHARED_LOCK
from tests.support.subprocesses.programs import ROOT

ALERTS = ROOT / "docs" / "howto" / "prometheus" / "alerts.yaml"

_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ][\d:]+Z")


class Levels(NamedTuple):
    """What all hosts use together while at rest. `logins` counts every connection to the store so far."""

    connections: int
    logins: int
    threads: int
    memory_mb: float


def some(things):
    """Return the number of things, and the first few."""
    things = list(things)
    return f"{len(things)}: " + "; ".join(map(str, things[:5])) + "; …" * (len(things) > 5)


# --- health


def failed_requests(requests):
    if failures := Counter(f"{request.kind}: {request.problem}" for request in requests if request.problem):
        yield "requests failed, in " + some(f"{count} × {text}" for text, count in failures.most_common())


def unusual_lines(lines, usual):
    """A healthy host logs only what matches `usual`. So any warning counts, however it is formatted."""
    if unusual := [line for line in lines if not re.search(usual, line)]:
        yield "hosts logged unusual lines, " + some(unusual)


def shared_locks(logs):
    """No fault excuses two callers that meet in one lock."""
    if lines := [line for log in logs for line in log.splitlines() if SHARED_LOCK in line]:
        yield "callers met in a lock, " + some(lines)


def job_alarms(results):
    """Take the finished processes of ``zkcoord jobs --check``, which is silent if all is well."""
    alarms = [(one.returncode, one.stdout + one.stderr) for one in results]
    if alarms := [f"exit code {code}, {text.strip()}" for code, text in alarms if code or text]:
        yield "`jobs --check` raised alarms, " + some(alarms)


def firing_alerts(scrapes):
    """
    Let Prometheus evaluate the shipped alerts on the exporter's pages. None stands for a scrape that failed.

    Each scrape counts as a minute, so that an alert with ``for: 2m`` can fire in a scenario of seconds.
    """
    samples = [{'up{job="zkcoord"}': "0"} if page is None else _samples_of(page) for page in scrapes]
    series = [
        {"series": name, "values": " ".join(sample.get(name, "stale") for sample in samples)}
        for name in set().union(*samples)
    ]
    question = {
        "expr": f'count_over_time(ALERTS{{alertstate="firing"}}[{len(samples) + 1}m])',
        "eval_time": f"{len(samples) - 1}m",
        "exp_samples": [],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [question]}
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "test.json")
        file.write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
        done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    if done.returncode:
        output = done.stdout + done.stderr
        yield "alerts fired, " + some(sorted(set(re.findall(r'alertname="(\w+)"', output))) or [output])


def _samples_of(page):
    pairs = (line.rsplit(" ", 1) for line in page.splitlines() if line and not line.startswith("#"))
    return {'up{job="zkcoord"}': "1", **dict(pairs)}


def growth(before, after, processes):
    """
    Compare the levels after two equal rounds of traffic. The first round has filled the pools and caches.

    A pool need not have reached its limit by then, so each process has a little room.
    """
    room = Levels(connections=3, logins=10, threads=3, memory_mb=8)
    for name, old, new, more in zip(Levels._fields, before, after, room, strict=True):
        if new > old + more * processes:
            yield f"{name} did not level off: {old:.0f}, then {new:.0f}, in {processes} processes"


# --- the application's data


def lost_updates(totals, sums):
    """Take the stored total of each order, and the sum of its items."""
    if wrong := [
        f"{key} has {total}, not {sums.get(key, 0)}"
        for key, total in totals.items()
        if total != sums.get(key, 0)
    ]:
        yield "updates were lost, " + some(wrong)


def missing_work(what, expected, done):
    if missing := sorted(set(expected) - set(done)):
        yield f"{what} are missing, " + some(missing)


def missing_runs(period_s, since, slots, excuses):
    """
    Each planned time from `since` to the newest of the `slots` must be one of them.

    `excuses` are log lines. They name a time that came too late, or the first and the last of several.
    """
    done = {_seconds(slot) for slot in slots}
    named = [[_seconds(text) for text in _TIME.findall(line)] for line in excuses]
    ranges = [times for times, line in zip(named, excuses, strict=True) if " are left out" in line]
    planned = range(math.ceil(since / period_s) * period_s, max(done), period_s)
    expected = [
        at
        for at in planned
        if not any(times[:1] == [at] for times in named)
        and not any(first <= at <= last for first, last in ranges)
    ]
    return missing_work("planned runs", *([_clock_time(at) for at in times] for times in (expected, done)))


def _seconds(text):
    return int(datetime.fromisoformat(text).timestamp())


def _clock_time(seconds):
    return f"{datetime.fromtimestamp(seconds, UTC):%d %H:%M:%S}"


def repeated_work(what, done):
    if repeated := [f"{count} × {key}" for key, count in Counter(done).items() if count > 1]:
        yield f"{what} were repeated, " + some(repeated)


def exceeded_limit(what, limit, counts):
    """Take how many were under way whenever one began."""
    if (most := max(counts, default=0)) > limit:
        yield f"{most} {what} were under way at once; the limit is {limit}"


def two_leaders(tokens):
    """Take the fencing tokens of the leaders' requests, in the order of arrival."""
    if late := [f"{new} after {old}" for old, new in pairwise(tokens) if new < old]:
        yield "a former leader went on working, " + some(late)
