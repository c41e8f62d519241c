"""`ZkMultiLock` on both servers: all or nothing, one order on every path, no deadlock."""

import time
from random import Random

import pytest
from kazoo.client import KazooClient

from tests.support.checks.section import READER, Section
from tests.support.faults.proxy import FaultProxy, Op
from tests.support.faults.sessions import add_member, end_session, members
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import ANSWER_S, PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import (
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    GrantLostError,
    QueueConflictError,
    Status,
    UpgradeError,
    ZkLock,
    ZkMultiLock,
    ZkReadWriteLock,
    ZkSemaphore,
)

pytestmark = [pytest.mark.servers("embedded", "real"), pytest.mark.fronts("threads", "asyncio")]


@pytest.fixture
def paths(root: str) -> list[str]:
    return [f"{root}/{name}" for name in "abc"]


def is_clean(zk: KazooClient, paths: list[str]) -> bool:
    return not any(members(zk, path) for path in paths)


# --- all or nothing


def test_all_paths_are_held_by_one_transaction(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    lock = ZkMultiLock(paths, client=coordinator)
    assert tuple(paths) == lock.paths
    with lock as grant:
        names = [members(zk, path) for path in paths]
        assert [1, 1, 1] == [len(each) for each in names]
        assert 1 == len({each[0][:39] for each in names})  # one uuid
        czxids = {zk.exists(f"{path}/{each[0]}").czxid for path, each in zip(paths, names, strict=True)}
        assert {grant.token} == czxids
        assert dict.fromkeys(paths, grant.token) == grant.tokens
        assert paths == [member.path for member in lock.queue()]
        grant.verify()
        for path in paths:
            assert None is in_thread(ZkLock(path, client=coordinator).try_acquire).result(PATIENCE_S)
    assert is_clean(zk, paths)


def test_directories_that_are_missing_are_made(coordinator: Coordinator, zk: KazooClient, root: str) -> None:
    zk.ensure_path(f"{root}/there")
    with ZkMultiLock([f"{root}/deep/down/a", f"{root}/there", f"{root}/b"], client=coordinator) as grant:
        assert 3 == len(grant.tokens)


def test_more_paths_than_one_request_can_carry_are_refused_and_hurt_nobody(
    coordinator: Coordinator, zk: KazooClient, path: str, root: str
) -> None:
    with ZkLock(path, client=coordinator) as bystander:
        many = [f"{root}/{number}-{'n' * 4_000}" for number in range(300)]
        began = time.monotonic()
        with pytest.raises(ConfigError, match=r"a request of 1\d{6} bytes\. .*jute\.maxbuffer.* fewer paths"):
            ZkMultiLock(many, client=coordinator).acquire(timeout=30.0)
        assert time.monotonic() - began < PATIENCE_S
        wait_until(lambda: bystander.status is Status.HELD)
    assert not zk.exists(many[0]) or is_clean(zk, many)


def test_one_busy_path_keeps_all_waiting_in_their_place(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    lock = ZkMultiLock(paths, client=coordinator)
    single = ZkLock(paths[1], client=coordinator)
    grant = single.acquire()
    assert None is in_thread(lock.try_acquire).result(PATIENCE_S)
    wait_until(lambda: [0, 1, 0] == [len(members(zk, path)) for path in paths])
    waiting = in_thread(lock.acquire)
    wait_until(lambda: [1, 2, 1] == [len(members(zk, path)) for path in paths])
    assert None is in_thread(ZkLock(paths[0], client=coordinator).try_acquire).result(PATIENCE_S)
    grant.release()
    waiting.result(PATIENCE_S).release()
    assert is_clean(zk, paths)


@pytest.mark.timing
def test_the_timeout_is_for_all_paths_together(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    held = {path: add_member(zk, path) for path in paths}
    began = time.monotonic()
    waiting = in_thread(lambda: ZkMultiLock(paths, client=coordinator).acquire(timeout=1.0))
    for path in paths[:2]:  # one path after the other becomes free, late
        wait_until(lambda path=path: len(members(zk, path)) == 2 or waiting.done())
        time.sleep(0.4)
        zk.delete(held[path])
    with pytest.raises(AcquireTimeoutError) as caught:
        waiting.result(PATIENCE_S)
    assert time.monotonic() - began < 1.0 + ROOM_S
    assert all(path in caught.value.path for path in paths)
    wait_until(lambda: [0, 0, 1] == [len(members(zk, path)) for path in paths])


def test_a_conflict_on_one_path_leaves_nothing_on_any(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    zk.create(f"{paths[2]}/x__lock__", ephemeral=True, sequence=True, makepath=True)
    with pytest.raises(QueueConflictError) as caught:
        ZkMultiLock(paths, client=coordinator).acquire()
    assert paths[2] == caught.value.path
    wait_until(lambda: [0, 0, 1] == [len(members(zk, path)) for path in paths])


def test_one_member_that_is_deleted_loses_all(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    grant = ZkMultiLock(paths, client=coordinator).acquire()
    zk.delete(f"{paths[1]}/{members(zk, paths[1])[0]}")
    with pytest.raises(GrantLostError, match="deleted") as caught:
        grant.verify()
    assert grant.path == caught.value.path
    assert Status.LOST is grant.status
    wait_until(lambda: is_clean(zk, paths))


@pytest.mark.parametrize("which", [0, 2])
def test_a_member_that_was_deleted_just_before_the_release_is_a_loss(
    coordinator: Coordinator, zk: KazooClient, paths: list[str], which: int
) -> None:
    with pytest.raises(GrantLostError, match="deleted"), ZkMultiLock(paths, client=coordinator):
        zk.delete(f"{paths[which]}/{members(zk, paths[which])[0]}")
    wait_until(lambda: is_clean(zk, paths))


# --- re-entry


def test_all_paths_held_re_enter_also_one_by_one(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    with ZkMultiLock(paths, client=coordinator) as outer:
        with ZkMultiLock(paths[::-1], client=coordinator) as inner:
            assert outer.tokens == inner.tokens
        with ZkLock(paths[1], client=coordinator) as single:
            assert {paths[1]: outer.token} == single.tokens
            assert [single.name] == members(zk, paths[1])
            single.verify()
        assert [1, 1, 1] == [len(members(zk, path)) for path in paths]
    assert is_clean(zk, paths)


def test_some_paths_held_is_an_error_at_once_and_changes_nothing(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    multi = ZkMultiLock(paths, client=coordinator)
    with ZkLock(paths[1], client=coordinator) as single:
        for attempt in (multi.acquire, multi.try_acquire):
            with pytest.raises(AlreadyHeldError):
                attempt()
        assert [0, 1, 0] == [len(members(zk, path)) for path in paths]
        assert Status.HELD is single.status
    with ZkMultiLock(paths[:2], client=coordinator), pytest.raises(AlreadyHeldError):
        multi.acquire()
    with multi:
        pass


def test_not_reentrant_raises(coordinator: Coordinator, paths: list[str]) -> None:
    multi = ZkMultiLock(paths, client=coordinator, reentrant=False)
    with multi, pytest.raises(AlreadyHeldError):
        multi.acquire()


@pytest.mark.parametrize(("held", "wanted"), [("read", "write"), ("write", "read")])
def test_the_other_side_of_a_held_read_write_lock_is_an_error_at_once(
    coordinator: Coordinator, zk: KazooClient, paths: list[str], held: str, wanted: str
) -> None:
    rw = ZkReadWriteLock(paths[0], client=coordinator)
    multi = ZkMultiLock([getattr(rw, wanted), paths[1]], client=coordinator)
    with getattr(rw, held), pytest.raises((AlreadyHeldError, UpgradeError)):
        multi.acquire(timeout=PATIENCE_S)
    assert is_clean(zk, paths)


# --- arguments


def test_arguments_are_checked(coordinator: Coordinator, paths: list[str]) -> None:
    def make(locks: object) -> ZkMultiLock:
        return ZkMultiLock(locks, client=coordinator)  # type: ignore[arg-type]

    lock = ZkLock(paths[0], client=coordinator)
    for twice in ([paths[0], f"{paths[0]}/"], [paths[0], lock], [ZkReadWriteLock(paths[0]).read, lock]):
        with pytest.raises(ConfigError, match="twice"):
            make(twice)
    for wrong in (
        [],
        paths[0],
        b"/a",
        None,
        [1],
        [b"/a"],
        [ZkSemaphore(paths[0], permits=1)],
        [ZkReadWriteLock(paths[0])],
        [make([paths[0]])],
        [ZkLock(paths[0], dialect="kazoo"), paths[1]],
        [f"{paths[0]}/../x"],
    ):
        with pytest.raises(ConfigError):
            make(wrong)


def test_one_path_is_enough(coordinator: Coordinator, zk: KazooClient, paths: list[str]) -> None:
    with ZkMultiLock(paths[:1], client=coordinator) as grant:
        assert [grant.name] == members(zk, paths[0])


def test_kazoos_dialect_is_made_of_lock_objects(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    locks = [
        ZkLock(paths[0], dialect="kazoo"),
        ZkReadWriteLock(paths[1], dialect="kazoo").read,
        ZkReadWriteLock(paths[2], dialect="kazoo").write,
    ]
    with ZkMultiLock(locks, client=coordinator):
        names = [members(zk, path)[0] for path in paths]
        assert ["__lock__", "__rlock__", "__lock__"] == [name[32:-10] for name in names]
        assert 1 == len({name[:32] for name in names})


# --- mixed with other locks


def test_readers_of_a_path_share_it_in_different_multi_locks(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    first = ZkMultiLock([ZkReadWriteLock(paths[0]).read, paths[1]], client=coordinator)
    second = ZkMultiLock([ZkReadWriteLock(paths[0]).read, paths[2]], client=coordinator)
    writer = ZkReadWriteLock(paths[0], client=coordinator).write
    with first:
        other = in_thread(second.acquire).result(PATIENCE_S)
        waiting = in_thread(writer.acquire)
        wait_until(lambda: len(members(zk, paths[0])) == 3)
    assert not waiting.done()
    other.release()
    waiting.result(PATIENCE_S).release()
    assert is_clean(zk, paths)


@pytest.mark.slow
def test_fifty_clients_with_overlapping_sets_in_any_order_never_deadlock(
    make_coordinator: MakeCoordinator, zk: KazooClient, root: str
) -> None:
    paths = [f"{root}/{number}" for number in range(8)]
    sides = [False, False, False, False, True, True, True, True]  # a path is read/write or exclusive
    clients = [make_coordinator() for _ in range(5)]
    sections = {path: Section() for path in paths}

    def work(number: int) -> int:
        random = Random(number)
        client = clients[number % 5]
        for _ in range(2):
            chosen = random.sample(range(8), random.randint(1, 5))
            plan = [
                (paths[index], random.choice(["read", "write"]) if sides[index] else "exclusive")
                for index in chosen
            ]
            locks = [
                path if side == "exclusive" else getattr(ZkReadWriteLock(path), side) for path, side in plan
            ]
            with ZkMultiLock(locks, client=client, timeout=60.0):
                for path, side in plan:
                    sections[path].visit(READER if side == "read" else 1)
        return 2

    jobs = [in_thread(work, number) for number in range(50)]
    assert 100 == sum(job.result(90.0) for job in jobs)
    for section in sections.values():
        section.check()
    assert is_clean(zk, paths)


# --- faults


@pytest.mark.timing
def test_lost_replies_are_found_again_or_leave_nothing(
    make_coordinator: MakeCoordinator, proxy: FaultProxy, zk: KazooClient, paths: list[str]
) -> None:
    lock = ZkMultiLock(paths, client=make_coordinator(proxy.hosts))
    lock.acquire().release()
    for opcode in (Op.MULTI, Op.EXISTS, Op.GET_CHILDREN):
        for fault in (proxy.drop_reply, proxy.cut_before):
            fault(opcode)
            with lock.acquire(timeout=PATIENCE_S) as grant:
                wait_until(lambda: [1, 1, 1] == [len(members(zk, path)) for path in paths])
                grant.verify(timeout=5.0)
            wait_until(lambda: is_clean(zk, paths))


def test_a_lost_create_keeps_its_place_on_all_paths(
    make_coordinator: MakeCoordinator, proxy: FaultProxy, zk: KazooClient, paths: list[str]
) -> None:
    coordinator = make_coordinator(proxy.hosts)
    lock = ZkMultiLock(paths, client=coordinator)
    lock.acquire().release()
    ahead = add_member(zk, paths[0])
    proxy.drop_reply(Op.MULTI)
    waiting = in_thread(lambda: lock.acquire(timeout=PATIENCE_S))
    wait_until(lambda: [2, 1, 1] == [len(members(zk, path)) for path in paths])
    names = [members(zk, path)[-1] for path in paths]
    behind = add_member(zk, paths[2])
    zk.delete(ahead)
    grant = waiting.result(PATIENCE_S)
    assert names == [members(zk, paths[0])[0], members(zk, paths[1])[0], members(zk, paths[2])[0]]
    grant.release()
    zk.delete(behind)


@pytest.mark.timing
def test_a_lost_create_that_times_out_leaves_nothing(
    make_coordinator: MakeCoordinator, proxy: FaultProxy, zk: KazooClient, paths: list[str]
) -> None:
    lock = ZkMultiLock(paths, client=make_coordinator(proxy.hosts))
    lock.acquire().release()
    ahead = add_member(zk, paths[1])
    with proxy.hold_reply(Op.MULTI) as hold:
        waiting = in_thread(lambda: lock.acquire(timeout=ANSWER_S))
        assert hold.wait()
        wait_until(lambda: [1, 2, 1] == [len(members(zk, path)) for path in paths])
        with pytest.raises(ConnectionLostError):  # nobody said who is ahead
            waiting.result(PATIENCE_S)
    wait_until(lambda: [0, 1, 0] == [len(members(zk, path)) for path in paths])
    zk.delete(ahead)


def test_directories_that_vanish_again_and_again_are_made_again(
    coordinator: Coordinator, zk: KazooClient, paths: list[str]
) -> None:
    lock = ZkMultiLock(paths, client=coordinator)
    for path in paths * 2:
        with lock:
            pass
        zk.delete(path)


def test_a_session_that_ends_while_waiting_queues_again_on_all_paths(
    coordinator: Coordinator, hosts: str, zk: KazooClient, paths: list[str]
) -> None:
    ahead = add_member(zk, paths[2])
    waiting = in_thread(ZkMultiLock(paths, client=coordinator).acquire)
    wait_until(lambda: [1, 1, 2] == [len(members(zk, path)) for path in paths])
    before = [members(zk, path)[-1] for path in paths]
    end_session(coordinator.client, hosts)
    wait_until(
        lambda: (
            [1, 1, 2] == [len(members(zk, path)) for path in paths]
            and not {members(zk, path)[-1] for path in paths} & set(before)
        )
    )
    zk.delete(ahead)
    waiting.result(PATIENCE_S).release()
    assert is_clean(zk, paths)


def test_a_try_that_fails_never_shows_in_its_free_paths(coordinator, make_coordinator, zk, paths):
    free, taken, _ = paths
    zk.ensure_path(free)
    with ZkLock(taken, client=make_coordinator()):
        assert None is ZkMultiLock([free, taken], client=coordinator).try_acquire()

    zk.sync(free)
    assert 0 == zk.exists(free).cversion
