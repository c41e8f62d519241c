"""`AsyncWorkQueue` on servers: what tasks do with items, and what a cancelled one leaves behind."""

import asyncio
import gc

import pytest
from kazoo.client import KazooClient

from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Coordinator, GrantLostError
from zkcoord._core.status import LossReason
from zkcoord.recipes import AsyncWorkQueue, WaitTimeoutError
from zkcoord.recipes._work_queue.claims_async import AsyncClaimManager
from zkcoord.znodes import Deadline

pytestmark = pytest.mark.servers("embedded", "real")


def test_tasks_do_each_item_once(hosts, path):
    async def work():
        async with Coordinator(hosts) as coordinator, AsyncWorkQueue(path, client=coordinator) as queue:
            await asyncio.gather(*(queue.put(b"%d" % number) for number in range(50)))

            async def drain():
                done = []
                while (item := await queue.try_claim()) is not None:
                    async with item:
                        done.append(item.data)
                return done

            done = await asyncio.gather(*(drain() for _ in range(4)))
            assert 0 == await queue.size()
        return sorted(data for each in done for data in each)

    assert sorted(b"%d" % number for number in range(50)) == asyncio.run(work())


def test_tasks_of_one_consumer_get_the_oldest_items(coordinator, path):
    """They competed for the first one, and then chose at random, as if they were many consumers."""

    async def work():
        async with AsyncWorkQueue(path, client=coordinator) as queue:
            for number in range(50):
                await queue.put(b"%d" % number)
            items = await asyncio.gather(*(queue.claim(timeout=PATIENCE_S) for _ in range(10)))
            return sorted(int(item.data) for item in items)

    assert list(range(10)) == asyncio.run(work())


def test_a_late_task_does_not_compete_for_an_item_of_its_own_consumer(coordinator, path, monkeypatch):
    """It has chosen the item, and waits for the read lock while another task claims that."""
    enter, take, tried = AsyncClaimManager.acquire_read_lock, AsyncClaimManager._write_claim, []

    async def overtaken(claims, deadline):
        monkeypatch.setattr(AsyncClaimManager, "acquire_read_lock", enter)
        items.append(await queue.claim(timeout=PATIENCE_S))
        return await enter(claims, deadline)

    async def counted(claims, claimed, deadline, is_race):
        tried.append(claimed.item_name.name)
        return await take(claims, claimed, deadline, is_race)

    async def work():
        async with queue:
            for data in (b"a", b"b", b"c"):
                await queue.put(data)
            monkeypatch.setattr(AsyncClaimManager, "acquire_read_lock", overtaken)
            monkeypatch.setattr(AsyncClaimManager, "_write_claim", counted)
            items.append(await queue.claim(timeout=PATIENCE_S))

    queue, items = AsyncWorkQueue(path, client=coordinator), []
    asyncio.run(work())

    assert ([b"a", b"b"], 2) == ([item.data for item in items], len(tried))


@pytest.mark.timing
def test_tasks_give_back_bury_and_revive(hosts, path):
    async def work():
        async with (
            Coordinator(hosts) as coordinator,
            AsyncWorkQueue(path, client=coordinator, max_attempts=2) as queue,
        ):
            await queue.put(b"work")
            with pytest.raises(ZeroDivisionError):
                async with await queue.claim(timeout=PATIENCE_S):
                    raise ZeroDivisionError
            item = await queue.claim(timeout=PATIENCE_S)
            assert item.redelivered
            await item.nack(delay=0.1)
            assert [(item.id, b"work")] == [(each.id, each.data) for each in await queue.dead()]
            assert await queue.revive(item.id)
            async with await queue.claim(timeout=PATIENCE_S) as again:
                await again.ack()
            with pytest.raises(WaitTimeoutError):
                await queue.claim(timeout=0.5)
            assert not await queue.discard(item.id)

    asyncio.run(work())


def test_a_task_is_cancelled_when_its_claim_is_lost(hosts, path):
    async def work():
        async with Coordinator(hosts) as coordinator, AsyncWorkQueue(path, client=coordinator) as queue:
            await queue.put(b"work")
            item = await queue.claim(timeout=PATIENCE_S)

            async def lose():
                async with item:
                    await asyncio.to_thread(end_session, coordinator.client, hosts)
                    await asyncio.sleep(PATIENCE_S)

            with pytest.raises(GrantLostError):
                await lose()
            assert 0 == asyncio.current_task().cancelling()
            async with await queue.claim(timeout=PATIENCE_S) as again:
                assert (item.id, 2) == (again.id, again.attempt)

    asyncio.run(work())


def test_a_thousand_tasks_may_claim_at_once(coordinator, zk, path):
    """Each had a grant of its own, and `close` raised a `RecursionError`."""

    async def work():
        async with AsyncWorkQueue(path, client=coordinator) as queue:
            await queue.size()
            await asyncio.gather(
                *(queue._process_state.claims.acquire_read_lock(Deadline(PATIENCE_S)) for _ in range(1000))
            )

    asyncio.run(work())
    assert [] == zk.get_children(f"{path}/consumers")


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_closing_leaves_an_item_claimed_while_its_with_runs(coordinator, zk, path, is_cancelled):
    async def work(queue, began, may_end):
        async with await queue.claim(timeout=PATIENCE_S):
            began.set()
            await may_end.wait()

    async def main():
        began, may_end = asyncio.Event(), asyncio.Event()
        async with AsyncWorkQueue(path, client=coordinator) as other:
            async with AsyncWorkQueue(path, client=coordinator) as queue:
                await queue.put(b"work")
                task = asyncio.create_task(work(queue, began, may_end))
                await began.wait()
            assert await other.try_claim() is None
            task.cancel() if is_cancelled else may_end.set()
            await asyncio.wait([task])
            assert task.cancelled() if is_cancelled else task.result() is None
            await asyncio.to_thread(wait_until, lambda: [] == zk.get_children(f"{path}/claims"))
            assert int(is_cancelled) == await other.size()
        assert [] == zk.get_children(f"{path}/consumers")

    asyncio.run(main())


def test_a_generator_that_is_closed_leaves_no_consumer(coordinator, zk, path):
    """As after ``break`` in an ``async for``."""

    async def items():
        async with AsyncWorkQueue(path, client=coordinator) as queue:
            await queue.put(b"work")
            async with await queue.claim(timeout=PATIENCE_S) as item:
                yield item

    async def work():
        running = items()
        await anext(running)
        await running.aclose()
        await asyncio.to_thread(wait_until, lambda: [] == zk.get_children(f"{path}/consumers"))

    asyncio.run(work())


def test_a_queue_that_is_dropped_leaves_no_consumer_while_its_loop_runs(coordinator, zk, path):
    async def work():
        queue = AsyncWorkQueue(path, client=coordinator)
        await queue.put(b"work")
        await (await queue.claim(timeout=PATIENCE_S)).ack()

    async def main():
        await work()
        await asyncio.to_thread(
            wait_until, lambda: gc.collect() >= 0 and [] == zk.get_children(f"{path}/consumers")
        )

    asyncio.run(main())


def test_a_cancellation_is_not_taken_for_the_loss_of_a_claim(coordinator, path):
    """They came together while the item was acknowledged. A consumer that goes on after a loss did not end."""

    async def work():
        queue, is_ending = AsyncWorkQueue(path, client=coordinator), asyncio.Event()
        await queue.put(b"work")
        item = await queue.claim(timeout=PATIENCE_S)

        async def ack():
            is_ending.set()
            await asyncio.sleep(PATIENCE_S)

        async def consume():
            async with item:
                item.ack = ack

        consumer = asyncio.create_task(consume())
        await is_ending.wait()
        consumer.cancel()
        item._claimed.grant._hold.lose(LossReason.EXPIRED)
        with pytest.raises(asyncio.CancelledError):
            await consumer
        await queue.close()

    asyncio.run(work())


def test_a_task_that_is_cancelled_leaves_no_claim(hosts, zk, path):
    async def work():
        async with (
            Coordinator(hosts) as coordinator,
            AsyncWorkQueue(path, client=coordinator, max_attempts=None) as queue,
        ):
            await queue.put(b"work")
            claims = 0
            for steps in range(40):
                task = asyncio.create_task(queue.claim(timeout=PATIENCE_S))
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                try:
                    item = await task
                except asyncio.CancelledError:
                    continue
                claims += 1
                await item.nack(delay=0)

            async def hold():
                async with await queue.claim(timeout=PATIENCE_S):
                    held.set()
                    await asyncio.sleep(PATIENCE_S)

            held = asyncio.Event()
            holding = asyncio.create_task(hold())
            await held.wait()
            holding.cancel()
            with pytest.raises(asyncio.CancelledError):
                await holding
            async with await queue.claim(timeout=PATIENCE_S) as item:
                assert b"work" == item.data
            return await queue.size()

    assert 0 == asyncio.run(work())
    assert [] == zk.get_children(f"{path}/claims")


@pytest.mark.timing
def test_an_item_is_not_lost_with_the_event_loop_of_an_earlier_one(make_coordinator, path):
    """As in a program that calls `asyncio.run` several times. The second item was done again, without a warning."""
    coordinator = make_coordinator(session_timeout=4.0)
    queue, finalizers = AsyncWorkQueue(path, client=coordinator), coordinator.session().service.finalizers

    async def work(is_second):
        await queue.put(b"work")
        async with await queue.claim(timeout=PATIENCE_S) as item:
            while is_second and any(is_closed() for is_closed in list(finalizers.values())):
                await asyncio.sleep(0.01)
            await asyncio.to_thread(coordinator.session().wait_for_service_thread)
            item.check()
        if is_second:
            assert await queue.try_claim() is None
            assert 1 == len(queue._process_state.claims._grants)  # it keeps no closed loops
            await queue.close()

    asyncio.run(work(False))
    asyncio.run(work(True))


@pytest.fixture
def zk(hosts):
    client = KazooClient(hosts)
    client.start()
    yield client
    client.stop()
    client.close()


@pytest.mark.timing
def test_a_loop_ends_though_no_server_has_answered() -> None:
    async def work(coordinator: Coordinator) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await AsyncWorkQueue("/queue", client=coordinator).claim()

    with Coordinator("127.0.0.1:1") as coordinator:
        in_thread(lambda: asyncio.run(work(coordinator))).result(PATIENCE_S)
