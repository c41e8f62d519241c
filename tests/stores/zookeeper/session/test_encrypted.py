"""TLS on zkcoord's own loop: who uses the socket, and what happens to bytes in doubt."""

import asyncio
import errno
import socket
import ssl
import sys
import threading
import time
from queue import SimpleQueue

import pytest

from tests.support.faults.proxy import Op
from tests.support.servers.transports import options_for
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncZkLock, ZkLock
from zkcoord._stores.zookeeper.session import encrypted, protocol, reader

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture
def client(make_coordinator, proxy, monkeypatch):
    monkeypatch.setattr(reader, "READ_S", 0.2)  # so that callers read their replies on a busy machine, too
    coordinator = make_coordinator(proxy.hosts, **options_for("tls"))
    coordinator.connect(PATIENCE_S)
    return coordinator


def use(client, path):
    with ZkLock(path, client=client, timeout=PATIENCE_S) as grant:
        return grant.token


def after_each(monkeypatch, client, name, then):
    """Call `then` whenever OpenSSL has done its part of a read or write."""
    method = getattr(ssl.SSLSocket, name)

    def call(*arguments):
        result = method(*arguments)
        then()
        return result

    monkeypatch.setattr(type(client.session()._socket), name, call)


@pytest.mark.parametrize("name", ["send", "recv_into"])
def test_all_threads_but_the_main_one_use_the_socket(client, path, monkeypatch, name):
    users = set()
    after_each(monkeypatch, client, name, lambda: users.add(threading.current_thread()))

    async def in_task():
        async with AsyncZkLock(path, client=client):
            pass

    use(client, path)
    asyncio.run(in_task())
    worker = in_thread(lambda: [use(client, path) for _ in range(20)])
    worker.result(PATIENCE_S)

    assert worker.thread in users
    assert threading.main_thread() not in users


@pytest.mark.parametrize("name", ["send", "recv_into"])
def test_an_exception_that_may_have_lost_bytes_ends_the_connection(client, proxy, path, monkeypatch, name):
    """As one that `PyThreadState_SetAsyncExc` throws, for the time limit of a task."""
    held, session = ZkLock(f"{path}-held", client=client).acquire(), client.session_id

    def strike():
        if threading.current_thread().name == "struck":
            raise SystemExit

    def work():
        while True:
            use(client, path)

    after_each(monkeypatch, client, name, strike)
    with pytest.raises(SystemExit):
        in_thread(work, name="struck").result(PATIENCE_S)

    wait_until(lambda: proxy.accepted == 2)
    assert use(client, path) > held.token
    assert session == client.session_id
    assert held.release()


def test_a_finalizer_may_send_anywhere_within_a_send_or_read(client, proxy, path):
    session, mailbox, places = client.session(), SimpleQueue(), set()

    def finalizer(frame, event, _):
        place = frame.f_code, frame.f_lasti
        if frame.f_code.co_filename in (encrypted.__file__, ssl.__file__) and place not in places:
            places.add(place)
            session.send_requests(
                mailbox, [(Op.GET_ACL, protocol.pack_text("/"), protocol.ignore_reply, None)]
            )

    def work():
        use(client, path)
        proxy.reset_counts()
        sys.setprofile(finalizer)
        for _ in range(20):
            use(client, path)

    in_thread(work).result(PATIENCE_S)

    assert {0} == {mailbox.get(timeout=PATIENCE_S)[1] for _ in places}
    assert {"_encrypt", "_decrypt"} <= {code.co_name for code, _ in places}
    assert (len(places), 20, 0) == (proxy.requests[Op.GET_ACL], proxy.requests[Op.DELETE], proxy.accepted)


@pytest.mark.timing
def test_a_loop_reads_many_records_in_one_iteration(run, client, monkeypatch):
    """Otherwise a busy loop falls behind, and sees the replies to heartbeats too late."""
    monkeypatch.setattr(reader, "LOOP_READ_S", PATIENCE_S)
    session, mailbox, replies = client.session(), SimpleQueue(), 100

    async def count_iterations():
        session.read_on_loop(asyncio.get_running_loop())
        wait_until(lambda: session._active_epoll is session._loops_epoll)
        for _ in range(replies):
            session.send_requests(
                mailbox, [(Op.GET_ACL, protocol.pack_text("/"), protocol.ignore_reply, None)]
            )
            time.sleep(0.002)  # so that each reply has its own record
        iterations = 0
        while mailbox.qsize() < replies:
            time.sleep(0.02)
            await asyncio.sleep(0)
            iterations += 1
        return iterations

    iterations = in_thread(lambda: run(count_iterations())).result(PATIENCE_S)
    monkeypatch.undo()

    assert iterations < replies / 4


def test_a_loop_whose_thread_has_a_stale_error_keeps_the_connection(run, client, proxy, path, monkeypatch):
    """Plays CPython's issue 148594, which only some builds have."""
    monkeypatch.setattr(reader, "LOOP_READ_S", PATIENCE_S)
    session = client.session()

    def recv_into(*arguments):
        try:
            return ssl.SSLSocket.recv_into(*arguments)
        except ssl.SSLWantReadError:
            if threading.current_thread().name == "stale":
                raise ssl.SSLError(ssl.SSL_ERROR_SSL, "stale") from None
            raise

    async def work():
        session.read_on_loop(asyncio.get_running_loop())
        wait_until(lambda: session._active_epoll is session._loops_epoll)
        for _ in range(5):
            async with AsyncZkLock(path, client=client):
                pass

    monkeypatch.setattr(type(session._socket), "recv_into", recv_into)
    in_thread(lambda: run(work()), name="stale").result(PATIENCE_S)
    monkeypatch.undo()

    assert 1 == proxy.accepted


@pytest.mark.parametrize("name", ["send", "recv_into"])
def test_a_stale_error_of_the_system_keeps_the_connection(client, proxy, path, monkeypatch, name):
    """`ssl` raises it instead of "try again", for a full buffer or half a record."""
    method, errors = getattr(ssl.SSLSocket, name), [OSError(errno.EPIPE, "stale") for _ in range(3)]

    def call(*arguments):
        if errors:
            raise errors.pop()
        return method(*arguments)

    monkeypatch.setattr(type(client.session()._socket), name, call)
    in_thread(use, client, path).result(PATIENCE_S)

    assert ([], 1) == (errors, proxy.accepted)


def test_only_an_error_of_the_system_on_an_open_connection_is_stale(client, monkeypatch):
    class TimeLimitError(TimeoutError):
        pass

    others = TimeoutError(), TimeLimitError(errno.ETIMEDOUT, "late"), ssl.SSLError(ssl.SSL_ERROR_SSL, "bad")
    session, (ours, theirs) = client.session(), socket.socketpair()
    client.close()
    with ours, theirs:
        monkeypatch.setattr(session, "_fd", ours.fileno())
        assert session._must_wait(OSError(errno.EPIPE, "stale"))
        assert not any(map(session._must_wait, others))

        theirs.shutdown(socket.SHUT_WR)

        assert not session._must_wait(OSError(errno.EPIPE, "stale"))
