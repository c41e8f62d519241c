"""The places of queued Celery tasks on a `store`: `write` stores them, `read` goes on with them."""

from celery import Celery
from celery.app.trace import trace_task
from common import outcome, recipes
from reservations import LONG_S

import zkcoord
from zkcoord.celery import UniqueTask

KEYS = (7, "Zoë / 2")


def _work(key):
    pass


def _tasks(store):
    if store != "zookeeper":
        zkcoord.configure(store)
    app = Celery(broker="memory://", backend="cache+memory://")
    options = {"base": UniqueTask, "unique": "/unique/{key}", "unique_ttl": 3600}
    return [
        app.task(name=f"shop.until_{until}", unique_until=until, **options)(_work)
        for until in ("start", "end")
    ]


def _send(task, key, **options):
    """Only a task that is due in years has a place that outlasts its sample."""
    return task.apply_async((key,), countdown=LONG_S, **options)


def write(store):
    for task in _tasks(store):
        for number, key in enumerate(KEYS):
            _send(task, key, task_id=f"{task.name}-{number}")


def read(store):
    tasks = _tasks(store)
    found = {"holders": [one.holder for one in recipes.Reservation("/unique/7/shop.until_end").holders()]}
    return found | {f"{task.name} {key}": outcome(_go_on, task, key) for task in tasks for key in KEYS}


def _go_on(task, key):
    queued = _send(task, key)
    trace_task(task, queued.id, [key], {}, {"id": queued.id}, app=task.app)  # as a worker runs it
    task.backend.forget(queued.id)  # or a sender would see from the result that the place is free
    return {
        "is a duplicate": queued.is_duplicate,
        "of": queued.id,
        "is a duplicate after the run": _send(task, key).is_duplicate,
    }
