"""`WorkerId`: a number of one's own, lowest free first, known when it is lost."""

import asyncio
import time

import pytest

from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread
from tests.tools.bench.scenes import worker_id
from tests.tools.bench.trips import traffic
from zkcoord import (
    AcquireTimeoutError,
    AsyncZkLock,
    ConfigError,
    Coordinator,
    GrantLostError,
    LimitMismatchError,
    NotHeldError,
    QueueConflictError,
    Status,
    ZkLock,
    ZkSemaphore,
)
from zkcoord.errors import explain
from zkcoord.recipes import AsyncWorkerId, Counter, WorkerId

pytestmark = pytest.mark.servers("embedded", "real")


def test_each_gets_the_lowest_free_number(make_coordinator, path):
    processes = [WorkerId(path, count=4, client=make_coordinator()) for _ in range(4)]
    workers = [each.result(PATIENCE_S) for each in [in_thread(one.acquire) for one in processes]]

    assert [0, 1, 2, 3] == sorted(worker.number for worker in workers)
    workers.sort(key=lambda worker: worker.number)
    assert workers[2].release()
    assert workers[1].release()
    assert not workers[1].release()
    with processes[0] as one, processes[0] as other:
        assert (1, 2) == (one.number, other.number)
    workers[0].release()
    workers[3].release()


@pytest.mark.timing
def test_all_taken_is_waited_for_in_order(make_coordinator, path):
    one = WorkerId(path, count=1, client=make_coordinator()).acquire()
    late = WorkerId(path, count=1, client=make_coordinator(), timeout=ROOM_S)
    with pytest.raises(AcquireTimeoutError):
        late.acquire()
    waiting = in_thread(WorkerId(path, count=1, client=make_coordinator()).acquire)
    one.release()

    with waiting.result(PATIENCE_S) as next_one:
        assert (0, 1) == (next_one.number, one.count)
        assert 1 == len(ZkSemaphore(f"{path}/places", permits=1, client=make_coordinator()).queue())


def test_loss_is_known_and_the_number_is_free(make_coordinator, hosts, path):
    losing = make_coordinator()

    def work():
        with WorkerId(path, count=2, client=losing) as worker:
            end_session(losing.client, hosts)
            assert worker.grant.lost.wait(PATIENCE_S)
            with WorkerId(path, count=2, client=make_coordinator()) as next_one:
                assert 0 == next_one.number

    with pytest.raises(GrantLostError):
        work()


def test_number_that_is_lost_before_it_is_used_is_free(coordinator, path):
    async def work():
        ids = AsyncWorkerId(path, count=1, client=coordinator, timeout=PATIENCE_S)
        worker = await ids.acquire()
        await AsyncZkLock(f"{path}/0", client=coordinator).break_holder(worker.grant.token)
        assert await worker.grant.lost.wait(PATIENCE_S)
        with pytest.raises(GrantLostError):
            async with worker:
                pytest.fail("it has no number")
        async with ids as again:
            assert 0 == again.number

    asyncio.run(work())


def test_number_for_tasks(hosts, path):
    async def work():
        async with Coordinator(hosts) as client:
            ids = AsyncWorkerId(path, count=3, client=client)
            workers = await asyncio.gather(*(ids.acquire() for _ in range(3)))
            assert [0, 1, 2] == sorted(worker.number for worker in workers)
            async with workers[1]:
                pass
            async with ids as again:
                assert again.number == workers[1].number
            for worker in (workers[0], workers[2]):
                assert await worker.release()

    asyncio.run(work())


def test_another_task_gives_a_number_back_if_only_one_has_entered(coordinator, path):
    """As in an asynchronous fixture of pytest."""

    async def work():
        ids = AsyncWorkerId(path, count=3, client=coordinator)
        worker = await asyncio.create_task(ids.__aenter__())
        await ids.__aexit__(None, None, None)
        assert Status.RELEASED == worker.grant.status
        workers = [await asyncio.create_task(ids.__aenter__()) for _ in range(2)]
        with pytest.raises(NotHeldError, match="has not entered"):
            await ids.__aexit__(None, None, None)
        for worker in workers:
            assert await worker.release()

    asyncio.run(work())


def test_generators_give_back_their_own_numbers_in_any_order(coordinator, path):
    ids = WorkerId(path, count=4, client=coordinator)

    def work():
        with ids as worker:
            yield worker

    first, second = work(), work()
    next(first)
    worker = next(second)
    first.close()
    worker.grant.verify()
    second.close()
    assert not worker.release()


def test_asynchronous_generators_do_so_too(coordinator, path):
    ids = AsyncWorkerId(path, count=4, client=coordinator)

    async def work():
        async with ids as worker:
            yield worker

    async def main():
        first, second = work(), work()
        await anext(first)
        worker = await anext(second)
        await first.aclose()
        await worker.grant.verify()
        await second.aclose()

    asyncio.run(main())


@pytest.mark.timing
def test_number_that_somebody_took_without_a_place_is_waited_for(make_coordinator, path):
    late = WorkerId(path, count=1, client=make_coordinator(), timeout=ROOM_S)
    taken = ZkLock(f"{path}/0", client=make_coordinator()).acquire()
    with taken, pytest.raises(AcquireTimeoutError, match="all taken"):
        late.acquire()


def test_another_count_takes_effect_once_all_workers_have_ended(make_coordinator, path):
    with WorkerId(path, count=2, client=make_coordinator()):
        pass

    later = [in_thread(WorkerId(path, count=3, client=make_coordinator()).acquire) for _ in range(3)]

    workers = [each.result(PATIENCE_S) for each in later]
    assert [0, 1, 2] == sorted(worker.number for worker in workers)
    with pytest.raises(LimitMismatchError):
        WorkerId(path, count=2, client=make_coordinator()).acquire()
    assert all(worker.release() for worker in workers)


def test_another_count_takes_effect_for_a_single_try_too(coordinator, path):
    """It said that the server had not answered in time."""
    for count in (2, 3):
        with WorkerId(path, count=count, client=coordinator, timeout=0) as worker:
            assert count == worker.count


def test_wrong_use(coordinator, path):
    for wrong in ({"count": 0}, {"count": 5_000}, {"count": 1, "timeout": -1}):
        with pytest.raises(ConfigError):
            WorkerId(path, client=coordinator, **wrong)
    is_used = pytest.raises(LimitMismatchError, match="workers with count=2 are running")
    with WorkerId(path, count=2, client=coordinator), is_used:
        WorkerId(path, count=3, client=coordinator).acquire()
    Counter(f"{path}-counter", client=coordinator).add()
    with pytest.raises(QueueConflictError):
        WorkerId(f"{path}-counter", count=3, client=coordinator).acquire()


@pytest.mark.slow
def test_requests_do_not_grow_with_each_worker(hosts):
    few, many = (traffic(worker_id, hosts, workers, 0)["get"][1] for workers in (3, 30))

    assert many <= few + 3


@pytest.mark.slow
def test_lowest_free_number_is_found_among_hundreds(coordinator, zk, path):
    zk.ensure_path(path)
    with zk.transaction() as writes:
        for number in range(600):
            writes.create(f"{path}/{number}")
            if number not in (517, 580):
                writes.create(f"{path}/{number}/taken")

    with WorkerId(path, count=1024, client=coordinator) as worker:
        assert 517 == worker.number


@pytest.mark.timing
@pytest.mark.parametrize("kind", [WorkerId, AsyncWorkerId])
def test_timeout_says_whether_others_were_choosing(make_coordinator, coordinator, path, kind):
    ids = kind(path, count=1, client=make_coordinator(), timeout=ROOM_S)

    def message():
        with pytest.raises(AcquireTimeoutError) as caught:
            ids.acquire() if kind is WorkerId else asyncio.run(ids.acquire())
        return str(caught.value)

    with ZkLock(f"{path}/lock", client=coordinator, owner="another worker"):
        assert "a number is free, but other workers are still choosing" in message()
    with WorkerId(path, count=1, client=coordinator, timeout=PATIENCE_S):
        assert "choosing" not in message()


@pytest.mark.timing
def test_timeout_during_the_own_choice_mentions_the_wait_for_others(
    make_coordinator, coordinator, proxy, path
):
    ids = WorkerId(path, count=2, client=make_coordinator(proxy.hosts, session_timeout=30), timeout=ROOM_S)
    with WorkerId(path, count=2, client=coordinator):
        with ZkLock(f"{path}/lock", client=coordinator):
            late = in_thread(ids.acquire)
            time.sleep(ROOM_S - 0.5)
            proxy.delay(to_client=0.2)  # enough time to get the turn, but not to choose
        assert "choosing" in explain(late.exception(PATIENCE_S))
