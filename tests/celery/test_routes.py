"""A call that spells out its task's usual route is a plain call. Celery's real routing shows what is usual."""

import re
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.app.routes import MapRoute, Router
from kombu import Producer, Queue

from zkcoord.celery import UniqueTask
from zkcoord.testing import fake_store

# Celery deprecates a task's own route options, but still follows them.
pytestmark = pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")

SLOW = {"build": {"queue": "slow"}}
KEYED = {"build": {"exchange": "reports", "routing_key": "pdf"}}


def to_north(*_, **__):
    return {"queue": "north"}


class NorthRouter(Router):
    def route(self, options, *_):
        return {**options, "queue": options["queue"] or "north"}


@pytest.fixture
def destinations(monkeypatch):
    """The exchange, routing key and priority of each message that Celery has published."""
    published = []

    def publish(self, body, exchange, routing_key, priority=None, **_):
        published.append((exchange, routing_key, priority))

    monkeypatch.setattr(Producer, "publish", publish)
    with fake_store():
        yield published


def make_task(routes=None, own_options=None, **settings):
    def build(): ...

    app = Celery(broker="memory://", set_as_current=False)
    app.conf.update(task_routes=routes, **settings)
    unique = {"unique": "/reports", "unique_ttl": 60, "unique_until": "start"}
    return app.task(base=UniqueTask, name="build", shared=False, **unique | (own_options or {}))(build)


@pytest.mark.parametrize(
    ("routes", "own_options", "options"),
    [
        (None, {}, {"queue": "celery"}),
        (None, {}, {"queue": Queue("celery")}),
        (None, {}, {"route_name": "build"}),
        (None, {"queue": "fast"}, {"queue": "fast"}),
        (None, {"priority": 0}, {"queue": "celery", "priority": 0}),
        (None, KEYED["build"], {"queue": "celery", **KEYED["build"]}),
        (SLOW, {}, {"queue": "slow"}),
        (SLOW, {}, {"queue": None, "priority": None}),
        (SLOW, {"queue": "fast"}, {"queue": "fast"}),
        (KEYED, {}, KEYED["build"]),
        ({"b*": "slow"}, {}, {"queue": "slow"}),
        ({re.compile("bu"): {"queue": Queue("slow")}}, {}, {"queue": "slow"}),
        ({"other": "slow"}, {}, {"queue": "celery"}),
        ({"build": {"priority": 3}}, {}, {"queue": "celery", "priority": 3}),
        ([{"other": "fast"}, SLOW, to_north], {}, {"queue": "slow"}),
        ([to_north], {"queue": "fast"}, {"queue": "fast"}),
    ],
)
def test_the_usual_route_makes_no_other_kind(destinations, routes, own_options, options):
    task = make_task(routes, own_options)

    spelled_out = task.apply_async(**options)

    assert spelled_out.id == task.delay().id
    assert spelled_out.id == task.apply_async(**options).id
    task.apply_async(task_id="always sent")
    spelled_out_destination, plain_destination = destinations
    assert plain_destination == spelled_out_destination


@pytest.mark.parametrize(
    ("routes", "own_options", "options"),
    [
        (None, {"queue": "fast"}, {"queue": "celery"}),
        (None, {"queue": "fast"}, {"queue": None}),
        (None, {"priority": 3}, {"priority": None}),
        (None, {"priority": 3}, {"queue": "celery", "priority": 0}),
        (SLOW, {}, {"queue": "celery"}),
        (SLOW, {"queue": "fast"}, {"queue": "slow"}),
        (SLOW, {}, {"route_name": "other"}),
        (KEYED, {}, {"routing_key": "csv"}),
        ([to_north], {}, {"queue": "celery"}),
        ([to_north, SLOW], {}, {"queue": "slow"}),
    ],
)
def test_another_route_is_another_kind(destinations, routes, own_options, options):
    task = make_task(routes, own_options)

    task.delay()
    task.apply_async(**options)

    assert 2 == len(set(destinations))


def test_a_task_sent_without_its_own_queue_does_not_serve_a_call_for_that_queue(destinations):
    task = make_task(own_options={"queue": "fast"})

    for _ in range(2):
        task.apply_async(queue=None)
        task.apply_async(queue="fast")

    assert [("", "celery", None), ("", "fast", None)] == destinations


def test_the_default_queue_is_not_usual_for_a_route_with_an_exchange(destinations):
    task = make_task(KEYED)

    assert task.delay().id != task.apply_async(queue="celery").id


def test_the_default_queue_is_not_usual_for_a_router_of_the_program(destinations):
    task = make_task()
    task.app.amqp.router = NorthRouter()

    task.delay()
    task.apply_async(queue="celery")

    assert [("", "north", None), ("", "celery", None)] == destinations


def test_the_routes_of_a_calls_own_router_are_not_usual(destinations):
    task = make_task()
    router = Router([MapRoute(SLOW)], task.app.amqp.queues, app=task.app)

    task.delay()
    task.apply_async(queue="slow", router=router)

    assert [("", "celery", None), ("", "slow", None)] == destinations


def test_the_apps_default_queue_and_priority_are_usual(destinations):
    task = make_task(task_default_queue="main", task_default_priority=5)

    assert task.delay().id == task.apply_async(queue="main", priority=5).id


def test_a_router_function_is_asked_only_for_a_task_that_is_sent(destinations):
    router = Mock(spec=to_north, side_effect=to_north)
    task = make_task([router])

    for _ in range(3):
        task.delay()
        task.apply_async(queue="north")

    assert 2 == len(destinations)
    assert 2 == router.call_count


#: Ways in which a region makes its own queue the usual one.
REGIONS = {
    "default queue": lambda queue: make_task(task_default_queue=queue),
    "route": lambda queue: make_task({"build": {"queue": queue}}),
    "task's own": lambda queue: make_task(own_options={"queue": queue}),
}


@pytest.mark.parametrize("is_behind_another_kind", [False, True])
@pytest.mark.parametrize("options", [{}, {"countdown": 30}, {"priority": 3}])
@pytest.mark.parametrize("make_region", REGIONS.values(), ids=REGIONS)
def test_each_region_that_names_its_usual_queue_gets_one_task(
    destinations, make_region, options, is_behind_another_kind
):
    tasks = {queue: make_region(queue) for queue in ("eu", "us", "asia")}
    if is_behind_another_kind:
        tasks["eu"].apply_async(countdown=600)
        destinations.clear()

    for queue, task in [*tasks.items()] * 2:
        task.apply_async(queue=queue, **options)

    assert ["eu", "us", "asia"] == [routing_key for _, routing_key, _ in destinations]


@pytest.mark.parametrize(("name", "values"), [("routing_key", ["pdf", "csv"]), ("priority", [0, 9])])
def test_senders_that_name_another_usual_option_each_get_a_task(destinations, name, values):
    for value in values:
        make_task({"build": {**KEYED["build"], name: value}}).apply_async(**{name: value})

    assert 2 == len(set(destinations))


def test_a_task_in_a_named_queue_serves_only_the_calls_for_that_queue(destinations):
    in_europe = make_task(task_default_queue="eu")
    in_america = make_task(task_default_queue="us")

    queued = in_europe.apply_async(queue="eu")

    assert queued.id == in_america.apply_async(queue="eu").id
    assert not in_america.delay().is_duplicate
    assert [("", "eu", None), ("", "us", None)] == destinations


def test_a_plain_task_serves_a_call_that_names_the_usual_queue(destinations):
    task = make_task(SLOW)

    assert task.delay().id == task.apply_async(queue="slow").id


def test_a_path_with_the_region_gives_each_region_a_task_for_plain_calls(destinations):
    for region in ("eu", "us", "eu", "us"):
        make_task(own_options={"unique": f"/reports/{region}"}, task_default_queue=region).delay()

    assert [("", "eu", None), ("", "us", None)] == destinations
