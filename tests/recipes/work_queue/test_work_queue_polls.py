"""A consumer that polls with a timeout shorter than the round trips to its server."""

import pytest

from tests.support.faults.proxy import FaultProxy
from tests.support.waiting import PATIENCE_S, ROOM_S
from zkcoord import Coordinator
from zkcoord._runtime.clock import now
from zkcoord.recipes import WaitTimeoutError, WorkQueue

pytestmark = pytest.mark.timing


@pytest.fixture
def proxy(server):
    with FaultProxy("127.0.0.1", server.port) as made:
        yield made


@pytest.fixture
def queue(proxy):
    with Coordinator(proxy.hosts, session_timeout=40) as client, WorkQueue("/queue", client=client) as made:
        client.connect(PATIENCE_S)
        yield made
        proxy.restore()


@pytest.mark.parametrize("timeout", [0, 0.001, 0.05])
def test_it_gets_each_item_and_then_hears_that_there_is_none(proxy, queue, timeout):
    for number in range(3):
        queue.put(b"%d" % number)
    proxy.delay(to_client=0.03)

    for number in range(3):
        with queue.claim(timeout=timeout) as item:
            assert (b"%d" % number, 1) == (item.data, item.attempt)
    with pytest.raises(WaitTimeoutError, match="there was no item to claim"):
        queue.claim(timeout=timeout)


def test_an_empty_queue_does_not_prolong_its_timeout(proxy, queue, monkeypatch):
    monkeypatch.setattr(Coordinator, "try_s", PATIENCE_S)
    queue.put(b"work")
    queue.claim(timeout=PATIENCE_S).ack()
    assert queue.try_claim() is None

    proxy.delay(to_client=PATIENCE_S)
    began = now()
    with pytest.raises(TimeoutError):
        queue.claim(timeout=0.05)
    assert now() - began < 0.05 + ROOM_S
