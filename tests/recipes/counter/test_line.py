"""Threads and tasks of one client share their writes to a counter, and each change still counts once."""

import asyncio
import gc

import pytest

from tests.support.faults.proxy import Op
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConnectionLostError
from zkcoord.recipes import AsyncCounter, Counter, NumberLimitError, WaitTimeoutError, counter
from zkcoord.recipes import _counter_queue as line

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture
def client(make_coordinator, proxy, monkeypatch):
    for module in ("counter", "counter_async"):
        monkeypatch.setattr(f"zkcoord.recipes.{module}.QUEUE_HEAD_TIMEOUT_S", PATIENCE_S)
    return make_coordinator(proxy.hosts, session_timeout=30)


@pytest.fixture
def count(client, path):
    made = Counter(path, client=client)
    made.set(0)
    return made


def line_up(count, *deltas, timeout=PATIENCE_S):
    """Begin adds in this order, while a request is held back."""
    waiting, calls = line.update_queue_for(count._client, count.path, "json", None), []
    for size, delta in enumerate(deltas, len(waiting.updates) + 1):
        calls.append(in_thread(lambda delta=delta: count.add(delta, timeout=timeout)))
        wait_until(lambda size=size: len(waiting.updates) == size or calls[-1].done())
    return calls


@pytest.mark.parametrize("form", ["json", "kazoo"])
@pytest.mark.parametrize("kind", ["threads", "tasks"])
def test_an_add_takes_at_most_one_write(client, proxy, path, form, kind):
    Counter(path, client=client, form=form).set(0)

    def add(make):
        return make(path, client=client, form=form).add(timeout=PATIENCE_S)

    async def together():
        return await asyncio.gather(*(add(AsyncCounter) for _ in range(32)))

    if kind == "tasks":
        sums = asyncio.run(together())
    else:
        sums = [call.result(PATIENCE_S) for call in [in_thread(add, Counter) for _ in range(32)]]

    assert [*range(1, 33)] == sorted(sums)
    assert proxy.requests[Op.SET_DATA] <= 32
    gc.collect()  # the first `set` has caught an error, whose traceback is part of a cycle
    assert not [key for key in line._queues if path in key]


@pytest.mark.parametrize(("fault", "writes"), [("drop_reply", 1), ("cut_before", 3)])
def test_a_shared_write_without_an_answer_counts_once(count, proxy, fault, writes):
    getattr(proxy, fault)(Op.SET_DATA)
    with proxy.hold(Op.GET_DATA):
        calls = line_up(count, *[1] * 40)

    assert [*range(1, 41)] == [call.result(PATIENCE_S) for call in calls]
    assert (40, writes) == (count.get(), proxy.requests[Op.SET_DATA])


def test_an_error_is_only_that_of_its_call(count, proxy):
    with proxy.hold(Op.GET_DATA):
        first, large, last = line_up(count, 1, 2**63 - 1, 1)

    assert isinstance(large.exception(PATIENCE_S), NumberLimitError)
    assert (1, 2, 2) == (first.result(PATIENCE_S), last.result(PATIENCE_S), count.get())


@pytest.mark.timing
def test_a_call_that_gives_up_says_whether_it_may_count(count, proxy):
    with proxy.hold(Op.SET_DATA):
        with proxy.hold(Op.GET_DATA):
            (first,) = line_up(count, 1)
            with pytest.raises((WaitTimeoutError, ConnectionLostError)) as early:
                count.add(10, timeout=0.01)
            (late,) = line_up(count, 100, timeout=2)
        assert late.exception(PATIENCE_S).maybe_applied

    assert not getattr(early.value, "maybe_applied", False)
    assert (1, 101) == (first.result(PATIENCE_S), count.get())


def test_the_others_finish_if_the_writing_task_is_cancelled(count, client, proxy):
    async def main():
        with proxy.hold_reply(Op.SET_DATA) as write:
            adds = (AsyncCounter(count.path, client=client).add(timeout=PATIENCE_S) for _ in range(5))
            first, *others = map(asyncio.create_task, adds)
            assert await asyncio.to_thread(write.wait)
            first.cancel()
        return await asyncio.gather(*others)

    assert [2, 3, 4, 5] == asyncio.run(main())
    assert 5 == count.get()


def test_calls_that_take_over_from_a_slow_one_count_once(count, proxy, monkeypatch):
    monkeypatch.setattr(counter, "QUEUE_HEAD_TIMEOUT_S", 0.005)
    proxy.delay(to_client=0.003)
    threads = [in_thread(lambda: [count.add(timeout=PATIENCE_S) for _ in range(8)]) for _ in range(8)]

    assert [*range(1, 65)] == sorted(one for thread in threads for one in thread.result(PATIENCE_S))
    assert 64 == count.get()
