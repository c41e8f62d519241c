"""Nothing stays behind and nothing fails for good, whatever a server answers: too busy, not allowed, or nonsense."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from kazoo.client import KazooClient
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.conftest import MakeClient
from tests.support.faults.sessions import Background, members
from tests.support.waiting import ROOM_S, wait_until
from zkcoord import (
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    GrantLostError,
    ZkCoordError,
    ZkLock,
    ZkMultiLock,
    ZkReadWriteLock,
    ZkSemaphore,
)
from zkcoord._lock.identity import current_thread_owner, encode, new_uuid
from zkcoord._stores.zookeeper.session import predecessor
from zkcoord.server import EmbeddedServer

pytestmark = [pytest.mark.timing, pytest.mark.fronts("threads", "asyncio")]

THROTTLED, NOT_ALLOWED, NO_NODE, QUOTA, SYSTEM_ERROR, NONSENSE = -127, -102, -101, -125, -1, -999

#: The lock is to be free so soon after the server is well again.
MENDED_S = 2.0

KINDS: dict[str, Callable[[str, Coordinator], ZkLock]] = {
    "lock": lambda path, client: ZkLock(path, client=client),
    "read": lambda path, client: ZkReadWriteLock(path, client=client).read,
    "semaphore": lambda path, client: ZkSemaphore(path, permits=1, client=client),
    "multi": lambda path, client: ZkMultiLock([path, f"{path}-2"], client=client),
}


@pytest.fixture(scope="module")
def server() -> Iterator[EmbeddedServer]:
    with EmbeddedServer(seed=1) as server:
        yield server


@pytest.fixture
def hosts(server: EmbeddedServer) -> str:
    return server.hosts


@pytest.fixture
def coordinator(server: EmbeddedServer) -> Iterator[Coordinator]:
    with Coordinator(server.hosts, release_timeout=0.1) as coordinator:
        yield coordinator


@pytest.fixture
def path(root: str) -> str:
    return f"{root}/lock"


def is_free(zk: KazooClient, path: str) -> bool:
    return not members(zk, path) and not members(zk, f"{path}-2")


@pytest.mark.parametrize(
    ("code", "error", "says"),
    [
        (NOT_ALLOWED, ConfigError, "auth="),
        (SYSTEM_ERROR, ZkCoordError, "SystemZookeeperError; its disk or memory may be full"),
        (THROTTLED, ConnectionLostError, "overloaded"),
        (NO_NODE, GrantLostError, "deleted"),
    ],
)
def test_verify_says_why_the_directory_cannot_be_listed(
    server: EmbeddedServer, coordinator: Coordinator, path: str, code: int, error: type[Exception], says: str
) -> None:
    grant = ZkLock(path, client=coordinator).acquire(timeout=5.0)
    with server.faults.fail(code, operation="getChildren"), pytest.raises(ZkCoordError, match=says) as caught:
        grant.verify()
    assert error is type(caught.value)
    grant.release()


@pytest.mark.parametrize("code", [THROTTLED, NOT_ALLOWED, QUOTA, SYSTEM_ERROR, NONSENSE])
def test_a_refused_delete_is_repeated_until_it_succeeds(
    server: EmbeddedServer, coordinator: Coordinator, zk: KazooClient, path: str, code: int
) -> None:
    grant = ZkLock(path, client=coordinator).acquire(timeout=5.0)
    with server.faults.fail(code, operation="delete") as refusing:
        assert grant.release()
        wait_until(lambda: refusing.hits > 2)
        assert [grant.name] == members(zk, path)
    wait_until(lambda: is_free(zk, path), timeout=MENDED_S)


def test_a_delete_that_is_refused_during_the_close_is_repeated_on_a_borrowed_client(
    server: EmbeddedServer, zk: KazooClient, make_client: MakeClient, path: str
) -> None:
    """Its session goes on, and would keep the lock for ever."""
    user = make_client()
    coordinator = Coordinator(kazoo=user)
    grant = ZkLock(path, client=coordinator).acquire(timeout=5.0)
    with server.faults.fail(THROTTLED, operation="delete", count=1) as refusing:
        coordinator.close()
        wait_until(lambda: refusing.hits)
    assert grant.lost
    wait_until(lambda: is_free(zk, path), timeout=MENDED_S)
    wait_until(lambda: not user.state_listeners)


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_an_overloaded_server_costs_time_and_nothing_else(
    server: EmbeddedServer,
    coordinator: Coordinator,
    zk: KazooClient,
    path: str,
    make: Callable[[str, Coordinator], ZkLock],
) -> None:
    """Each request in turn is refused once: of the parents, the create, the list, the watch, and the delete."""
    for number in range(12):
        lock = make(f"{path}-{number}", coordinator)
        with server.faults.fail(session=coordinator.session_id, skip=number, count=2):
            lock.acquire(timeout=10.0).release()
        wait_until(lambda number=number: is_free(zk, f"{path}-{number}"), timeout=MENDED_S)


@pytest.mark.parametrize("code", [-12, -112, -118], ids=["unknown", "expired", "moved"])
def test_an_acquire_goes_on_when_a_server_does_not_know_its_session(
    server: EmbeddedServer, coordinator: Coordinator, zk: KazooClient, path: str, code: int
) -> None:
    """As it answers for a moment while the session ends: a waiter was told that its request was refused."""
    lock = ZkLock(path, client=coordinator)
    for number in range(4):
        with server.faults.fail(code, session=coordinator.session_id, skip=number, count=1):
            lock.acquire(timeout=10.0).release()
        wait_until(lambda: is_free(zk, path))


def test_a_throttled_acquire_keeps_its_deadline_and_leaves_nothing(
    server: EmbeddedServer, coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator)
    lock.acquire(timeout=5.0).release()
    for skip in (0, 1):  # the create is refused, or only what follows it
        with server.faults.fail(session=coordinator.session_id, skip=skip):
            began = time.monotonic()
            with pytest.raises(ConnectionLostError):
                lock.acquire(timeout=0.3)
            assert time.monotonic() - began >= 0.3
        wait_until(lambda: is_free(zk, path), timeout=MENDED_S)


def test_a_waiter_goes_on_when_its_watch_was_refused(
    server: EmbeddedServer, coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    with Coordinator(server.hosts) as other:
        held = ZkLock(path, client=other).acquire(timeout=5.0)
        with server.faults.fail(operation="getData", session=coordinator.session_id, count=3) as refusing:
            waiting = Background(lambda: ZkLock(path, client=coordinator).acquire(timeout=10.0).release())
            wait_until(lambda: refusing.hits == 3)
        held.release()
        assert waiting.result()


def test_a_lock_is_free_soon_after_a_wrong_acl_was_mended(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    grant = ZkLock(path, client=coordinator).acquire(timeout=5.0)
    zk.set_acls(path, [make_acl("world", "anyone", read=True, write=True, create=True, admin=True)])
    assert grant.release()
    assert [grant.name] == members(zk, path)
    zk.set_acls(path, OPEN_ACL_UNSAFE)
    wait_until(lambda: is_free(zk, path), timeout=MENDED_S)


def test_wrong_credentials_still_fail_at_once(
    server: EmbeddedServer, coordinator: Coordinator, path: str
) -> None:
    with server.faults.fail(NOT_ALLOWED, operation="create*"), pytest.raises(ConfigError):
        ZkLock(path, client=coordinator).acquire(timeout=30.0)
    began = time.monotonic()
    coordinator.close()
    assert time.monotonic() - began < 2.0 + ROOM_S  # nothing is left to be searched for


# --- members that nobody here knows


def leave_member(coordinator: Coordinator, path: str, data: bytes) -> str:
    """Put a member of a coordinator's own session into a queue behind its back."""
    member: str = coordinator.client.create(
        f"{path}/_c_{new_uuid()}-lock-", data, ephemeral=True, sequence=True, makepath=True
    )
    return member.rpartition("/")[2]


def test_a_waiter_removes_a_member_of_its_session_that_nobody_has(
    coordinator: Coordinator, zk: KazooClient, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    coordinator.connect(5.0)
    left = [leave_member(coordinator, path, encode(current_thread_owner(), None)) for _ in range(3)]
    with ZkLock(path, client=coordinator).acquire(timeout=10.0) as grant:
        assert [grant.name] == members(zk, path)
    assert all(name in caplog.text for name in left)


def test_a_member_that_is_being_deleted_is_no_orphan(
    server: EmbeddedServer, coordinator: Coordinator, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    grant = ZkLock(path, client=coordinator).acquire(timeout=5.0)
    with server.faults.fail(operation="delete"):
        assert grant.release()
        with pytest.raises(TimeoutError):
            ZkLock(path, client=coordinator).acquire(timeout=0.3)
    ZkLock(path, client=coordinator).acquire(timeout=10.0).release()
    assert "orphan_ahead" not in caplog.text


@pytest.mark.fronts("threads")  # the release blocks whoever looks
@pytest.mark.parametrize("owner", [None, "behind"])
def test_a_member_that_goes_while_it_is_looked_at_is_no_orphan(
    coordinator: Coordinator,
    path: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    owner: str | None,
) -> None:
    """Then nobody here knows it any more, though the answer still has it."""
    grant = ZkLock(path, client=coordinator, owner="ahead").acquire(timeout=5.0)

    def is_known_here(*_: object) -> bool:
        grant.release()
        return False

    monkeypatch.setattr(predecessor, "is_known_here", is_known_here)
    ZkLock(path, client=coordinator, owner=owner).acquire(timeout=10.0).release()
    assert grant.is_released
    assert "orphan_ahead" not in caplog.text


def test_a_waiter_leaves_alone_what_others_may_have(
    coordinator: Coordinator, zk: KazooClient, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Another library's lock on the same session, a hold of another coordinator on the same client, a waiter."""
    client = coordinator.connect(5.0)
    with ExitStack() as stack:
        user = KazooClient(coordinator.hosts)
        user.start(10)
        stack.callback(user.close)
        stack.callback(user.stop)
        first = stack.enter_context(Coordinator(kazoo=user))
        second = stack.enter_context(Coordinator(kazoo=user))
        held = ZkLock(path, client=first).acquire(timeout=5.0)
        waiting = [
            Background(lambda by=by: ZkLock(path, client=by).acquire(timeout=20.0).release())
            for by in (second, first, second)
        ]
        wait_until(lambda: len(members(zk, path)) == 4)
        with pytest.raises(AlreadyHeldError):
            ZkLock(path, client=second).acquire(timeout=20.0)
        with pytest.raises(TimeoutError):
            Background(lambda: ZkLock(path, client=second).acquire(timeout=0.3)).result()
        held.verify()
        held.release()
        assert [True] * 3 == [one.result() for one in waiting]

        theirs = client.Lock(f"{path}-kazoo", "somebody")
        theirs.acquire()
        with pytest.raises(TimeoutError):
            ZkLock(f"{path}-kazoo", client=coordinator, dialect="kazoo").acquire(timeout=0.3)
        wait_until(lambda: 1 == len(members(zk, f"{path}-kazoo")))  # and it is theirs
        theirs.release()
    assert "orphan_ahead" not in caplog.text
