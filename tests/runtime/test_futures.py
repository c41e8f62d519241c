"""A function that returns a pending future gets one warning, and no other result does."""

import asyncio
import sys
from concurrent.futures import Future
from contextlib import closing
from multiprocessing.pool import ThreadPool
from threading import Event
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from zkcoord import locked
from zkcoord._runtime import futures
from zkcoord._runtime.checks import check_result
from zkcoord.recipes import LeaderElection, Partitioner, RunOnce, once


@pytest.fixture
def warned(caplog, monkeypatch):
    monkeypatch.setattr(futures, "_reported", set())
    return lambda: [
        record.zkcoord_fields["function"].rpartition(".")[2]
        for record in caplog.records
        if record.zkcoord_event == "release.before_future"
    ]


@pytest.fixture(params=["asyncio", "concurrent", "multiprocessing", "gevent", "deferred", "chained deferred"])
def pending(request, monkeypatch):
    """A future, and a function that completes it."""
    match request.param:
        case "asyncio":
            with closing(asyncio.new_event_loop()) as loop:
                yield (future := loop.create_future()), future.cancel
        case "concurrent":
            yield (future := Future()), future.cancel
        case "multiprocessing":
            with ThreadPool(1) as pool:
                future = pool.apply_async((go := Event()).wait)
                yield future, lambda: (go.set(), future.wait())
        case "gevent":
            yield (future := pytest.importorskip("gevent.event").AsyncResult()), future.set
        case _:

            class Deferred:
                called = paused = request.param == "chained deferred"

            monkeypatch.setitem(sys.modules, "twisted.internet.defer", SimpleNamespace(Deferred=Deferred))
            yield (future := Deferred()), lambda: vars(future).update(called=True, paused=0)


def test_each_kind_is_reported_only_while_it_is_pending(pending, warned):
    future, complete = pending
    assert future is check_result(min, future)
    complete()
    assert future is check_result(max, future)
    assert ["min"] == warned()


def test_other_results_are_not_asked(warned):
    class Query:
        __await__ = done = ready = pytest.fail

    class Unhashable(type):
        __hash__ = None

    class Stub(Future):
        done = True

    for result in (None, Stub(), Query(), MagicMock(), Future, Unhashable("Row", (), {})()):
        assert result is check_result(min, result)
    assert [] == warned()


def test_functions_of_one_name_are_each_reported_once(warned):
    for _ in range(2):
        check_result(lambda: 1, Future())
        check_result(lambda: 2, Future())
    assert ["<lambda>"] * 2 == warned()


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("form", ["locked", "once", "RunOnce", "leader", "shard"])
def test_each_caller_names_the_function_once(coordinator, path, warned, form):
    loops = []

    def submit(_):
        for loop in loops:
            loop.stop()
        return Future()

    for where in (f"{path}/a", f"{path}/b"):
        match form:
            case "locked":
                locked(where, client=coordinator)(submit)(1)
            case "once":
                once(where, slot="day", client=coordinator)(submit)(1)
            case "RunOnce":
                RunOnce(where, client=coordinator).run(submit, slot="day")
            case "leader":
                loops.append(LeaderElection(where, client=coordinator))
                loops[-1].run(submit)
            case "shard":
                loops.append(Partitioner(where, 1, "a", client=coordinator))
                loops[-1].run(submit)
    assert ["submit"] == warned()


@pytest.mark.servers("embedded")
def test_a_shards_function_may_have_any_getattr(coordinator, path):
    member, shards = Partitioner(path, 1, "a", client=coordinator), []

    class Consumer(dict):
        __getattr__ = dict.get

        def __call__(self, shard):
            shards.append(shard)
            member.stop()

    member.run(Consumer(topic="orders"))
    assert 1 == len(shards)
