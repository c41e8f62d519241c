"""`locked` on generators, and with a function or a value as ``on_busy``."""

import asyncio

import pytest

from zkcoord import AsyncZkLock, GrantLostError, ZkLock, locked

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
