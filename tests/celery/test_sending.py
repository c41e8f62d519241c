"""A unique task in virtual time, without a broker: outages, and slow and dead senders."""

from datetime import timedelta
from itertools import count
from unittest.mock import Mock, patch

import pytest
from celery import Celery, signals
from celery.app.annotations import prepare
from celery.exceptions import Reject
from kombu.exceptions import OperationalError

import zkcoord.celery
from tests.celery.conftest import PLACE, events, holders
from zkcoord import AcquireTimeoutError, ConfigError, ConnectionLostError
from zkcoord._runtime import clock
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord._stores.memory.records import MemoryRecords
from zkcoord.recipes._reservation.places import encode_place


def test_an_outage_of_the_store_raises_and_sends_nothing(build, memory, broker):
    memory.go_down(60)

    with pytest.raises(ConnectionLostError):
        build.delay(7)
    broker.assert_not_called()


@pytest.mark.parametrize("option", ["task_id", "link", "link_error", "parent_id"])
def test_an_outage_does_not_stop_a_call_that_something_depends_on(build, memory, broker, caplog, option):
    memory.go_down(60)

    assert build.apply_async([7], **{option: "other"}).is_duplicate is False
    broker.assert_called_once()
    assert "unique.not_taken" in events(caplog)


def test_a_callback_is_left_out_like_any_other_call(build):
    assert build.delay(7).id == build.apply_async([7], parent_id="other").id


@pytest.mark.parametrize(("is_used", "step"), [(False, 1), (False, 2), *((True, one) for one in range(1, 9))])
def test_an_outage_from_any_step_on_loses_no_later_request(build, virtual, memory, broker, is_used, step):
    if is_used:  # an expired place makes the sender take the long way, through the line
        PLACE.acquire("earlier", ttl=0.001)
        virtual.sleep(1)
    steps = count(1)
    memory.before = lambda _: next(steps) == step and memory.go_down(30)
    try:
        build.delay(7)
    except ConnectionLostError:
        broker.assert_not_called()
    else:
        broker.assert_called_once()
    assert next(steps) > step
    virtual.sleep(30)

    assert (build.delay(7).id,) == broker.call_args.args


@pytest.mark.parametrize("error", [OperationalError, KeyboardInterrupt])
def test_a_failed_send_frees_the_place(build, broker, error):
    broker.side_effect = error

    with pytest.raises(error):
        build.delay(7)
    assert [] == holders()


@pytest.mark.parametrize(
    ("send_s", "fails", "is_duplicate"), [(1.5, False, True), (1.5, True, False), (30, False, False)]
)
def test_a_request_waits_two_seconds_for_another_sender(build, virtual, broker, send_s, fails, is_duplicate):
    def send_slowly(_):
        broker.side_effect = None
        virtual.sleep(send_s)
        if fails:
            raise OperationalError

    broker.side_effect = send_slowly
    first = virtual.host.run(build.delay, 7)
    virtual.sleep(0.1)
    began = virtual.now

    second = build.delay(7)

    assert is_duplicate == second.is_duplicate
    assert virtual.now - began < 3
    assert fails == bool(first.exception())
    assert [second.id] == holders()


def test_one_of_a_crowd_takes_over_from_a_dead_sender(build, virtual, broker):
    broker.side_effect = lambda _: virtual.sleep(10_000)
    virtual.host.run(build.delay, 7)
    virtual.sleep(1)
    broker.side_effect = lambda _: virtual.sleep(1)

    results = [one.result() for one in [virtual.host.run(build.delay, 7) for _ in range(5)]]

    assert (1, 2) == (len({one.id for one in results}), broker.call_count)


def test_a_slow_broker_makes_no_request_of_a_crowd_fail(build, virtual, broker):
    broker.side_effect = lambda _: virtual.sleep(5)
    began = virtual.now

    results = [one.result() for one in [virtual.host.run(build.delay, 7) for _ in range(10)]]

    assert {one.id for one in results} == {one.args[0] for one in broker.call_args_list}
    assert virtual.now - began < 17


def test_the_place_of_a_dead_sender_ends(build, virtual, broker):
    broker.side_effect = lambda _: virtual.sleep(10_000)
    virtual.host.run(build.delay, 7)
    virtual.sleep(1)
    assert holders()

    virtual.sleep(600)

    assert [] == holders()


def test_the_sender_does_not_overwrite_a_renewal_between_its_read_and_its_write(build, memory, broker):
    def start_the_task(kind):
        if kind == "put":
            memory.before = lambda _: None
            assert PLACE.renew(*broker.call_args.args, ttl=60)

    broker.side_effect = lambda _: setattr(memory, "before", start_the_task)

    build.apply_async([7], expires=5)

    assert 59 < PLACE.holders()[0].remaining


@pytest.mark.parametrize(
    ("options", "lasts_s"),
    [
        ({}, 60),
        ({"countdown": 100}, 160),
        ({"eta": timedelta(seconds=100)}, 160),
        ({"eta": timedelta(seconds=-100)}, 60),
        ({"expires": 100}, 60),
        ({"expires": 20}, 20),
        ({"expires": timedelta(seconds=20)}, 20),
        ({"expires": 0}, 0),
        ({"countdown": 30, "expires": 20}, 0),
    ],
)
@pytest.mark.parametrize(
    "form", [lambda at: at, lambda at: at.isoformat(), lambda at: at.replace(tzinfo=None)]
)
def test_a_queued_task_has_its_place_while_it_can_start(build, virtual, options, lasts_s, form):
    given = {
        name: form(clock.utc() + one) if isinstance(one, timedelta) else one for name, one in options.items()
    }
    build.apply_async([7], **given)
    virtual.sleep(0.01)

    assert lasts_s == round(sum(one.remaining for one in PLACE.holders()))


def test_the_expires_of_the_task_counts_too(build):
    build.expires = 20
    build.delay(7)

    assert 20 == round(PLACE.holders()[0].remaining)


@pytest.mark.parametrize(
    ("state", "is_duplicate"),
    [("SUCCESS", False), ("REVOKED", False), ("STARTED", True), ("RETRY", True), (OSError, True)],
)
def test_a_holder_with_a_result_has_ended(build, monkeypatch, state, is_duplicate):
    build.delay(7)
    monkeypatch.setattr(build.backend, "get_state", Mock(side_effect=[state]))

    assert is_duplicate == build.delay(7).is_duplicate


def test_the_backend_is_not_asked_about_an_ignored_result(build, monkeypatch):
    build.ignore_result = True
    monkeypatch.setattr(build.backend, "get_state", Mock(return_value="SUCCESS"))

    second = [build.delay(7), build.delay(7)][1]

    assert (True, None) == (second.is_duplicate, second.get())


@pytest.mark.parametrize("task_ignores", [False, True])
def test_no_caller_waits_for_a_result_that_the_holder_does_not_store(build, broker, task_ignores):
    build.ignore_result = task_ignores
    build.apply_async([7], ignore_result=True)

    second = build.apply_async([7], ignore_result=False)

    assert (not task_ignores, False) == (second.is_duplicate, broker.options["ignore_result"])


def test_a_callback_without_a_key_is_sent_and_does_not_fail_its_parent(build, broker, caplog):
    with pytest.raises(ConfigError):
        build.delay({})

    assert build.apply_async([{}], task_id="part", parent_id="other").is_duplicate is False
    assert (1, ["unique.not_taken"]) == (broker.call_count, events(caplog))


@pytest.mark.parametrize("option", ["task_id", "parent_id"])
def test_in_an_outage_a_send_keeps_to_the_time_limit_of_its_worker(
    build, virtual, memory, broker, monkeypatch, option
):
    monkeypatch.setattr("zkcoord.celery._worker_limits", [])
    monkeypatch.setattr(Celery, "current_worker_task", build)
    zkcoord.celery._on_worker(Mock(time_limit=4, soft_time_limit=None))
    memory.go_down(60)
    began = virtual.now

    build.apply_async([7], **{option: "other"})

    assert 0.9 < virtual.now - began < 2.1
    broker.assert_called_once()


@pytest.mark.parametrize(("outage_s", "least_s"), [(20, 15), (600, 30)])
def test_the_end_of_a_process_waits_a_while_for_its_late_releases(build, virtual, memory, outage_s, least_s):
    build.unique_until = "start"
    build.push_request(id=build.delay(7).id, args=[7], kwargs={})
    memory.go_down(outage_s)
    signals.task_prerun.send(build)
    build.pop_request()
    began = virtual.now

    signals.worker_process_shutdown.send(None)

    assert least_s - 0.1 < virtual.now - began < 30.1
    assert outage_s > 30 or not holders()


@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize("requeue", [False, True])
def test_a_rejected_task_keeps_its_place_only_if_it_comes_again(build, acks_late, requeue):
    build.acks_late = acks_late
    build.push_request(id=build.delay(7).id, args=[7], kwargs={})

    signals.task_prerun.send(build)
    signals.task_postrun.send(build, retval=Reject(requeue=requeue))
    build.pop_request()

    assert (acks_late and requeue) == bool(holders())


def test_a_paused_path_raises(build, broker):
    pause = f"{PLACE.path}/%pause-1"
    reservation_store_for(None, PLACE.path).put(
        pause, None, encode_place(pause, 60_000, "anna", 0, 0), Deadline(10)
    )

    with pytest.raises(AcquireTimeoutError) as raised:
        build.delay(7)
    assert "a pause by anna" == raised.value.holder
    broker.assert_not_called()


@pytest.mark.parametrize("until", ["start", "end"])
@pytest.mark.parametrize("limits", [[4, None], [None, 4]])
def test_an_outage_takes_at_most_half_of_a_time_limit_and_the_place_ends_after_it(
    build, virtual, memory, until, limits
):
    build.unique_until = until
    queued = build.delay(7)
    memory.go_down(30)
    began = virtual.now

    build.push_request(id=queued.id, args=[7], kwargs={}, timelimit=limits)
    signals.task_prerun.send(build)
    signals.task_postrun.send(build, retval=7)
    build.pop_request()

    assert 0.9 < virtual.now - began < 2.1
    virtual.sleep(35)
    assert [] == holders()


def test_a_sender_that_loses_the_first_answer_knows_its_place(build, virtual, memory, broker):
    def lose(kind):
        memory.after = lambda _: None
        raise ConnectionResetError

    memory.after, began = lose, virtual.now

    first = build.delay(7)

    assert virtual.now - began < 1
    assert (first.id, 1) == (build.delay(7).id, broker.call_count)


@pytest.mark.parametrize("options", [{}, {"task_id": "given"}])
def test_a_thread_may_send_while_another_still_binds_the_task(build, monkeypatch, options):
    monkeypatch.setattr(type(build), "request_stack", None)  # Celery makes it last

    assert [build.apply_async([7], **options).id] == holders()


@pytest.mark.parametrize("is_added", [True, False], ids=["in one request", "by an acquire"])
def test_a_first_request_that_comes_after_the_end_of_its_task_swallows_nothing(build, broker, is_added):
    def run_and_repeat(task_id):
        PLACE.release(task_id)
        add_first(*first.call_args.args, **first.call_args.kwargs)

    add_first, broker.side_effect = MemoryRecords.add_first_place, run_and_repeat
    answer = add_first if is_added else lambda *_, **__: None
    with patch.object(MemoryRecords, "add_first_place", autospec=True, side_effect=answer) as first:
        assert [build.delay(7).id] == holders()
    broker.side_effect = None

    assert build.delay(7).is_duplicate is False


def test_a_send_while_another_thread_binds_the_task_does_not_hide_its_annotations(build, broker):
    with patch.object(type(build), "request_stack", None):
        build.delay(7)
        build.app.annotations = prepare({"build": {"unique": "/annotated/{n}"}})
        build.annotate()

    build.delay(7)

    assert {"zkcoord_unique": "/annotated/7/build"} == broker.options["headers"]
