"""
The programs of `test_random_faults`: ``python -m tests.celery.crowd BROKER send SEED COUNT``, or a worker's words.

All of them add their events to the broker's list ``log``. A pool process may be killed at any moment of a task.
"""

import json
import os
import random
import signal
import sys
import threading
import time

import redis
from celery import Celery, signals

KEYS = 5

#: The options of each task. Only those that are acknowledged late survive a kill.
TASKS = {
    "start": {"unique_until": "start", "acks_late": True, "reject_on_worker_lost": True},
    "end": {"unique_until": "end", "acks_late": True, "reject_on_worker_lost": True},
    "early": {"unique_until": "end"},
    "brief": {"unique_until": "end", "expires": 0.02},
}

_timers = []


def _plan_a_kill(**_):
    chance = random.SystemRandom()
    if chance.random() < 0.02:
        _timers.append(threading.Timer(chance.random() / 50, os.kill, [os.getpid(), signal.SIGKILL]))
        _timers[-1].start()


def _call_off_the_kill(**_):
    while _timers:
        _timers.pop().cancel()


def make_app(url):
    from zkcoord.celery import UniqueTask  # after `_plan_a_kill` is connected, which then comes first

    def work(self, key):
        note("run", self.request.id)
        time.sleep(0.01)

    def on_success(self, result, task_id, *_):  # the backend has the result by now
        note("result", task_id)

    def note(*event):
        app.notes.rpush("log", json.dumps([*event, time.monotonic()]))

    app = Celery("crowd", broker=url, backend=url, set_as_current=False)
    app.conf.worker_lost_wait = 0.5
    app.notes, app.note = redis.Redis.from_url(url), note
    for name, options in TASKS.items():
        common = {"unique": "/crowd/{key}", "unique_ttl": 3600, "on_success": on_success}
        app.task(name=name, base=UniqueTask, bind=True, shared=False, **common, **options)(work)
    return app


def send(app, seed, count):
    chance = random.Random(seed)
    for _ in range(count):
        name, began = chance.choice(list(TASKS)), time.monotonic()
        result = app.tasks[name].delay(chance.randrange(KEYS))
        app.note("duplicate" if result.is_duplicate else "sent", result.id, name, began)
        time.sleep(chance.random() / 10)


if __name__ == "__main__":
    if sys.argv[2] == "send":
        send(make_app(sys.argv[1]), sys.argv[3], int(sys.argv[4]))
    else:
        signals.task_prerun.connect(_plan_a_kill)
        app = make_app(sys.argv[1])
        signals.task_postrun.connect(_call_off_the_kill)
        from tests.celery.shop import serve

        serve(app)
