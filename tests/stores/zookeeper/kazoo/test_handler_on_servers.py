"""kazoo's own recipes, watches and large answers on a client with our handler and its shortcut."""

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import BadVersionError, NoAuthError, NoNodeError
from kazoo.protocol.states import KazooState
from kazoo.security import make_digest_acl

from tests.support.checks.section import Section
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Coordinator, ZkLock

pytestmark = pytest.mark.servers("embedded", "real")

MakeClient = Callable[[], KazooClient]


@pytest.fixture
def make_own(make_coordinator: MakeCoordinator) -> MakeClient:
    """Clients as a coordinator makes them, connected."""
    return lambda: make_coordinator().connect(PATIENCE_S)


@pytest.mark.slow
def test_kazoos_locks_take_turns(make_own: MakeClient, path: str) -> None:
    section = Section()

    def work(client: KazooClient) -> None:
        lock = client.Lock(path)
        for _ in range(20):
            with lock:
                section.visit()

    running = [in_thread(work, make_own()) for _ in range(4)]
    for one in running:
        one.result(PATIENCE_S)
    section.check(visits=80)


def test_kazoos_other_recipes_work(make_own: MakeClient, root: str) -> None:
    first, second = make_own(), make_own()
    counters = [client.Counter(f"{root}/counter") for client in (first, second)]
    for counter in counters * 5:
        counter += 1
    assert 10 == counters[0].value

    queue = first.Queue(f"{root}/queue")
    queue.put(b"one")
    assert b"one" == second.Queue(f"{root}/queue").get()

    party = [client.Party(f"{root}/party", name) for client, name in ((first, "a"), (second, "b"))]
    for member in party:
        member.join()
    assert ["a", "b"] == sorted(party[0])

    barrier = first.Barrier(f"{root}/barrier")
    barrier.create()
    waiting = in_thread(second.Barrier(f"{root}/barrier").wait, PATIENCE_S)
    barrier.remove()
    assert waiting.result(PATIENCE_S)

    semaphore = first.Semaphore(f"{root}/semaphore", max_leases=2)
    with semaphore, second.Semaphore(f"{root}/semaphore", max_leases=2):
        assert 2 == len(semaphore.lease_holders())

    led = threading.Event()
    first.Election(f"{root}/election", "a").run(led.set)
    assert led.is_set()


def test_kazoos_watches_see_each_last_state(make_own: MakeClient, path: str) -> None:
    watching, writing = make_own(), make_own()
    writing.ensure_path(path)
    data: list[Any] = []
    children: list[list[str]] = []
    watching.DataWatch(path, lambda value, stat: data.append(value))
    watching.ChildrenWatch(path, children.append)
    for number in range(50):
        writing.set(path, str(number).encode())
        writing.create(f"{path}/{number:02}")
    wait_until(lambda: data[-1] == b"49" and 50 == len(children[-1]))


def test_large_values_and_listings_pass(make_own: MakeClient, path: str) -> None:
    client = make_own()
    value = bytes(range(256)) * 3_500
    client.create(path, value, makepath=True)
    assert value == client.get(path)[0]
    names = [f"{'n' * 195}{number:05}" for number in range(1_000)]
    for start in range(0, len(names), 100):
        for created in [client.create_async(f"{path}/{name}") for name in names[start : start + 100]]:
            created.get(timeout=PATIENCE_S)
    assert names == sorted(client.get_children(path))


@pytest.mark.slow
def test_many_threads_use_one_client_beside_locks(coordinator: Coordinator, root: str) -> None:
    client = coordinator.connect(PATIENCE_S)
    client.ensure_path(root)

    def work(number: int) -> None:
        lock = ZkLock(f"{root}/lock-{number % 3}", client=coordinator)
        for turn in range(20):
            with lock:
                made = client.create(f"{root}/{number}-", str(turn).encode(), sequence=True)
            assert (str(turn).encode(), 0) == (client.get(made)[0], client.exists(made).version)
            with pytest.raises(BadVersionError):
                client.delete(made, version=5)
            client.delete(made)
            assert client.exists(made) is None
            with pytest.raises(NoNodeError):
                client.get(made)

    running = [in_thread(work, number) for number in range(8)]
    for one in running:
        one.result(2 * PATIENCE_S)


def test_transactions_and_credentials_pass(make_own: MakeClient, path: str) -> None:
    client, stranger = make_own(), make_own()
    client.ensure_path(path.rpartition("/")[0])
    client.add_auth("digest", "user:secret")
    client.create(path, b"", acl=[make_digest_acl("user", "secret", all=True)])
    transaction = client.transaction()
    transaction.check(path, 0)
    transaction.create(f"{path}/a", b"x")
    transaction.set_data(path, b"done")
    results = transaction.commit()
    assert f"{path}/a" == results[1]
    with pytest.raises(NoAuthError):
        stranger.get(path)
    client.delete(path, recursive=True)


@pytest.mark.timing
def test_an_idle_client_keeps_its_session_and_a_stopped_one_ends(
    make_coordinator: MakeCoordinator, path: str
) -> None:
    coordinator = make_coordinator(session_timeout=1.0)
    client = coordinator.connect(PATIENCE_S)
    states: list[KazooState] = []
    client.add_listener(states.append)
    session = coordinator.session_id
    client.create(path, ephemeral=True, makepath=True)
    time.sleep(2.5)  # longer than two session times: it is the time that is tested
    assert client.exists(path)
    assert session == coordinator.session_id
    assert [] == states
    coordinator.close()
    assert KazooState.LOST in states
