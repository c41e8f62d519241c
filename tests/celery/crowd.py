"""
The programs of `test_random_faults`: ``python -m tests.celery.crowd BROKER send SEED COUNT``, or a worker's words.

All of them add their events to the broker's list ``log``. A pool process may be killed at any moment of a task. They
use the zkcoord in the directory ``$CROWD_RELEASE``, if that is set.
"""

import json
import os
import random
import signal
import sys
import threading
import time
from datetime import UTC, datetime, timedelta

import redis
from celery import Celery, signals

KEYS = 5

#: The options of each task. Only those that are acknowledged late survive a kill.
TASKS = {
    "start": {"unique_until": "start", "acks_late": True, "reject_on_worker_lost": True},
    "end": {"unique_until": "end", "acks_late": True, "reject_on_worker_lost": True},
    "early": {"unique_until": "end"},
    "brief": {"unique_until": "end", "expires": 0.02},
    "doomed": {"unique_until": "end"},  # it has one key, and runs until the test kills its whole worker
}

#: The options of each kind of call.
KINDS = {
    "now": dict,
    "countdown": lambda: {"countdown": random.uniform(0.01, 0.2)},
    "expires": lambda: {"expires": 3000},
    "queue": lambda: {"queue": "other"},
    "usual queue": lambda: {"queue": "celery"},
    "eta": lambda: {"eta": datetime.now(UTC) + timedelta(seconds=2)},
}

OLD = os.environ.get("CROWD_RELEASE")

_timers = []


def note(app, *event):
    app.notes.rpush("log", json.dumps([*event, time.monotonic()]))


def _begin(sender, task_id, **_):
    note(sender.app, "begin", task_id)
    if sender.name != "doomed":
        _plan_a_kill()


def _plan_a_kill():
    chance = random.SystemRandom()
    if chance.random() < 0.02:
        _timers.append(threading.Timer(chance.random() / 50, os.kill, [os.getpid(), signal.SIGKILL]))
        _timers[-1].start()


def _call_off_the_kill(**_):
    while _timers:
        _timers.pop().cancel()


def make_app(url):
    from zkcoord.celery import UniqueTask  # after `_begin` is connected, which then comes first

    def work(self, key):
        note(app, "run", self.request.id)
        time.sleep(3600 if self.name == "doomed" else 0.01)

    def on_success(self, result, task_id, *_):  # the backend has the result by now
        note(app, "result", task_id)

    app = Celery("crowd", broker=url, backend=url, set_as_current=False)
    app.conf.worker_lost_wait = 0.5
    app.conf.task_routes = {"doomed": "doomed"}
    app.notes = redis.Redis.from_url(url)
    for name, options in TASKS.items():
        common = {"unique": "/crowd/{key}", "unique_ttl": 3600, "on_success": on_success}
        app.task(name=name, base=UniqueTask, bind=True, shared=False, **common, **options)(work)
    return app


def send(app, seed, count):
    def ask(name, key, kind):
        began, result = time.monotonic(), app.tasks[name].apply_async([key], **KINDS[kind]())
        note(app, "duplicate" if result.is_duplicate else "sent", result.id, name, kind, began)
        return result

    def note_path(headers, **_):
        app.notes.sadd("paths", headers["zkcoord_unique"])

    signals.before_task_publish.connect(note_path)
    chance = random.Random(seed)
    for _ in range(count):
        if (name := chance.choice(list(TASKS))) == "doomed":
            ask(name, 0, "now")
            continue
        call = name, chance.randrange(KEYS), chance.choice([*KINDS, "now", "now"])
        result = ask(*call)
        if chance.random() < 0.1 and not OLD:
            note(app, "revoke", result.id)
            result.revoke()
            if ask(*call).id == result.id:
                note(app, "left out after its revoke", result.id)
        time.sleep(chance.random() / 8)


if __name__ == "__main__":
    sys.path[:0] = [OLD] if OLD else []
    import zkcoord

    assert zkcoord.__file__.startswith(OLD or "")
    if sys.argv[2] == "send":
        send(make_app(sys.argv[1]), sys.argv[3], int(sys.argv[4]))
    else:
        signals.task_prerun.connect(_begin)
        app = make_app(sys.argv[1])
        signals.task_postrun.connect(_call_off_the_kill)
        from tests.celery.shop import serve

        serve(app)
