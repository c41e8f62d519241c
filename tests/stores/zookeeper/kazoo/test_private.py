"""
Each private name of kazoo that zkcoord uses, on a real client.

At least one test for each function of ``kazoo_private``: a release that changes the name or its meaning fails here.
"""

import threading
from queue import SimpleQueue
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.serialization import Exists, GetData
from kazoo.protocol.states import KazooState, KeeperState

from tests.conftest import MakeClient
from tests.support.waiting import PATIENCE_S, ROOM_S, wait_until
from zkcoord._runtime.clock import now
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.kazoo.handler import QuickHandler
from zkcoord._stores.zookeeper.session.borrowed import BorrowedSession


def enqueue(client: KazooClient, request: Any, sink: Any) -> bool:
    """Enqueue a request and wake the connection thread; False when there was no room for the wake-up."""
    client._queue.append((request, sink))
    return kazoo_private.wake(client)


class Sink:
    """Takes one answer; may hold up the connection thread that brings it."""

    def __init__(self, hold: threading.Event | None = None) -> None:
        self.answered = threading.Event()
        self.value: Any = None
        self.error: BaseException | None = None
        self.thread: threading.Thread | None = None
        self._hold = hold

    def set(self, value: Any) -> None:
        self.value = value
        self._done()

    def set_exception(self, error: BaseException) -> None:
        self.error = error
        self._done()

    def _done(self) -> None:
        self.thread = threading.current_thread()
        self.answered.set()
        if self._hold is not None:
            assert self._hold.wait(PATIENCE_S)


# --- the queue


def test_enqueued_request_is_answered_on_the_connection_thread(zk: KazooClient) -> None:
    sink = Sink()
    assert enqueue(zk, Exists("/", None), sink)
    assert sink.answered.wait(PATIENCE_S)
    assert sink.error is None
    assert sink.value.numChildren > 0
    assert sink.thread is not None
    assert kazoo_private.is_kazoo_thread(zk, sink.thread)


def test_servers_error_comes_as_an_exception(zk: KazooClient, root: str) -> None:
    sink = Sink()
    enqueue(zk, GetData(root, None), sink)
    assert sink.answered.wait(PATIENCE_S)
    assert isinstance(sink.error, NoNodeError)


@pytest.mark.timing
def test_one_wake_up_of_several_bytes_sends_several_requests(zk: KazooClient) -> None:
    sinks = [Sink() for _ in range(3)]
    for sink in sinks:
        zk._queue.append((Exists("/", None), sink))
    assert kazoo_private.wake(zk, 3)
    for sink in sinks:
        assert sink.answered.wait(1.0 + ROOM_S)


@pytest.mark.timing
def test_wake_makes_the_connection_thread_look_at_the_queue(zk: KazooClient) -> None:
    sink = Sink()
    zk._queue.append((Exists("/", None), sink))
    kazoo_private.wake(zk)
    assert sink.answered.wait(
        1.0 + ROOM_S
    )  # without it kazoo sleeps until its next ping, after three seconds or more


def test_enqueue_and_wake_survive_a_client_without_a_connection(make_client: MakeClient) -> None:
    client = make_client(start=False)
    assert enqueue(client, Exists("/", None), Sink())
    kazoo_private.wake(client)
    kazoo_private.drop_connection(client)


# --- states


def test_states_of_a_client_from_new_to_stopped(make_client: MakeClient) -> None:
    def states(client: KazooClient) -> tuple[bool, bool, bool, bool]:
        return (
            kazoo_private.is_live(client),
            kazoo_private.is_stopped(client),
            kazoo_private.will_not_reconnect(client),
            client._session_id is not None,
        )

    client = make_client(start=False)
    assert (False, True, True, False) == states(client)
    client.start(timeout=20)
    assert (True, False, False, True) == states(client)
    client.stop()
    assert (False, True, True, False) == states(client)
    client.start(timeout=20)
    assert (True, False, False, True) == states(client)


def test_client_has_ended_after_a_rejected_authentication(make_client: MakeClient) -> None:
    client = make_client(start=False, auth_data=[("nonsense", "x")])
    states: list[str] = []
    client.add_listener(states.append)
    client.start_async()
    wait_until(lambda: KazooState.LOST in states)
    wait_until(lambda: kazoo_private.will_not_reconnect(client))
    assert not kazoo_private.is_stopped(client)


def test_live_is_cleared_before_pending_requests_fail(zk: KazooClient) -> None:
    """So a request that is refused for a lost connection never finds the client live."""
    seen: list[bool] = []

    class Looking(Sink):
        def set_exception(self, error: BaseException) -> None:
            seen.append(kazoo_private.is_live(zk))
            super().set_exception(error)

    go_on, blocker, pending = threading.Event(), None, Looking()
    blocker = Sink(go_on)
    enqueue(zk, Exists("/", None), blocker)
    assert blocker.answered.wait(PATIENCE_S)
    enqueue(zk, Exists("/", None), pending)
    kazoo_private.drop_connection(zk)
    go_on.set()

    assert pending.answered.wait(PATIENCE_S)
    assert [False] == seen or pending.error is None


def test_read_only_state_is_told(zk: KazooClient) -> None:
    assert KeeperState.CONNECTED == zk.client_state
    zk._session_callback(KeeperState.CONNECTED_RO)
    assert KeeperState.CONNECTED_RO == zk.client_state


def test_session_id_is_the_servers(zk: KazooClient, root: str) -> None:
    zk.create(root, ephemeral=True)
    stat = zk.exists(root)
    assert stat is not None
    assert stat.ephemeralOwner == zk._session_id


def test_requested_timeout_is_in_seconds(make_client: MakeClient) -> None:
    assert 100.0 == kazoo_private.requested_timeout_s(make_client(start=False, timeout=100.0))


def test_kazoos_threads_are_known(zk: KazooClient, root: str) -> None:
    assert not kazoo_private.is_kazoo_thread(zk, threading.current_thread())
    threads: list[threading.Thread] = []
    zk.create(root)
    zk.get(root, lambda event: threads.append(threading.current_thread()))
    zk.get_async(root).rawlink(lambda result: threads.append(threading.current_thread()))
    zk.add_listener(lambda state: threads.append(threading.current_thread()))
    zk.set(root, b"x")
    wait_until(lambda: len(threads) >= 2)
    kazoo_private.drop_connection(zk)
    wait_until(lambda: len(threads) >= 3)
    assert all(kazoo_private.is_kazoo_thread(zk, thread) for thread in threads)


# --- connecting


class Told(BorrowedSession):
    """A session that only notes when its client has connected."""

    def __init__(self, client: KazooClient) -> None:
        self.told: list[tuple[float, float, int | None]] = []
        super().__init__(client, "test", None, None)

    def _on_connect(self, sent: float, timeout_s: float) -> None:
        self.told.append((sent, timeout_s, self.client._session_id))


def test_session_is_told_of_each_connect_with_its_time_and_the_negotiated_timeout(
    make_client: MakeClient,
) -> None:
    client = make_client(start=False, timeout=100.0)
    session = Told(client)
    began = now()

    client.start(timeout=20)
    kazoo_private.drop_connection(client)
    wait_until(lambda: len(session.told) == 2)

    (first, timeout_s, id_), (second, timeout_again_s, id_again) = session.told
    assert began <= first < second
    assert (10.0, 10.0) == (pytest.approx(timeout_s), pytest.approx(timeout_again_s))
    assert id_ == id_again == client._session_id
    session.end()


def test_session_is_told_after_the_authentication(make_client: MakeClient) -> None:
    client = make_client(start=False, auth_data=[("nonsense", "x")])
    session = Told(client)
    states: list[str] = []
    client.add_listener(states.append)
    client.start_async()
    wait_until(lambda: KazooState.LOST in states)
    assert [] == session.told
    session.end()


def test_sessions_of_one_client_come_and_go_in_any_order(make_client: MakeClient) -> None:
    client = make_client(start=False)

    def state() -> tuple[set[str], type, type]:
        return set(vars(client._connection)), type(client._connection), type(client.handler)

    before = state()
    first, second = Told(client), Told(client)
    assert QuickHandler is type(client.handler)
    client.start(timeout=20)
    assert (1, 1) == (len(first.told), len(second.told))

    first.end()
    wait_until(lambda: client._connection._zkcoord.sessions == (second,))
    kazoo_private.drop_connection(client)
    wait_until(lambda: 2 == len(second.told))
    assert 1 == len(first.told)
    assert QuickHandler is type(client.handler)

    second.end()
    wait_until(lambda: before == state())


@pytest.mark.timing
def test_session_can_begin_while_the_one_before_gives_the_client_back(make_client: MakeClient) -> None:
    """The new one was not told of any later connect, so its locks waited for ever."""
    client: Any = make_client(start=False)
    first, later = Told(client), []
    beginning = threading.Thread(target=lambda: later.append(Told(client)))

    class Slow(tuple[Any, ...]):
        def __iter__(self) -> Any:
            if beginning.ident is None:
                beginning.start()
                beginning.join(0.2)  # it has to wait for us
            return super().__iter__()

    client._connection._zkcoord.sessions = Slow((first,))
    first.end()
    wait_until(lambda: later and not beginning.is_alive())
    assert (later[0],) == client._connection._zkcoord.sessions
    assert QuickHandler is type(client.handler)
    later[0].end()


def test_watch_of_the_user_that_is_set_just_now_is_not_removed(
    make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server removes all watches on a path, and the user would never hear of a change."""
    client: Any = make_client(start=False)
    session, sent, fired = Told(client), [], lambda *_: None

    def answered_meanwhile() -> list[Any]:
        client._data_watchers["/a"].add(print)
        return []

    monkeypatch.setattr(session, "_unanswered_requests", answered_meanwhile)
    monkeypatch.setattr(session, "send_requests", lambda *request: sent.append(request))
    session.add_watch("/a", fired, session.inbox)
    session.unwatch("/a", fired)
    assert [] == sent
    session.end()


def test_watch_that_another_session_sets_while_one_is_removed_fires(
    make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server removes it, too, so an acquire of another coordinator on this client would wait for ever."""
    client: Any = make_client(start=False)
    session, other, sent = Told(client), Told(client), []
    mailbox: SimpleQueue[Any] = SimpleQueue()

    def fired(*_: object) -> None: ...

    monkeypatch.setattr(session, "send_requests", lambda _, requests: sent.extend(requests))
    session.add_watch("/a", fired, session.inbox)
    session.unwatch("/a", fired)
    other.add_watch("/a", fired, mailbox)
    sent[0][2](0, b"", 0)
    assert fired is mailbox.get_nowait()[0]
    session.end()
    other.end()


def test_handler_of_another_class_stays_as_it_is(make_client: MakeClient) -> None:
    class Theirs(SequentialThreadingHandler):
        """Has a `select` of its own, perhaps."""

    client = make_client(start=False, handler=Theirs())
    session = Told(client)
    assert Theirs is type(client.handler)
    session.end()
    wait_until(lambda: not hasattr(client._connection, "sessions"))
    assert Theirs is type(client.handler)


@pytest.mark.timing
@pytest.mark.parametrize(("asked", "given"), [(100.0, 10.0), (4.0, 4.0), (0.1, 1.0)])
def test_negotiated_timeout_of_a_connected_client_is_read(
    make_client: MakeClient, asked: float, given: float
) -> None:
    session = BorrowedSession(make_client(timeout=asked), "test", None, None)
    session.adopt(None)
    assert pytest.approx(given) == session.timeout_s
    session.end()


def test_dropped_connection_comes_back_in_the_same_session(zk: KazooClient) -> None:
    states: list[str] = []
    zk.add_listener(states.append)
    session = zk._session_id

    kazoo_private.drop_connection(zk)

    wait_until(lambda: [KazooState.SUSPENDED, KazooState.CONNECTED] == states)
    assert session == zk._session_id
