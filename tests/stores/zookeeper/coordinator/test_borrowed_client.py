"""A user's own KazooClient: what zkcoord needs of it, and that it gets it back as it was."""

import asyncio
import gc
import re
import threading
import weakref
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.serialization import Exists
from kazoo.protocol.states import WatchedEvent
from kazoo.security import make_acl

from tests.conftest import MakeClient
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.servers.zookeeper import Server
from tests.support.waiting import ANSWER_S, PATIENCE_S, coordinator_threads, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    GrantLostError,
    Status,
    ZkLock,
    znodes,
)
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.session.borrowed import BorrowedSession
from zkcoord._stores.zookeeper.session.session import all_sessions

pytestmark = pytest.mark.fronts("threads", "asyncio")

#: What the test servers grant at most: twenty ticks of half a second.
GRANTED_S = 10.0


@pytest.fixture
def user(make_client: MakeClient, root: str) -> KazooClient:
    """A user's own connected client. Its first grant may wait for a quarter of its session time, so that is short."""
    return make_client(timeout=4.0)


@pytest.mark.timing
def test_stopped_client_is_not_kept(hosts: str, path: str) -> None:
    """Programs that made a new client for each job grew for ever."""
    client = KazooClient(hosts, timeout=2.0)
    client.start()
    with ZkLock(path, client=client):
        pass
    client.stop()
    client.close()
    left = weakref.ref(client)
    del client

    def is_gone() -> bool:
        gc.collect()
        return left() is None

    wait_until(is_gone)


@pytest.mark.timing
def test_lock_works_again_once_the_system_has_a_thread_left(
    user: KazooClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = ZkLock(path, client=user, timeout=PATIENCE_S)
    with lock:
        pass
    user.stop()
    (service,) = [one.service for one in all_sessions() if one.client is user]
    wait_until(lambda: not service.is_running)

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError):
            service.ensure_running()
    user.start()
    assert lock.acquire().release()


# --- the negotiated time


@pytest.mark.timing
def test_deadlines_use_what_the_server_granted(
    make_client: MakeClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    coordinator = make_coordinator(kazoo=make_client(timeout=100.0))

    with ZkLock(path, client=coordinator) as grant:
        assert GRANTED_S == coordinator.session_timeout
        assert 0 < grant.remaining() <= GRANTED_S

    assert 100.0 == coordinator.requested_timeout


@pytest.mark.timing
def test_negotiated_time_given_by_the_user_counts(
    user: KazooClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    coordinator = make_coordinator(kazoo=user, negotiated_timeout=3.0)
    with ZkLock(path, client=coordinator) as grant:
        assert 3.0 == coordinator.session_timeout
        assert grant.remaining() <= 3.0


@pytest.mark.timing
def test_negotiated_time_given_in_milliseconds_does_not_lengthen_a_grant(
    user: KazooClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    coordinator = make_coordinator(kazoo=user, negotiated_timeout=4000)
    with ZkLock(path, client=coordinator) as grant:
        assert pytest.approx(4.0, abs=0.01) == coordinator.session_timeout
        assert grant.remaining() <= 4.0


@pytest.mark.timing
@pytest.mark.fronts("threads")
def test_client_can_be_used_while_its_listeners_are_told_that_it_is_connected(
    make_client: MakeClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program whose listener took half a second did not always start, nor did one that made its locks there."""
    made: list[ZkLock] = []
    is_used = threading.Event()

    def listen(state: str) -> None:
        made.append(ZkLock(path, client=client))
        is_used.wait(PATIENCE_S)

    def spawn(function: Callable[..., object], *arguments: Any) -> threading.Thread:
        """Return late, so that the client is connected before it knows its own thread."""
        thread: threading.Thread = type(client.handler).spawn(client.handler, function, *arguments)
        if function == client._connection.zk_loop:
            wait_until(lambda: made)
        return thread

    client = make_client(start=False, timeout=4.0)
    client.add_listener(listen)
    monkeypatch.setattr(client.handler, "spawn", spawn)
    client.start()
    try:
        coordinator = Coordinator(kazoo=client)
    finally:
        is_used.set()
    assert 4.0 == pytest.approx(wait_until(lambda: coordinator.session_timeout))
    wait_until(lambda: made)
    client.remove_listener(listen)
    assert made[0].acquire(timeout=PATIENCE_S).release()


@pytest.mark.slow
@pytest.mark.fronts("threads")
def test_first_try_on_a_client_gets_a_free_lock(
    make_client: MakeClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The session is not known to be alive yet. A script that only tried once never got any lock."""
    monkeypatch.setattr("zkcoord._platform.thread_started_at", lambda: None)
    grant = ZkLock(path, client=make_client()).try_acquire()
    assert grant is not None
    assert grant.release()


# --- sharing


@pytest.mark.timing
def test_two_locks_given_the_same_client_re_enter(user: KazooClient, path: str) -> None:
    first, second = ZkLock(path, client=user), ZkLock(path, client=user)

    with first as outer, second as inner:
        assert outer.token == inner.token

    assert Coordinator.of(user) is Coordinator.of(user)
    Coordinator.of(user).close()


@pytest.mark.timing
def test_users_session_is_used(user: KazooClient, zk: KazooClient, path: str) -> None:
    with ZkLock(path, client=user) as grant:
        stat = zk.exists(f"{path}/{grant.name}")
        assert stat is not None
        assert user.client_id is not None
        assert user.client_id[0] == stat.ephemeralOwner
    Coordinator.of(user).close()


@pytest.mark.timing
def test_users_other_lock_on_another_client_of_the_same_thread_is_told(
    user: KazooClient, make_client: MakeClient, path: str
) -> None:
    other = make_client()
    with ZkLock(path, client=user), pytest.raises(AlreadyHeldError, match="another client"):
        ZkLock(path, client=other).acquire(timeout=PATIENCE_S)
    Coordinator.of(user).close()
    Coordinator.of(other).close()


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_another_coordinator_on_the_same_client_is_told(
    user: KazooClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    """Without a timeout, its thread would wait for itself for ever."""
    coordinator = make_coordinator(kazoo=user)
    for one, other in ((coordinator, user), (user, coordinator)):
        with ZkLock(path, client=one), pytest.raises(AlreadyHeldError, match="another client"):
            ZkLock(path, client=other).acquire(timeout=PATIENCE_S)
    Coordinator.of(user).close()


@pytest.mark.timing
def test_users_requests_keep_their_order_beside_locks(user: KazooClient, root: str, path: str) -> None:
    def cycle() -> None:
        with ZkLock(path, client=user, timeout=PATIENCE_S):
            pass

    user.create(root, b"")
    sent = []
    for _ in range(10):
        locking = in_thread(cycle)
        sent += [user.set_async(root, b"") for _ in range(30)]
        locking.result(PATIENCE_S)
    assert list(range(1, 301)) == [one.get(timeout=PATIENCE_S).version for one in sent]
    Coordinator.of(user).close()


# --- giving it back


def tables(client: KazooClient) -> dict[str, Any]:
    """What zkcoord could leave behind in a client; all of it inside kazoo, hence private names."""
    return {
        "listeners": list(client.state_listeners),
        "connection": (type(client._connection), sorted(vars(client._connection))),
        "data watches": {path: set(watchers) for path, watchers in client._data_watchers.items()},
        "child watches": {path: set(watchers) for path, watchers in client._child_watchers.items()},
        "queue": len(client._queue),
        "client id": client.client_id,
        "state": client.state,
        "handler": sorted(vars(client.handler)),
    }


def count_watches(server: Server, path: str) -> int:
    """How many watches there are on znodes whose paths begin like this."""
    paths = re.split(r"^(?=/)", server.four_letter("wchp"), flags=re.MULTILINE)
    return sum(one.count("\t") for one in paths if one.startswith(path))


@pytest.mark.timing
def test_close_leaves_the_client_as_it_was(
    user: KazooClient, zk: KazooClient, zookeeper: Server, path: str
) -> None:
    listened: list[str] = []
    user.add_listener(listened.append)
    zk.create(f"{path}/note", b"", makepath=True)
    watched: list[WatchedEvent] = []
    user.get(f"{path}/note", watched.append)
    before = tables(user)
    watches_before = count_watches(zookeeper, path)
    coordinator = Coordinator(kazoo=user)
    held = [ZkLock(f"{path}-{number}", client=coordinator).acquire() for number in range(3)]
    waiter = in_thread(ZkLock(f"{path}-0", client=coordinator).acquire)
    wait_until(lambda: 2 == len(zk.get_children(f"{path}-0")))
    # Own members are watched once the holds are old enough, and the waiter watches one of them too.
    wait_until(lambda: count_watches(zookeeper, path) >= watches_before + 3)

    coordinator.close()

    with pytest.raises(AcquireCancelledError, match="closed"):
        waiter.result(PATIENCE_S)
    assert ["closed"] * 3 == [_loss(grant) for grant in held]
    assert [[]] * 3 == [zk.get_children(f"{path}-{number}") for number in range(3)]
    wait_until(lambda: before == tables(user))
    wait_until(lambda: watches_before == count_watches(zookeeper, path))
    zk.set(f"{path}/note", b"x")
    wait_until(lambda: watched)
    assert user.connected
    assert [] == listened
    wait_until(lambda: [] == coordinator_threads())


def _loss(grant: Any) -> str:
    with pytest.raises(GrantLostError) as caught:
        grant.check()
    return caught.value.reason


@pytest.mark.timing
@pytest.mark.fronts("threads")
def test_ctrl_c_in_the_first_use_leaves_the_client_as_it_was(
    user: KazooClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A session that nobody could close stayed behind, with its thread."""

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    before = tables(user)
    monkeypatch.setattr(BorrowedSession, "adopt", interrupted)
    with pytest.raises(KeyboardInterrupt):
        ZkLock(path, client=user)

    wait_until(lambda: before == tables(user))
    wait_until(lambda: [] == coordinator_threads())


@pytest.mark.timing
@pytest.mark.fronts("threads")
def test_a_dropped_coordinator_leaves_the_client_as_it_was(user: KazooClient, path: str) -> None:
    """A program that made one for each request had a thread more with each."""
    before = tables(user)
    for _ in range(3):
        with ZkLock(path, client=Coordinator(kazoo=user), timeout=PATIENCE_S):
            pass

    def is_as_before() -> bool:
        gc.collect()
        return before == tables(user) and [] == coordinator_threads()

    wait_until(is_as_before)


@pytest.mark.timing
def test_lock_made_after_the_close_borrows_the_client_anew(user: KazooClient, path: str) -> None:
    lock = ZkLock(path, client=user)
    with lock as first:
        pass
    Coordinator.of(user).close()

    with lock as second:
        assert second.token > first.token

    Coordinator.of(user).close()


@pytest.mark.timing
def test_wait_that_gave_up_leaves_no_watch_on_the_member_it_waited_for(
    user: KazooClient, zookeeper: Server, make_coordinator: MakeCoordinator, path: str
) -> None:
    """The predecessor stays, so that only taking the watch back makes it go."""
    holder = ZkLock(path, client=make_coordinator()).acquire()
    before = tables(user)
    # Elsewhere the holder's own watch counts too, from 50 ms on: it is there before the comparison.
    assert not holder.lost.wait(0.3)
    watches_before = count_watches(zookeeper, path)

    assert (
        in_thread(lambda: ZkLock(path, client=user).try_acquire(timeout=ANSWER_S)).result(PATIENCE_S) is None
    )

    wait_until(lambda: watches_before == count_watches(zookeeper, path))
    Coordinator.of(user).close()
    wait_until(lambda: before == tables(user))
    holder.release()


@pytest.mark.timing
def test_users_own_watch_on_a_member_survives_our_leaving(
    user: KazooClient, zk: KazooClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    """Removing a watch on the server removes it for everybody on that connection."""
    holder = ZkLock(path, client=make_coordinator()).acquire()
    events: list[WatchedEvent] = []
    user.get(f"{path}/{holder.name}", events.append)

    assert (
        in_thread(lambda: ZkLock(path, client=user).try_acquire(timeout=ANSWER_S)).result(PATIENCE_S) is None
    )
    holder.release()

    wait_until(lambda: events)
    Coordinator.of(user).close()


# --- stopping and starting it


@pytest.mark.timing
def test_restarted_client_is_a_new_session(
    user: KazooClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    lock = ZkLock(path, client=make_coordinator(kazoo=user))
    grant = lock.acquire()
    reasons: list[str] = []
    grant.on_lost(lambda lost, reason: reasons.append(reason))

    user.stop()

    assert Status.LOST is grant.status
    assert "closed" == _loss(grant)
    wait_until(lambda: ["closed"] == reasons)
    # The thread ends, since a client that is stopped may also be forgotten.
    wait_until(lambda: not any(name.endswith("-guard") for name in coordinator_threads()))
    with pytest.raises(ConfigError, match="start it again"):
        lock.acquire()
    user.start(timeout=20)
    second = lock.acquire(timeout=PATIENCE_S)
    assert second.token > grant.token
    assert not grant.release()
    second.verify()
    second.release()


@pytest.mark.timing
def test_grants_of_a_stopped_client_are_lost_at_once(
    user: KazooClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    """Also while our own thread has something else to do."""
    coordinator, is_over = make_coordinator(kazoo=user), threading.Event()
    grant = ZkLock(path, client=coordinator).acquire()
    coordinator.session().inbox.put((lambda: is_over.wait(PATIENCE_S),))
    try:
        user.stop()
        assert Status.LOST is grant.status
    finally:
        is_over.set()


@pytest.mark.timing
def test_client_can_be_borrowed_while_it_reconnects(
    user: KazooClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its locks waited until it lost that connection, too."""
    connect, is_connecting, go_on = user.handler.create_connection, threading.Event(), threading.Event()

    def connect_later(*arguments: Any, **options: Any) -> Any:
        is_connecting.set()
        assert go_on.wait(PATIENCE_S)
        return connect(*arguments, **options)

    monkeypatch.setattr(user.handler, "create_connection", connect_later)
    kazoo_private.drop_connection(user)
    assert is_connecting.wait(PATIENCE_S)
    lock = ZkLock(path, client=user)
    go_on.set()
    assert lock.acquire(timeout=PATIENCE_S).release()
    Coordinator.of(user).close()


# --- clients that cannot be used


class GreenHandler(SequentialThreadingHandler):
    """Says that it is another kind of handler, as gevent's and eventlet's do."""

    name = "sequential_gevent_handler"


@pytest.mark.timing
def test_acquire_without_a_limit_ends_when_its_client_is_stopped(
    user: KazooClient, make_coordinator: MakeCoordinator, path: str
) -> None:
    holder = ZkLock(path, client=make_coordinator()).acquire()
    waiter = in_thread(ZkLock(path, client=user).acquire)
    wait_until(lambda: 2 == len(holder._coordinator.client.get_children(path)))
    user.stop()
    with pytest.raises(ConnectionLostError, match="was stopped or has failed"):
        waiter.result(PATIENCE_S)
    holder.release()


def test_client_that_was_never_started_is_refused(make_client: MakeClient, path: str) -> None:
    client = make_client(start=False)
    with pytest.raises(ConfigError, match=r"not started.*start\(\)"):
        Coordinator(kazoo=client)
    with pytest.raises(ConfigError, match=r"not started.*start\(\)"):
        ZkLock(path, client=client)


@pytest.mark.timing
def test_stopped_client_is_refused(user: KazooClient, path: str) -> None:
    user.stop()
    with pytest.raises(ConfigError, match="not started"):
        ZkLock(path, client=user)


@pytest.mark.timing
@pytest.mark.fronts("threads")
@pytest.mark.servers("embedded")
def test_connect_does_not_wait_for_a_client_that_has_failed(make_client: MakeClient) -> None:
    """It waited forever."""
    client = make_client(start=False, auth_data=[("nonsense", "x")])
    client.start_async()
    wait_until(lambda: kazoo_private.will_not_reconnect(client))
    connecting = in_thread(Coordinator.of(client).connect)
    with pytest.raises(ConnectionLostError, match="has failed: start it again"):
        connecting.result(PATIENCE_S)
    # Recipes try again until their time is up: if this failed at once, they would take all of the processor for it.
    with pytest.raises(ConnectionLostError, match="no ZooKeeper server has answered"):
        znodes.get("/", client=client, timeout=0.1)
    Coordinator.of(client).close()


@pytest.mark.servers("embedded")
def test_client_whose_default_acl_is_no_list_is_refused(make_client: MakeClient, path: str) -> None:
    client = make_client(default_acl=make_acl("world", "anyone", all=True))
    with pytest.raises(ConfigError, match="acl must be a list"):
        ZkLock(path, client=client)


def test_read_only_client_is_refused(make_client: MakeClient, path: str) -> None:
    client = make_client(read_only=True)
    with pytest.raises(ConfigError, match="read_only=True"):
        ZkLock(path, client=client)
    assert [] == list(client.state_listeners)


def test_client_with_another_handler_is_refused(make_client: MakeClient, path: str) -> None:
    client = make_client(handler=GreenHandler())
    with pytest.raises(ConfigError, match="threading handler, not sequential_gevent_handler"):
        ZkLock(path, client=client)
    assert [] == list(client.state_listeners)


# --- kazoo's own threads


@pytest.mark.timing
@pytest.mark.fronts("threads")
def test_acquire_on_a_kazoo_thread_is_refused_instead_of_hanging(user: KazooClient, path: str) -> None:
    lock = ZkLock(path, client=user)
    lock.acquire().release()
    errors: list[BaseException] = []

    def watch(event: WatchedEvent) -> None:
        try:
            lock.acquire()
        except BaseException as error:
            errors.append(error)

    user.get(path, watch)
    user.set(path, b"")

    wait_until(lambda: errors)
    assert isinstance(errors[0], ConfigError)
    assert "thread of your own" in str(errors[0])
    Coordinator.of(user).close()


@pytest.mark.fronts("threads")
def test_stop_ends_although_kazoo_was_not_woken_for_some_requests(make_client: MakeClient, path: str) -> None:
    """Beyond the first few, another thread wakes it for the requests, and that one ends when the client stops."""
    user = make_client(timeout=10.0)
    znodes.create(path, b"data", client=user)
    user._queue.extend((Exists(path, None), user.handler.async_result()) for _ in range(100))

    in_thread(user.stop).result(PATIENCE_S)

    assert not user._queue


@pytest.mark.slow
@pytest.mark.fronts("threads")
def test_no_call_blocks_while_kazoos_thread_takes_no_requests(make_client: MakeClient, path: str) -> None:
    """As during an outage. kazoo's own way to queue a request blocks after some hundred, and so stopped event loops."""
    user, is_stuck, go_on = make_client(timeout=10.0), threading.Event(), threading.Event()
    znodes.create(path, b"data", client=user)

    class Stuck:
        def set(self, _: object) -> None:
            is_stuck.set()
            go_on.wait(PATIENCE_S)

    async def main() -> list[Any]:
        user._call(Exists("/", None), Stuck())
        assert is_stuck.wait(PATIENCE_S)
        reading = asyncio.create_task(znodes.get_many_async([path] * 2_000, client=user, timeout=PATIENCE_S))
        while len(user._queue) < 2_000:
            assert not reading.done()
            await asyncio.sleep(0)
        has_room = kazoo_private.wake(user)
        go_on.set()
        assert has_room, "or kazoo's own stop() would block"
        return await reading

    assert [b"data"] * 2_000 == [one.data for one in asyncio.run(main())]
    Coordinator.of(user).close()
    wait_until(lambda: "_call" not in vars(user))
