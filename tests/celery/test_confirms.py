"""On an AMQP broker, a unique task needs ``confirm_publish``. The long run ``task-queues`` has a real RabbitMQ."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery, chord, group, signals
from kombu import Connection

from tests.celery.conftest import events, holders, report
from zkcoord import ConfigError
from zkcoord.celery import UniqueTask
from zkcoord.testing import fake_store

#: No test connects to it.
AMQP = "amqp://broker.invalid"

REFUSED = [
    {"broker_url": AMQP},
    {},  # Celery's default broker
    {"broker_url": "amqps://broker.invalid"},
    {"broker_url": "pyamqp://broker.invalid"},
    {"broker_url": f"{AMQP};amqp://other.invalid"},
    {"broker_url": "memory://", "broker_write_url": AMQP},
    {"broker_url": AMQP, "broker_transport_options": {"max_retries": 3}},
    {"broker_url": AMQP, "broker_transport_options": {"confirm_publish": None}},
]

ACCEPTED = [
    {"broker_url": AMQP, "broker_transport_options": {"confirm_publish": True}},
    {"broker_url": AMQP, "broker_transport_options": {"confirm_publish": False}},
    {"broker_url": AMQP, "broker_write_url": "memory://"},
    {"broker_url": "redis://broker.invalid"},
    {"broker_url": "not-installed://broker.invalid"},
]


@pytest.fixture(autouse=True)
def no_connections(monkeypatch):
    establish = Mock(side_effect=AssertionError)
    monkeypatch.setattr(Connection, "_establish_connection", establish)
    with fake_store():
        yield
    establish.assert_not_called()


def make_task(settings, unique="/reports/{n}"):
    app = Celery(backend="cache+memory://", set_as_current=False)
    app.conf.update(settings)
    app.send_task = Mock(side_effect=lambda *_, task_id, **__: app.AsyncResult(task_id or "new"))
    options = {"unique": unique, "unique_ttl": 60, "unique_until": "end"}
    return app.task(base=UniqueTask, name="build", shared=False, lazy=False, **options)(report)


def start_worker(app):
    signals.celeryd_after_setup.send(sender="worker", instance=SimpleNamespace(app=app), conf=app.conf)


@pytest.mark.parametrize("settings", REFUSED)
def test_without_the_setting_each_call_is_refused_before_it_takes_a_place(settings):
    build = make_task(settings)

    for _ in range(2):
        with pytest.raises(ConfigError, match=r"broker_transport_options = \{'confirm_publish': True\}"):
            build.delay(7)

    assert [] == holders()
    build.app.send_task.assert_not_called()


@pytest.mark.parametrize(
    "send",
    [
        lambda build: build.apply_async([7], task_id="chosen"),
        lambda build: build.apply_async([7], link=build.si(8)),
        lambda build: (build.s(7) | build.si(8)).delay(),
        lambda build: group(build.s(7), build.s(8)).apply_async(producer=Mock()),
        lambda build: chord([build.s(7), build.s(8)], build.si(9)).delay(),
        lambda build: build.apply_async([7], parent_id=None),
    ],
    ids=["task_id", "link", "chain", "group", "chord", "no parent"],
)
def test_a_call_that_is_never_a_duplicate_is_refused_too(send):
    with pytest.raises(ConfigError, match="confirm_publish"):
        send(make_task({"broker_url": AMQP}))


@pytest.mark.parametrize("settings", ACCEPTED)
def test_an_explicit_choice_and_other_brokers_are_accepted(settings, caplog):
    build = make_task(settings)
    start_worker(build.app)

    assert [] == events(caplog)
    assert [False, True] == [build.delay(7).is_duplicate for _ in range(2)]


def test_the_setting_counts_after_a_refusal():
    build = make_task({"broker_url": AMQP})
    with pytest.raises(ConfigError):
        build.delay(7)

    build.app.conf.broker_transport_options = {"confirm_publish": True}

    assert [build.delay(7).id] == holders()


@pytest.mark.parametrize(
    ("options", "is_in_task"),
    [
        ({"parent_id": "the task before it"}, False),
        ({"task_id": "again", "retries": 1, "parent_id": None}, False),
        ({"task_id": "the body of a chord"}, True),
    ],
)
def test_a_call_that_continues_work_is_sent(monkeypatch, options, is_in_task):
    build = make_task({"broker_url": AMQP})
    monkeypatch.setattr(Celery, "current_worker_task", build if is_in_task else None)

    result = build.apply_async([7], **options)

    assert [result.id] == holders()
    with pytest.raises(ConfigError):
        build.delay(8)


def test_an_ordinary_task_needs_no_setting(caplog):
    build = make_task({"broker_url": AMQP}, unique=None)
    start_worker(build.app)

    assert build.delay(7).is_duplicate is False
    assert [] == events(caplog)


def test_eager_mode_needs_no_setting():
    build = make_task({"broker_url": AMQP, "task_always_eager": True})

    assert build.delay(7).successful()


def test_a_worker_names_the_setting_at_its_start(caplog):
    start_worker(make_task({"broker_url": AMQP}).app)

    assert ["unique.no_confirms"] == events(caplog)
    assert "{'confirm_publish': True}" in caplog.text
