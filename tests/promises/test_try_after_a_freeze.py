"""A thawed process notices that its connection is gone, and tries a lock before it has reconnected."""

import time

import pytest
from kazoo.client import KazooClient

from tests.support.faults.proxy import FaultProxy
from tests.support.waiting import PATIENCE_S, ROOM_S, wait_until
from zkcoord import ConnectionLostError, Coordinator, ZkLock, ZkMultiLock, ZkReadWriteLock, ZkSemaphore

pytestmark = [pytest.mark.timing, pytest.mark.fronts("threads", "asyncio")]

KINDS = {
    "plain": lambda path, client: ZkLock(path, client=client),
    "permit": lambda path, client: ZkSemaphore(path, permits=2, client=client),
    "read": lambda path, client: ZkReadWriteLock(path, client=client).read,
    "write": lambda path, client: ZkReadWriteLock(path, client=client).write,
    "multi": lambda path, client: ZkMultiLock([f"{path}/a", f"{path}/b"], client=client),
}


@pytest.fixture
def link(embedded_server):
    with FaultProxy("127.0.0.1", embedded_server.port) as proxy:
        yield proxy


@pytest.fixture(params=["own", "borrowed"])
def client(request, link):
    if request.param == "own":
        with Coordinator(link.hosts) as own:
            yield own
        return
    theirs = KazooClient(link.hosts)
    theirs.start(PATIENCE_S)
    borrowing = Coordinator.of(theirs)
    yield borrowing
    borrowing.close()
    theirs.stop()
    theirs.close()


@pytest.mark.parametrize(("kind", "is_expired"), [*((kind, True) for kind in KINDS), ("plain", False)])
def test_a_try_waits_for_the_reconnect(kind, is_expired, client, link, embedded_server):
    lock = KINDS[kind](f"/thawed/{kind}", client)
    lock.acquire(timeout=PATIENCE_S).release()
    link.delay(to_client=0.05)
    if is_expired:
        embedded_server.expire(client.session_id)
    else:
        link.drop_connections()
    wait_until(lambda: not client.session().is_connected or client.session().connection_count > 1)
    assert lock.try_acquire().release()


def test_only_the_start_of_an_outage_delays_a_try(client, link):
    lock = ZkLock("/thawed/outage", client=client)
    lock.acquire(timeout=PATIENCE_S).release()
    link.cut()
    wait_until(lambda: not client.session().is_connected)
    began = time.monotonic()
    for _ in range(20):
        with pytest.raises(ConnectionLostError):
            lock.try_acquire()
    assert time.monotonic() - began < 0.5 + ROOM_S
    link.restore()
