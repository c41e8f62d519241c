"""An exit releases its own grant: each class whose object can be in several blocks at once, in each way to use it."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass

import pytest

import zkcoord
from zkcoord import NotHeldError, recipes
from zkcoord.testing import fake_store

pytestmark = pytest.mark.servers("embedded")

#: The options with which each class admits several blocks. Redis and SQL share their classes' code.
CLASSES = {
    "ZkLock": {"owner": "all"},
    "ZkMultiLock": {"owner": "all"},
    "ZkSemaphore": {"permits": 9},
    "ZkReadWriteLock": {},
    "SqlLock": {"owner": "all"},
    "SqlSemaphore": {"permits": 9},
    "SqlReadWriteLock": {},
    "WorkerId": {"count": 9},
}

#: Three blocks end neither in the order of their entries nor in reverse.
ORDER = 1, 0, 2


@pytest.fixture(params=CLASSES)
def make(request, coordinator, path, tmp_path):
    """``make()`` returns the object for threads, and ``make("Async")`` that for asyncio."""
    name = request.param

    def make(prefix=""):
        cls = getattr(recipes if name == "WorkerId" else zkcoord, prefix + name)
        client = f"sqlite:///{tmp_path}/unused.db" if name.startswith("Sql") else coordinator
        paths = [f"{path}/a", f"{path}/b"] if "Multi" in name else path
        made = cls(paths, client=client, **CLASSES[name])
        return getattr(made, "read", made)

    with fake_store():
        yield make


def released(held):
    return {number for number, one in enumerate(held) if getattr(one, "grant", one).is_released}


@dataclass
class Wrapper:
    """All wrappers of one lock compare equal."""

    lock: object

    def __enter__(self):
        return self.lock.__enter__()

    def __exit__(self, *error):
        return self.lock.__exit__(*error)

    async def __aenter__(self):
        return await self.lock.__aenter__()

    async def __aexit__(self, *error):
        return await self.lock.__aexit__(*error)


class OneHelper(Wrapper):
    """Enters and leaves in frames of the same function, whose addresses Python reuses."""

    def call(self, method, *error):
        return method(*error)

    async def wait(self, method, *error):
        return await method(*error)

    def __enter__(self):
        return self.call(self.lock.__enter__)

    def __exit__(self, *error):
        return self.call(self.lock.__exit__, *error)

    async def __aenter__(self):
        return await self.wait(self.lock.__aenter__)

    async def __aexit__(self, *error):
        return await self.wait(self.lock.__aexit__, *error)


class Stacked(Wrapper):
    def __enter__(self):
        with ExitStack() as stack:
            held, self.stack = stack.enter_context(self.lock), stack.pop_all()
        return held

    def __exit__(self, *error):
        self.stack.close()

    async def __aenter__(self):
        async with AsyncExitStack() as stack:
            held, self.stack = await stack.enter_async_context(self.lock), stack.pop_all()
        return held

    async def __aexit__(self, *error):
        await self.stack.aclose()


def steps(manager):
    with manager as held:
        yield held


async def steps_async(manager):
    async with manager as held:
        yield held


def decorated(lock):
    return (contextmanager(steps) if hasattr(lock, "__enter__") else asynccontextmanager(steps_async))(lock)


#: Each makes the context managers for three blocks of one lock.
SHARED = {
    "bare": lambda lock: [lock] * 3,
    "shared wrapper": lambda lock: [Wrapper(lock)] * 3,
    "shared helper": lambda lock: [OneHelper(lock)] * 3,
}
SEPARATE = {
    "wrappers": lambda lock: [Wrapper(lock) for _ in ORDER],
    "helpers": lambda lock: [OneHelper(lock) for _ in ORDER],
    "pop_all": lambda lock: [Stacked(lock) for _ in ORDER],
    "contextmanager": lambda lock: [decorated(lock) for _ in ORDER],
    "mixed": lambda lock: [Wrapper(lock), OneHelper(lock), decorated(lock)],
}
FORMS = SHARED | SEPARATE


def by_hand(manager, is_async):
    """Return the calls that enter and leave a block, as the next two functions do."""
    if is_async:
        return manager.__aenter__, lambda: manager.__aexit__(None, None, None)
    return manager.__enter__, lambda: manager.__exit__(None, None, None)


def on_stack(manager, is_async):
    stack = AsyncExitStack() if is_async else ExitStack()
    if is_async:
        return lambda: stack.enter_async_context(manager), stack.aclose
    return lambda: stack.enter_context(manager), stack.close


def in_generator(manager, is_async):
    generator, advance = (steps_async(manager), anext) if is_async else (steps(manager), next)
    return [lambda: advance(generator, None)] * 2


#: The threads or tasks that enter the three blocks, and those that leave them.
ROUTES = {
    "each its own": ("abc", "abc"),
    "all in one": ("aaa", "aaa"),
    "swapped": ("abc", "bca"),
    "handed over": ("abc", "ddd"),
}


@asynccontextmanager
async def runner(is_async):
    """Yield a function that runs calls in one new task or thread."""
    loop, calls = asyncio.get_running_loop(), asyncio.Queue()
    if not is_async:
        with ThreadPoolExecutor(1) as pool:
            yield lambda call: loop.run_in_executor(pool, call)
        return

    async def serve():
        while True:
            call, result = await calls.get()
            try:
                result.set_result(await call())
            except Exception as error:
                result.set_exception(error)

    def run(call):
        calls.put_nowait((call, result := loop.create_future()))
        return result

    task = asyncio.create_task(serve())
    yield run
    task.cancel()


@pytest.mark.parametrize("prefix", ["", "Async"], ids=["sync", "async"])
@pytest.mark.parametrize("way", [by_hand, on_stack, in_generator])
def test_each_exit_releases_its_own_grant(make, way, prefix):
    async def check(run, form, route):
        blocks = [way(manager, bool(prefix)) for manager in FORMS[form](make(prefix))]
        entering, leaving = ROUTES[route]
        held = [await run[name](enter) for name, (enter, _) in zip(entering, blocks, strict=True)]
        for count, number in enumerate(ORDER, 1):
            await run[leaving[number]](blocks[number][1])
            assert set(ORDER[:count]) == released(held), (form, route)

    async def main():
        async with AsyncExitStack() as stack:
            run = {name: await stack.enter_async_context(runner(bool(prefix))) for name in "abcd"}
            for form in FORMS:
                # Only the thread or task tells bare calls of a shared object apart.
                for route in ["each its own"] if way is by_hand and form in SHARED else ROUTES:
                    await check(run, form, route)

    asyncio.run(main())


@pytest.mark.parametrize("prefix", ["", "Async"], ids=["sync", "async"])
@pytest.mark.parametrize("make", [name for name in CLASSES if "owner" not in CLASSES[name]], indirect=True)
def test_exit_that_cannot_tell_raises_and_releases_nothing(make, prefix):
    async def main():
        async with runner(prefix) as first, runner(prefix) as second, runner(prefix) as stranger:
            for form in SHARED.values():
                enter, leave = by_hand(form(make(prefix))[0], prefix)
                held = [await first(enter), await second(enter)]
                with pytest.raises(NotHeldError):
                    await stranger(leave)
                assert set() == released(held)
                await first(leave)
                await stranger(leave)
                assert {0, 1} == released(held)

    asyncio.run(main())


def test_nested_blocks_end_from_the_inside(make):
    async def main():
        for form in FORMS.values():
            (a, b, _), (c, d, _) = form(make()), form(make("Async"))
            with a as outer:
                with b as inner:
                    pass
                assert {1} == released([outer, inner])
            async with c as outer:
                async with d as inner:
                    pass
                assert {1} == released([outer, inner])

    asyncio.run(main())


def test_stack_and_with_outlive_each_other(make):
    lock = make()
    with ExitStack() as stack:
        with lock as first:
            second = stack.enter_context(lock)
        assert {0} == released([first, second])
        with lock as third:
            stack.close()
            assert {0} == released([second, third])


def test_exit_by_hand_spares_a_suspended_generator(make):
    lock = make()
    generator = steps(lock)
    held = [lock.__enter__(), next(generator)]
    lock.__exit__(None, None, None)
    assert {0} == released(held)
    generator.close()


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_stack_leaves_what_a_generator_has_entered_by_hand(make):
    async def main(lock):
        async with lock as outer:
            async with AsyncExitStack() as stack:
                [inner] = [grant async for grant in (await one.__aenter__() for one in [lock])]
                stack.push_async_exit(lock)
            assert {1} == released([outer, inner])

    lock = make()
    with lock as outer:
        with ExitStack() as stack:
            [inner] = (one.__enter__() for one in [lock])
            stack.push(lock)
        assert {1} == released([outer, inner])
    asyncio.run(main(make("Async")))


@pytest.mark.parametrize("others", [1, 2])
def test_shared_wrapper_may_be_entered_in_another_way(make, others):
    wrapper = Wrapper(make())
    with ThreadPoolExecutor(1) as pool:
        held = [wrapper.lock.__enter__(), *(pool.submit(wrapper.__enter__).result() for _ in range(others))]
        wrapper.__exit__(None, None, None)
        assert {0} == released(held)
        for _ in range(others):
            pool.submit(wrapper.__exit__, None, None, None).result()


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_tasks_of_one_thread_share_a_wrapper_for_threads(make):
    async def use(wrapper):
        with wrapper as grant:
            await asyncio.sleep(0)
            grant.check()

    async def main(wrapper):
        await asyncio.gather(use(wrapper), use(wrapper))

    asyncio.run(main(Wrapper(make())))


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_entry_keeps_no_wrapper_or_generator_alive(make):
    class UntilDropped(Wrapper):
        def __del__(self):
            self.lock.__exit__(None, None, None)

    lock = make()
    held = [UntilDropped(lock).__enter__(), next(steps(Wrapper(lock)))]
    gc.collect()
    assert {0, 1} == released(held)


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_generator_that_stops_early_drops_the_one_that_it_reads(make):
    def first(source):
        yield next(source)

    async def first_async(source):
        yield await anext(source)

    async def main(lock):
        [grant] = [one async for one in first_async(steps_async(lock))]
        async with asyncio.timeout(30):
            while not grant.is_released:  # the loop closes a dropped generator in a new task
                await asyncio.sleep(0.01)

    lock = make()
    [grant] = first(steps(Wrapper(lock)))
    assert grant.is_released
    asyncio.run(main(make("Async")))


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_generators_that_reuse_an_address_are_told_apart(make):
    def calling(method, *error):
        yield method(*error)

    lock = make()
    with ThreadPoolExecutor(1) as pool:
        held = [lock.__enter__(), pool.submit(lambda: next(calling(lock.__enter__))).result()]
        next(calling(lock.__exit__, None, None, None))
        assert {0} == released(held)
        lock.__exit__(None, None, None)


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_exit_by_hand_spares_what_an_ended_generator_has_entered(make, monkeypatch):
    def step(is_entry):
        yield lock.__enter__() if is_entry else lock.__exit__(None, None, None)

    monkeypatch.setattr("zkcoord._lock.with_blocks.id", lambda _: 0, raising=False)  # every address is reused
    lock = make()
    with ThreadPoolExecutor(1) as pool:
        held = [lock.__enter__(), *pool.submit(list, step(True)).result()]
        list(step(False))
        assert {0} == released(held)
        lock.__exit__(None, None, None)


@pytest.mark.parametrize("prefix", ["", "Async"], ids=["sync", "async"])
@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_generator_may_enter_and_leave_at_one_call_site(make, prefix):
    def dispatch(lock):
        for method, error in (lock.__enter__, []), (lock.__exit__, [None] * 3):
            yield method(*error)

    async def dispatch_async(lock):
        for call in by_hand(lock, True):
            yield await call()

    async def main(lock):
        async with AsyncExitStack() as stack:
            run = {name: await stack.enter_async_context(runner(prefix)) for name in "abcd"}
            for entering, leaving in ROUTES.values():
                calls = [dispatch_async(lock).__anext__ if prefix else dispatch(lock).__next__ for _ in ORDER]
                held = [await run[name](call) for name, call in zip(entering, calls, strict=True)]
                for count, number in enumerate(ORDER, 1):
                    await run[leaving[number]](calls[number])
                    assert set(ORDER[:count]) == released(held)

    asyncio.run(main(make(prefix)))


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_coroutine_may_enter_and_leave_at_one_call_site(make):
    async def main(lock):
        (enter, leave), (push, close) = by_hand(lock, True), on_stack(lock, True)
        async with runner(True) as run:
            held = [await run(enter), await run(push)]
            await run(leave)
            assert {0} == released(held)
            await run(close)

    asyncio.run(main(make("Async")))


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_exit_through_a_helper_spares_what_another_task_has_entered_through_it(make, monkeypatch):
    async def helper(awaitable):
        return await awaitable

    async def main(lock):
        held = [await lock.__aenter__(), await asyncio.create_task(helper(lock.__aenter__()))]
        await helper(lock.__aexit__(None, None, None))
        assert {0} == released(held)
        await lock.__aexit__(None, None, None)

    monkeypatch.setattr("zkcoord._lock.with_blocks.id", lambda _: 0, raising=False)  # every address is reused
    asyncio.run(main(make("Async")))


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_generators_that_exit_by_hand_may_end_in_any_order_and_on_a_new_thread(make):
    def block():
        yield lock.__enter__()
        lock.__exit__(None, None, None)

    lock, blocks = make(), [block() for _ in range(3)]
    held = [next(one) for one in blocks]
    list(blocks[0])
    assert {0} == released(held)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(list, blocks[1]).result()
    assert {0, 1} == released(held)
    list(blocks[2])


@pytest.mark.parametrize("is_manager", [True, False])
@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_a_block_that_gives_up_its_permit_for_a_while_gives_up_its_own(make, monkeypatch, is_manager):
    def pause():
        lock.__exit__(None, None, None)
        yield
        held.append(lock.__enter__())

    def work():
        with lock as grant:
            held.append(grant)
            if is_manager:
                with contextmanager(pause)():
                    pass
            else:
                list(pause())
            yield

    def address(thing):
        return 0 if getattr(thing, "f_code", None) is pause.__code__ else id(thing)

    monkeypatch.setattr("zkcoord._lock.with_blocks.id", address, raising=False)
    lock, held, other, mine = make(), [], work(), work()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, other).result()
        next(mine)
        assert {0, 2} == released(held)
        pool.submit(list, other).result()
    list(mine)


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_a_generator_that_a_stack_closes_leaves_its_own_grant(make):
    def rows():
        try:
            yield lock.__enter__()
        finally:
            lock.__exit__(None, None, None)

    lock, seen = make(), []
    with ExitStack() as stack:
        held = [stack.enter_context(lock)]
        stack.callback(lambda: seen.extend(released(held)))
        held.append(next(stack.enter_context(closing(rows()))))
    assert [1] == seen


@pytest.mark.parametrize("make", ["ZkSemaphore"], indirect=True)
def test_a_generator_that_renews_its_inner_permit_keeps_the_outer(make):
    def batches():
        held = [lock.__enter__(), lock.__enter__()]
        for _ in range(2):
            lock.__exit__(None, None, None)
            held.append(lock.__enter__())
            yield held[0].is_released
        lock.__exit__(None, None, None)
        lock.__exit__(None, None, None)

    lock = make()
    assert [False, False] == list(batches())


def test_items_of_a_work_queue_leave_their_own_grants(coordinator, path):
    """All items enter one lock, whose grant cancels an item's body if its claim is lost."""

    async def main():
        async with recipes.AsyncWorkQueue(path, client=coordinator) as queue:
            items = []
            for _ in ORDER:
                await queue.put(b"")
                items.append(await (await queue.claim()).__aenter__())
            for count, number in enumerate(ORDER, 1):
                await items[number].__aexit__(None, None, None)
                assert set(ORDER[:count]) == released([item._block_grant for item in items])

    asyncio.run(main())
