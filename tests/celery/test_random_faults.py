"""
Several processes send requests, while tasks expire and the pool's processes are killed and replaced.

The long run ``unique`` has more requests and other seeds.
"""

import json
import math
import os
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.celery import crowd, shop
from tests.support.samples.seeds import SEED
from tests.support.servers.databases import Redis
from tests.support.subprocesses import cli, programs
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.recipes import Reservation

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

REQUESTS, SENDERS = int(os.environ.get("ZKCOORD_UNIQUE_REQUESTS", "240")), 3


@pytest.mark.parametrize("kind", ["redis", "zookeeper", "postgres"])
def test_a_request_is_left_out_only_for_a_task_that_will_serve_it(request, hosts_of, use, kind):
    store = use(request.getfixturevalue("zookeeper").hosts if kind == "zookeeper" else hosts_of(kind))
    places = [Reservation(f"/crowd/{key}/{name}") for key in range(crowd.KEYS) for name in crowd.TASKS]
    with ExitStack() as stack:
        url = f"redis://127.0.0.1:{stack.enter_context(Redis()).port}"
        app = stack.enter_context(crowd.make_app(url))
        words = "--concurrency 4 --max-tasks-per-child 10".split()
        stack.enter_context(shop.worker(app, store, *words, module=crowd.__name__))
        senders = []
        for number in range(SENDERS):
            command = ["-m", crowd.__name__, url, "send", f"{SEED}-{number}", str(REQUESTS // SENDERS)]
            senders.append(
                stack.enter_context(programs.start([sys.executable, *command], env=cli.environment(store)))
            )
            stack.callback(senders[-1].kill)
        assert [0] * SENDERS == [one.wait(PATIENCE_S + REQUESTS / 5) for one in senders]

        def events():
            return [json.loads(one) for one in app.notes.lrange("log", 0, -1)]

        sent = {one[1] for one in events() if one[0] == "sent"}
        wait_until(lambda: all(app.backend.get_state(one) != "PENDING" for one in sent))
        wait_until(lambda: not app.notes.llen("celery") and not app.notes.hlen("unacked"))
        wait_until(lambda: not any(one.holders() for one in places))
        log, states = events(), {one: app.backend.get_state(one) for one in sent}

    last = {
        ("result", one): math.inf for one in sent if states[one] == "SUCCESS"
    }  # a kill may precede its note
    last |= {(one[0], one[1]): one[-1] for one in log}
    duplicates = [one[1:4] for one in log if one[0] == "duplicate"]
    print(
        f"{len(duplicates)} duplicates; {Counter(states.values())}; {Counter(one[0] for one in log)['run']} runs"
    )
    assert {holder for holder, _, _ in duplicates} <= sent
    proof = {"start": "run", "end": "result"}  # the other tasks may be lost
    assert [] == [
        (holder, name)
        for holder, name, began in duplicates
        if name in proof and last[proof[name], holder] < began
    ]
    assert len(sent) + len(duplicates) == REQUESTS // SENDERS * SENDERS
