"""The places of queued Celery tasks of each kind on a `store`: `write` stores them, `read` goes on. Since 2.3.0."""

from datetime import UTC, datetime

from celery import Celery
from common import outcome

import zkcoord
from zkcoord.celery import UniqueTask

#: The options of each kind of call. The first one gets the key's own place, so only its stored kind tells it from a
#: plain call. The others get places below that.
CALLS = {
    "queue": {"queue": "nörth,1"},
    "plain": {},
    "route": {"exchange": "shop", "routing_key": "orders.eu"},
    "priority": {"priority": 7},
    "expires": {"expires": 3000},
    "soon": {"countdown": 30},
    "later": {"countdown": 100},
    "eta": {"eta": datetime(2036, 1, 1, tzinfo=UTC)},
}


def _work(key):
    pass


def _task(store):
    if store != "zookeeper":
        zkcoord.configure(store)
    app = Celery(broker="memory://", backend="cache+memory://")
    options = {"unique": "/kinds/{key}", "unique_ttl": 3600, "unique_until": "end"}
    return app.task(name="shop.report", base=UniqueTask, **options)(_work)


def write(store):
    task = _task(store)
    for options in CALLS.values():
        assert not task.apply_async(("Zoë",), **options).is_duplicate
    task.apply_async(("retried",), task_id="retry", retries=1)


def read(store):
    task = _task(store)
    calls = CALLS | {"another queue": {"queue": "south"}}
    return {
        f"{key} {name}": outcome(_send, task, key, options)
        for key in ("Zoë", "retried")
        for name, options in calls.items()
    }


def _send(task, key, options):
    """Return the id of the queued task that serves this call, or None if the call was sent."""
    result = task.apply_async((key,), **options)
    return {"served by": result.id if result.is_duplicate else None}
