"""A borrowed client keeps what its owner has given it, or is refused."""

from types import SimpleNamespace

import pytest
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.connection import WATCH_XID, ConnectionHandler

from tests.support.waiting import ANSWER_S, PATIENCE_S, coordinator_threads, in_thread, wait_until
from zkcoord import ConfigError, Coordinator, ZkLock
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.session import protocol

pytestmark = [pytest.mark.timing, pytest.mark.servers("embedded")]

METHODS = "_expand_client_hosts", "_connect", "_send_request", "_read_header", "_read_watch_event"


@pytest.fixture
def client(make_client):
    return make_client(start=False, timeout=4.0)


@pytest.fixture
def use(client, coordinator, path):
    """Borrow the client, let it reconnect and be woken in a queue, and give it back."""

    def use(meanwhile):
        client.start()
        with Coordinator(kazoo=client) as borrowed:
            wait_until(lambda: borrowed.session().connection_count)
            meanwhile()
            kazoo_private.drop_connection(client)
            wait_until(lambda: borrowed.session().connection_count > 1)
            with ZkLock(path, client=coordinator):
                waiter = in_thread(ZkLock(path, client=borrowed).acquire)
                wait_until(lambda: borrowed.session().watches)
                client.sync("/")
            assert waiter.result(PATIENCE_S).release()
        wait_until(lambda: "_zkcoord" not in vars(client._connection))

    return use


def noting(calls, name, method):
    def noted(*arguments):
        calls.add(name)
        return method(*arguments)

    return noted


def test_subclass_stays_at_work(client, use):
    calls = set()
    methods = {name: noting(calls, name, getattr(ConnectionHandler, name)) for name in METHODS}
    own = client._connection.__class__ = type("Own", (ConnectionHandler,), methods)
    client._connection.sessions = "the owner's"
    use(calls.clear)
    assert set(METHODS) == calls
    assert (own, "the owner's") == (type(client._connection), client._connection.sessions)


@pytest.mark.parametrize("is_early", [True, False])
def test_methods_set_on_the_object_stay_at_work(client, use, is_early):
    calls, methods, connection = set(), {}, client._connection

    def wrap():
        methods.update({name: noting(calls, name, getattr(connection, name)) for name in METHODS})
        vars(connection).update(methods)

    if is_early:
        wrap()
    use(calls.clear if is_early else wrap)
    assert set(METHODS) == calls
    assert methods == {name: getattr(connection, name) for name in METHODS}
    assert client.exists("/")


def test_subclass_may_deliver_events_in_its_own_way(client, use):
    """Zuul's passes one more argument, and does not call kazoo's method."""
    events = []

    class Own(ConnectionHandler):
        def _read_watch_event(self, data, at, zxid):
            events.append(zxid)

        def _read_socket(self, timeout):
            header, *rest = self._read_header(timeout)
            if header.xid == WATCH_XID:
                return self._read_watch_event(*rest, header.zxid)
            return self._read_response(header, *rest) if header.xid > 0 else self.ping_outstanding.clear()

    client._connection.__class__ = Own
    use(events.clear)
    assert events


@pytest.mark.servers("real")
def test_persistent_watch_on_the_locks_directory_goes_on(client, coordinator, zk, path):
    seen = []

    class Own(ConnectionHandler):
        def _read_watch_event(self, data, at):
            seen.append(protocol.unpack_event(data, at)[1])

    client._connection.__class__ = Own
    client.start()
    zk.ensure_path(path)
    add_watch = SimpleNamespace(
        type=106, serialize=lambda: protocol.pack_text(path) + (1).to_bytes(4), deserialize=lambda *_: None
    )
    kazoo_private.send_request(client, add_watch).get(timeout=PATIENCE_S)
    lock = ZkLock(path, client=client, owner="other")
    with ZkLock(path, client=coordinator):
        assert None is lock.try_acquire(timeout=ANSWER_S)  # sets a watch, and removes it
    with lock:
        zk.create(f"{path}/note")
        wait_until(lambda: f"{path}/note" in seen)


@pytest.mark.parametrize("where", ["subclass", "object", "kazoo's class"])
def test_handler_stays_at_work(client, use, monkeypatch, where):
    calls = set()
    if where == "subclass":
        client.handler.__class__ = type("Own", (SequentialThreadingHandler,), {})
    target = client.handler if where == "object" else type(client.handler)
    monkeypatch.setattr(target, "select", noting(calls, "select", target.select))

    def check():
        client.sync("/")
        calls.clear()
        client.sync("/")
        assert calls

    use(check)


class ReadsAlone(ConnectionHandler):
    def _read_socket(self, timeout):
        header, *rest = ConnectionHandler._read_header(self, timeout)
        return self._read_response(header, *rest) if header.xid > 0 else self.ping_outstanding.clear()


class Proxy:
    def __init__(self, connection):
        self.connection = connection

    def __getattr__(self, name):
        return getattr(self.connection, name)


@pytest.mark.parametrize("kind", [ReadsAlone, Proxy])
def test_connection_that_would_hide_events_is_refused_and_works_on(client, path, kind):
    if kind is Proxy:
        client._connection = Proxy(client._connection)
    else:
        client._connection.__class__ = kind
    client.start()
    before = set(vars(client._connection))
    with pytest.raises(ConfigError, match=f"{kind.__name__}.*_read_header.*Coordinator"):
        ZkLock(path, client=client)
    wait_until(lambda: not coordinator_threads())
    assert (before, set()) == (set(vars(client._connection)), client.state_listeners)
    assert client.exists("/")
