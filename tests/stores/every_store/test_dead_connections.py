"""
An open connection to PostgreSQL dies in silence, or its server is slow. Only the kernel can tell which.

The long run ``network`` has the whole table, in ``tests/promises/network/timeouts.py``.
"""

import asyncio
import ctypes
import errno
import inspect
import socket
import struct
import sys
import threading

import pytest

import zkcoord
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord._runtime import clock
from zkcoord._stores.leases.dead_hosts import DEAD_HOST_TIMEOUT_S
from zkcoord._stores.leases.shared.stored_participants import StoredParticipants
from zkcoord._stores.sql.client import SqlConnector

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="other systems do not tell what is acknowledged"),
    pytest.mark.slow,
]

SO_ATTACH_FILTER, SO_DETACH_FILTER, BPF_RETURN = 26, 27, 6


def drop_all(end):
    program = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    end.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


@pytest.fixture
def deafen():
    """Lets the kernel drop all packets for a connection, also the acknowledgements."""

    def call(session):
        with socket.socket(fileno=socket.dup(session.raw.fileno())) as end:
            drop_all(end)

    with socket.socket() as probe:
        try:
            drop_all(probe)
        except PermissionError:
            pytest.skip("this kernel needs CAP_NET_ADMIN for a filter on a TCP socket")
    return call


@pytest.fixture
def url(hosts_of, path):
    """A URL whose connections no other test shares."""
    yield f"{hosts_of('postgres')}?application_name={path.replace('/', '-')[-60:]}"
    zkcoord.close_connections()


@pytest.fixture
def sessions(monkeypatch):
    """All connections that are opened. A test may replace `on_connect`."""

    class Sessions(list):
        def on_connect(self, session):
            pass

    def connect_and_note(client):
        opened.append(session := connect(client))
        opened.on_connect(session)
        return session

    opened, connect = Sessions(), SqlConnector.connect
    monkeypatch.setattr(SqlConnector, "connect", connect_and_note)
    return opened


def answer_of(method, *arguments):
    answer = method(*arguments, timeout=PATIENCE_S / 2)
    return asyncio.run(answer) if inspect.iscoroutine(answer) else answer


@pytest.mark.parametrize("prefix", ["", "Async"], ids=["threads", "tasks"])
def test_listings_replace_dead_connections(prefix, url, sessions, path, deafen):
    lock = getattr(zkcoord, f"{prefix}SqlLock")(f"{path}/lock", client=url)
    permits = getattr(zkcoord, f"{prefix}SqlSemaphore")(f"{path}/permits", permits=None, client=url)
    answer_of(permits.resize, 2)
    calls = [(lock.queue,), (permits.available,), (permits.resize, 2)]
    expected = [answer_of(*call) for call in calls]
    # Each caller needs a dead connection of its own: one of them may run its step itself, and gives up early.
    pool = lock._renewer().pool
    pool.connections.idle += [(pool._store.connect(), clock.now()) for _ in calls]
    for session, _ in pool.connections.idle:
        deafen(session)

    callers = [in_thread(answer_of, *call) for call in calls]

    assert expected == [caller.result(PATIENCE_S) for caller in callers]


def test_a_listing_replaces_a_connection_that_dies_after_its_login(url, sessions, path, deafen):
    sessions.on_connect = lambda session: len(sessions) == 1 and deafen(session)
    assert () == answer_of(zkcoord.SqlLock(path, client=url).queue)


def test_a_listing_goes_on_if_the_first_replacement_is_refused(url, sessions, path, deafen):
    def on_connect(session):
        if len(sessions) == 2:
            session.close()
            raise OSError(errno.EHOSTUNREACH, "No route to host")

    lock = zkcoord.AsyncSqlLock(path, client=url)
    answer_of(lock.queue)
    sessions.on_connect = on_connect
    deafen(sessions[0])

    assert () == answer_of(lock.queue)
    assert 3 == len(sessions)


def test_a_resize_waits_for_its_write(url, sessions, path, monkeypatch, deafen):
    """If it went on with another connection, the first write could still arrive, after a later resize."""

    def swap_in_a_blip(stored, session, *arguments):
        deafen(session)
        with socket.socket(fileno=socket.dup(session.raw.fileno())) as end:
            blip = threading.Timer(
                DEAD_HOST_TIMEOUT_S + 0.8, end.setsockopt, (socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
            )
            blip.start()
            try:
                return swap(stored, session, *arguments)
            finally:
                blip.join()

    permits, swap = zkcoord.AsyncSqlSemaphore(path, permits=None, client=url), StoredParticipants.apply_edits
    answer_of(permits.resize, 2)
    monkeypatch.setattr(StoredParticipants, "apply_edits", swap_in_a_blip)

    answer_of(permits.resize, 5)

    assert (5, 1) == (answer_of(permits.available), len(sessions))


def test_a_slow_server_keeps_its_connection(url, sessions, path, monkeypatch):
    lock = zkcoord.AsyncSqlLock(path, client=url)
    answer_of(lock.queue)
    slow = f"SELECT pg_sleep({DEAD_HOST_TIMEOUT_S + 1})"
    monkeypatch.setattr(lock._renewer().store, "holder", lambda session, name: session.rows(slow) and None)

    assert () == answer_of(lock.queue)
    assert 1 == len(sessions)
