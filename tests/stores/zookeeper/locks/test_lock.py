"""`ZkLock` and `Grant` on both servers: exclusion, order, re-entry, and what stays behind (nothing)."""

import json
import os
import pickle
import re
import socket
import threading
import time
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import BadVersionError, NodeExistsError
from kazoo.recipe.lock import Lock as KazooLock

from tests.conftest import MakeClient
from tests.support.faults.sessions import members
from tests.support.front_ends.fronts import Front
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import ANSWER_S, PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    Coordinator,
    Grant,
    GrantLostError,
    NotHeldError,
    QueueConflictError,
    Status,
    TransactionError,
    ZkLock,
)
from zkcoord._core.conflicts import lock_kind_of
from zkcoord._core.status import LossReason
from zkcoord._lock.hold import Hold
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord.errors import explain

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.fronts("threads", "asyncio")]

UUID = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"


def children(zk: KazooClient, path: str) -> list[str]:
    """The members of a lock, oldest first; empty when its directory does not exist."""
    return sorted(zk.get_children(path), key=lambda name: name[-10:]) if zk.exists(path) else []


def is_free(zk: KazooClient, path: str) -> bool:
    return not children(zk, path)


def queued(zk: KazooClient, path: str, count: int) -> None:
    """Wait until so many members are in the queue."""
    wait_until(lambda: len(children(zk, path)) == count)


# --- exclusion and order


def test_two_coordinators_exclude_each_other(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    first = ZkLock(path, client=make_coordinator()).acquire()
    other = ZkLock(path, client=make_coordinator())
    assert other.try_acquire() is None
    wait_until(lambda: [first.name] == members(zk, path))
    second = in_thread(other.acquire)
    queued(zk, path, 2)

    assert not second.done()
    first.release()

    grant = second.result(PATIENCE_S)
    assert grant.token > first.token
    grant.release()


def test_waiters_are_served_in_the_order_of_asking(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    clients = [make_coordinator(), make_coordinator()]
    order: list[int] = []

    def wait(number: int) -> None:
        with ZkLock(path, client=clients[number % 2]):
            order.append(number)

    grant = ZkLock(path, client=clients[0]).acquire()
    waiting = []
    for number in range(8):
        waiting.append(in_thread(wait, number))
        queued(zk, path, number + 2)
    grant.release()
    for done in waiting:
        done.result(PATIENCE_S)

    assert list(range(8)) == order


# --- re-entry


def test_a_waiter_is_woken_by_a_named_owner_of_the_same_session(coordinator: Coordinator, path: str) -> None:
    """Its end takes back the watch on its own member, and with it every watch of that connection."""
    grant = ZkLock(path, client=coordinator, owner="job").acquire(timeout=PATIENCE_S)
    waiting = in_thread(lambda: ZkLock(path, client=coordinator).acquire(timeout=PATIENCE_S))
    assert not grant.lost.wait(0.3)  # by then its member is watched
    grant.release()
    assert waiting.result(PATIENCE_S).release()


@pytest.mark.timing
def test_second_object_on_the_path_re_enters_in_one_thread(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    outer = ZkLock(path, client=coordinator).acquire()
    inner = ZkLock(f"{path}/", client=coordinator).acquire(timeout=5.0)

    assert outer is not inner
    assert (outer.token, outer.name) == (inner.token, inner.name)
    assert [outer.name] == children(zk, path)
    inner.release()
    outer.release()
    assert is_free(zk, path)


def test_same_path_through_a_second_client_raises_instead_of_hanging(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    outer = ZkLock(path, client=make_coordinator()).acquire()

    with pytest.raises(AlreadyHeldError, match="another client") as caught:
        ZkLock(path, client=make_coordinator()).acquire(timeout=PATIENCE_S)

    assert outer.name in explain(caught.value)
    wait_until(lambda: [outer.name] == children(zk, path))
    outer.release()


def test_a_waiter_in_between_does_not_hide_that_the_owner_waits_for_itself(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    outer = ZkLock(path, client=make_coordinator()).acquire()
    between = in_thread(ZkLock(path, client=make_coordinator()).acquire)
    queued(zk, path, 2)

    with pytest.raises(AlreadyHeldError, match="another client") as caught:
        ZkLock(path, client=make_coordinator()).acquire(timeout=PATIENCE_S)

    assert outer.name in explain(caught.value)
    outer.release()
    between.result(PATIENCE_S).release()


def test_waiter_behind_its_own_waiter_of_another_thread_does_wait(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    """Only the very same thread can never be served; another thread of the process is an honest queue."""
    first = ZkLock(path, client=make_coordinator()).acquire()
    second = in_thread(ZkLock(path, client=make_coordinator()).acquire)
    queued(zk, path, 2)
    first.release()
    second.result(PATIENCE_S).release()


# --- named owners


def test_two_threads_of_one_owner_queue_once_and_are_both_granted(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, owner="job-17")
    holder = ZkLock(path, client=coordinator).acquire()
    waiting = [in_thread(lock.acquire) for _ in range(2)]
    queued(zk, path, 2)

    holder.release()
    first, second = (waiter.result(PATIENCE_S) for waiter in waiting)

    assert first.token == second.token
    assert 1 == len(children(zk, path))
    assert [True, True] == [first.release(), second.release()]
    assert is_free(zk, path)


@pytest.mark.timing
def test_second_thread_of_one_owner_has_its_own_deadline(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, owner="job-17")
    holder = ZkLock(path, client=coordinator).acquire()
    waiter = in_thread(lock.acquire)
    queued(zk, path, 2)

    began = time.monotonic()
    with pytest.raises(AcquireTimeoutError, match="job-17"):
        lock.acquire(timeout=ANSWER_S)

    assert time.monotonic() - began < ANSWER_S + ROOM_S
    assert not waiter.done()
    holder.release()
    waiter.result(PATIENCE_S).release()


# --- time


def test_try_never_overtakes_a_waiter(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    lock = ZkLock(path, client=coordinator)
    grant = lock.acquire()
    waiter = in_thread(lock.acquire)
    queued(zk, path, 2)
    grant.release()
    second = waiter.result(PATIENCE_S)

    assert lock.try_acquire() is None

    second.release()


@pytest.mark.timing
def test_try_with_a_timeout_waits_and_then_returns_none(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator)
    grant = lock.acquire()
    began = time.monotonic()

    assert in_thread(lambda: lock.try_acquire(timeout=ANSWER_S)).result(PATIENCE_S) is None

    assert ANSWER_S <= time.monotonic() - began < ANSWER_S + ROOM_S
    wait_until(lambda: [grant.name] == children(zk, path))
    waiter = in_thread(lambda: lock.try_acquire(timeout=PATIENCE_S))
    queued(zk, path, 2)
    grant.release()
    second = waiter.result(PATIENCE_S)
    assert second is not None
    second.release()


@pytest.mark.timing
def test_timeout_error_tells_path_time_place_and_holder(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    mine, other = make_coordinator(), make_coordinator()
    grant = ZkLock(path, client=mine, label="nightly export").acquire()
    waiter = in_thread(ZkLock(path, client=mine).acquire)
    queued(zk, path, 2)

    with pytest.raises(AcquireTimeoutError) as caught:
        in_thread(ZkLock(path, client=other, timeout=ANSWER_S).acquire).result(PATIENCE_S)

    error = caught.value
    assert (path, 2) == (error.path, error.position)
    assert ANSWER_S <= error.waited_s < ANSWER_S + ROOM_S
    assert error.holder is not None
    assert grant.name in error.holder
    assert f"pid {os.getpid()}" in error.holder
    assert isinstance(error, TimeoutError)
    copy = pickle.loads(pickle.dumps(error))
    assert (error.path, error.waited_s, error.position, error.holder, str(error)) == (
        copy.path,
        copy.waited_s,
        copy.position,
        copy.holder,
        str(copy),
    )
    queued(zk, path, 2)
    grant.release()
    waiter.result(PATIENCE_S).release()


def test_acquire_with_timeout_zero_is_one_try_that_raises(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, timeout=0)
    grant = lock.acquire()

    with pytest.raises(AcquireTimeoutError) as caught:
        in_thread(lock.acquire).result(PATIENCE_S)

    assert 1 == caught.value.position
    wait_until(lambda: [grant.name] == children(zk, path))
    grant.release()


def test_cancel_ends_exactly_the_pending_acquires_of_its_object(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    lock, other = ZkLock(path, client=coordinator), ZkLock(path, client=coordinator)
    lock.cancel()  # nothing is pending: does nothing
    ended = [in_thread(lock.acquire), in_thread(lock.acquire)]
    queued(zk, path, 3)
    stays = in_thread(other.acquire)
    queued(zk, path, 4)

    lock.cancel()

    for waiter in ended:
        with pytest.raises(AcquireCancelledError) as caught:
            waiter.result(PATIENCE_S)
        assert (path, "cancelled") == (caught.value.path, caught.value.reason)
    queued(zk, path, 2)
    grant.release()
    stays.result(PATIENCE_S).release()
    lock.acquire(timeout=PATIENCE_S).release()


# --- release and with


def test_release_is_idempotent_and_allowed_from_another_thread(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    grant = ZkLock(path, client=coordinator).acquire()

    assert in_thread(grant.release).result(PATIENCE_S)
    assert is_free(zk, path)
    assert not grant.release()
    assert not in_thread(grant.release).result(PATIENCE_S)
    assert (Status.RELEASED, 0.0, False) == (grant.status, grant.remaining(), grant.lost.is_set())
    with pytest.raises(NotHeldError, match="released"):
        grant.check()
    with pytest.raises(NotHeldError):
        grant.verify()


def test_release_of_a_lost_grant_returns_false(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    zk.delete(f"{path}/{grant.name}")

    assert not grant.release()


def test_holder_is_told_of_a_delete_without_a_heartbeat(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    coordinator = make_coordinator(session_timeout=40.0)
    grant = ZkLock(path, client=coordinator).acquire()
    coordinator.session().session_deadline.heartbeat_s = PATIENCE_S  # it would find the delete as well
    assert not grant.lost.wait(0.3)  # by then its member is watched
    zk.delete(f"{path}/{grant.name}")
    assert grant.lost.wait(PATIENCE_S)
    assert "deleted" == grant.loss_reason


def test_release_never_touches_another_owners_node(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator)
    grant = lock.acquire()
    waiter = in_thread(lock.acquire)
    queued(zk, path, 2)
    zk.delete(f"{path}/{grant.name}")
    second = waiter.result(PATIENCE_S)

    grant.release()

    assert [second.name] == children(zk, path)
    second.verify()
    second.release()


def test_body_error_carries_the_loss_as_a_note(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    with pytest.raises(ZeroDivisionError) as caught, grant:  # noqa: PT012
        zk.delete(f"{path}/{grant.name}")
        assert grant.lost.wait(PATIENCE_S)
        raise ZeroDivisionError
    assert [
        f"the grant of {path} (token {grant.token}) was lost meanwhile: deleted"
    ] == caught.value.__notes__


def test_grant_is_a_context_manager(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    with ZkLock(path, client=coordinator).acquire() as grant:
        assert Status.HELD is grant.status
    assert is_free(zk, path)


def test_with_of_a_lost_grant_does_not_run_its_body(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    zk.delete(f"{path}/{grant.name}")
    assert grant.lost.wait(PATIENCE_S)

    ran = False
    with pytest.raises(GrantLostError, match="deleted"), grant:
        ran = True
    assert not ran
    assert grant.is_released


def test_a_loss_between_the_last_look_and_the_release_comes_out(
    coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    leave = Hold.remove_grant

    def lose_first(hold: Hold, claim: list[Hold]) -> int | None:
        hold.lose(LossReason.EXPIRED)
        return leave(hold, claim)

    monkeypatch.setattr(Hold, "remove_grant", lose_first)
    with pytest.raises(GrantLostError, match="expired"), ZkLock(path, client=coordinator):
        pass


# --- what stands on the server


def test_member_carries_who_made_it(
    front: Front, coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator, label="nightly export", owner="job-17")
    grant = in_thread(lock.acquire, name="worker-3").result(PATIENCE_S)

    data, stat = zk.get(f"{path}/{grant.name}")

    who = json.loads(data)
    assert "v host boot pid thread task owner label lib revocable since".split() == list(who)
    assert {"id", "name", "key"} == set(who["thread"])
    assert (1, socket.gethostname(), os.getpid()) == (who["v"], who["host"], who["pid"])
    assert Path("/proc/sys/kernel/random/boot_id").read_text().strip() == who["boot"]
    assert "worker-3" == (who["task"] or who["thread"]["name"])
    assert isinstance(who["thread"]["id"], int)
    assert (front.kind == "asyncio") == (who["task"] is not None)
    assert ("job-17", "nightly export") == (who["owner"], who["label"])
    assert f"zkcoord/{version('zkcoord')}" == who["lib"]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z", who["since"])
    assert coordinator.session_id == stat.ephemeralOwner
    grant.release()


@pytest.mark.parametrize(
    ("dialect", "pattern"),
    [
        ("curator", rf"_c_{UUID}-lock-[0-9]{{10}}"),
        ("curator-latch", rf"_c_{UUID}-latch-[0-9]{{10}}"),
        ("kazoo", r"[0-9a-f]{32}__lock__[0-9]{10}"),
    ],
)
def test_member_is_named_as_its_dialect_says(
    coordinator: Coordinator, zk: KazooClient, path: str, dialect: str, pattern: str
) -> None:
    with ZkLock(path, client=coordinator, dialect=dialect) as grant:
        assert [grant.name] == zk.get_children(path)
        assert re.fullmatch(pattern, grant.name)


def test_every_attempt_has_a_name_of_its_own(coordinator: Coordinator, path: str) -> None:
    lock = ZkLock(path, client=coordinator)
    names = set()
    for _ in range(3):
        with lock as grant:
            names.add(grant.name[:39])
    assert 3 == len(names)


def test_token_is_the_members_czxid_and_grows(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    lock = ZkLock(path, client=coordinator)
    tokens = []
    for _ in range(5):
        with lock as grant:
            stat = zk.exists(f"{path}/{grant.name}")
            assert stat is not None
            assert stat.czxid == grant.token
            tokens.append(grant.token)
    assert sorted(set(tokens)) == tokens


def test_token_grows_also_after_the_directory_was_deleted(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator)
    for _ in range(3):
        with lock as grant:
            last = grant
    zk.delete(path)

    with lock as grant:
        assert grant.token > last.token
        assert int(grant.name[-10:]) < int(last.name[-10:])  # a sequence number would have been a bad fence


def test_queue_shows_holder_and_waiters_in_order(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    coordinator, other = make_coordinator(), make_coordinator()
    lock = ZkLock(path, client=coordinator, label="nightly export")
    assert () == lock.queue()
    grant = lock.acquire()
    waiter = in_thread(ZkLock(path, client=other, owner="job-17").acquire, name="waiter")
    queued(zk, path, 2)

    holder, waiting = lock.queue()

    assert (path, grant.name, "exclusive", grant.token) == (
        holder.path,
        holder.name,
        holder.kind,
        holder.token,
    )
    assert (True, False) == (holder.holds, waiting.holds)
    assert (coordinator.session_id, other.session_id) == (holder.session, waiting.session)
    assert ("nightly export", None) == (holder.label, waiting.label)
    assert (None, "job-17") == (holder.owner, waiting.owner)
    assert [os.getpid()] * 2 == [holder.pid, waiting.pid]
    assert socket.gethostname() == holder.host
    assert "waiter" in (waiting.task or waiting.thread or "")
    assert holder.sequence < waiting.sequence
    assert holder.held_since is None
    grant.release()
    waiter.result(PATIENCE_S).release()


@pytest.mark.timing
@pytest.mark.servers("real")
def test_hold_that_waited_long_is_stamped_with_its_beginning(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str
) -> None:
    coordinator = make_coordinator(session_timeout=2.0)
    lock = ZkLock(path, client=coordinator)
    grant = ZkLock(path, client=make_coordinator()).acquire()
    waiter = in_thread(lock.acquire)
    queued(zk, path, 2)
    began = time.monotonic()
    wait_until(lambda: time.monotonic() - began > 1.1)
    grant.release()
    second = waiter.result(PATIENCE_S)

    wait_until(lambda: lock.queue()[0].held_since is not None)

    (member,) = lock.queue()
    assert member.since is not None
    assert member.held_since is not None
    assert (member.held_since - member.since).total_seconds() > 1.0
    second.verify()
    second.release()


# --- the grant's other powers


def test_transaction_commits_all_operations(coordinator: Coordinator, zk: KazooClient, root: str) -> None:
    zk.create(f"{root}/state", b"old", makepath=True)
    zk.create(f"{root}/done", b"")
    with ZkLock(f"{root}/lock", client=coordinator) as grant, grant.transaction() as tx:
        tx.set_data(f"{root}/state", b"new").create(f"{root}/made", b"made").delete(f"{root}/done")
        tx.check(f"{root}/state")

    assert b"new" == zk.get(f"{root}/state")[0]
    assert b"made" == zk.get(f"{root}/made")[0]
    assert zk.exists(f"{root}/done") is None


def test_commit_returns_one_result_per_operation(
    coordinator: Coordinator, zk: KazooClient, root: str
) -> None:
    zk.create(f"{root}/state", b"old", makepath=True)
    with ZkLock(f"{root}/lock", client=coordinator) as grant:
        tx = grant.transaction().set_data(f"{root}/state", b"new", 0).create(f"{root}/n-", sequence=True)
        stat, made = tx.commit()
    assert 1 == stat.version
    assert f"{root}/n-" == made[:-10]
    assert (stat, made) == tx.results


@pytest.mark.fronts("threads")
def test_generators_leave_their_own_blocks_in_any_order(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator)

    def hold() -> Iterator[Any]:
        with lock as grant:
            yield grant

    first, second = hold(), hold()
    next(first)
    grant = next(second)
    first.close()
    grant.verify()
    time.sleep(0.1)  # a clean-up would be done by now
    grant.verify()
    in_thread(second.close).result(PATIENCE_S)
    assert [] == members(zk, path)


def test_transaction_with_a_timeout_of_0_waits_for_its_answer(
    coordinator: Coordinator, zk: KazooClient, root: str
) -> None:
    zk.ensure_path(f"{root}/queue")
    with ZkLock(f"{root}/lock", client=coordinator) as grant:
        grant.verify(timeout=0)
        with grant.transaction(timeout=0) as tx:
            tx.create(f"{root}/queue/", sequence=True).check("/")
    assert (f"{root}/queue/0000000000", True) == tx.results


def test_transaction_is_committed_once(coordinator: Coordinator, zk: KazooClient, root: str) -> None:
    with ZkLock(f"{root}/lock", client=coordinator) as grant:
        with grant.transaction() as tx:
            tx.create(f"{root}/n-", sequence=True)
            (made,) = tx.commit()
        assert (made,) == tx.results
        for use in (tx.commit, lambda: tx.check(root)):
            with pytest.raises(ConfigError, match="begin another"):
                use()
    assert 1 == len([name for name in zk.get_children(root) if name.startswith("n-")])


def test_results_are_empty_before_the_commit_and_there_after_the_with(
    coordinator: Coordinator, zk: KazooClient, root: str
) -> None:
    zk.create(f"{root}/state", b"old", makepath=True)
    with ZkLock(f"{root}/lock", client=coordinator) as grant:
        with grant.transaction() as tx:
            tx.check(f"{root}/state")
            assert () == tx.results
        assert (True,) == tx.results


def test_refused_operation_applies_nothing(coordinator: Coordinator, zk: KazooClient, root: str) -> None:
    zk.create(f"{root}/state", b"old", makepath=True)
    with ZkLock(f"{root}/lock", client=coordinator) as grant:
        with pytest.raises(TransactionError) as caught, grant.transaction() as tx:
            tx.create(f"{root}/made").set_data(f"{root}/state", b"new", version=7)
        grant.verify()

    assert (f"{root}/state", 1) == (caught.value.path, caught.value.index)
    assert isinstance(caught.value.__cause__, BadVersionError)
    assert b"old" == zk.get(f"{root}/state")[0]
    assert zk.exists(f"{root}/made") is None


def test_refused_first_operation_is_the_one_named(
    coordinator: Coordinator, zk: KazooClient, root: str
) -> None:
    zk.create(f"{root}/state", b"old", makepath=True)
    with (
        ZkLock(f"{root}/lock", client=coordinator) as grant,
        pytest.raises(TransactionError) as caught,
        grant.transaction() as tx,
    ):
        tx.create(f"{root}/state").set_data(f"{root}/state", b"new")
    assert 0 == caught.value.index
    assert isinstance(caught.value.__cause__, NodeExistsError)


def test_lost_grant_writes_nothing(coordinator: Coordinator, zk: KazooClient, root: str) -> None:
    """Also when the holder does not know yet: the server refuses."""
    zk.create(f"{root}/state", b"old", makepath=True)
    grant = ZkLock(f"{root}/lock", client=coordinator).acquire()
    tx = grant.transaction().set_data(f"{root}/state", b"new")
    zk.delete(f"{root}/lock/{grant.name}")

    with pytest.raises(GrantLostError) as caught:
        tx.commit()

    assert "deleted" == caught.value.reason
    assert Status.LOST is grant.status
    assert b"old" == zk.get(f"{root}/state")[0]


def test_error_inside_a_transaction_sends_nothing(
    coordinator: Coordinator, zk: KazooClient, root: str
) -> None:
    zk.create(f"{root}/state", b"old", makepath=True)
    with (  # noqa: PT012
        pytest.raises(ZeroDivisionError),
        ZkLock(f"{root}/lock", client=coordinator) as grant,
        grant.transaction() as tx,
    ):
        tx.set_data(f"{root}/state", b"new")
        raise ZeroDivisionError
    assert b"old" == zk.get(f"{root}/state")[0]


def test_transaction_of_a_released_grant_is_refused(coordinator: Coordinator, root: str) -> None:
    grant = ZkLock(f"{root}/lock", client=coordinator).acquire()
    grant.release()
    with pytest.raises(NotHeldError), grant.transaction() as tx:
        tx.create(f"{root}/made")


def test_verify_finds_what_the_grant_does_not_know_yet(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    grant.verify()
    grant.verify(timeout=PATIENCE_S)
    zk.delete(f"{path}/{grant.name}")

    with pytest.raises(GrantLostError) as caught:
        grant.verify()

    assert "deleted" == caught.value.reason
    with pytest.raises(GrantLostError):
        grant.check()


@pytest.mark.fronts("threads")
def test_waits_in_a_kazoo_listener_are_refused_and_lose_no_lock(coordinator: Coordinator, path: str) -> None:
    """No answer can arrive there: to ask whether the lock is still held lost it."""
    lock = ZkLock(path, client=coordinator)
    grant = lock.acquire()
    refused: list[str] = []

    def listen(state: str) -> None:
        waits = grant.verify, grant.transaction().commit, lock.queue, coordinator.connect
        for wait in waits if state == "CONNECTED" else ():
            with pytest.raises(ConfigError, match="listener") as caught:
                wait()
            refused.append(str(caught.value))

    coordinator.client.add_listener(listen)
    kazoo_private.drop_connection(coordinator.client)
    wait_until(lambda: len(refused) == 4)
    grant.verify()
    assert grant.release()


def test_verify_finds_a_foreign_member(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    with ZkLock(path, client=coordinator) as grant:
        zk.create(f"{path}/{'0' * 32}__lock__0000000009")
        with pytest.raises(QueueConflictError, match="dialect kazoo"):
            grant.verify()


@pytest.mark.fronts("threads")
def test_on_lost_is_told_once_off_kazoos_threads(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    calls: list[tuple[Grant, str, str]] = []
    later: list[str] = []
    grant.on_lost(lambda lost, reason: calls.append((lost, reason, threading.current_thread().name)))
    zk.delete(f"{path}/{grant.name}")
    wait_until(lambda: calls)

    grant.on_lost(lambda lost, reason: later.append(reason))
    wait_until(lambda: later)
    grant.release()

    ((lost, reason, thread),) = calls
    assert (grant, "deleted") == (lost, reason)
    assert "zkcoord" in thread
    assert ["deleted"] == later


def test_on_lost_taken_back_is_not_told(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    calls: list[str] = []
    taken_back = grant.on_lost(lambda lost, reason: calls.append("taken back"))
    grant.on_lost(lambda lost, reason: calls.append("kept"))
    taken_back()
    taken_back()
    zk.delete(f"{path}/{grant.name}")

    wait_until(lambda: calls)

    assert ["kept"] == calls


def test_released_re_entry_is_not_told_of_the_holds_loss(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    lock = ZkLock(path, client=coordinator)
    outer, inner = lock.acquire(), lock.acquire()
    calls: list[str] = []
    inner.on_lost(lambda lost, reason: calls.append("inner"))
    outer.on_lost(lambda lost, reason: calls.append("outer"))
    inner.release()
    zk.delete(f"{path}/{outer.name}")

    wait_until(lambda: "outer" in calls)

    assert ["outer"] == calls
    assert (Status.LOST, Status.RELEASED) == (outer.status, inner.status)


def test_the_release_of_a_re_entry_wakes_who_waits_for_its_loss(coordinator: Coordinator, path: str) -> None:
    """It slept until the deadline of the lock, which is still held."""
    lock = ZkLock(path, client=coordinator)
    with lock as outer:
        with lock as inner:
            waiting = in_thread(inner.lost.wait)
            wait_until(lambda: bool(inner._release_callbacks))
        assert not waiting.result(outer.remaining() / 2)


def test_a_dropped_re_entry_wakes_who_waits_for_its_loss(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    """So ends a generator that is closed inside `async with`, or a `with` that Ctrl-C has interrupted."""
    lock = ZkLock(path, client=coordinator)
    outer, inner = lock.acquire(), lock.acquire()
    inner.on_revoke(lambda grant: None)
    waiting = in_thread(inner.lost.wait)
    wait_until(lambda: len(inner._release_callbacks) == 2)
    inner._release_without_waiting()
    assert not waiting.result(outer.remaining() / 2)
    assert not inner._release_callbacks
    assert not outer._hold._revoke_listeners
    outer.release()


@pytest.mark.fronts("threads")
def test_a_grant_that_is_dropped_after_its_loss_is_told_of_it(coordinator: Coordinator, path: str) -> None:
    grant = ZkLock(path, client=coordinator).acquire()
    calls: list[str] = []
    grant.on_lost(lambda lost, reason: calls.append(reason))
    dropped = threading.Event()
    coordinator.session().inbox.put((lambda: dropped.wait(PATIENCE_S),))
    grant._hold.lose(LossReason.DELETED)  # the service thread, which tells, has something else to do first
    grant._release_without_waiting()
    dropped.set()
    wait_until(lambda: calls == ["deleted"])


# --- neighbours


def test_kazoos_own_lock_and_ours_exclude_each_other(
    coordinator: Coordinator, make_client: MakeClient, zk: KazooClient, path: str
) -> None:
    ours = ZkLock(path, client=coordinator, dialect="kazoo")
    theirs = KazooLock(make_client(), path, "them")
    with ours:
        assert not theirs.acquire(blocking=False)
        waiter = in_thread(theirs.acquire)
        queued(zk, path, 2)
        assert not waiter.done()
    assert waiter.result(PATIENCE_S)
    assert ours.try_acquire() is None
    second = in_thread(ours.acquire)
    queued(zk, path, 2)
    theirs.release()
    second.result(PATIENCE_S).release()


@pytest.mark.parametrize(
    ("dialect", "foreign"),
    [
        ("curator", f"{'0' * 32}__lock__0000000000"),
        ("curator", f"{'0' * 32}__rlock__0000000000"),
        ("curator", "_c_00000000-0000-4000-8000-000000000000-latch-0000000000"),
        ("curator", "latch-0000000000"),
        ("curator", "_c_00000000-0000-4000-8000-000000000000-__WRIT__0000000000"),
        ("curator", "permit-0000000000"),
        ("curator", "0"),
        ("curator-latch", "_c_00000000-0000-4000-8000-000000000000-lock-0000000000"),
        ("kazoo", "_c_00000000-0000-4000-8000-000000000000-lock-0000000000"),
    ],
)
def test_foreign_member_is_a_conflict_and_nothing_of_ours_stays(
    coordinator: Coordinator, zk: KazooClient, path: str, dialect: str, foreign: str
) -> None:
    zk.create(f"{path}/{foreign}", makepath=True)
    lock = ZkLock(path, client=coordinator, dialect=dialect)

    for attempt in (lock.acquire, lock.try_acquire):
        with pytest.raises(QueueConflictError, match=re.escape(lock_kind_of(foreign) or foreign)) as caught:
            attempt()
        assert (path, (foreign,)) == (caught.value.path, caught.value.children)

    wait_until(lambda: [foreign] == zk.get_children(path))


def test_kazoos_lock_in_our_queue_is_a_conflict(
    coordinator: Coordinator, make_client: MakeClient, path: str
) -> None:
    theirs = KazooLock(make_client(), path, "them")
    with theirs, pytest.raises(QueueConflictError, match="dialect kazoo"):
        ZkLock(path, client=coordinator).acquire()


def test_queue_names_a_conflict_too(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    zk.create(f"{path}/latch-0000000000", makepath=True)
    with pytest.raises(QueueConflictError, match="dialect curator-latch"):
        ZkLock(path, client=coordinator).queue()


@pytest.mark.parametrize("other", ["readme", "config-17", "lock-x", "é", "zzz__lock__"])
def test_other_children_are_ignored(coordinator: Coordinator, zk: KazooClient, path: str, other: str) -> None:
    zk.create(f"{path}/{other}", makepath=True)
    with ZkLock(path, client=coordinator, timeout=PATIENCE_S) as grant:
        grant.verify()
        assert {other, grant.name} == set(zk.get_children(path))


def test_old_curator_member_without_protection_is_waited_for(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    zk.create(f"{path}/lock-", ephemeral=True, sequence=True, makepath=True)
    lock = ZkLock(path, client=coordinator)
    assert lock.try_acquire() is None
    waiter = in_thread(lock.acquire)
    queued(zk, path, 2)
    zk.delete(f"{path}/lock-0000000000")
    waiter.result(PATIENCE_S).release()
