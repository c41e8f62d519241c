"""Only an answer shows that a server serves a client, which stays while that answer may wait behind other bytes."""

import socket
import ssl
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.support.faults.proxy import FaultProxy
from tests.support.servers.transports import TRANSPORTS, ServerEnd, options_for
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import Coordinator, ZkLock
from zkcoord._stores.zookeeper.rules.pings import PingPolicy
from zkcoord._stores.zookeeper.session import encrypted, owned, protocol, reader
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.skipif(not owned.is_supported(), reason="needs zkcoord's own loop")

PINGED_AT, LEAVES_AT = 104.0, 108.0  # after an answer at 100, with a session of 12 s


def frame(xid, body):
    return protocol.REPLY_HEADER.pack(16 + len(body), xid, -1, 0) + body


def event(path="/watched"):
    return frame(
        protocol.EVENT_XID, protocol.DELETED.to_bytes(4) + (3).to_bytes(4) + protocol.pack_text(path)
    )


class Line:
    """A session on a socket pair. The test plays the server, and sets the clock."""

    def __init__(self, stack, transport):
        self.moment = 100.0
        self._near, self._far = map(stack.enter_context, socket.socketpair())
        self._tls = ServerEnd() if transport == "tls" else None
        if self._tls:
            self._near = stack.enter_context(self._shake_hands())
        kind = encrypted.EncryptedSession if self._tls else reader.OwnedSession
        self.session = kind(SimpleNamespace(chroot=""), "test", None, lambda: None)
        self.session.notify_connected = lambda *_: None  # no heartbeats
        stack.callback(self.session.close_descriptors)

    def _shake_hands(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        shaking = in_thread(lambda: context.wrap_socket(self._near))
        for _ in range(2):
            self._tls.decrypt(self._far.recv(65536))
            self._far.sendall(self._tls.outgoing.read())
        return shaking.result(PATIENCE_S)

    def encode(self, data):
        if not self._tls:
            return data
        self._tls.write(data)
        return self._tls.outgoing.read()

    def play(self, arrivals):
        """Serve the connection while bytes arrive at the given times. Return when it has pinged, and has left."""
        pings, arrivals = [], list(arrivals)

        def hear(timeout_s):
            if arrivals and arrivals[0][0] <= self.moment + timeout_s:
                self.moment, data = arrivals.pop(0)
                self._far.sendall(data)
                type(self.session).poll_socket(self.session, PATIENCE_S)
            else:
                self.moment += timeout_s
            assert self.moment < 200

        self.session.on_connected(self._near, 17, 12.0, self.moment)
        in_thread(self.session.read_arrived).result(PATIENCE_S)  # what remains of the handshake
        self.session.poll_socket, self.session.send_without_reply = hear, lambda *_: pings.append(self.moment)
        connection = object.__new__(owned.OwnedConnectionHandler)
        connection.session, connection.client = self.session, SimpleNamespace(_queue=())
        with pytest.raises(owned.ConnectionDropped, match="silent"):
            in_thread(lambda: connection._serve(PingPolicy(12.0))).result(PATIENCE_S)
        return pings, self.moment


@pytest.fixture(params=TRANSPORTS)
def line(request, monkeypatch):
    with ExitStack() as stack:
        line = Line(stack, request.param)
        for module in ("session", "reader", "encrypted", "owned"):
            monkeypatch.setattr(f"zkcoord._stores.zookeeper.session.{module}.now", lambda: line.moment)
        yield line


def test_a_server_that_sends_nothing_is_pinged_and_left(line):
    assert ([PINGED_AT], LEAVES_AT) == line.play([])


def test_events_do_not_keep_a_client(line):
    assert ([PINGED_AT], LEAVES_AT) == line.play((100.5 + n, line.encode(event())) for n in range(20))


def test_an_answer_between_events_keeps_a_client(line):
    data = line.encode(event() + frame(protocol.PING_XID, b"") + event())
    assert ([PINGED_AT, PINGED_AT + 7], LEAVES_AT + 7) == line.play([(107.0, data)])


def test_a_client_stays_while_events_keep_arriving(line):
    arrivals = [(107.0 + n / 8, line.encode(event())) for n in range(25)]
    assert ([PINGED_AT], 110.25) == line.play(arrivals)


def test_a_client_stays_while_parts_of_an_event_keep_arriving(line):
    """Over TLS, they are parts of one record, of which nothing can be read yet."""
    data = line.encode(event("/" + "x" * 3000))
    arrivals = [(107.0 + n / 8, data[n * 100 : n * 100 + 100]) for n in range(25)]
    assert ([PINGED_AT], 110.25) == line.play(arrivals)


def test_a_part_of_a_long_answer_counts(line):
    data = line.encode(frame(5, bytes(1000))[:500])
    assert ([PINGED_AT, PINGED_AT + 7], LEAVES_AT + 7) == line.play([(107.0, data)])


def test_an_answer_counts_that_another_thread_has_read_and_not_passed_on(line):
    """A signal handler may keep that thread."""
    session = line.session
    session.on_connected(line._near, 17, 12.0, line.moment)
    in_thread(session.read_arrived).result(PATIENCE_S)
    session.last_received_at, session._chunks = 107.0, [frame(protocol.PING_XID, b"")]

    in_thread(session.read_arrived).result(PATIENCE_S)

    assert 107.0 == session.last_reply_at


@pytest.mark.timing
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_holder_leaves_a_server_that_only_sends_events(transport):
    with ExitStack() as stack:
        server = stack.enter_context(EmbeddedServer(tick_time=0.5))
        doors = [stack.enter_context(FaultProxy("127.0.0.1", server.port)) for _ in range(2)]
        hosts = ",".join(door.hosts for door in doors)
        client = stack.enter_context(Coordinator(hosts, session_timeout=6, **options_for(transport)))
        other = stack.enter_context(Coordinator(server.hosts))
        other.connect(PATIENCE_S)
        grant = ZkLock("/held", client=client).acquire(timeout=PATIENCE_S)
        paths = [f"/watched-{number}" for number in range(8)]
        for path in paths:
            client.client.exists(path, watch=lambda _: None)
        used, spare = sorted(doors, key=lambda door: not door.connections)

        used.black_hole(to_client=False)
        while paths and not spare.wait_for_connections(timeout=0.7):
            other.client.create(paths.pop())

        assert paths
        assert used.notifications
        assert client.client.retry(client.client.exists, "/held")
        assert grant.release()
