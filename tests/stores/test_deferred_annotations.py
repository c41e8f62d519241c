"""Annotations run only when somebody reads them, and zkcoord does not."""

import asyncio
import functools
import inspect
import sqlite3
import threading
from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, NamedTuple, get_type_hints

import pytest
import redis

import zkcoord
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConfigError, compat, locked, recipes, znodes
from zkcoord._runtime.signatures import signature_of
from zkcoord.recipes import once

if TYPE_CHECKING:
    from decimal import Decimal

    from zkcoord import Grant

pytestmark = [
    pytest.mark.servers("embedded"),
]


@pytest.fixture
def user(coordinator, make_client, root, tmp_path):
    """A user's functions. The test fails if one of their annotations is read, even if the error is swallowed."""
    reads, called = [], threading.Event()

    def read():
        reads.append("".join(f"{one.filename}:{one.lineno}\n" for one in inspect.stack(0)[:12]))

    def returning(result):
        def function(first: read() = None, *more: Decimal, grant: Grant = None, **named) -> "Decimal" | None:
            called.set()
            return result() if callable(result) else result

        return function

    async def task(first: read() = None, *more: Decimal, grant: Grant = None) -> "Decimal" | None:
        called.set()

    def generator(first: read() = None) -> "Decimal" | None:
        yield called.set()

    yield SimpleNamespace(
        function=returning(None),
        returning=returning,
        task=task,
        generator=generator,
        read=read,
        called=called,
        path=root,
        file=tmp_path / "locks.db",
        make_client=make_client,
        at={"client": coordinator},
    )
    assert [] == reads


def is_called(user):
    assert user.called.wait(PATIENCE_S)


def scheduler(user):
    with recipes.Scheduler(once(user.path, slot="1s", **user.at)(user.function)):
        is_called(user)


async def async_scheduler(user):
    async with recipes.AsyncScheduler(once(user.path, slot="1s", **user.at)(user.task)):
        await asyncio.to_thread(is_called, user)


def until_called(make):
    """Run a recipe's loop until it has called the user's function."""

    def use(user):
        loop = make(user)
        thread = threading.Thread(target=loop.run, args=[user.function])
        thread.start()
        try:
            is_called(user)
        finally:
            loop.stop()
            thread.join()

    return use


def async_until_called(make):
    async def use(user):
        loop = make(user)
        running = asyncio.create_task(loop.run(user.task))
        try:
            await asyncio.to_thread(is_called, user)
        finally:
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running

    return use


def filled(kind):
    def make(user):
        with recipes.WorkQueue(user.path, **user.at) as queue:
            queue.put(b"item")
        return kind(user.path, **user.at)

    return make


def on_busy(user):
    with zkcoord.ZkLock(user.path, owner="another", **user.at):
        locked(user.path, timeout=0, on_busy=user.function, **user.at)(lambda: None)()


def on_lost(user):
    grant = zkcoord.ZkLock(user.path, max_hold=0.01, **user.at).acquire()
    grant.on_revoke(user.function)
    grant.on_lost(user.function)
    is_called(user)
    grant.release()


def config_watch(user):
    znodes.create(user.path, b"1", **user.at)
    with recipes.ConfigWatch(user.path, user.function, parse=user.returning(1), **user.at) as watch:
        watch.wait_for(user.returning(True), timeout=PATIENCE_S)


def group(user):
    with recipes.Group(user.path, **user.at).follow(user.function):
        is_called(user)


def strategy(user):
    instance = recipes.ServiceInstance("api", address="localhost", port=1)
    with recipes.ServiceRegistry(user.path, **user.at) as registry, registry.register(instance):
        wait_until(lambda: registry.pick("api", user.function) or user.called.is_set())


def watch(user):
    znodes.create(user.path, b"", **user.at)
    znodes.children(user.path, watch=user.function, **user.at)
    znodes.create(f"{user.path}/child", b"", **user.at)
    is_called(user)
    znodes.unwatch(user.path, user.function, **user.at)


def connect_function(user):
    connect = user.returning(lambda: sqlite3.connect(user.file))
    zkcoord.SqlLock(user.path, client=connect).acquire().release()
    zkcoord.close_connections()


def connection_class(user):
    class Connection(redis.Connection):
        def __init__(self, *, log: user.read() = None, **options: Decimal) -> "Decimal" | None:
            super().__init__(**options)

        def connect(self):
            user.called.set()
            raise redis.ConnectionError("this test has no server")

    client = redis.Redis(connection_pool=redis.ConnectionPool(Connection, host="127.0.0.1", port=1))
    with pytest.raises(zkcoord.AcquireCancelledError):
        zkcoord.RedisLock(user.path, client=client).acquire(timeout=PATIENCE_S, until=user.called)
    zkcoord.close_connections()


def subclass_of(base):
    def use(user):
        class Own(base):
            limit: user.read()

            def __init__(self, path: user.read(), **options: Decimal) -> "Decimal" | None:
                super().__init__(path, **options)

        if base is zkcoord.ZkLock:
            locked(user.path, lock=Own, **user.at)(user.function)()
        else:
            Own(user.path, **user.at)
            user.called.set()

    return use


def job(user, path="", **options):
    return once(user.path + path, slot="first", **user.at, **options)


PLACES = {
    "locked": lambda user: locked(user.path + "/{first}", **user.at)(user.function)(1),
    "locked task": lambda user: locked(user.path + "/{first}", **user.at)(user.task)(1),
    "locked generator": lambda user: list(locked(user.path, **user.at)(user.generator)()),
    "locked staticmethod": lambda user: locked(user.path, **user.at)(staticmethod(user.function))(),
    "locked key": lambda user: locked(user.returning(user.path), **user.at)(lambda: None)(),
    "locked lock": lambda user: locked("/a", lock=user.returning(zkcoord.ZkLock(user.path, **user.at)))(
        lambda: 1
    )(),
    "locked on_busy": on_busy,
    "on_lost and on_revoke": on_lost,
    "once": lambda user: job(user, "/{first}")(user.function)(1),
    "once task": lambda user: job(user, "/{first}", grant="grant")(user.task)(1),
    "once grant": lambda user: job(user, grant="grant")(user.function)(),
    "once slot_arg": lambda user: job(user, slot_arg="first", attempt="attempt")(user.function)(),
    "once on_end": lambda user: job(user, on_end=user.function)(lambda: None)(),
    "once path": lambda user: once(user.returning(user.path), slot="first", **user.at)(lambda: None)(),
    "Scheduler": scheduler,
    "AsyncScheduler": async_scheduler,
    "RunOnce": lambda user: recipes.RunOnce(user.path, on_end=user.function, **user.at).run(
        user.function, slot="first", slot_arg="slot"
    ),
    "AsyncRunOnce": lambda user: recipes.AsyncRunOnce(user.path, on_end=user.task, **user.at).run(
        user.task, slot="first"
    ),
    "LeaderElection": until_called(lambda user: recipes.LeaderElection(user.path, **user.at)),
    "AsyncLeaderElection": async_until_called(lambda user: recipes.AsyncLeaderElection(user.path, **user.at)),
    "Partitioner": until_called(lambda user: recipes.Partitioner(user.path, 1, **user.at)),
    "AsyncPartitioner": async_until_called(lambda user: recipes.AsyncPartitioner(user.path, 1, **user.at)),
    "WorkQueue": until_called(filled(recipes.WorkQueue)),
    "AsyncWorkQueue": async_until_called(filled(recipes.AsyncWorkQueue)),
    "ConfigWatch": config_watch,
    "Group": group,
    "ServiceRegistry": strategy,
    "update": lambda user: recipes.update(user.path, user.function, **user.at),
    "update_many": lambda user: recipes.update_many([user.path], user.function, **user.at),
    "znodes watch": watch,
    "znodes transaction": lambda user: znodes.transaction(user.function, **user.at),
    "compat Election": lambda user: compat.Election(user.make_client(), user.path).run(user.function),
    "connect function": connect_function,
    "connection_class": connection_class,
    "subclass of a lock": subclass_of(zkcoord.ZkLock),
    "subclass of a recipe": subclass_of(recipes.Barrier),
    "subclass of the queue": subclass_of(recipes.WorkQueue),
}


@pytest.mark.parametrize("use", PLACES.values(), ids=list(PLACES))
def test_no_public_place_reads_an_annotation(use, user):
    if inspect.iscoroutine(result := use(user)):
        asyncio.run(result)
    assert user.called.is_set()


def passing(function):
    """A decorator as most libraries write them."""

    @functools.wraps(function)
    def wrapper(*arguments, **keywords):
        return function(*arguments, **keywords)

    return wrapper


def callables(read):
    """Return each kind of callable. Its annotations call `read`."""

    def function(first: read(), /, second=2, *more, third: read() = 3, **named) -> read(): ...

    class Service:
        def __init__(self, first: read(), second=2): ...
        def __call__(self, third: read()): ...
        @passing
        def method(self, fourth: read(), fifth=5): ...
        @classmethod
        def of_class(cls, sixth: read()): ...

        fixed = functools.partialmethod(lambda self, first, second: None, 1)

    class Static:
        @staticmethod
        def __call__(first, second): ...

    class Empty: ...

    class Pair(NamedTuple):
        first: int
        second: int

    def in_text(*given): ...

    in_text.__text_signature__ = "(first, *, second=None)"
    declared = passing(function)
    declared.__signature__ = inspect.signature(lambda only: None)
    return {
        "function": function,
        "wrapper": passing(passing(function)),
        "cached": functools.cache(function),
        "partial": functools.partial(passing(function), 1, third=4),
        "named partial": functools.update_wrapper(functools.partial(function, 1), function),
        "class": Service,
        "object": Service(1),
        "method": Service(1).method,
        "wrapped method": passing(Service(1).method),
        "classmethod": Service.of_class,
        "empty class": Empty,
        "declared signature": passing(declared),
        "builtin": len,
        # Python reads the annotations of these rare kinds, so only their parameters are checked.
        "partialmethod": Service.fixed,
        "static call": Static(),
        "class with __new__": Pair,
        "signature as text": in_text,
    }


@pytest.mark.parametrize("follow_wrapped", [True, False])
def test_each_kind_of_callable_keeps_its_parameters_and_is_not_read(follow_wrapped):
    def parameters(read_signature, function):
        try:
            found = read_signature(function, follow_wrapped=follow_wrapped).parameters.values()
        except ValueError:  # it has none
            return None
        return [(one.name, one.kind, one.default) for one in found]

    reads = []
    usual = callables(lambda: int)
    for kind, function in callables(lambda: reads.append(1)).items():
        assert parameters(inspect.signature, usual[kind]) == parameters(signature_of, function), kind
        assert [] == reads, kind


def test_wrong_functions_are_still_refused(user):
    def hook(end: Decimal, more: "Decimal" | None): ...

    with pytest.raises(ConfigError, match="on_end must take one argument"):
        job(user, on_end=hook)
    with pytest.raises(ConfigError, match="must name a keyword argument"):
        job(user, grant="grant")(hook)
    with pytest.raises(ConfigError, match="is called without arguments"):
        recipes.Scheduler(once(user.path, slot="1h", **user.at)(hook))


# --- `locked(grant=…)` shows frameworks another signature, which needs the types


@pytest.fixture
def with_grant(coordinator, root):
    return locked(root + "/{order}", client=coordinator, grant="grant")


def test_annotations_that_fail_do_not_stop_a_function_with_a_grant(with_grant, caplog):
    def for_checkers(order: Decimal, *, grant: Grant): ...
    def circular(order: zkcoord.NotYetImported, *, grant: Grant): ...
    def not_generic(order: threading.Event[int], *, grant: Grant): ...
    def quoted(order: "Decimal" | None, *, grant: Grant): ...

    for function in map(with_grant, (for_checkers, circular, not_generic, quoted)):
        function(1)
        assert ["order"] == list(inspect.signature(passing(function)).parameters)
        has_type = inspect.Parameter.empty is not inspect.signature(function).parameters["order"].annotation
        assert has_type != (f"no types for {function.__qualname__}" in caplog.text)
    assert not has_type


@pytest.mark.parametrize("between", [lambda function: function, passing], ids=["directly", "through wraps"])
def test_decorators_above_see_the_annotations_without_the_grant(with_grant, between):
    import annotationlib

    @between
    @with_grant
    def ship(order: int, to: Address = None, *, grant: Grant) -> "int":
        return order

    @dataclass
    class Address:
        street: str

    assert {"order": int, "to": Address, "return": int} == get_type_hints(ship)
    as_text = annotationlib.get_annotations(ship, format=annotationlib.Format.STRING)
    assert (["order", "to", "return"], "int") == (list(as_text), as_text["order"])


@pytest.mark.slow
@pytest.mark.parametrize("between", [lambda function: function, passing], ids=["directly", "through wraps"])
def test_pydantic_and_fastapi_get_the_types(with_grant, between):
    from fastapi import FastAPI
    from pydantic import validate_call

    @between
    @with_grant
    def ship(order: int, *, grant: Grant) -> int:
        return order + 1

    assert 18 == validate_call(ship)("17")
    app = FastAPI()
    app.get("/{order}")(ship)
    (parameter,) = app.openapi()["paths"]["/{order}"]["get"]["parameters"]
    assert ("order", "integer") == (parameter["name"], parameter["schema"]["type"])


def test_type_for_checkers_does_not_fail_a_framework_above_another_decorator(with_grant):
    @with_grant
    def ship(order: int, price: "Decimal", *, grant: Grant) -> Decimal: ...

    assert {"order": int} == get_type_hints(passing(ship))
    assert ["order", "price", "return"] == list(ship.__annotations__)


def test_decorating_does_not_evaluate_a_string(with_grant, monkeypatch):
    reads = []
    monkeypatch.setitem(globals(), "reads", reads)

    @with_grant
    def ship(order: "reads.append(1)", *, grant: Grant): ...

    assert [] == reads
