"""A request after a revoke, before any worker has heard of it."""

import pytest
from celery import signals
from celery.result import ResultSet
from kombu.exceptions import OperationalError

from tests.celery.conftest import PLACE, holders, signal

WAYS = {
    "result": lambda result: result.revoke(),
    "set": lambda result: ResultSet([result.app.AsyncResult("other"), result], app=result.app).revoke(),
    "control": lambda result: result.app.control.revoke(result.id),
    "terminate": lambda result: result.app.control.terminate(result.id),
    "by position": lambda result: result.app.control.revoke([result.id], None, True),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_ignored", [False, True])
@pytest.mark.parametrize("options", [{}, {"countdown": 4}])
def test_a_request_after_a_revoke_is_sent(build, way, is_ignored, options):
    build.ignore_result = is_ignored
    WAYS[way](build.apply_async([7], **options))

    second, third = (build.apply_async([7], **options) for _ in range(2))

    assert (False, True, [second.id]) == (second.is_duplicate, third.is_duplicate, holders())


@pytest.mark.parametrize("way", WAYS)
def test_a_run_goes_on_and_keeps_its_place_unless_it_is_terminated(build, way):
    signal(signals.task_prerun, build, first := build.delay(7))
    WAYS[way](first)
    first.revoke()

    assert (way not in ("terminate", "by position")) == build.delay(7).is_duplicate


@pytest.mark.parametrize(("ttl_s", "runs_s"), [(5, 0), (30, 0), (30, 29), (60, 45), (600, 599)])
def test_a_run_keeps_its_place_after_a_revoke_near_the_end_of_its_ttl(build, virtual, ttl_s, runs_s):
    build.unique_ttl = ttl_s
    first = build.delay(7)
    signal(signals.task_prerun, build, first)
    virtual.sleep(runs_s)

    first.revoke()

    assert build.delay(7).is_duplicate is True


def test_a_revoke_counts_for_a_queued_task_with_a_short_ttl(build):
    build.unique_ttl = 5
    build.delay(7).revoke()

    assert build.delay(7).is_duplicate is False


def test_a_revoke_counts_for_a_place_without_a_kind(build):
    PLACE.acquire("sent by 2.2.0", ttl=60)
    build.delay(7).revoke()

    assert build.delay(7).is_duplicate is False


def test_celery_gets_the_revoke_and_the_caller_its_answer(build):
    control = build.app.control

    assert control.broadcast.return_value is control.revoke("a", ["w1"], True, "KILL", reply=True)
    arguments = {"task_id": "a", "terminate": True, "signal": "KILL"}
    control.broadcast.assert_called_once_with("revoke", destination=["w1"], arguments=arguments, reply=True)


def test_a_revoke_that_raises_may_have_reached_the_workers(build):
    build.app.control.broadcast.side_effect = OperationalError
    with pytest.raises(OperationalError):
        build.delay(7).revoke()

    assert build.delay(7).is_duplicate is False


def test_a_process_remembers_as_many_revokes_as_a_worker(build):
    first, second = build.delay(7), build.delay(8)

    build.app.control.revoke([first.id, second.id, *map(str, range(49_999))])

    assert [True, False] == [build.delay(key).is_duplicate for key in (7, 8)]


@pytest.mark.parametrize(
    ("is_ignored", "options", "counts"),
    [
        (False, {}, True),
        (True, {"countdown": 60}, True),
        (True, {"queue": "north"}, True),
        (True, {}, False),
    ],
)
def test_the_revoke_of_another_process_counts_once_a_worker_has_stored_it(build, is_ignored, options, counts):
    build.ignore_result = is_ignored
    build.backend.mark_as_revoked(build.apply_async([7], **options).id)

    assert counts != build.apply_async([7], **options).is_duplicate
