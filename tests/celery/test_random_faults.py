"""
Several processes send and revoke calls of all kinds, while tasks expire, and pool processes and workers are killed.

The long run ``unique`` has more requests and other seeds. It adds a sender and a worker of the last release, from git.
"""

import json
import math
import os
import sys
from collections import Counter, namedtuple
from contextlib import ExitStack

import pytest

from tests.celery import crowd, shop
from tests.releases.running import check_out
from tests.releases.samples import LAST
from tests.support.samples.seeds import SEED
from tests.support.servers.databases import Redis
from tests.support.subprocesses import cli, programs
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.recipes import Reservation

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

IS_LONG = "ZKCOORD_UNIQUE_REQUESTS" in os.environ
REQUESTS, SENDERS = int(os.environ.get("ZKCOORD_UNIQUE_REQUESTS", "240")), 3

Call = namedtuple("Call", "outcome holder name kind began ended")

DOOMED = Reservation("/crowd/0/doomed")


def events(app):
    return [json.loads(one) for one in app.notes.lrange("log", 0, -1)]


def kill_workers(app, store, senders):
    """Kill a whole worker in each run of the task "doomed". Return the ids of those runs."""

    def new_run():
        running = [one.holder for one in DOOMED.holders() if one.remaining <= 30.125]
        return next((one for one in running if one not in killed), None)

    killed = []
    while True:
        with shop.worker(app, store, *"-Q doomed -n doomed --concurrency 1".split(), module=crowd.__name__):
            if not killed:
                wait_until(new_run)
            wait_until(
                lambda: new_run() or None not in [one.poll() for one in senders], PATIENCE_S + REQUESTS / 5
            )
            if not (run := new_run()):
                return killed
        killed.append(run)
        if not IS_LONG:
            return killed


@pytest.mark.parametrize(
    ("kind", "release"),
    [("redis", None), ("zookeeper", None), ("postgres", None), *[("redis", LAST)] * IS_LONG],
)
def test_a_request_is_left_out_only_for_a_task_that_will_serve_it(
    request, hosts_of, use, tmp_path, kind, release
):
    store = use(request.getfixturevalue("zookeeper").hosts if kind == "zookeeper" else hosts_of(kind))
    old = {"CROWD_RELEASE": str(check_out(release, tmp_path / "old"))} if release else {}
    with ExitStack() as stack:
        stack.callback(lambda: [DOOMED.release(one.holder) for one in DOOMED.holders()])
        url = f"redis://127.0.0.1:{stack.enter_context(Redis()).port}"
        app = stack.enter_context(crowd.make_app(url))
        words = "-Q celery,other --max-tasks-per-child 10 --concurrency".split()
        stack.enter_context(shop.worker(app, store, *words, "2" if old else "4", module=crowd.__name__))
        if old:
            stack.enter_context(
                shop.worker(app, store, *words, "2", "-n", "old", module=crowd.__name__, **old)
            )
        senders = []
        for number in range(SENDERS):
            command = ["-m", crowd.__name__, url, "send", f"{SEED}-{number}", str(REQUESTS // SENDERS)]
            env = cli.environment(store, **(old if number == 0 else {}))
            senders.append(stack.enter_context(programs.start([sys.executable, *command], env=env)))
            stack.callback(senders[-1].kill)
        killed = kill_workers(app, store, senders)
        assert [0] * SENDERS == [one.wait(PATIENCE_S + REQUESTS / 5) for one in senders]

        calls = [Call(*one) for one in events(app) if one[0] in ("sent", "duplicate")]
        sent = {one.holder: one for one in calls if one.outcome == "sent"}
        ending = [one for one in sent if sent[one].name != "doomed"]
        places = [Reservation(one.decode()) for one in app.notes.smembers("paths") if b"doomed" not in one]
        wait_until(lambda: all(app.backend.get_state(one) != "PENDING" for one in ending))
        wait_until(lambda: not app.notes.llen("celery") and not app.notes.llen("other"))
        wait_until(lambda: all(b"doomed" in one for one in app.notes.hvals("unacked")))
        wait_until(lambda: not any(one.holders() for one in places))
        log, states = events(app), {one: app.backend.get_state(one) for one in ending}

    counts = Counter(one[0] for one in log)
    print(
        f"{dict(counts)}; {dict(Counter(states.values()))}; {len(places)} paths; {len(killed)} killed workers"
    )
    assert len(calls) == REQUESTS // SENDERS * SENDERS + counts["revoke"]
    assert [] == faults(log, calls, sent, states, killed)


def faults(log, calls, sent, states, killed):
    first = {(one[0], one[1]): one[-1] for one in reversed(log)}
    # A kill may come between a result and its note.
    last = {("result", one): math.inf for one, state in states.items() if state == "SUCCESS"}
    last |= {(one[0], one[1]): one[-1] for one in log}

    def has_run(holder, by):
        return sent[holder].name != "start" and first.get(("begin", holder), math.inf) < by

    def fault_of(call):
        if call.holder not in sent:
            return "its task was never sent"
        serves_most = has_run(call.holder, call.ended)
        kinds = {call.kind, sent[call.holder].kind}
        is_same_kind = len(kinds) == 1 or kinds == {"now", "usual queue"}
        if not is_same_kind and (call.kind == "eta" or not serves_most):
            return "its task is of another kind"
        if call.holder in killed and call.began > first["begin", call.holder] + 30 + PATIENCE_S / 6:
            return "its task's worker was killed long ago"
        proof = {"start": "run", "end": "result"}.get(call.name)  # the other tasks may be lost
        if proof and ("revoke", call.holder) not in last and last[proof, call.holder] < call.began:
            return "its task came too early"
        return None

    found = [(fault, one) for one in calls if one.outcome == "duplicate" and (fault := fault_of(one))]
    return found + [one for one in log if one[0] == "left out after its revoke" and not has_run(*one[1:])]
