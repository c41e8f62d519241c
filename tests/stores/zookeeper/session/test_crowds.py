"""Many threads on one session: few of them run at a time, and none keeps a heartbeat waiting."""

import threading

import pytest

from tests.support.faults.proxy import Op
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireTimeoutError, ZkLock
from zkcoord._stores.zookeeper.session import service
from zkcoord._stores.zookeeper.session.join_limit import MAX_JOINING_THREADS
from zkcoord.testing import expire

pytestmark = pytest.mark.servers("embedded")

MANY = 4 * MAX_JOINING_THREADS


def use(client, path, timeout=PATIENCE_S):
    with ZkLock(path, client=client, timeout=timeout) as grant:
        return grant.token


def test_threads_join_a_few_at_a_time_and_hinder_no_other_lock(make_coordinator, proxy, path):
    client = make_coordinator(proxy.hosts)
    use(client, path)
    tables = client.session().state
    with proxy.hold(Op.CREATE2):
        crowd = [in_thread(use, client, path) for _ in range(MANY)]
        wait_until(
            lambda: (
                len(tables.pending_creates) + len(tables.local_contenders.get(path, ()))
                >= MANY + MAX_JOINING_THREADS
            )
        )
        with pytest.raises((AcquireTimeoutError, TimeoutError)):
            use(client, path, 0.05)
        assert len(tables.pending_creates) <= 2 * MAX_JOINING_THREADS
        crowd.append(in_thread(use, client, f"{path}-other"))
        wait_until(lambda: any(name.startswith(f"{path}-other") for name in list(tables.pending_creates)))

    assert MANY + 1 == len({one.result(PATIENCE_S) for one in crowd})


@pytest.mark.parametrize("expires", [False, True])
def test_all_waiting_threads_hear_of_a_new_connection(
    make_coordinator, coordinator, proxy, zk, path, expires
):
    client = make_coordinator(proxy.hosts)
    with ZkLock(path, client=coordinator):
        crowd = [in_thread(use, client, path) for _ in range(MANY)]
        wait_until(lambda: len(zk.get_children(path)) == MANY + 1)
        expire(client.client) if expires else proxy.drop_connections()
        proxy.drop_connections()

    assert MANY == len({one.result(PATIENCE_S) for one in crowd})


def test_a_heartbeat_does_not_wait_for_a_caller_that_is_sending(coordinator, path):
    """The caller has lost the GIL in its system call. When it goes on, it sends the heartbeat, too."""
    use(coordinator, path)
    session, goes_on = coordinator.session(), threading.Event()
    send = session._send

    def slow_send(data, flags):
        if threading.current_thread().name == "slow":
            goes_on.wait(PATIENCE_S)
        return send(data, flags)

    session._send = slow_send
    slow = in_thread(use, coordinator, path, name="slow")
    try:
        wait_until(
            lambda: any(call[0] is session.inbox for call in list(session._pending_requests.values())), 10
        )
        served = threading.Event()
        session.inbox.put((served.set,))
        assert served.wait(10)
    finally:
        goes_on.set()
    assert slow.result(PATIENCE_S)


@pytest.mark.slow
def test_heartbeats_go_on_while_callers_keep_the_service_thread_busy(coordinator, path):
    with ZkLock(path, client=coordinator):
        session, is_over = coordinator.session(), threading.Event()

        def more(*_):
            if not is_over.wait(service._MAX_WORK_S / 10):
                session.inbox.put((more,))

        more()
        try:
            for _ in range(2):
                heard = session.session_deadline.heard
                wait_until(lambda heard=heard: session.session_deadline.heard > heard, 10)
        finally:
            is_over.set()
