"""The line of idle pools saves work, and nothing depends on it."""

import time

import pytest
from kazoo.security import READ_ACL_UNSAFE

from tests.support.checks.telemetry import Telemetry
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ZkLock, ZkReadWriteLock, ZkSemaphore, znodes
from zkcoord.recipes._work_queue import idle_pools, idle_pools_async, items, items_async, pool, pool_async

LINE = "/q/consumers/idle"


@pytest.fixture(autouse=True)
def no_polls(monkeypatch):
    for module in (pool, pool_async):
        monkeypatch.setattr(module, "POLL_RANGE_S", (3600.0, 3600.0))
    for module in (items, items_async):
        monkeypatch.setattr(module, "RELIST_INTERVAL_S", 3600.0)


def members(producer):
    return set(znodes.children(LINE, client=producer._client) or ())


@pytest.mark.slow
def test_an_item_wakes_few_pools_and_a_burst_reaches_all(start_pool, producer, gate, server, monkeypatch):
    for module in (idle_pools, idle_pools_async):
        monkeypatch.setattr(module, "MAX_PERMIT_S", 3600.0)
    producer.put(b"later", delay=3600)
    pools = [start_pool(gate) for _ in range(8)]
    wait_until(lambda: 8 == len(members(producer)))
    sessions = [one.queue._client.session_id for one in pools]
    looks = [server.faults.delay(0.001, path="/q/items/0100", session=one) for one in sessions]
    producer.put(b"work")
    wait_until(lambda: 7 == len(members(producer)))
    wait_until(lambda: sum(bool(one.hits) for one in looks) >= 3)

    assert 3 == sum(bool(one.hits) for one in looks)  # two holders, and the successor of the winner
    producer.put_many([b"work"] * 7)
    gate.wait_for(8)
    wait_until(lambda: not members(producer))


def test_a_pool_looks_for_itself_if_both_holders_hang(start_pool, producer, gate, monkeypatch):
    for module in (pool, pool_async):
        monkeypatch.setattr(module, "POLL_RANGE_S", (0.05, 0.1))
    producer.size()
    with ZkSemaphore(LINE, permits=2, client=producer._client).acquire(permits=2):
        running = start_pool(gate, workers=2)
        wait_until(lambda: 2 == len(members(producer)))
        producer.put(b"work")
        gate.wait_for(1)
        gate.open()

        assert (True, []) == (running.stop(), running.left)
        wait_until(lambda: 1 == len(members(producer)))


@pytest.mark.parametrize("cause", ["acl", "limit", "quota"])
def test_a_pool_does_without_a_line_that_is_refused(start_pool, producer, server, caplog, cause):
    producer.size()
    ZkSemaphore(LINE, permits=None, client=producer._client).resize(5 if cause == "limit" else 2)
    if cause == "acl":
        producer._client.client.set_acls(LINE, READ_ACL_UNSAFE)
    elif cause == "quota":
        server.faults.fail(-125, path=f"{LINE}/*")
    running = start_pool(lambda item: None)
    wait_until(lambda: "queue.line_refused" in caplog.text)
    for _ in range(3):
        producer.put(b"work")
        wait_until(lambda: not producer.size())

    assert (True, 1) == (running.stop(), caplog.text.count("queue.line_refused"))


def test_a_permit_is_given_up_now_and_then(start_pool, producer, monkeypatch):
    for module in (idle_pools, idle_pools_async):
        monkeypatch.setattr(module, "MAX_PERMIT_S", 0.1)
    start_pool(print)
    first = wait_until(lambda: members(producer))

    assert wait_until(lambda: members(producer) - first)


def test_a_queue_works_again_after_an_operator_has_deleted_it(start_pool, producer, gate):
    pools = [start_pool(gate) for _ in range(3)]
    wait_until(lambda: 3 == len(members(producer)))

    def delete(writes, path="/q"):
        for name in znodes.children(path, client=producer._client) or ():
            delete(writes, f"{path}/{name}")
        writes.delete(path)

    wait_until(lambda: znodes.transaction(delete, client=producer._client))
    producer.put_many([b"work"] * 3)
    gate.wait_for(3)

    assert not any(one.call.done() for one in pools)


def test_an_operators_write_lock_works_beside_the_line(start_pool, producer, gate):
    start_pool(gate)
    wait_until(lambda: members(producer))
    lock = ZkReadWriteLock("/q/consumers", client=producer._client, timeout=PATIENCE_S)
    with lock.write:
        producer.put(b"work")
        wait_until(lambda: 2 == len(lock.write.queue()))
        time.sleep(0.1)  # in which the pool would claim it
        assert [] == gate.items
    gate.wait_for(1)


@pytest.mark.slow
def test_idle_pools_are_not_reported_as_users_of_a_lock(start_pool, producer, monkeypatch, request):
    for module in (idle_pools, idle_pools_async):
        monkeypatch.setattr(module, "MAX_PERMIT_S", 0.05)
    telemetry, seen = Telemetry(None), set()
    request.addfinalizer(telemetry.instrumentation.uninstrument)
    producer.size()
    with ZkSemaphore(LINE, permits=2, client=producer._client).acquire(permits=2):
        running = start_pool(lambda item: ZkLock("/own", client=producer._client).acquire().release())
        wait_until(lambda: seen.update(members(producer)) or len(seen) > 2)  # a wait has timed out
        assert [0] == [point.value for point in telemetry.points("zkcoord.waiters")]
    producer.put(b"work")
    wait_until(lambda: not producer.size())
    running.stop()

    waits = [span.attributes["zkcoord.path"] for span in telemetry.spans("zkcoord.wait")]
    assert [LINE, "/q/consumers", "/own"] == waits  # the first is this test's
    assert [3] == [point.count for point in telemetry.points("zkcoord.wait.duration")]
