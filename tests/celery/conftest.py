"""The task `build` lives in virtual time, and has no worker. A test sends the worker's signals itself."""

from datetime import timedelta
from unittest.mock import Mock

import pytest
from celery import Celery

from tests.stores.every_store.conftest import hosts_of, use  # noqa: F401
from zkcoord._celery import place
from zkcoord.celery import UniqueTask, _revoked
from zkcoord.recipes import Reservation

PLACE = Reservation("/reports/7/build")


def report(n): ...


@pytest.fixture
def broker():
    """It is called with the id of each message."""
    return Mock()


@pytest.fixture
def build(virtual, memory, use, broker):  # noqa: F811
    def send_task(name, *_, task_id, **options):
        broker.options = options
        broker(task_id)
        return app.AsyncResult(task_id)

    use(memory.url)
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    app.send_task, app.control.broadcast = send_task, Mock()
    options = {"unique": "/reports/{n}", "unique_ttl": timedelta(minutes=1), "unique_until": "end"}
    yield app.task(base=UniqueTask, name="build", shared=False, lazy=False, **options)(report)
    place._late_calls.clear()  # their threads end with the virtual time
    _revoked.clear()


def holders():
    return [one.holder for one in PLACE.holders()]


def events(caplog):
    return [one.zkcoord_event for one in caplog.records if one.name == "zkcoord.celery"]


def signal(which, task, result, key=7, **more):
    """Send a signal of the run of a result. The run keeps its request, as in a pool of threads."""
    task.push_request(**vars(result).setdefault("request", {"id": result.id, "args": [key], "kwargs": {}}))
    assert not [answer for _, answer in which.send(task, **more) if answer is not None]
    result.request = dict(vars(task.request))
    task.pop_request()
