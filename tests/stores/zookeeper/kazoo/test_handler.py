"""Our kazoo handler: `poll` in the place of `select`, and connects with a bound of their own."""

import contextlib
import os
import resource
import select
import socket
import ssl
import struct
import threading

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, NoNodeError
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.connection import AUTH_XID
from kazoo.protocol.serialization import Auth, Delete, Exists
from kazoo.protocol.states import Callback

from tests.support.waiting import PATIENCE_S
from zkcoord._stores.zookeeper.kazoo.handler import OwnedClientHandler, QuickHandler, _poll
from zkcoord._stores.zookeeper.session.borrowed import _Hooks


@pytest.fixture
def pair():
    here, there = socket.socketpair()
    with here, there:
        yield here, there


def both(*args):
    """What `select.select` says and what ours says; asked of the same state, neither reads anything."""
    return select.select(*args), tuple(_poll(*args))


def filled(sock):
    sock.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            sock.send(b"x" * 65_536)


def test_nothing_ready_ends_with_the_timeout(pair):
    theirs, ours = both([pair[0]], [], [], 0.01)

    assert theirs == ours == ([], [], [])


def test_a_readable_socket_is_told(pair):
    pair[1].send(b"x")
    theirs, ours = both([pair[0], pair[1]], [], [], 0)

    assert theirs == ours == ([pair[0]], [], [])


def test_a_writable_socket_is_told_and_a_full_one_not(pair):
    assert ([], [pair[0]], []) == _poll([], [pair[0]], [], 0)
    filled(pair[0])
    theirs, ours = both([], [pair[0], pair[1]], [], 0)

    assert theirs == ours == ([], [pair[1]], [])


def test_one_socket_may_be_asked_for_both(pair):
    pair[1].send(b"x")
    theirs, ours = both([pair[0]], [pair[0]], [pair[0]], 0)

    assert theirs == ours == ([pair[0]], [pair[0]], [])


def test_an_unreadable_but_writable_socket_is_told_as_writable_only(pair):
    theirs, ours = both([pair[0]], [pair[0]], [], 0)

    assert theirs == ours == ([], [pair[0]], [])


def test_the_other_ends_close_is_readable(pair):
    pair[1].close()
    theirs, ours = both([pair[0]], [], [], 0)

    assert theirs == ours == ([pair[0]], [], [])


def test_an_end_without_data_is_readable_and_a_broken_pipe_writable():
    with contextlib.ExitStack() as stack:
        reader, gone_writer = (
            stack.enter_context(open(fd, mode, 0)) for fd, mode in zip(os.pipe(), ["rb", "wb"], strict=True)
        )
        gone_reader, writer = (
            stack.enter_context(open(fd, mode, 0)) for fd, mode in zip(os.pipe(), ["rb", "wb"], strict=True)
        )
        gone_writer.close()
        gone_reader.close()
        theirs, ours = both([reader], [writer], [], 0)

        assert theirs == ours == ([reader], [writer], [])


def test_no_timeout_waits_until_something_is_ready(pair):
    pair[1].send(b"x")

    assert ([pair[0]], [], []) == _poll([pair[0]], [], [])
    assert ([pair[0]], [], []) == _poll([pair[0]], [], [], None)


def test_a_negative_timeout_does_not_wait_for_ever(pair):
    assert ([], [], []) == _poll([pair[0]], [], [], -1)


def test_a_closed_socket_is_an_error_as_in_select(pair):
    pair[0].close()

    for wait in (select.select, _poll):
        with pytest.raises((OSError, ValueError)):
            wait([pair[0]], [], [], 0)


def test_descriptors_beyond_1023_are_no_problem(pair):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < 1200:
        pytest.skip("the limit of open files is too low here")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 1200), hard))
    with contextlib.ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        sock = pair[0]
        while sock.fileno() < 1024:
            sock = stack.enter_context(pair[0].dup())
        pair[1].send(b"x")

        assert ([sock], [sock], []) == OwnedClientHandler(1.0).select([sock], [sock], [], 0)
        with pytest.raises(ValueError, match="out of range"):
            select.select([sock], [], [], 0)


def test_the_handler_polls(pair):
    pair[1].send(b"x")

    assert ([pair[0]], [], []) == OwnedClientHandler(1.0).select([pair[0]], [], [], 0.0)


class Recorder(SequentialThreadingHandler):
    """In kazoo's place: tells what it was asked for."""

    def create_connection(self, *args, **kwargs):
        return args, kwargs


class Probe(OwnedClientHandler, Recorder):
    """Our handler on top of the recorder."""


@pytest.mark.parametrize(
    ("asked", "bound"),
    [({}, 0.5), ({"timeout": None}, 0.5), ({"timeout": 10.0}, 0.5), ({"timeout": 0.25}, 0.25)],
)
def test_a_connect_has_our_bound_or_a_shorter_one(asked, bound):
    assert ((("zk1", 2181),), {"timeout": bound}) == Probe(0.5).create_connection(("zk1", 2181), **asked)


def test_answers_have_our_bound_until_kazoo_waits_for_requests_too(pair, monkeypatch):
    waits = []
    monkeypatch.setattr("zkcoord._stores.zookeeper.kazoo.handler._poll", lambda *args: waits.append(args[3]))
    handler = Probe(0.5)
    handler.create_connection(("zk1", 2181))
    for readers in ([pair[0]], [*pair], [pair[0]]):
        handler.select(readers, [], [], 2.0)

    assert [0.5, 2.0, 2.0] == waits


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (["10.0.0.2", "10.0.0.1"], "10.0.0.1"),
        (["10.0.0.2"], "10.0.0.2"),
        (socket.gaierror("no answer"), "10.0.0.1"),
    ],
)
def test_a_connect_goes_to_the_hosts_current_address(now, expected, monkeypatch):
    def getaddrinfo(host, port, *_):
        assert "zk1" == host
        if isinstance(now, OSError):
            raise now
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (one, port)) for one in now]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr("zkcoord._stores.zookeeper.kazoo.addresses.AT_ONCE_S", PATIENCE_S)
    _, asked = Probe(PATIENCE_S).create_connection(address=("10.0.0.1", 2181), hostname="zk1")
    assert (expected, 2181) == asked["address"]


def test_a_connect_does_not_wait_long_for_dns(monkeypatch):
    answer = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: answer.wait(PATIENCE_S) and [])
    _, asked = Probe(0.01).create_connection(address=("10.0.0.1", 2181), hostname="zk1")
    assert ("10.0.0.1", 2181) == asked["address"]
    assert not answer.is_set()
    answer.set()


def test_command_over_tls_goes_to_the_host_that_the_client_is_connected_to(monkeypatch):
    """kazoo passes its address, and its port in the place of the host name: this was a KeyError."""
    monkeypatch.setattr(
        "zkcoord._stores.zookeeper.kazoo.handler.connect_encrypted", lambda _, *asked, tcp_s: asked
    )
    handler, server = OwnedClientHandler(0.5, ssl.create_default_context), ("10.0.0.1", 2281)
    connected = handler.create_connection(address=server, hostname="10.0.0.1", use_ssl=True)
    assert (server, "10.0.0.1", 0.5) == connected
    assert connected == handler.create_connection(server, hostname=2281, use_ssl=True)


class Tls(ssl.SSLSocket):
    """Has received a record and decrypted it; the kernel has nothing more."""

    def __init__(self, sock):
        self._fileno = sock.fileno()

    def fileno(self):
        return self._fileno

    def pending(self):
        return 5

    def __del__(self):
        pass


@pytest.mark.parametrize("has_poll", [True, False])
def test_what_tls_has_decrypted_can_be_read_though_the_kernel_has_nothing(pair, has_poll, monkeypatch):
    monkeypatch.setattr("zkcoord._platform.has_poll", lambda: has_poll)
    handler = OwnedClientHandler(1.0)
    reader, writer = handler.create_socket_pair()
    tls = Tls.__new__(Tls)
    Tls.__init__(tls, pair[0])
    with contextlib.closing(reader), contextlib.closing(writer):
        assert ([tls], [], []) == handler.select([tls, reader], [], [], PATIENCE_S)
        assert ([tls], [], []) == handler.select([tls], [], [], PATIENCE_S)
        pair[1].send(b"x")  # ready in both ways, and still listed once
        assert ([tls], [], []) == handler.select([tls], [], [], PATIENCE_S)


class Quick:
    is_quick = True

    def __init__(self):
        self.events = []

    def __call__(self, event):
        self.events.append(event)
        if event == "bad":
            raise ZeroDivisionError


@pytest.mark.parametrize("handler", [OwnedClientHandler(1.0), QuickHandler()], ids=["ours", "lent"])
def test_our_watchers_run_at_once_and_others_on_kazoos_thread(handler, caplog):
    quick, slow = Quick(), []
    handler.dispatch_callback(Callback("watch", quick, ("event",)))
    handler.dispatch_callback(Callback("watch", quick, ("bad",)))
    handler.dispatch_callback(Callback("watch", slow.append, ("event",)))
    assert ["event", "bad"] == quick.events
    assert "watch.failed" in caplog.text
    assert [] == slow  # its thread does not run
    assert 1 == handler.callback_queue.qsize()


def test_client_can_be_given_back_while_its_thread_is_in_our_methods(monkeypatch):
    """An error there would end kazoo's thread, and the user's client with it."""
    client = KazooClient()
    hooks = _Hooks(client._connection)
    hooks.remove()

    def connect(**_):
        raise ConnectionLoss

    monkeypatch.setattr(client.handler, "create_connection", connect)
    with pytest.raises(ConnectionLoss):
        hooks._connect("localhost", "127.0.0.1", 2181)
    QuickHandler.dispatch_callback(client.handler, Callback("watch", print, ()))
    assert 1 == client.handler.callback_queue.qsize()


def borrow(*requests):
    """A client whose connection is as in use by a coordinator, and the requests with their results."""
    client = KazooClient()
    _Hooks(client._connection)
    return client, [(request, client.handler.async_result()) for request in requests]


def test_answer_to_an_authentication_may_overtake_others(pair):
    """ZooKeeper sends it at once. kazoo gave it to the oldest request: if that was zkcoord's, its thread ended."""
    client, asked = borrow(Exists("/a", None), *[Auth(0, "digest", "user:secret")] * 2)
    client._pending.extend((*one, 1) for one in asked)
    client._connection._socket = pair[0]
    pair[1].send(struct.pack(">iiqi", 16, AUTH_XID, 0, 0))
    client._connection._read_socket(PATIENCE_S)
    assert [False, True, False] == [result.ready() for _, result in asked]
    pair[1].send(struct.pack(">iiqi", 16, 1, 0, NoNodeError.code))
    client._connection._read_socket(PATIENCE_S)
    assert [True, True, False] == [result.ready() for _, result in asked]


def test_request_that_cannot_be_sent_fails_alone(pair):
    """It ended kazoo's thread, and with it all locks of the process."""
    client, asked = borrow(Delete("/a", 2**40))
    client._queue.extend(asked)
    client._connection._read_sock = pair[0]
    pair[1].send(b"\0")
    client._connection._send_request(PATIENCE_S, PATIENCE_S)
    assert isinstance(asked[0][1].exception, struct.error)
    assert ([], []) == (list(client._queue), select.select([pair[0]], [], [], 0)[0])
