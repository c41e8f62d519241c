"""`locked` on generators, and with a function or a value as ``on_busy``."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context

import pytest

from zkcoord import AsyncZkLock, ConfigError, GrantLostError, ZkLock, ZkReadWriteLock, locked
from zkcoord._lock.generator_owner import generators_by_runner

pytestmark = pytest.mark.usefixtures("zk_default")


@pytest.mark.parametrize("end", [list, lambda generator: generator.close()], ids=["exhausted", "closed"])
def test_generator_holds_the_lock_from_its_first_step_to_its_end(end):
    @locked("/a", grant="grant")
    def echo(*, grant):
        yield (yield grant.token)

    generator, lock = echo(), ZkLock("/a")
    assert not lock.queue()
    assert [next(generator)] == [one.token for one in lock.queue()]
    assert 7 == generator.send(7)
    end(generator)
    assert not lock.queue()


def test_async_generator_gets_values_and_errors_and_cleans_up_under_the_lock(zk_run):
    lock, at_end = AsyncZkLock("/a"), []

    @locked("/a")
    async def echo():
        try:
            yield (yield 1)
        except KeyError:
            yield "caught"
        finally:
            at_end.extend(await lock.queue())

    async def main():
        assert [1, None] == [value async for value in echo()]
        one = echo()
        assert [1, 7, "caught"] == [await anext(one), await one.asend(7), await one.athrow(KeyError())]
        await one.aclose()
        assert (2, 0) == (len(at_end), len(await lock.queue()))

    zk_run(main())


@pytest.mark.parametrize("is_inside", [True, False])
def test_loss_stops_an_async_generator_and_does_not_cancel_its_consumer(zk_run, is_inside):
    @locked("/a", grant="grant")
    async def rows(*, grant):
        yield grant
        assert is_inside
        await AsyncZkLock("/a").break_holder(grant.token)
        await asyncio.Event().wait()

    async def main():
        generator = rows()
        grant = await anext(generator)
        if not is_inside:
            await AsyncZkLock("/a").break_holder(grant.token)
            await grant.lost.wait()
        with pytest.raises(GrantLostError):
            await anext(generator)
        assert 0 == asyncio.current_task().cancelling()

    zk_run(main())


def test_busy_call_returns_what_on_busy_says(zk_run):
    async def path_of(error):
        return error.path

    def rows():
        yield 1

    with ZkLock("/a", owner="other"):
        assert "/a" == locked("/a", timeout=0, on_busy=lambda error: error.path)(lambda: 1)()
        assert locked("/a", timeout=0, on_busy=False)(lambda: 1)() is False
        assert "/a" == zk_run(locked("/a", timeout=0, on_busy=path_of)(asyncio.sleep)(0))
        assert [] == list(locked("/a", timeout=0, on_busy="skip")(rows)())


# --- a generator is the owner of its lock

on_any_store = pytest.mark.fronts("threads")


def exclusive(place, **options):
    return locked(place.path, client=place.client, timeout=0, on_busy="skip", **options)


def on_new_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.fixture(params=["executor", "copied context"])
def on_one_thread(request):
    """Runs each call as a job of its own on the same thread, in the ways of thread pools."""
    with ThreadPoolExecutor(1) as pool:
        yield {
            "executor": lambda *call: pool.submit(*call).result(),
            "copied context": lambda *call: copy_context().run(*call),
        }[request.param]


@on_any_store
def test_nothing_else_on_the_thread_of_a_pool_gets_into_a_generators_lock(place, on_one_thread):
    @exclusive(place)
    def rows():
        yield "row"

    @exclusive(place)
    def update():
        return "updated"

    first = rows()
    assert "row" == on_one_thread(next, first)
    assert ([], None) == (on_one_thread(list, rows()), on_one_thread(update))
    assert [] == on_new_thread(list, first)
    assert (["row"], "updated") == (list(rows()), update())
    assert {} == generators_by_runner


@on_any_store
def test_a_generator_lets_in_its_consumer_and_the_generators_of_that(place, on_one_thread):
    @exclusive(place)
    def rows():
        yield "row"

    @exclusive(place)
    def update():
        return "updated"

    def consume():
        seen = [(update(), list(rows()), on_new_thread(update)) for _ in rows()]
        with contextmanager(rows)(), contextmanager(rows)():
            return [*seen, update()]

    assert [("updated", ["row"], None), "updated"] == consume() == on_one_thread(consume)
    assert place.is_free()


@on_any_store
def test_a_nested_generator_keeps_the_lock_when_the_outer_one_ends_first(place):
    @exclusive(place)
    def update():
        return "updated"

    @exclusive(place)
    def rows():
        yield update()
        yield update()

    outer, inner = rows(), rows()
    assert ["updated"] * 3 == [next(outer), next(inner), *outer]
    assert ("updated", None) == (update(), on_new_thread(update))
    assert ["updated"] == on_new_thread(list, inner)
    assert place.is_free()


@pytest.mark.parametrize(
    ("outer", "inner", "expected"),
    [("write", "write", []), ("read", "write", []), ("read", "read", ["row"]), ("write", "read", ["row"])],
)
def test_a_generator_in_a_task_that_the_consumer_starts(outer, inner, expected, zk_run):
    def rows(side):
        def lock(path, **options):
            return getattr(ZkReadWriteLock(path, **options), side)

        return locked("/a", lock=lock, timeout=0, on_busy="skip")(lambda: (yield "row"))()

    async def child():
        return list(rows(inner))

    async def parent():
        return [await asyncio.create_task(child()) for _ in rows(outer)]

    assert [expected] == zk_run(parent())
    assert [["row"]] == [asyncio.run(child()) for _ in rows("write")]  # no task holds it


def test_a_writer_re_enters_while_a_task_that_it_started_reads(zk_run):
    def rows(side):
        def lock(path, **options):
            return getattr(ZkReadWriteLock(path, **options), side)

        return locked("/a", lock=lock, timeout=0)(lambda: (yield side))()

    async def child(reader):
        next(reader)
        await asyncio.Event().wait()

    async def parent():
        for _ in rows("write"):
            task = asyncio.create_task(child(reader := rows("read")))
            await asyncio.sleep(0)
            assert ["write"] == list(rows("write"))
            task.cancel()
            await asyncio.wait([task])
            reader.close()

    zk_run(parent())


def test_a_python_whose_pools_cannot_be_recognized_is_refused(monkeypatch):
    monkeypatch.delattr("concurrent.futures.thread._WorkItem")
    with pytest.raises(ConfigError, match=r"with Python 3\.\S+, which has no _WorkItem\.run"):
        list(locked("/a")(lambda: (yield))())
    assert not ZkLock("/a").queue()


@on_any_store
def test_a_generator_re_enters_its_lock_on_whichever_thread_advances_it(place):
    @exclusive(place)
    def update():
        return "updated"

    @exclusive(place)
    def inner():
        yield update()

    @exclusive(place)
    def rows():
        try:
            yield update()
            yield from inner()
        except KeyError:
            yield update()
        finally:
            at_end.append(update())

    generator, at_end = rows(), []
    steps = [on_new_thread(next, generator), next(generator), on_new_thread(generator.throw, KeyError())]
    on_new_thread(generator.close)

    assert ["updated"] * 4 == steps + at_end
    assert place.is_free()


@on_any_store
def test_a_generator_re_enters_the_locks_of_the_code_that_runs_it(place):
    @exclusive(place)
    def rows():
        with place.lock(f"{place.path}-other", timeout=0):
            yield "row"

    with place.lock(), place.lock(f"{place.path}-other"):
        assert ["row"] == list(rows())


def test_a_generator_upgrades_its_own_read_lock():
    @locked("/a", lock=lambda path, **options: ZkReadWriteLock(path, **options).read)
    def rows():
        with ZkReadWriteLock("/a").try_upgrade():
            yield "written"

    assert ["written"] == list(rows())


@pytest.mark.parametrize("options", [{"owner": "export"}, {"linger": 60}], ids=["owner", "linger"])
def test_generators_follow_each_other_with(options):
    @locked("/a", timeout=0, **options)
    def rows():
        yield "row"

    assert ["row", "row"] == [*rows(), *rows()]


def test_a_named_owner_lets_the_consumer_in():
    @locked("/a", timeout=0, owner="export")
    def rows():
        yield "row"

    assert ["ROW"] == [locked("/a", timeout=0, owner="export")(str.upper)(row) for row in rows()]


def test_an_async_generator_lets_in_its_consumer_and_no_other_task(zk_run):
    @locked("/a", timeout=0, on_busy="skip")
    async def update():
        return "updated"

    @locked("/a", timeout=0, on_busy="skip")
    async def rows():
        yield await update()

    async def stream():
        return [row async for row in rows()]

    async def main():
        async for row in rows():
            assert ("updated", "updated") == (row, await update())
            assert (["updated"], []) == (await stream(), await asyncio.create_task(stream()))
            assert await asyncio.create_task(update()) is None
        async with AsyncZkLock("/a"):
            assert ["updated"] == [row async for row in rows()]

    zk_run(main())
    assert {} == generators_by_runner
