"""`once` in the workers of the latest task queues from PyPI: ``python -m tests.tools.full task-queues``."""

import os
import signal
import subprocess
import tomllib
from functools import cache
from pathlib import Path

import pytest
import redis

from tests.releases.running import REPOSITORY, install
from tests.support.servers.databases import Redis
from tests.support.waiting import wait_until
from zkcoord.recipes._jobs import task_queues

pytestmark = pytest.mark.timeout(900)

#: arq needs an old redis-py, which would hold the others back.
ENVIRONMENTS = {
    "arq": ("arq",),
    "others": ("celery", "rq", "dramatiq", "huey", "taskiq", "taskiq-redis", "procrastinate", "redis"),
}


def retried(first, last):
    return ["attempt 1", f"queue: {first}", "attempt 2", "done", f"queue: {last}"]


def left_open(state):
    return ["attempt 1", f"queue: {state}"]


#: For each queue and case: the attempts, what `on_end` hears, and what the queue makes of each delivery.
EXPECTED = {
    "celery": {
        "retry": retried("RETRY", "SUCCESS"),
        "returned": retried("SUCCESS", "SUCCESS"),
        "limit": retried("RETRY", "SUCCESS"),
        "reject": left_open("REJECTED"),
        "ignore": ["attempt 1", "failed", "queue: IGNORED"],
        "replace": ["attempt 1", "done", "queue: IGNORED", "other task"],
    },
    "rq": {"returned": retried("queued", "finished"), "limit": retried("queued", "finished")},
    "dramatiq": {
        "retry": retried("Retry", None),
        "rate": retried("RateLimitExceeded", None),
        "limit": retried("TimeLimitExceeded", None),
    },
    "huey": {
        "retry": retried("retrying", "complete"),
        "cancel": left_open("canceled"),
        "limit": left_open("timeout"),
        "rate": left_open("rate-limited"),
    },
    "arq": {"retry": retried("try 1", "try 2"), "limit": left_open("try 1")},
    "taskiq": {
        "requeue": retried("NoResultError", None),
        "reject": left_open("TaskRejectedError"),
        "limit": left_open("TimeoutError"),
        "silent": ["attempt 1", "failed", "queue: NoResultError"],
    },
}


@pytest.fixture(scope="module")
def python_for(tmp_path_factory):
    ours = tomllib.loads((REPOSITORY / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    made = cache(lambda name: install(tmp_path_factory.mktemp(name), *ours, *ENVIRONMENTS[name]))
    return lambda queue: made(queue if queue in ENVIRONMENTS else "others")


@pytest.mark.parametrize("queue", EXPECTED)
def test_each_signal_reaches_the_queue_after_one_attempt(python_for, queue, tmp_path):
    python, expected = python_for(queue), EXPECTED[queue]
    with Redis() as server, redis.Redis(port=server.port, decode_responses=True) as notes:
        url = f"redis://127.0.0.1:{server.port}"
        paths = os.pathsep.join([str(REPOSITORY), str(Path(__file__).parent)])
        variables = {"BROKER": f"{url}/0", "ZKCOORD_HOSTS": f"{url}/1", "PYTHONPATH": paths}
        where = {"env": os.environ | variables, "cwd": tmp_path}
        send = f"from on_{queue} import *; [send(case) for case in {[*expected]}]; print(WORKER)"
        words = subprocess.check_output([python, "-c", send], text=True, **where).split()

        def found():
            return {case: notes.lrange(f"notes:{case}", 0, -1) for case in expected}

        with subprocess.Popen([python, "-m", *words], start_new_session=True, **where) as worker:
            try:
                wait_until(lambda: all(len(one) >= len(expected[case]) for case, one in found().items()), 60)
            finally:
                os.killpg(worker.pid, signal.SIGKILL)
                assert expected == found()


@pytest.mark.parametrize(
    "name",
    sorted(task_queues._RETURNED_SIGNALS | task_queues._FAILURE_SIGNALS | task_queues._NO_RESULT_SIGNALS),
)
def test_each_class_still_has_its_name(python_for, name):
    package, kind = name.split(".")
    modules = {"arq": "worker", "dramatiq": "errors", "rq": "job" if kind == "Retry" else "timeouts"}
    program = f"from {package}.{modules.get(package, 'exceptions')} import {kind} as K; print(K.__module__, K.__name__)"

    module, found = subprocess.check_output([python_for(package), "-c", program], text=True).split()

    assert (package, kind) == (module.partition(".")[0], found)
