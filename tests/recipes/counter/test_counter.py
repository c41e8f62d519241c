"""`Counter`, `OrderNumbers` and `stripe`, for threads and for tasks, on servers and under faults."""

import asyncio
import os
import struct

import pytest
from kazoo.client import KazooClient
from kazoo.recipe.counter import Counter as KazooCounter

from tests.support.faults.proxy import Op
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    QueueConflictError,
    ZkLock,
)
from zkcoord.recipes import (
    AsyncCounter,
    AsyncOrderNumbers,
    Counter,
    NumberLimitError,
    OrderNumbers,
    WaitTimeoutError,
    stripe,
)
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.servers("embedded", "real")


# --- counter


def test_threads_and_processes_add_each_change_once(make_coordinator, path):
    counters = [Counter(path, client=make_coordinator()) for _ in range(4)]
    added = [in_thread(lambda counter=counter: [counter.add() for _ in range(10)]) for counter in counters]

    values = [value for one in added for value in one.result(4 * PATIENCE_S)]

    assert list(range(1, 41)) == sorted(values)
    assert 40 == counters[0].get()


def test_counter_takes_floats_and_begins_where_it_is_told(coordinator, path):
    counter = Counter(path, client=coordinator, initial=10)
    assert 10 == counter.get()
    assert 10.5 == counter.add(0.5)
    assert not counter.compare_and_set(10, 1)
    assert counter.compare_and_set(10.5, 3)
    assert 3 == counter.get()
    counter.set(-2)
    assert -1 == counter.add()


@pytest.mark.parametrize(("form", "layout"), [("curator-int", ">i"), ("curator-long", ">q")])
def test_curators_forms(coordinator, zk, path, form, layout):
    zk.create(path, struct.pack(layout, 41), makepath=True)
    counter = Counter(path, client=coordinator, form=form)

    assert 42 == counter.add()
    assert struct.pack(layout, 42) == zk.get(path)[0]
    limit = 2 ** (8 * struct.calcsize(layout) - 1)
    counter.set(limit - 1)
    with pytest.raises(NumberLimitError, match=str(limit)):
        counter.add()
    assert limit - 1 == counter.get()
    zk.set(path, b"abc")
    with pytest.raises(QueueConflictError):
        counter.get()


def test_kazoos_form(coordinator, zk, path):
    theirs = KazooCounter(zk, path, default=5)
    theirs += 2
    counter = Counter(path, client=coordinator, form="kazoo")

    assert 8 == counter.add()
    assert 8 == KazooCounter(zk, path).value


@pytest.mark.parametrize(("form", "is_javas"), [("kazoo", False), ("curator-int", True)])
def test_a_counter_that_kazoo_has_only_read_has_no_value_yet(coordinator, zk, path, form, is_javas):
    assert (
        5 == KazooCounter(zk, path, default=5, support_curator=is_javas).value
    )  # which makes an empty znode
    counter = Counter(path, client=coordinator, form=form, initial=5)
    assert [5, 6] == [counter.get(), counter.add()]
    with ZkLock(f"{path}-lock", client=coordinator, timeout=10.0), pytest.raises(QueueConflictError):
        Counter(f"{path}-lock", client=coordinator, form=form).get()


def test_wrong_use_of_a_counter(coordinator, zk, path):
    for arguments in ({"form": "text"}, {"initial": "1"}, {"initial": True}, {"initial": float("nan")}):
        with pytest.raises(ConfigError):
            Counter(path, client=coordinator, **arguments)
    with pytest.raises(ConfigError):
        Counter(path, client=coordinator, form="kazoo").add(0.5)
    with pytest.raises(NumberLimitError):
        Counter(path, client=coordinator).add(2**63)
    with pytest.raises(NumberLimitError):
        Counter(path, client=coordinator, initial=1e308).add(1e308)
    with ZkLock(path, client=coordinator, timeout=10.0), pytest.raises(QueueConflictError):
        Counter(path, client=coordinator).add()
    assert 1 == OrderNumbers(f"{path}-orders", client=coordinator).next()
    with pytest.raises(QueueConflictError):
        Counter(f"{path}-orders", client=coordinator).get()


def test_counter_for_tasks(hosts, path):
    async def work():
        async with Coordinator(hosts) as coordinator:
            counter = AsyncCounter(path, client=coordinator)
            values = await asyncio.gather(*(counter.add() for _ in range(10)))
            assert await counter.compare_and_set(10, 2.5)
            await counter.set(await counter.get() + 1)
            return sorted(values), await counter.get()

    assert (list(range(1, 11)), 3.5) == asyncio.run(work())


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_a_bare_form_says_that_it_cannot_know(server: EmbeddedServer):
    with Coordinator(server.hosts, session_timeout=2.0) as coordinator:
        counter = Counter("/bare", client=coordinator, form="curator-long")
        assert 1 == counter.add()
        server.faults.cut_after(operation="setData")

        with pytest.raises(ConnectionLostError) as lost:
            counter.add()

        assert lost.value.maybe_applied
        assert 2 == counter.get()


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server(path):
    with Coordinator("127.0.0.1:1") as coordinator:
        with pytest.raises(ConnectionLostError):
            Counter(path, client=coordinator).add(timeout=0.2)
        with pytest.raises(ConnectionLostError):
            asyncio.run(AsyncCounter(path, client=coordinator).add(timeout=0.2))


# --- order numbers


def test_numbers_of_many_are_unique_and_grow(make_coordinator, path):
    series = [OrderNumbers(path, client=make_coordinator(), block=7, start=100) for _ in range(3)]
    taken = [in_thread(lambda one=one: [one.next() for _ in range(50)]) for one in series]

    each = [one.result(4 * PATIENCE_S) for one in taken]

    assert all(numbers == sorted(numbers) for numbers in each)
    everything = sorted(number for numbers in each for number in numbers)
    assert len(set(everything)) == len(everything) == 150
    assert 100 == everything[0]
    # At most what was left of three blocks is missing.
    assert everything[-1] < 100 + 150 + 3 * 7


@pytest.mark.servers("embedded")
def test_only_a_new_block_of_numbers_asks_the_server(make_coordinator, proxy, path):
    numbers = OrderNumbers(path, client=make_coordinator(proxy.hosts), block=1000)
    numbers.next()
    proxy.reset_counts()

    assert [*range(2, 3001)] == [numbers.next() for _ in range(2999)]
    assert (2, 2) == (proxy.requests[Op.GET_DATA], proxy.requests[Op.SET_DATA])
    assert proxy.requests.total() < 100  # with heartbeats


@pytest.mark.servers("embedded")
def test_numbers_end_with_a_word(coordinator, path):
    last = OrderNumbers(f"{path}-last", client=coordinator, start=2**63 - 10, block=5)
    assert 2**63 - 10 == last.next()
    with pytest.raises(NumberLimitError):
        [last.next() for _ in range(10)]
    for arguments in ({"block": 0}, {"start": -1}, {"block": True}):
        with pytest.raises(ConfigError):
            OrderNumbers(path, client=coordinator, **arguments)


@pytest.mark.servers("embedded")
def test_a_loop_ends_when_its_tasks_are_cancelled_though_no_server_answers(path):
    async def work(coordinator):
        counting = asyncio.create_task(AsyncCounter(path, client=coordinator).add(timeout=None))
        await asyncio.to_thread(wait_until, lambda: coordinator.is_started)
        counting.cancel()

    with Coordinator("127.0.0.1:1") as coordinator:
        in_thread(asyncio.run, work(coordinator)).result(PATIENCE_S)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_who_waits_for_a_block_that_another_call_fetches_keeps_to_its_own_time(path):
    with Coordinator("127.0.0.1:1") as coordinator:
        numbers = OrderNumbers(path, client=coordinator)
        fetching = in_thread(lambda: numbers.next(timeout=PATIENCE_S))
        wait_until(lambda: numbers._fetcher)
        with pytest.raises(WaitTimeoutError):
            numbers.next(timeout=0.01)

        async def work():
            numbers = AsyncOrderNumbers(path, client=coordinator)
            fetching = asyncio.create_task(numbers.next(timeout=PATIENCE_S))
            await asyncio.sleep(0)
            with pytest.raises(WaitTimeoutError):
                await numbers.next(timeout=0.01)
            fetching.cancel()

        asyncio.run(work())
        assert not fetching.done()
    assert isinstance(fetching.exception(PATIENCE_S), AcquireCancelledError)


@pytest.mark.system
@pytest.mark.servers("embedded")
def test_a_forked_child_takes_no_number_of_its_parent(hosts, zk, path):
    with Coordinator(hosts) as coordinator:
        numbers = OrderNumbers(path, client=coordinator, block=10)
        first = numbers.next()
        reader, writer = os.pipe()
        pid = os.fork()
        if pid == 0:
            try:
                with Coordinator(hosts) as fresh:
                    numbers._client = fresh
                    os.write(writer, str(numbers.next()).encode())
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        childs = int(os.read(reader, 100))
        os.close(reader)
        os.close(writer)
        assert (1, 2, 11) == (first, numbers.next(), childs)


def test_numbers_for_tasks(hosts, path):
    async def work():
        async with Coordinator(hosts) as coordinator:
            numbers = AsyncOrderNumbers(path, client=coordinator, block=3)
            return await asyncio.gather(*(numbers.next() for _ in range(20)))

    assert list(range(1, 21)) == sorted(asyncio.run(work()))


# --- stripes


@pytest.mark.servers("embedded")
def test_a_key_has_the_same_lock_everywhere_and_keys_are_spread(coordinator, path):
    places = [stripe("/customers", key, 16) for key in ("order-17", "ü", "")]
    assert ["/customers/00000", "/customers/00007", "/customers/00004"] == places
    assert 16 == len({stripe("/customers", str(number), 16) for number in range(300)})
    for key, stripes in ((17, 4), ("a", 0), ("a", 2**17), ("a", "4"), ("a", 4.0)):
        with pytest.raises(ConfigError):
            stripe("/customers", key, stripes)
    with pytest.raises(ConfigError, match="path must be str"):
        stripe(None, "a", 4)  # which would be another lock than that of other processes


@pytest.fixture
def zk(hosts):
    client = KazooClient(hosts)
    client.start()
    yield client
    client.stop()
    client.close()
