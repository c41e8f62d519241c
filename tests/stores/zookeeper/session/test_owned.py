"""
A kazoo client whose connection the engine serves is a whole one still; and each private name that this takes.

The client is made as `Coordinator` makes it.
"""

import os
import struct
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import AuthFailedError, NodeExistsError, NoNodeError
from kazoo.protocol.states import KazooState, WatchedEvent, ZnodeStat
from kazoo.security import OPEN_ACL_UNSAFE

from tests.support.faults.sessions import end_session
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord._core.messages import Acquired
from zkcoord._core.names import EXCLUSIVE
from zkcoord._lock.acquire import OwnerTable
from zkcoord._lock.hold import Hold
from zkcoord._lock.identity import Owner
from zkcoord._lock.spec import spec_of
from zkcoord._runtime.clock import now
from zkcoord._runtime.mail import Mail, Mailbox
from zkcoord._stores.zookeeper.kazoo.handler import OwnedClientHandler
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.acquire import ZkAcquire
from zkcoord._stores.zookeeper.session.owned import create_session
from zkcoord._stores.zookeeper.session.reader import OwnedSession

pytestmark = [
    pytest.mark.servers("embedded", "real"),
    pytest.mark.skipif(not hasattr(os, "eventfd"), reason="needs eventfd"),
]

CHECK_WATCHES, NO_WATCHER = 17, -121


def run(one: ZkAcquire) -> object:
    """Acquire, in this thread; how it ended."""
    mailbox: Any = one.mailbox
    return one.session.run(mailbox, one.run())


def delete(hold: Hold) -> None:
    """Have a released hold's member deleted."""
    mailbox: SimpleQueue[Mail] = SimpleQueue()
    hold._background_worker._session.run(
        mailbox, hold._background_worker._session.delete(hold, mailbox, now() + PATIENCE_S)
    )


@pytest.fixture
def served(hosts: str, root: str) -> Iterator[tuple[KazooClient, OwnedSession]]:
    client = KazooClient(hosts, timeout=10.0, handler=OwnedClientHandler(5.0))
    session = create_session(client, "test", None, lambda: None)
    client.start(PATIENCE_S)
    yield client, session
    client.stop()
    client.close()
    session.end()


@pytest.fixture
def client(served: tuple[KazooClient, OwnedSession]) -> KazooClient:
    return served[0]


def test_requests_are_answered(client: KazooClient, root: str) -> None:
    assert f"{root}/a" == client.create(f"{root}/a", b"1", makepath=True)
    assert b"1" == client.get(f"{root}/a")[0]
    assert ["a"] == client.get_children(root)
    assert client.exists(f"{root}/b") is None
    with pytest.raises(NoNodeError):
        client.get(f"{root}/b")
    with client.transaction() as transaction:
        transaction.create(f"{root}/b")
        transaction.create(f"{root}/a")
    assert isinstance(transaction.committed and client.exists(f"{root}/a"), tuple)
    with pytest.raises(NodeExistsError):
        client.create(f"{root}/a")


def test_a_request_that_cannot_be_sent_fails_alone(client: KazooClient) -> None:
    """It cost all locks their connection."""
    states: list[str] = []
    client.add_listener(states.append)
    with pytest.raises(struct.error):
        client.delete("/a", version=2**40)
    assert client.exists("/")
    assert [] == states


def test_requests_sent_together_keep_their_order(client: KazooClient, root: str) -> None:
    client.create(root, b"")
    sent = [client.set_async(root, b"%d" % number) for number in range(300)]
    versions = [one.get(timeout=PATIENCE_S).version for one in sent]
    assert list(range(1, 301)) == versions


def test_watches_are_told(client: KazooClient, zk: KazooClient, root: str) -> None:
    told: list[WatchedEvent] = []
    client.create(f"{root}/a", b"", makepath=True)
    client.get(f"{root}/a", watch=told.append)
    client.get_children(root, watch=told.append)

    zk.delete(f"{root}/a")

    wait_until(lambda: len(told) == 2)
    assert [("CHILD", root), ("DELETED", f"{root}/a")] == sorted((event.type, event.path) for event in told)


def test_watch_that_fires_right_behind_its_own_reply_is_told(client: KazooClient, root: str) -> None:
    client.create(root, b"")
    told: list[WatchedEvent] = []
    for number in range(50):
        client.get_async(root, watch=told.append)
        client.set_async(root, b"%d" % number)
        wait_until(lambda number=number: len(told) == number + 1)


def test_watch_whose_reply_is_taken_while_its_event_is_read_is_told(
    served: tuple[KazooClient, OwnedSession], root: str
) -> None:
    client, session = served
    connection = client._connection

    class Late(dict[str, object]):
        """kazoo's thread deals with the last answer just after somebody has looked for its watch."""

        def __contains__(self, path: object) -> bool:
            is_known = super().__contains__(path)
            self[root] = None
            connection.asked.clear()
            return is_known

    connection.asked.append(root)
    client._data_watchers = Late()

    assert session.is_watched_by_others(root)


def test_watch_is_taken_off_while_others_wait_for_something_else(
    served: tuple[KazooClient, OwnedSession], root: str
) -> None:
    client, session = served
    client.create(root, b"")
    mailbox: SimpleQueue[Mail] = SimpleQueue()

    def read(code: int, data: object, at: object) -> int:
        return code

    with session._reading:  # so that nothing is answered
        client.get_async(root)
        wait_until(lambda: client._pending)
        session.send_requests(
            mailbox, [(protocol.GET_DATA, protocol.pack_read(root, is_watched=True), read, (root, read))]
        )
        session.unwatch(root, read)
        session.send_requests(mailbox, [(CHECK_WATCHES, protocol.pack_remove_watches(root), read, None)])

    assert [0, NO_WATCHER] == [mailbox.get(timeout=PATIENCE_S)[1] for _ in range(2)]


@pytest.mark.timing
def test_watch_that_the_user_sets_while_ours_is_removed_stays(
    served: tuple[KazooClient, OwnedSession], zk: KazooClient, root: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server removes all watches of a session on a path. Nobody would tell the user of a change."""
    client, session = served
    client.create(root, b"")
    mailbox: SimpleQueue[Mail] = SimpleQueue()
    told: list[WatchedEvent] = []
    setting: list[Future[object]] = []
    is_watched = session.is_watched_by_others

    def read(*_: object) -> None: ...

    def set_meanwhile(path: str) -> bool:
        found = is_watched(path)
        if not setting:
            setting.append(in_thread(lambda: client.get(root, watch=told.append)))
            with suppress(TimeoutError):
                setting[0].result(0.2)  # it has to wait for the removal
        return found

    session.send_requests(
        mailbox, [(protocol.GET_DATA, protocol.pack_read(root, is_watched=True), read, (root, read))]
    )
    mailbox.get(timeout=PATIENCE_S)
    monkeypatch.setattr(session, "is_watched_by_others", set_meanwhile)
    session.unwatch(root, read)
    setting[0].result(PATIENCE_S)
    zk.set(root, b"changed")

    wait_until(lambda: told)


def test_later_authentication_counts(client: KazooClient, root: str) -> None:
    client.add_auth("digest", "user:secret")
    assert client.create(f"{root}/a", b"", makepath=True)
    with pytest.raises(AuthFailedError):
        client.add_auth("no such scheme", "x")


def test_later_authentication_may_be_answered_before_older_requests(client: KazooClient, root: str) -> None:
    """ZooKeeper does that. Each caller got the answer to another one's request."""
    client.create(root, b"")
    for _ in range(30):
        sent = [client.set_async(root, b"") for _ in range(3)]
        sent.append(client.add_auth_async("digest", "user:secret"))
        sent.append(client.get_async(root))
        answers = [one.get(timeout=PATIENCE_S) for one in sent]
        assert [ZnodeStat] * 3 + [bool, tuple] == [type(answer) for answer in answers]


def test_session_survives_a_broken_connection(served: tuple[KazooClient, OwnedSession], root: str) -> None:
    client, session = served
    states: list[str] = []
    client.add_listener(states.append)
    client.create(root, b"", ephemeral=True)
    before = client.client_id

    client._connection._socket.shutdown(2)

    wait_until(lambda: [KazooState.SUSPENDED, KazooState.CONNECTED] == states)
    assert before == client.client_id
    assert client.exists(root)
    assert 2 == session.connection_count


def test_ended_session_is_followed_by_a_new_one(
    served: tuple[KazooClient, OwnedSession], hosts: str, root: str
) -> None:
    client, session = served
    before = session.id
    states: list[str] = []
    client.add_listener(states.append)

    end_session(client, hosts)

    # The client says "connected" a moment before the session knows its id.
    wait_until(lambda: KazooState.LOST in states and client.connected and session.id)
    assert before != session.id
    assert session.id == client.client_id[0]
    assert client.exists("/")


def test_stopped_client_ends_its_session_at_once_and_can_start_again(
    client: KazooClient, zk: KazooClient, root: str
) -> None:
    client.create(root, b"", ephemeral=True)
    client.stop()
    assert zk.exists(root) is None
    client.start(PATIENCE_S)
    assert client.create(root, b"", ephemeral=True)


def test_many_threads_share_the_connection_with_the_engine(
    served: tuple[KazooClient, OwnedSession], root: str
) -> None:
    client, session = served
    client.create(root, b"")
    body = protocol.pack_read(root)
    wrong: list[object] = []

    def ask() -> None:
        for _ in range(200):
            mailbox: Mailbox = SimpleQueue()
            session.send_requests(mailbox, [(protocol.EXISTS, body, lambda code, data, at: code, None)])
            mail = session.next(mailbox, None)
            if mail is None or mail[1]:
                wrong.append(mail)

    threads = [threading.Thread(target=ask, daemon=True) for _ in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(200):
        assert client.exists(root)
    for thread in threads:
        thread.join(PATIENCE_S)
    assert [] == wrong
    assert not any(thread.is_alive() for thread in threads)


def acquire(session: OwnedSession, root: str, owner: str) -> ZkAcquire:
    options: dict[str, Any] = dict.fromkeys(("timeout", "owner", "label", "acl"))
    spec = spec_of(f"{root}/lock", EXCLUSIVE, reentrant=True, dialect="curator", **options)
    return ZkAcquire(session, SimpleQueue(), spec, Owner(owner, None, 1, owner), tuple(OPEN_ACL_UNSAFE), None)


def test_a_wait_for_somebody_who_goes_while_we_look_leaves_no_watch(
    served: tuple[KazooClient, OwnedSession], root: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, session = served
    ahead, behind = (acquire(session, root, name) for name in ("ahead", "behind"))
    assert isinstance(run(ahead), Acquired)
    (hold,) = ahead.hold_ref

    def gone(*_: object) -> bool:
        if hold.remove_grant(ahead.hold_ref) == 0 and hold.release():
            delete(hold)
        return False

    monkeypatch.setattr("zkcoord._stores.zookeeper.session.predecessor.is_known_here", gone)
    assert isinstance(run(behind), Acquired)
    wait_until(lambda: hold.members[0] not in session.watches)


def test_a_hold_that_ends_while_its_owner_re_enters_is_no_hindrance(
    served: tuple[KazooClient, OwnedSession], root: str
) -> None:
    """As after Ctrl-C, when another thread gives it back."""
    _, session = served
    first, again = (acquire(session, root, "me") for _ in range(2))
    assert isinstance(run(first), Acquired)
    (hold,) = first.hold_ref

    class Ending(OwnerTable):
        def get(self, key: object, default: object = None) -> Any:
            if hold.remove_grant(first.hold_ref) == 0 and hold.release():
                delete(hold)
            return super().get(key, default)

    session.state.owners = again._owners = Ending(session.state.owners)
    assert isinstance(run(again), Acquired)
    assert hold not in again.hold_ref
