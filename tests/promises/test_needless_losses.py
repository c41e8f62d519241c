"""A healthy holder keeps its lock: a new grant has time left, and one silent server of three costs nothing."""

import time
from contextlib import ExitStack

import pytest

from tests.support.faults.proxy import FaultProxy
from tests.support.waiting import wait_until
from zkcoord import Coordinator, ZkLock
from zkcoord._core.deadline import Proof, SessionDeadline
from zkcoord._runtime.clock import now
from zkcoord._stores.zookeeper.kazoo.servers import ServerOrder
from zkcoord._stores.zookeeper.session import owned as loop
from zkcoord.server import EmbeddedServer


@pytest.fixture
def server():
    with EmbeddedServer(tick_time=0.5) as server:
        yield server


@pytest.mark.timing
@pytest.mark.parametrize("idle_s", [0.1, 3.0, 4.1, 9.9, 60.0, 60.4, 3600.7])
def test_few_idle_heartbeats_and_one_write_leave_enough_time(idle_s):
    lease = SessionDeadline(10.0)
    lease.connected(0.0)
    for number in range(int(idle_s / lease.idle_heartbeat_s) + 1):
        sent = number * lease.idle_heartbeat_s
        lease.answered(sent, sent + 0.002, Proof.ORDERED)
    lease.answered(idle_s, idle_s + 0.002, Proof.LED)

    assert lease.deadline - idle_s >= 5.5
    assert 1 / lease.idle_heartbeat_s <= 1.3


@pytest.mark.slow
def test_the_create_extends_the_deadline_before_the_grant(server):
    with Coordinator(server.hosts, tick_time=0.5) as client:
        lock = ZkLock("/fresh", client=client)
        lock.acquire().release()
        lease = client._session.session_deadline
        wait_until(lambda: lease.heard > lease.led)
        deadline, began = lease.deadline, now()
        with lock:
            assert lease.led >= began
            assert lease.deadline > deadline


@pytest.mark.timing
def test_holders_leave_a_silent_server_in_time(server, monkeypatch):
    """Also on kazoo's loop, as without epoll. All at once, since each takes a session timeout."""
    with ExitStack() as stack:
        holders = []
        for timeout_s, is_own in [(4, True), (6, True), (10, True), (4, False), (6, False)]:
            if not is_own:
                monkeypatch.setattr(loop, "is_supported", lambda: False)
            doors = [stack.enter_context(FaultProxy("127.0.0.1", server.port)) for _ in range(3)]
            client = stack.enter_context(
                Coordinator(",".join(door.hosts for door in doors), session_timeout=timeout_s)
            )
            grant = ZkLock(f"/silent/{len(holders)}", client=client).acquire(timeout=20)
            holders.append((grant, next(door for door in doors if door.connections)))
        time.sleep(2.0)  # until the deadlines come from heartbeats, not from the connects
        for _, door in holders:
            door.black_hole()
        silent_at = now()

        for grant, door in holders:
            wait_until(lambda grant=grant: grant.loss_reason or grant._hold.lease.basis > silent_at)
            assert (None, 1) == (grant.loss_reason, door.accepted)


@pytest.mark.parametrize(
    ("found", "has_choice"),
    [
        ([("a", "127.0.0.1", 1)], False),
        ([("a", "127.0.0.1", 1), ("a", "::1", 1)], False),
        ([("a", "127.0.0.1", 1), ("a", "127.0.0.2", 1)], True),
        ([("a", "127.0.0.1", 1), ("b", "::1", 1)], True),
    ],
)
def test_the_server_that_was_left_is_tried_last(found, has_choice):
    servers = ServerOrder()
    servers.latest = found[0]
    assert [*found[1:], found[0]] == servers.in_order(found)
    assert has_choice == servers.has_other_address
