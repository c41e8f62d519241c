"""With "end", a run keeps its place only while its process renews it. In virtual time."""

import threading
from unittest.mock import patch

import pytest
from celery import Celery, signals
from celery.exceptions import Reject

from tests.celery.conftest import PLACE, events, holders, signal
from zkcoord._stores.memory.records import MemoryRecords
from zkcoord.recipes import Reservation
from zkcoord.recipes._reservation.records import ReservationRecords


@pytest.fixture
def worker(virtual):
    return virtual.new_host("worker")


@pytest.fixture
def start(build, worker):
    """Send a task, and begin its run. The store's own threads belong to the test's host, so they survive a kill."""

    def begin(key=7):
        result = build.delay(key)
        worker.run(signal, signals.task_prerun, build, result, key).result()
        return result

    build.unique_ttl = 3600
    return begin


@pytest.fixture
def unreachable(monkeypatch):
    """The store fails each request for the keys in this set, as a cluster does that has lost a node."""
    keys, survey = set(), MemoryRecords.read_reservation

    def fail(self, connection, path, purpose):
        if int(path.split("/")[2]) in keys:
            raise ConnectionResetError
        return survey(self, connection, path, purpose)

    monkeypatch.setattr(MemoryRecords, "read_reservation", fail)
    return keys


def lasts(virtual, result, most_s):
    """Return for how many seconds from now on a task has its place."""
    began = virtual.now
    while virtual.now - began < most_s and [result.id] == holders():
        virtual.sleep(0.25)
    return round(virtual.now - began)


@pytest.mark.parametrize("ttl_s", [5, 30, 35, 100])
def test_a_run_keeps_its_place_for_the_unique_ttl(build, start, virtual, caplog, ttl_s):
    build.unique_ttl = ttl_s

    assert ttl_s == lasts(virtual, start(), 200)
    virtual.sleep(60)
    assert ([], []) == (holders(), events(caplog))


@pytest.mark.parametrize(("runs_s", "blocks_s"), [(0, 30), (109, 21), (111, 29)])
def test_a_killed_worker_blocks_its_key_for_30_seconds_at_most(
    build, start, virtual, worker, runs_s, blocks_s
):
    first = start()
    virtual.sleep(runs_s)
    worker.kill()

    assert blocks_s == lasts(virtual, first, 60)
    assert build.delay(7).is_duplicate is False


def test_each_run_has_a_thread_and_an_ended_run_costs_nothing(build, start, virtual, memory):
    runs = [start(key) for key in range(20)]
    virtual.sleep(105)  # between two renewals

    assert all(build.delay(key).is_duplicate for key in range(20))
    threads = [thread for thread in threading.enumerate() if thread.name == "zkcoord-background-unique-run"]
    assert 20 == len(threads)
    for result in runs:
        signal(signals.task_postrun, build, result, retval=None)
    memory.steps.clear()
    ended_at = virtual.now
    for thread in threads:
        thread.join()
    assert virtual.now - ended_at < 1
    virtual.sleep(100)
    assert not memory.steps


def test_slow_renewals_do_not_wait_for_each_other(build, start, virtual, monkeypatch, caplog):
    def renew_slowly(*arguments, **options):
        virtual.sleep(2)
        return renew(*arguments, **options)

    for key in range(20):
        start(key)
    renew = ReservationRecords.renew
    monkeypatch.setattr(ReservationRecords, "renew", renew_slowly)
    virtual.sleep(100)

    assert [] == events(caplog)
    assert all(build.delay(key).is_duplicate for key in range(20))


def test_a_short_outage_costs_no_place(start, virtual, memory, caplog):
    first = start()
    virtual.sleep(9)
    memory.go_down(19)
    virtual.sleep(19)

    assert 100 == lasts(virtual, first, 100)
    assert "unique.renewed_late" not in events(caplog)


@pytest.mark.parametrize("is_taken", [False, True])
def test_after_a_long_stall_a_run_takes_its_place_again_if_it_is_free(
    build, start, virtual, worker, caplog, is_taken
):
    first = start()
    worker.pause(40)
    virtual.sleep(35)
    holder = build.delay(7) if is_taken else first
    virtual.sleep(6)

    assert 100 == lasts(virtual, holder, 100)
    assert ["unique.renewed_late", *["unique.runs_without_place"] * is_taken] == events(caplog)


def test_a_run_that_ends_while_it_takes_its_place_again_leaves_none(build, start, virtual, worker):
    def end_first(*arguments, **options):
        signal(signals.task_postrun, build, first, retval=None)
        return acquire(*arguments, **options)

    first, acquire = start(), Reservation.try_acquire
    worker.pause(40)
    with patch.object(Reservation, "try_acquire", autospec=True, side_effect=end_first) as patched:
        virtual.sleep(41)

    assert (1, []) == (patched.call_count, holders())


def test_a_run_that_begins_in_an_outage_gets_its_short_place_afterwards(build, virtual, memory, worker):
    build.unique_ttl = 3600
    first = build.delay(7)
    memory.go_down(8)
    worker.run(signal, signals.task_prerun, build, first).result()
    virtual.sleep(10)
    worker.kill()

    assert 20 <= lasts(virtual, first, 60) <= 30


def test_no_renewal_undoes_an_unreserve(start, virtual, memory):
    assert PLACE.release(start().id)
    virtual.sleep(11)
    memory.go_down(60)
    virtual.sleep(100)

    assert [] == holders()


def test_no_renewal_cuts_the_place_of_a_retry_that_another_thread_has_sent(build, start, virtual):
    first = start()
    build.apply_async([7], task_id=first.id, retries=1, countdown=600)
    virtual.sleep(100)

    assert 4000 < PLACE.holders()[0].remaining


def test_a_retry_has_its_place_after_the_end_of_the_run(build, start, virtual, monkeypatch, caplog):
    first = start()
    monkeypatch.setattr(Celery, "current_worker_task", build)
    build.push_request(**first.request)
    build.apply_async([7], task_id=first.id, retries=1, countdown=600)
    signals.task_postrun.send(build, retval=None)
    build.pop_request()
    virtual.sleep(100)

    assert (True, []) == (4000 < PLACE.holders()[0].remaining, events(caplog))


def test_a_requeued_task_has_its_place_for_the_unique_ttl_again(build, start, virtual):
    build.acks_late = True
    signal(signals.task_postrun, build, start(), retval=Reject(requeue=True))
    virtual.sleep(100)

    assert 3500 == round(PLACE.holders()[0].remaining)


def test_a_release_that_meets_an_outage_delays_no_renewal(build, start, virtual, unreachable, caplog):
    first, other = start(), start(8)
    unreachable.add(8)
    signal(signals.task_postrun, build, other, retval=None)

    assert 200 == lasts(virtual, first, 200)
    assert ["unique.release_delayed"] == events(caplog)


def test_renewals_that_meet_an_outage_cost_no_other_run_its_place(start, virtual, unreachable):
    for key in range(10, 25):
        start(key)
    first = start()
    unreachable.update(range(10, 25))

    assert 200 == lasts(virtual, first, 200)


def test_an_unexpected_error_does_not_end_the_renewals(start, virtual, caplog):
    first = start()
    with patch.object(ReservationRecords, "renew", side_effect=ZeroDivisionError):
        virtual.sleep(11)

    assert 100 == lasts(virtual, first, 100)
    assert ["unique.not_renewed"] == events(caplog)


def test_an_unexpected_error_does_not_end_the_late_releases(build, start, virtual, memory):
    def fail_late(self, holder, timeout):
        if holder == other.id and timeout > 100:
            raise ZeroDivisionError
        return release(self, holder, timeout=timeout)

    other, first, release = start(8), start(), Reservation.release
    memory.go_down(12)
    with patch.object(Reservation, "release", fail_late):
        for result in other, first:
            signal(signals.task_postrun, build, result, retval=None)
        virtual.sleep(5)

    assert [] == holders()


def test_a_run_without_a_thread_keeps_the_senders_place_until_its_end(build, start, virtual):
    build.push_request(id=build.delay(7).id, args=[7], kwargs={})
    with patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread")):
        signals.task_prerun.send(build)
    virtual.sleep(100)
    assert [build.request.id] == holders()
    signals.task_postrun.send(build, retval=None)
    build.pop_request()

    assert [] == holders()
    assert 100 == lasts(virtual, start(), 100)
