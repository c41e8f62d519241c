"""What is used is given back: watches, file descriptors, threads, listeners, kazoo's tables, registry, guard."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from tests.promises.conftest import MakeCoordinator
from tests.support.checks.leftovers import in_use
from tests.support.faults.proxy import FaultProxy, Op
from tests.support.faults.sessions import Background, members
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.support.waiting import coordinator_threads, wait_until
from zkcoord import Coordinator, Grant, ZkLock

pytestmark = pytest.mark.fronts("threads", "asyncio")

#: Cycles in the everyday run; ``python -m tests.tools.full cycles`` does ten thousand.
CYCLES = int(os.environ.get("ZKCOORD_CYCLES", "100"))

WAITERS = 500


@dataclass(frozen=True)
class Use:
    """What one coordinator, its process and its server have in use."""

    watches: int
    descriptors: set[tuple[str, str]]
    threads: set[threading.Thread]
    listeners: int
    data_watchers: int
    child_watchers: int
    session: dict[str, int]


def descriptors() -> set[tuple[str, str]]:
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile, as the listing's own is
            found.add((link.name, str(link.readlink())))
    return found


def used_by(coordinator: Coordinator, server: ZooKeeperServer) -> Use:
    client = coordinator.client
    return Use(
        watches=int(server.mntr()["zk_watch_count"]),
        descriptors=descriptors(),
        threads=set(threading.enumerate()),
        listeners=len(client.state_listeners),
        data_watchers=sum(map(len, client._data_watchers.values())),
        child_watchers=sum(map(len, client._child_watchers.values())),
        session=in_use(coordinator),
    )


def wait_until_given_back(before: Use, coordinator: Coordinator, server: ZooKeeperServer) -> None:
    """Idle threads and sockets of earlier tests may go meanwhile; they make up for no new one."""
    seen = []

    def is_as_before() -> bool:
        use = used_by(coordinator, server)
        seen.append(
            replace(
                use, threads=use.threads | before.threads, descriptors=use.descriptors | before.descriptors
            )
        )
        return before == seen[-1]

    with suppress(AssertionError):  # the next one says what differs
        wait_until(is_as_before)
    assert before == seen[-1], seen[-1].descriptors - before.descriptors


@pytest.fixture
def quiet(own_zookeeper: ZooKeeperServer, make_coordinator: MakeCoordinator) -> Coordinator:
    """A coordinator that is alone on its server, and warm."""
    coordinator = make_coordinator(hosts=own_zookeeper.hosts)
    with ZkLock("/warm-up", client=coordinator, timeout=10.0) as grant:
        grant.on_lost(lambda *_: None)
    wait_until(lambda: not in_use(coordinator))
    return coordinator


@pytest.mark.timing
@pytest.mark.fronts("threads", "asyncio")
@pytest.mark.timeout(300)
def test_cycles_leave_everything_as_it_was(quiet: Coordinator, own_zookeeper: ZooKeeperServer) -> None:
    lock = ZkLock("/lock", client=quiet, timeout=10.0)
    before = used_by(quiet, own_zookeeper)
    for number in range(CYCLES):
        with lock as grant:
            if number % 500 == 0:
                # Old enough for a watch on its own member.
                wait_until(lambda: int(own_zookeeper.mntr()["zk_watch_count"]) > before.watches)
                assert grant.remaining() > 0
    wait_until_given_back(before, quiet, own_zookeeper)


@pytest.mark.timing
@pytest.mark.fronts("threads", "asyncio")
def test_timed_out_waits_leave_no_watch(
    quiet: Coordinator, own_zookeeper: ZooKeeperServer, make_coordinator: MakeCoordinator
) -> None:
    lock = ZkLock("/lock", client=quiet)
    # A plain kazoo client would open and close a descriptor for each of its waits.
    other = make_coordinator(hosts=own_zookeeper.hosts)
    with ZkLock("/warm-up", client=other, timeout=10.0):
        holder = other.client
    wait_until(lambda: not in_use(other))
    holder.create(
        "/lock/_c_00000000-0000-4000-8000-000000000000-lock-", ephemeral=True, sequence=True, makepath=True
    )
    before = used_by(quiet, own_zookeeper)
    for _ in range(100):
        with pytest.raises(TimeoutError):  # busy, or no answer in so short a time
            lock.acquire(timeout=0.02)
    wait_until_given_back(before, quiet, own_zookeeper)
    assert 1 == len(holder.get_children("/lock"))


@pytest.mark.slow
@pytest.mark.fronts("threads", "asyncio")
@pytest.mark.timeout(240)
def test_five_hundred_waiters_are_woken_one_by_one_by_a_fixed_number_of_threads(
    make_coordinator: MakeCoordinator, proxy: FaultProxy, zk: KazooClient, root: str
) -> None:
    coordinator = make_coordinator(hosts=proxy.hosts, session_timeout=10.0)
    path = f"{root}/lock"
    holder = ZkLock(path, client=coordinator, timeout=10.0).acquire()
    turns: list[int] = []

    def take_a_turn(number: int) -> int:
        with ZkLock(path, client=coordinator, timeout=120.0) as grant:
            turns.append(grant.token)
        return grant.token

    with ThreadPoolExecutor(WAITERS) as pool:
        tokens = [pool.submit(take_a_turn, number) for number in range(WAITERS)]
        wait_until(lambda: WAITERS + 1 == len(members(zk, path)), timeout=60.0)
        # Each waits for the one ahead, and its watch is in place when its answer has come.
        wait_until(lambda: proxy.requests[Op.GET_DATA] >= WAITERS, timeout=60.0)
        session = coordinator.session()
        wait_until(lambda: session.oldest_sent() is None, timeout=60.0)
        assert len(coordinator_threads()) < 10
        proxy.reset_counts()

        holder.release()
        granted = sorted(token.result(120.0) for token in tokens)

    assert granted == turns  # in the order of asking
    # One for each hand-over; a hold that grew older than 50 ms has had a watch on its own member as well.
    assert WAITERS <= proxy.notifications <= WAITERS + WAITERS // 10
    assert [] == members(zk, path)


@pytest.mark.timing
def test_watches_are_given_back_after_reconnects_too(
    proxied: Coordinator, proxy: FaultProxy, direct: Coordinator, zk: KazooClient, root: str
) -> None:
    path = f"{root}/lock"
    holder = ZkLock(path, client=direct, timeout=10.0).acquire()
    waiting: Background[Grant] = Background(ZkLock(path, client=proxied, timeout=30.0).acquire)
    wait_until(lambda: 2 == len(members(zk, path)))
    for _ in range(5):
        wait_until(lambda: 2 == in_use(proxied).get("watches"))  # on the one ahead, and on its own member
        proxy.cut()
        wait_until(lambda: not proxied.session().is_connected)
        proxy.restore()
        wait_until(lambda: proxied.session().is_connected)
    holder.release()
    waiting.result().release()
    wait_until(lambda: {} == in_use(proxied))
    wait_until(lambda: not any(proxied.client._data_watchers.values()))
