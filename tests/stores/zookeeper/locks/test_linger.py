"""``linger=``: the member stays for its owner, and for nobody else's harm."""

import threading
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest
from kazoo.client import KazooClient

from tests.support.checks.leftovers import in_use
from tests.support.checks.section import READER, Section
from tests.support.faults.proxy import FaultProxy
from tests.support.faults.sessions import end_session, members
from tests.support.plugins.fixtures import MakeCoordinator, RunScript
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AlreadyHeldError,
    ConfigError,
    Coordinator,
    GrantLostError,
    ZkLock,
    ZkMultiLock,
)
from zkcoord._lock.hold import Hold
from zkcoord._runtime import clock
from zkcoord._runtime.mail import Mailbox
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.connection import Request
from zkcoord._stores.zookeeper.session.session import ZkSession

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.fronts("threads", "asyncio")]

NAMES = {
    protocol.CREATE2: "Create2",
    protocol.DELETE: "Delete",
    protocol.GET_CHILDREN: "GetChildren",
    protocol.GET_DATA: "GetData",
    protocol.MULTI: "Transaction",
    protocol.SYNC: "Sync",
}

#: Longer than any test: what ends before, ends for a reason.
LONG_S = 300.0


@pytest.fixture
def requests(coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """What the coordinator asks its server for, by the name of the request."""
    counted: Counter[str] = Counter()
    session = coordinator.session()
    ask = session.send_requests

    def count(mailbox: Mailbox, requests: Iterable[Request]) -> None:
        asked = tuple(requests)
        counted.update(NAMES.get(operation, "other") for operation, *_ in asked)
        ask(mailbox, asked)

    monkeypatch.setattr(session, "send_requests", count)
    return counted


def test_its_owner_takes_it_up_again_without_a_request_and_with_the_same_token(
    coordinator: Coordinator, requests: Counter[str], zk: KazooClient, path: str
) -> None:
    with ZkLock(path, client=coordinator):  # makes the directory
        pass
    requests.clear()
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    with lock as grant:
        token = grant.token
    for _ in range(3):
        with lock as grant:
            assert token == grant.token
            grant.check()
        with pytest.raises(Exception, match="released"):
            grant.check()
        again = lock.acquire(timeout=0)
        assert token == again.token
        assert again.release()
        assert not again.release()
    assert (1, 0) == (requests["Create2"], requests["Delete"])
    with ZkLock(path, client=coordinator) as other:  # another object, the same owner
        assert token == other.token
    assert (1, 0) == (requests["Create2"], requests["Delete"])


def test_cycles_cost_no_request(coordinator: Coordinator, requests: Counter[str], path: str) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    with lock:  # makes the directory
        pass
    requests.clear()
    for _ in range(200):
        with lock as grant:
            grant.check()
    del requests["Transaction"], requests["Sync"]  # heartbeats
    assert {"GetData", "GetChildren"} >= requests.keys()  # watches, for what a slow machine holds for long
    assert requests.total() < 20


def test_its_owner_gets_it_through_another_client_too(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    other = make_coordinator()
    tokens = []
    for _ in range(3):
        for client in (coordinator, other):
            with ZkLock(path, client=client, linger=LONG_S, timeout=PATIENCE_S) as grant:
                tokens.append(grant.token)
                with pytest.raises(AlreadyHeldError, match="another client"):
                    ZkLock(path, client=other if client is coordinator else coordinator).acquire(
                        timeout=PATIENCE_S
                    )
    assert sorted(set(tokens)) == tokens
    wait_until(lambda: len(members(zk, path)) <= 1)  # what was refused is deleted in the background


@pytest.mark.parametrize("who", ["thread", "owner", "session", "kazoo"])
def test_anybody_else_gets_it_at_once_and_a_larger_token(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, zk: KazooClient, path: str, who: str
) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S, dialect="kazoo")
    with lock as grant:
        token = grant.token

    def take() -> int:
        if who == "kazoo":
            other = zk.Lock(path)
            assert other.acquire(timeout=PATIENCE_S)
            other.release()
            return 2**63
        client = make_coordinator() if who == "session" else coordinator
        owner = "somebody" if who == "owner" else None
        with ZkLock(path, client=client, owner=owner, timeout=PATIENCE_S, dialect="kazoo") as grant:
            return grant.token

    assert (take() if who == "owner" else in_thread(take).result(2 * PATIENCE_S)) > token
    with lock as grant:
        assert grant.token > token
        token = grant.token
    with lock as grant:  # and it lingers again
        assert grant.token == token


def test_who_comes_while_it_is_held_gets_it_with_the_release(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    with lock:
        pass
    with lock as grant:
        other = ZkLock(path, client=make_coordinator(), timeout=PATIENCE_S)
        waiting = in_thread(other.acquire)
        wait_until(lambda: 2 == len(members(zk, path)))
        assert not waiting.done()
        grant.check()
    got = waiting.result(PATIENCE_S)
    assert got.token > grant.token
    got.release()


def test_who_waits_already_at_its_first_release_comes_first(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S, timeout=PATIENCE_S)
    other = ZkLock(path, client=make_coordinator(), timeout=PATIENCE_S)

    def take() -> int:
        with other as grant:
            return grant.token

    with lock as grant:
        waiting = in_thread(take)
        wait_until(lambda: 2 == len(members(zk, path)))
    with lock as again:
        assert again.token > waiting.result(PATIENCE_S) > grant.token


def test_who_only_tries_gets_it_as_well(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, path: str
) -> None:
    """Although one who has found it busy only looks for a while, and so does not appear in the queue."""
    lock, other = ZkLock(path, client=coordinator, linger=LONG_S), ZkLock(path, client=make_coordinator())
    with lock:
        assert other.try_acquire() is None
    with lock:  # before the next try
        pass
    got: list[Any] = []
    wait_until(lambda: got.append(other.try_acquire()) or got[-1] is not None)
    assert got[-1].release()


def test_a_multi_lock_that_only_tries_gets_it_as_well(coordinator, make_coordinator, zk, path):
    paths = [f"{path}-{number}" for number in range(3)]
    for one in paths:
        with ZkLock(one, client=coordinator, linger=LONG_S):
            pass

    assert None is ZkMultiLock(paths, client=make_coordinator()).try_acquire()

    wait_until(lambda: not any(members(zk, one) for one in paths))
    assert ZkMultiLock(paths, client=make_coordinator()).try_acquire().release()


@pytest.mark.slow
def test_it_goes_when_its_time_is_over(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    with ZkLock(path, client=coordinator, linger=0.2):
        pass
    wait_until(lambda: [] == members(zk, path))
    wait_until(lambda: {} == in_use(coordinator))
    with ZkLock(path, client=coordinator, linger=0.2) as grant:
        time.sleep(0.5)  # held for longer than it would linger
        grant.check()


@pytest.mark.parametrize("how", ["expired", "deleted"])
def test_what_is_lost_while_it_lingers_is_nobodys_loss(
    coordinator: Coordinator,
    hosts: str,
    zk: KazooClient,
    path: str,
    how: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S, timeout=PATIENCE_S)
    told: list[str] = []
    with lock as grant:
        token = grant.token
        grant.on_lost(lambda grant, reason: told.append(reason))
    if how == "expired":
        end_session(coordinator.client, hosts)
    else:
        zk.delete(f"{path}/{members(zk, path)[0]}")
    wait_until(lambda: {} == in_use(coordinator))
    with lock as grant:
        assert grant.token > token
    assert [] == told
    assert [] == [
        record for record in caplog.records if "grant.lost" in record.getMessage() and record.levelno > 20
    ]


def test_a_broken_connection_ends_it(
    make_coordinator: MakeCoordinator, proxy: FaultProxy, zk: KazooClient, root: str
) -> None:
    coordinator = make_coordinator(proxy.hosts)
    lock = ZkLock(f"{root}/lock", client=coordinator, linger=LONG_S, timeout=PATIENCE_S)
    with lock as grant:
        token = grant.token
    proxy.cut()
    proxy.restore()
    wait_until(lambda: [] == members(zk, lock.path))
    with lock as grant:
        assert grant.token > token


@pytest.mark.timing
def test_a_release_without_a_server_waits_once_and_not_at_all_after_the_loss(
    make_coordinator: MakeCoordinator, proxy: FaultProxy, root: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    left_s: list[float] = []
    delete = ZkSession.delete

    def note(session: ZkSession, hold: Hold, mailbox: Mailbox, until: float) -> Any:
        left_s.append(until - clock.now())
        return delete(session, hold, mailbox, until)

    monkeypatch.setattr(ZkSession, "delete", note)
    hasty = make_coordinator(proxy.hosts, release_timeout=0.2)
    patient = make_coordinator(proxy.hosts, release_timeout=LONG_S, session_timeout=4.0)
    held = ZkLock(f"{root}/held", client=hasty, linger=LONG_S).acquire()
    lost = ZkLock(f"{root}/lost", client=patient, linger=LONG_S).acquire()
    proxy.black_hole()
    assert held.release()
    assert [True] == [one <= 0 for one in left_s]  # the time was up while it asked for others
    assert lost.lost.wait(PATIENCE_S)
    assert not lost.release()


def test_closing_takes_it_along(make_coordinator: MakeCoordinator, zk: KazooClient, path: str) -> None:
    coordinator = make_coordinator()
    with ZkLock(path, client=coordinator, linger=LONG_S):
        pass
    assert 1 == len(members(zk, path))
    coordinator.close()
    wait_until(lambda: [] == members(zk, path))
    with pytest.raises(AcquireCancelledError, match="closed"):
        ZkLock(path, client=coordinator, linger=LONG_S).acquire()


def test_re_entries_and_locks_that_do_not_re_enter(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    for _ in range(3):
        with lock as outer, lock as inner:
            assert outer.token == inner.token
        assert (True, True) == (outer.is_released, inner.is_released)
    single = ZkLock(path, client=coordinator, linger=LONG_S, reentrant=False)
    for _ in range(3):
        with single, pytest.raises(AlreadyHeldError):
            single.acquire()
    assert 1 == len(members(zk, path))


def test_a_release_in_the_body_harms_nobody(coordinator: Coordinator, path: str) -> None:
    """The exit has nothing left to give back, and must not take another thread's grant instead."""
    lock = ZkLock(path, client=coordinator, linger=LONG_S, timeout=PATIENCE_S)
    is_in, may_go = threading.Event(), threading.Event()

    def hold() -> None:
        with lock as grant:
            is_in.set()
            assert may_go.wait(PATIENCE_S)
            grant.check()

    for _ in range(2):
        with lock as grant:
            grant.release()
    with lock as grant:
        grant.release()
        other = in_thread(hold)
        assert is_in.wait(PATIENCE_S)
    may_go.set()
    other.result(PATIENCE_S)


def test_its_owner_gets_it_through_another_client_and_in_a_multi_lock(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    """What lingers is held by nobody, its last owner included."""
    lock = ZkLock(path, client=coordinator, linger=LONG_S, timeout=PATIENCE_S)
    elsewhere = ZkLock(path, client=make_coordinator(), linger=LONG_S, timeout=PATIENCE_S)
    tokens = []
    for _ in range(20):
        for one in (lock, elsewhere):
            with one as grant:
                tokens.append(grant.token)
    with lock as grant:
        tokens.append(grant.token)
    with ZkMultiLock([path, f"{path}2"], client=coordinator, timeout=PATIENCE_S) as grant:
        tokens.append(grant.token)
    assert sorted(set(tokens)) == tokens


def test_a_bounded_hold_is_a_new_one(coordinator: Coordinator, path: str) -> None:
    with ZkLock(path, client=coordinator, linger=LONG_S) as grant:
        token = grant.token
    with ZkLock(path, client=coordinator, max_hold=LONG_S, timeout=0) as grant:
        assert grant.token > token
        assert grant.remaining() > 0


@pytest.mark.parametrize("kind", ["several", "bounded"])
def test_what_another_kind_of_lock_has_acquired_does_not_linger(
    coordinator: Coordinator, zk: KazooClient, path: str, kind: str
) -> None:
    """Of several places one would not be watched, and what is bounded would end in the hands of a later grant."""
    several = ZkMultiLock([path, f"{path}2"], client=coordinator)
    first = several if kind == "several" else ZkLock(path, client=coordinator, max_hold=LONG_S)
    for place in (path, f"{path}2") if kind == "several" else (path,):
        outer = first.acquire()
        inner = ZkLock(place, client=coordinator, linger=LONG_S).acquire()
        assert outer.token == inner.token
        outer.release()
        inner.release()
        wait_until(lambda: [] == members(zk, path))
        wait_until(lambda: {} == in_use(coordinator))


def test_a_loss_comes_out_of_its_own_with(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    """Also when another hold of the same owner has come and gone since."""
    lock = ZkLock(path, client=coordinator, linger=LONG_S, timeout=PATIENCE_S)
    with lock:
        pass

    def lose() -> None:
        with lock as grant:
            zk.delete(f"{path}/{members(zk, path)[0]}")
            assert grant.lost.wait(PATIENCE_S)
            with lock as inner:
                assert inner.token > grant.token

    with pytest.raises(GrantLostError, match="deleted"):
        lose()


def test_a_loss_that_nobody_has_seen_yet_comes_out_as_well(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    """The first release lingers, so no delete of ours finds that the member is gone."""
    lock = ZkLock(path, client=coordinator, linger=LONG_S, timeout=PATIENCE_S)

    def lose() -> None:
        with lock as grant:
            zk.delete(f"{path}/{grant.name}")

    with pytest.raises(GrantLostError, match="deleted"):
        lose()
    grant = lock.acquire()
    zk.delete(f"{path}/{grant.name}")
    assert not grant.release()


@pytest.mark.parametrize("linger", [None, LONG_S])
def test_what_was_given_back_in_the_body_is_not_lost_later(
    coordinator: Coordinator, zk: KazooClient, path: str, linger: float | None
) -> None:
    lock = ZkLock(path, client=coordinator, linger=linger)
    with lock as grant:
        again = lock.acquire()
        assert grant.release()
        zk.delete(f"{path}/{grant.name}")
        assert again.lost.wait(PATIENCE_S)
    assert not again.release()


@pytest.mark.parametrize("linger", [None, LONG_S])
def test_each_thread_of_a_named_owner_gives_back_its_own_grant(
    coordinator: Coordinator, zk: KazooClient, path: str, linger: float | None
) -> None:
    lock = ZkLock(path, client=coordinator, owner="pool", linger=linger, timeout=PATIENCE_S)
    is_in, may_go = threading.Event(), threading.Event()

    def hold() -> None:
        with lock as grant:
            is_in.set()
            assert may_go.wait(PATIENCE_S)
            grant.check()

    with lock:
        pass
    with lock:  # taken up, where it lingers
        other = in_thread(hold)
        assert is_in.wait(PATIENCE_S)
    may_go.set()
    other.result(PATIENCE_S)
    with ZkLock(path, client=coordinator, timeout=PATIENCE_S):
        pass


def test_a_body_that_fails_gives_it_back_as_well(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    for _ in range(3):
        with pytest.raises(ZeroDivisionError), lock:
            raise ZeroDivisionError
    assert 1 == len(members(zk, path))
    with ZkLock(path, client=coordinator, owner="another", timeout=PATIENCE_S):
        pass


def test_who_waits_for_the_loss_is_woken_by_the_release(coordinator: Coordinator, path: str) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    with lock:
        pass
    with lock as grant:
        waiting = in_thread(grant.lost.wait)
    assert not waiting.result(PATIENCE_S)


def test_asking_for_it_back_ends_it(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    with ZkLock(path, client=coordinator, linger=LONG_S):
        time.sleep(0.1)  # until it watches its own member
    assert ZkLock(path, client=make_coordinator()).revoke(wait=PATIENCE_S)
    wait_until(lambda: [] == members(zk, path))


@pytest.mark.slow
def test_operators_see_that_it_lingers(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    for _ in range(2):
        with lock as grant:
            wait_until(lambda: lock.queue()[0].lingering_since is None)
            assert lock.queue()[0].holds
            assert lock.queue()[0].pid is not None
        wait_until(lambda: lock.queue()[0].lingering_since is not None)
        assert grant.token == lock.queue()[0].token
    with ZkLock(path, client=coordinator):  # the owner uses it without linger=
        wait_until(lambda: lock.queue()[0].lingering_since is None)


@pytest.mark.slow
def test_others_writing_is_left_alone(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    lock = ZkLock(path, client=coordinator, linger=LONG_S)
    with lock:
        pass
    member = f"{path}/{members(zk, path)[0]}"
    zk.set(member, b"written by somebody")
    time.sleep(1.5)  # longer than it takes until it would be shown
    with lock:
        assert b"written by somebody" == zk.get(member)[0]


@pytest.mark.slow
@pytest.mark.parametrize("owner", [None, "pool"])
def test_threads_take_turns_as_without_it(
    coordinator: Coordinator, make_coordinator: MakeCoordinator, path: str, owner: str | None
) -> None:
    section = Section()
    tokens: list[int] = []
    elsewhere = make_coordinator()

    def work(client: Coordinator, name: str | None) -> None:
        lock = ZkLock(path, client=client, owner=name, linger=LONG_S, timeout=2 * PATIENCE_S)
        for turn in range(30):
            with lock as grant:
                section.visit(1 if name is None else READER)  # the threads of one owner share the lock
                tokens.append(grant.token)
            if turn % 10 == 9:
                time.sleep(0.005)

    running = [in_thread(work, coordinator, owner) for _ in range(3)]
    running.append(in_thread(work, elsewhere, None))
    for one in running:
        one.result(4 * PATIENCE_S)
    section.check(visits=120)
    assert sorted(tokens) == tokens or owner is not None


@pytest.mark.fronts("threads")
def test_two_threads_of_an_owner_do_not_both_take_up_what_does_not_re_enter(
    coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One has just seen that it lingers when the other takes it up, and then somebody else wants it."""
    lock = ZkLock(path, client=coordinator, owner="pool", reentrant=False, linger=LONG_S)
    with lock:
        pass
    join = Hold.add_grant
    faster: list[Any] = []

    def join_late(hold: Hold, use: Any, claim: list[Hold]) -> bool:
        monkeypatch.setattr(Hold, "add_grant", join)
        faster.append(lock.acquire())
        hold.linger.end()
        return join(hold, use, claim)

    monkeypatch.setattr(Hold, "add_grant", join_late)
    with pytest.raises(AlreadyHeldError):
        lock.acquire()
    assert faster[0].release()


def test_wrong_use(coordinator: Coordinator, path: str) -> None:
    for wrong in (0, -1, float("nan"), "5", True):
        with pytest.raises(ConfigError, match="linger"):
            ZkLock(path, client=coordinator, linger=wrong)
    with pytest.raises(ConfigError, match="cannot be combined"):
        ZkLock(path, client=coordinator, linger=1.0, max_hold=1.0)


@pytest.mark.fronts("threads")
@pytest.mark.servers("real")
def test_a_forked_child_does_not_take_its_parents_up(run_script: RunScript) -> None:
    printed = run_script("""
import os
from zkcoord import Coordinator, ForeignProcessError, ZkLock

with Coordinator(HOSTS) as coordinator:
    lock = ZkLock("/zkcoord-test-linger-fork/lock", client=coordinator, owner="pool", linger=60.0)
    for _ in range(3):
        with lock:
            pass
    child = os.fork()
    if not child:
        try:
            lock.__enter__()
        except ForeignProcessError:
            os._exit(7)
        os._exit(1)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    with lock:
        pass
    coordinator.client.delete("/zkcoord-test-linger-fork", recursive=True)
""")
    assert "7\n" == printed


@pytest.mark.fronts("threads")
@pytest.mark.servers("embedded")
def test_a_child_forked_in_the_body_leaves_it_with_an_error(run_script: RunScript) -> None:
    printed = run_script("""
import os
from zkcoord import Coordinator, ForeignProcessError, ZkLock

with Coordinator(HOSTS) as coordinator:
    for owner in (None, "pool"):
        lock = ZkLock(ROOT + "/lock", client=coordinator, owner=owner, linger=60.0)
        with lock:
            pass
        try:
            with lock:
                child = os.fork()
        except ForeignProcessError:
            os._exit(7)
        if not child:
            os._exit(1)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
""")
    assert "7\n7\n" == printed
