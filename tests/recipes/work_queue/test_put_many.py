"""`put_many` adds a batch, all or none."""

import asyncio
import re

import pytest

from tests.support.faults.proxy import FaultProxy, Op
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import AcquireCancelledError, ConfigError, Coordinator
from zkcoord.recipes import AsyncWorkQueue, WorkQueue


@pytest.fixture
def queue(coordinator, path):
    with WorkQueue(path, client=coordinator) as made:
        yield made


@pytest.mark.servers("embedded", "real")
def test_a_batch_keeps_its_order_and_has_the_options_of_put(queue, coordinator, path, zk):
    queue.put_many([b"later"], priority=0, delay=3600)
    ids = queue.put_many(data for data in (b"a", b"", b"a"))
    urgent = asyncio.run(AsyncWorkQueue(path, client=coordinator).put_many([b"urgent"], priority=1))
    found = list(iter(queue.try_claim, None))

    assert urgent + ids == [item.id for item in found]
    assert [b"urgent", b"a", b"", b"a"] == [item.data for item in found]
    directory = f"{path}/items/0100"
    assert 1 == len({zk.exists(f"{directory}/{name}").czxid for name in zk.get_children(directory)})


@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    ("items", "options"),
    [
        ([bytes(600_000)] * 2, {}),
        ([b""] * 10_000, {}),
        ([b"fine", "text"], {}),
        (b"", {}),
        (None, {}),
        ([], {"priority": -1}),
        ([b"fine"], {"delay": -1}),
    ],
)
def test_a_bad_batch_is_refused_before_anything_is_sent(queue, path, zk, items, options):
    with pytest.raises(ConfigError):
        queue.put_many(items, **options)
    assert zk.exists(path) is None


@pytest.mark.servers("embedded", "real")
def test_the_largest_batch_fits_the_server(queue):
    small = [bytes(1000)] * 100
    with pytest.raises(ConfigError) as refusal:
        queue.put_many([*small, bytes(990_000)])
    size, most = map(int, re.findall(r"\d{6,}", str(refusal.value)))
    queue.put_many([*small, bytes(990_000 - size + most)])

    assert 101 == queue.size()


@pytest.mark.servers("embedded")
def test_an_empty_batch_adds_nothing_and_a_closed_queue_takes_none(queue):
    assert [] == queue.put_many([])
    queue.close()
    with pytest.raises(AcquireCancelledError):
        queue.put_many([b"work"])
    assert 0 == queue.size()


@pytest.mark.parametrize("cut", ["cut_before", "cut_after"])
def test_a_batch_is_added_once_although_the_connection_breaks(server, cut):
    with Coordinator(server.hosts) as client, WorkQueue("/q", client=client) as queue:
        fault = getattr(server.faults, cut)(operation="multi", path="/q/items/0100/*")
        ids = queue.put_many([b"a", b"b"], timeout=PATIENCE_S)

        assert (1, ids) == (fault.hits, [item.id for item in list(iter(queue.try_claim, None))])


def test_a_batch_is_not_repeated_if_a_part_was_done_before_its_reply_was_lost(server):
    with (
        FaultProxy("127.0.0.1", server.port) as proxy,
        Coordinator(proxy.hosts, session_timeout=60) as far,
        Coordinator(server.hosts) as near,
        WorkQueue("/q", client=near) as consumer,
    ):
        reply = proxy.hold_reply(Op.MULTI)
        putting = in_thread(lambda: WorkQueue("/q", client=far).put_many([b"a", b"b"], timeout=PATIENCE_S))
        consumer.claim(timeout=PATIENCE_S).ack()
        assert reply.wait()
        reply.cut()

        assert (2, 1) == (len(putting.result(PATIENCE_S)), consumer.size())
