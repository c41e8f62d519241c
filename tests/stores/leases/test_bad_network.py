"""No lock is lost that could have been kept, and a step whose answer was lost gives the result of the first."""

import socket
import uuid
from contextlib import suppress

import pytest

from tests.support.servers import lease_places
from tests.support.servers.lease_places import make_due, on
from tests.support.virtual_time.faulty_store import MemoryLock
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import RedisLock, ZkCoordError, close_connections
from zkcoord._stores.leases.backend import WritingHold
from zkcoord._stores.leases.renewal_policy import LONG_HOLD_POLICY
from zkcoord._stores.memory.backend import MemoryBackend
from zkcoord._stores.sql.session import SqlSession

place = lease_places.place

# Hosts end with the test, and need not release what they hold.
pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without release:ResourceWarning")


def test_one_silent_connection_takes_the_idle_ones_with_it(virtual, memory, monkeypatch):
    """As after a failover behind one address: the old connections swallow all, and new ones work."""
    locks = [MemoryLock(f"/{number}", client=memory.url) for number in range(8)]
    for thread in [in_thread(lambda lock=lock: lock.acquire().release()) for lock in locks * 3]:
        thread.result()
    grant, travel = locks[0].acquire(), memory._travel
    silent = [connection for connection, _ in grant._renewer.pool.connections.idle]
    assert len(silent) >= 3

    def swallow(connection):
        if connection in silent:
            virtual.wait(lambda: connection.is_broken, float("inf"))
        travel(connection)

    monkeypatch.setattr(memory, "_travel", swallow)
    sent = grant._lease.lease_began_at
    virtual.sleep(10 / 3 + 2.5)  # until the renewal, and the wait for one answer
    assert grant._lease.lease_began_at > sent
    assert grant.release()


def test_a_listing_waits_for_a_slow_server(virtual, memory, monkeypatch):
    lock = MemoryLock("/a", client=memory.url, lease=60)
    grant, holder = lock.acquire(), MemoryBackend.holder
    monkeypatch.setattr(
        MemoryBackend, "holder", lambda *given, name: virtual.sleep(4) or holder(*given, name)
    )
    monkeypatch.setattr(grant._renewer.pool, "_can_run_inline", False)  # as for a task

    assert [grant.token] == [member.token for member in lock.queue(timeout=5)]
    assert grant.release()


def test_server_that_has_only_taken_connections_for_long_is_used_again(virtual, memory, monkeypatch):
    """Aborted statements count as connections, and must not use up the one that ends them."""
    hangs = [True]

    def hang(connection):
        if hangs:
            virtual.wait(lambda: connection.is_broken, float("inf"))
            raise ConnectionResetError("aborted")

    def end_statements(_, connection, aborted):
        hang(connection)
        return [None] * len(aborted)

    take = MemoryBackend.acquire
    monkeypatch.setattr(MemoryBackend, "statements_can_block", True)
    monkeypatch.setattr(MemoryBackend, "end_statements", end_statements)
    monkeypatch.setattr(
        MemoryBackend, "acquire", lambda self, link, **more: hang(link) or take(self, link, **more)
    )
    waiting = in_thread(MemoryLock("/a", client=memory.url).acquire)
    virtual.sleep(30)
    hangs.clear()
    assert waiting.result(5).release()


@pytest.mark.parametrize("is_postgres", [True, False])
def test_slow_clean_up_of_aborted_statements_ends(is_postgres, virtual, memory, monkeypatch):
    """On a starved CPU, each statement of the clean-up is in time, but not all of them together."""

    class SlowSession(SqlSession):
        tag, server_id = "/* aborted */", 1

        def __init__(self, link):
            self.link, self.on_reply, self.is_postgres = link, link.on_reply, is_postgres

        def rows(self, text):
            virtual.sleep(1.6)
            if self.link.is_broken:
                raise ConnectionResetError("aborted")
            return [(1, "", "", "", "", 0, "", self.tag)] if text == "SHOW PROCESSLIST" else []

    def end_statements(_, connection, aborted):
        SlowSession(connection).end_statements([SlowSession(one) for one in aborted])
        return [None] * len(aborted)

    monkeypatch.setattr(MemoryBackend, "statements_can_block", True)
    monkeypatch.setattr(MemoryBackend, "end_statements", end_statements)
    lock, delays = MemoryLock("/a", client=memory.url), [3.0]
    memory.before = lambda kind: kind == "take" and delays and virtual.sleep(delays.pop())
    assert lock.acquire(timeout=60).release()
    assert not lock._renewer().pool.connections.abandoned


@pytest.mark.slow
def test_renewal_waits_for_no_acquire_and_no_release(virtual, memory):
    grant = MemoryLock("/held", client=memory.url).acquire()
    others = [MemoryLock(f"/{number}", client=memory.url, lease=600).acquire() for number in range(50)]
    memory.before = lambda kind: kind in ("take", "drop") and virtual.sleep(1.0)
    for other in others:
        other._lease.end()
        in_thread(MemoryLock(f"/other{other.path}", client=memory.url).acquire)
    for _ in range(40):
        virtual.sleep(1.0)
        assert grant.remaining() > 6.0


def test_short_timeouts_cost_no_connection(virtual, memory):
    memory.latency_s = 0.1
    lock = MemoryLock("/a", client=memory.url)
    lock.acquire().release()
    for _ in range(50):
        with pytest.raises(ZkCoordError):
            lock.acquire(timeout=0.05)
        virtual.sleep(0.5)
    assert memory.steps["connect"] <= 3


@pytest.mark.slow
def test_waiters_that_are_about_to_give_up_keep_nobody_out(virtual, memory):
    memory.latency_s, grants = 0.12, []

    def compete():
        lock = MemoryLock("/a", client=memory.url_of(), timeout=2)
        while True:
            with suppress(ZkCoordError), lock:
                grants.append(virtual.sleep(0.1))

    for _ in range(12):
        virtual.new_host().run(compete)
        virtual.sleep(0.17)
    virtual.sleep(15)
    assert len(grants) >= 10


@pytest.mark.parametrize("begins_s", [0.1 * tenths for tenths in range(0, 55, 6)])
def test_restart_of_five_seconds_leaves_a_leader_its_grace(virtual, memory, begins_s):
    """`elect` has a lease of 15 s. It sends TERM when 5 s are left, and learns of a renewal within half a second."""
    lock = MemoryLock("/a", client=memory.url, lease=15)
    lock._pace = LONG_HOLD_POLICY
    with lock as grant:
        virtual.sleep(begins_s)
        memory.go_down(5.0)
        for _ in range(200):
            assert grant.remaining() > 5.5
            virtual.sleep(0.05)


@on("redis", "postgres", "sqlite", "mariadb", "memory")
def test_repeated_steps_give_the_result_of_the_first(place):
    lock, name, owner = place.lock(), place.path, uuid.uuid4().hex
    lock.acquire().release()
    store, records = lock._renewer().store, lock._driver.record_backend(place.client)
    connection = store.connect()

    def twice(step, *arguments):
        first = step(connection, name, *arguments)
        assert first == step(connection, name, *arguments)
        return first

    token = twice(store.acquire, owner, 600.0, "{}", True)
    assert twice(store.renew, owner, 600.0)
    assert twice(records.put, "/a", 0, 7, b"new")
    assert twice(records.put, "/a", 7, 8, b"changed")
    assert not twice(records.remove, "/a", 7)
    assert twice(records.remove, "/a", 8)
    assert twice(records.write, WritingHold(owner, token, 9), {"/b": b"done"}, ["/a"])
    assert twice(records.break_hold, token, "b" * 32)
    assert twice(
        records.write, WritingHold(owner, token, 9), {"/b": b"done"}, ["/a"]
    )  # it had worked before that
    assert not twice(records.write, WritingHold(owner, token, 10), {"/b": b"late"}, [])
    store.close(connection)


@on("redis")
def test_outage_of_dns_matters_only_for_new_connections(place, monkeypatch):
    """As the manual says."""
    resolve, is_down = socket.getaddrinfo, []

    def look_up(host, *more, **options):
        if host == "cache.test" and is_down:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return resolve("127.0.0.1" if host == "cache.test" else host, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    url = f"redis://cache.test:{place.client.get_connection_kwargs()['port']}"
    with RedisLock(place.path, client=url, lease=600, timeout=PATIENCE_S) as grant:
        is_down.append(True)
        began = make_due([grant])
        wait_until(lambda: grant._lease.lease_began_at > began)
        close_connections()
        with pytest.raises(ZkCoordError, match="name resolution"):
            RedisLock(place.path, client=url).queue(timeout=PATIENCE_S)
        is_down.clear()
