"""`Partitioner`: every shard in one pair of hands, shared out anew when members come, go, die or hang."""

import asyncio
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

from tests.recipes.partitioner.member import worker
from tests.support.checks.section import Section
from tests.support.checks.shards import Notes, all_owned
from tests.support.faults.sessions import end_session
from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import (
    AcquireCancelledError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    QueueConflictError,
    ZkLock,
)
from zkcoord.recipes import AsyncPartitioner, CountMismatchError, Partitioner, Shard, Term
from zkcoord.server import EmbeddedServer
from zkcoord.znodes import Record

pytestmark = pytest.mark.servers("embedded", "real")


class Threads:
    """Members on threads."""

    def __init__(self) -> None:
        self.members: list[tuple[Partitioner, Any]] = []
        self.sections: dict[int, Section] = {}

    def add(self, path: str, shards: int, id: str, client: Coordinator, notes: Notes) -> Partitioner:
        def work(shard: Any) -> None:
            with self.sections.setdefault(shard.number, Section()).occupied() as stay_s:
                worker(notes)(shard)
                time.sleep(stay_s)  # the next owner must wait for this, too

        member = Partitioner(path, shards, id, client=client)
        self.members.append((member, in_thread(member.run, work)))
        return member

    def close(self) -> None:
        for member, _ in self.members:
            member.stop(0)
        for member, running in self.members:
            assert member.stop(PATIENCE_S)
            running.result(PATIENCE_S)


@pytest.fixture
def threads():
    made = Threads()
    yield made
    made.close()


def shares(members: list[Partitioner]) -> list[int]:
    return sorted(len(member.owned()) for member in members)


def test_shards_are_shared_out_anew_when_members_come_and_go(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str, threads: Threads
) -> None:
    notes = Notes()
    members = [threads.add(path, 10, "m0", make_coordinator(), notes)]
    wait_until(lambda: all_owned(members, 10))
    for number in (1, 2):
        members.append(threads.add(path, 10, f"m{number}", make_coordinator(), notes))
        wait_until(lambda: all_owned(members, 10) and max(shares(members)) - min(shares(members)) <= 1)
    assert [3, 3, 4] == shares(members)
    assert members[0].stop(PATIENCE_S)
    wait_until(lambda: all_owned(members[1:], 10) and [5, 5] == shares(members[1:]))
    threads.close()
    for shard in range(10):
        threads.sections[shard].check()
    notes.check()
    assert [] == zk.get_children(f"{path}/members")
    wait_until(
        lambda: (
            not any(zk.get_children(f"{path}/{name}") for name in zk.get_children(path) if name != "members")
        )
    )


def test_a_member_whose_session_ends_takes_part_again(
    make_coordinator: MakeCoordinator, hosts: str, path: str, threads: Threads
) -> None:
    notes = Notes()
    coordinators = [make_coordinator() for _ in range(2)]
    members = [
        threads.add(path, 6, f"m{number}", client, notes) for number, client in enumerate(coordinators)
    ]
    for _ in range(2):
        wait_until(lambda: all_owned(members, 6) and [3, 3] == shares(members))
        count = len(notes.begun)
        end_session(coordinators[0].client, hosts)
        wait_until(lambda count=count: len(notes.begun) >= count + 3)  # type: ignore[misc]
    wait_until(lambda: all_owned(members, 6) and [3, 3] == shares(members))


def test_a_member_joins_others_whose_path_was_deleted(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str, threads: Threads
) -> None:
    """Or whose server was restarted empty. They create their own znodes again, but not the data of the path."""
    members = [threads.add(path, 4, "m0", make_coordinator(), Notes())]
    wait_until(lambda: all_owned(members, 4))
    zk.set(path, b"")
    members.append(threads.add(path, 4, "m1", make_coordinator(), Notes()))
    wait_until(lambda: all_owned(members, 4) and [2, 2] == shares(members))


def test_a_function_is_given_the_time_to_let_go(make_coordinator: MakeCoordinator, path: str) -> None:
    letting_go, go_on = threading.Event(), threading.Event()
    owners: dict[int, list[str]] = {}

    def work(name: str, is_slow: bool) -> Callable[[Any], None]:
        def hold(shard: Any) -> None:
            owners.setdefault(shard.number, []).append(name)
            shard.lost.wait()
            if is_slow and not go_on.is_set():
                letting_go.set()
                assert go_on.wait(PATIENCE_S)
            owners[shard.number].remove(name)

        return hold

    slow = Partitioner(path, 2, "slow", client=make_coordinator())
    other = Partitioner(path, 2, "other", client=make_coordinator())
    running = [in_thread(slow.run, work("slow", True))]
    wait_until(lambda: {0, 1} == slow.owned())
    running.append(in_thread(other.run, work("other", False)))
    assert letting_go.wait(PATIENCE_S)
    time.sleep(0.2)  # in which nobody else may get it
    assert all(["slow"] == names for names in owners.values())
    go_on.set()
    wait_until(lambda: 1 == len(other.owned()) == len(slow.owned()))
    for one in (slow, other):
        assert one.stop(PATIENCE_S)
    for each in running:
        each.result(PATIENCE_S)


@pytest.mark.timing
def test_wrong_use(make_coordinator: MakeCoordinator, zk: KazooClient, root: str, threads: Threads) -> None:
    client = make_coordinator()
    path = f"{root}/shards"
    member = threads.add(path, 3, "m", client, Notes())
    wait_until(lambda: all_owned([member], 3))
    with pytest.raises(AlreadyHeldError, match="runs already"):
        member.run(print)
    with pytest.raises(AlreadyHeldError, match="another member has the id"):
        Partitioner(path, 3, "m", client=make_coordinator()).run(print, timeout=1.0)
    with pytest.raises(CountMismatchError, match="has 3 shards, not 4"):
        Partitioner(path, 4, client=client).run(print)
    for function in (None, asyncio.sleep):  # the second one would begin again and again, and do nothing
        with pytest.raises(ConfigError, match="plain function"):
            Partitioner(path, 3, client=client).run(function)  # type: ignore[arg-type]
    for wrong in (0, 5000, True, "3"):
        with pytest.raises(ConfigError, match="shards"):
            Partitioner(path, wrong, client=client)  # type: ignore[arg-type]
    for wrong in ("", 5):
        with pytest.raises(ConfigError, match="id"):
            Partitioner(path, 3, wrong, client=client)  # type: ignore[arg-type]
    with ZkLock(f"{root}/lock", client=client, timeout=PATIENCE_S), pytest.raises(QueueConflictError):
        Partitioner(f"{root}/lock", 3, client=client).run(print)
    for wrong in (b"\xff{", b'{"v":1}', Record(path, "partitioner").encode(shards="three")):
        zk.create(f"{root}/theirs", wrong)
        with pytest.raises(QueueConflictError):
            Partitioner(f"{root}/theirs", 3, client=client).run(print)
        zk.delete(f"{root}/theirs")


def test_what_is_no_member_keeps_shards_where_they_are_until_it_is_gone(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str, threads: Threads
) -> None:
    notes = Notes()
    members = [threads.add(path, 4, "m0", make_coordinator(), notes)]
    wait_until(lambda: all_owned(members, 4))
    zk.create(f"{path}/members/junk", b"\xff{")
    members.append(threads.add(path, 4, "m1", make_coordinator(), notes))
    wait_until(lambda: 3 == len(zk.get_children(f"{path}/members")))
    assert all_owned(members[:1], 4)
    zk.delete(f"{path}/members/junk")
    wait_until(lambda: all_owned(members, 4) and [2, 2] == shares(members))
    threads.close()
    notes.check()


def test_in_tasks_a_plain_function_ends_it(make_coordinator: MakeCoordinator, path: str) -> None:
    """It was called again and again, with an error in the log each time."""
    calls: list[Any] = []
    running = AsyncPartitioner(path, 1, client=make_coordinator()).run(calls.append)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="must be a coroutine function"):
        asyncio.run(asyncio.wait_for(running, PATIENCE_S))
    assert 1 == len(calls)


def test_in_tasks_shards_are_cancelled_when_they_move(make_coordinator: MakeCoordinator, path: str) -> None:
    async def work() -> None:
        members = [AsyncPartitioner(path, 6, f"m{number}", client=make_coordinator()) for number in range(2)]
        cancelled: list[int] = []

        async def hold(shard: Any) -> None:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                cancelled.append(shard.number)
                raise

        async def until(condition: Callable[[], bool]) -> None:
            async with asyncio.timeout(PATIENCE_S):
                while not condition():
                    await asyncio.sleep(0.01)

        running = [asyncio.create_task(members[0].run(hold))]
        await until(lambda: 6 == len(members[0].owned()))
        running.append(asyncio.create_task(members[1].run(hold)))
        await until(lambda: 3 == len(members[0].owned()) == len(members[1].owned()))
        assert 3 == len(cancelled)
        assert not members[0].owned() & members[1].owned()
        with pytest.raises(AlreadyHeldError, match="runs already"):
            await members[0].run(hold)
        assert await members[1].stop()
        await running[1]
        await until(lambda: 6 == len(members[0].owned()))
        running[0].cancel()
        with pytest.raises(asyncio.CancelledError):
            await running[0]
        assert not members[0].owned()
        assert {asyncio.current_task()} == asyncio.all_tasks()

    asyncio.run(work())


def test_a_loop_ends_whose_tasks_are_cancelled_as_they_begin(coordinator: Coordinator, path: str) -> None:
    """As `asyncio.run` does at its end. It never returned."""

    async def hold(shard: Any) -> None:
        await shard.lost.wait()

    async def work() -> None:
        member = AsyncPartitioner(path, 2, client=coordinator)
        running = asyncio.create_task(member.run(hold))
        while not (member._runs and member._runs[os.getpid()].workers):
            await asyncio.sleep(0)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        assert (set(), {running}) == (await asyncio.wait([running], timeout=PATIENCE_S))[::-1]

    asyncio.run(work())


def test_it_ends_if_the_system_has_no_thread_for_a_shard(
    coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = threading.Thread.start

    def refuse(thread: threading.Thread) -> None:
        if thread.name.startswith("zkcoord-shard "):
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse)
    running = in_thread(Partitioner(path, 2, client=coordinator).run, lambda shard: shard.lost.wait())
    assert isinstance(running.exception(PATIENCE_S), RuntimeError)


def take_part(kind: type, path: str, client: Coordinator, owned: set[int]) -> None:
    """Be a member of either front end, for three shards, and note which are owned."""

    def hold(shard: Any) -> None:
        owned.add(shard.number)
        shard.lost.wait()
        owned.remove(shard.number)

    async def hold_it(shard: Any) -> None:
        owned.add(shard.number)
        try:
            await shard.lost.wait()
        finally:
            owned.remove(shard.number)

    async def work() -> None:
        await AsyncPartitioner(path, 3, client=client).run(hold_it)

    if kind is Partitioner:
        Partitioner(path, 3, client=client).run(hold)
    else:
        asyncio.run(work())


FRONTS = pytest.mark.parametrize("kind", [Partitioner, AsyncPartitioner])


@pytest.mark.slow
@FRONTS
@pytest.mark.servers("embedded")
def test_it_ends_with_its_coordinator(make_coordinator: MakeCoordinator, path: str, kind: type) -> None:
    coordinator, owned = make_coordinator(), set[int]()
    running = in_thread(take_part, kind, path, coordinator, owned)
    wait_until(lambda: {0, 1, 2} == owned)
    coordinator.close()
    with pytest.raises(AcquireCancelledError, match="closed"):
        running.result(PATIENCE_S)
    assert set() == owned


@pytest.mark.servers("embedded")
def test_a_signal_handler_may_stop_it(coordinator: Coordinator, path: str) -> None:
    """It runs on the very thread on which `run` would have to go on."""
    partitioner = Partitioner(path, 1, client=coordinator)
    answers: list[bool] = []

    def work(shard: Shard[Term]) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
        shard.lost.wait()

    before = signal.signal(signal.SIGUSR1, lambda *_: answers.append(partitioner.stop(PATIENCE_S)))
    try:
        began = time.monotonic()
        partitioner.run(work)
    finally:
        signal.signal(signal.SIGUSR1, before)

    assert [False] == answers
    assert time.monotonic() - began < PATIENCE_S  # that is what it would have waited for itself
    assert partitioner.stop()


@pytest.mark.servers("embedded")
def test_a_function_that_exits_ends_the_program(coordinator: Coordinator, path: str) -> None:
    begun: list[int] = []

    def leave(shard: Shard[Term]) -> None:
        begun.append(shard.number)
        sys.exit(3)

    with pytest.raises(SystemExit, match="3"):
        Partitioner(path, 1, client=coordinator).run(leave)
    assert [0] == begun


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("front", ["threads", "asyncio"])
def test_it_stops_without_a_server_and_leaves_when_there_is_one(server: EmbeddedServer, front: str) -> None:
    with (
        Coordinator(server.hosts, session_timeout=60.0, release_timeout=0.1) as coordinator,
        Coordinator(server.hosts) as other,
        Tasks() as tasks,
    ):
        make = on_threads if front == "threads" else in_tasks(tasks)
        member = make(Partitioner, "/shards", 3, client=coordinator)
        running = in_thread(lambda: member.run(lambda shard: shard.lost.wait(), timeout=None))
        wait_until(lambda: all_owned([member], 3))
        stall = server.faults.stall(session=coordinator.session_id)
        assert member.stop(PATIENCE_S)
        assert running.result(PATIENCE_S) is None
        stall.remove()
        zk = other.connect(PATIENCE_S)
        wait_until(lambda: [] == zk.get_children("/shards/members"))


@pytest.mark.slow
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("front", ["threads", "asyncio"])
def test_it_stops_before_any_server_has_answered(front: str) -> None:
    with Coordinator("127.0.0.1:1") as coordinator, Tasks() as tasks:
        make = on_threads if front == "threads" else in_tasks(tasks)
        member = make(Partitioner, "/shards", 3, client=coordinator)
        running = in_thread(lambda: member.run(lambda shard: None, timeout=None))
        wait_until(lambda: coordinator.is_started)
        assert member.stop(PATIENCE_S)
        assert running.result(PATIENCE_S) is None


@pytest.mark.timing
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("front", ["threads", "asyncio"])
def test_it_stops_while_another_member_has_its_id(coordinator: Coordinator, path: str, front: str) -> None:
    with Tasks() as tasks:
        make = on_threads if front == "threads" else in_tasks(tasks)
        first, second = (make(Partitioner, path, 3, "same", client=coordinator) for _ in range(2))
        leading = in_thread(lambda: first.run(lambda shard: shard.lost.wait()))
        wait_until(lambda: all_owned([first], 3))
        joining = in_thread(lambda: second.run(lambda shard: None, timeout=None))
        with pytest.raises(TimeoutError):
            joining.result(0.1)
        assert second.stop(PATIENCE_S)
        assert joining.result(PATIENCE_S) is None
        assert all_owned([first], 3)
        assert first.stop(PATIENCE_S)
        leading.result(PATIENCE_S)


@pytest.mark.slow
@FRONTS
@pytest.mark.servers("embedded")
def test_a_shard_that_somebody_else_uses_is_told_and_harms_no_other(
    make_coordinator: MakeCoordinator,
    zk: KazooClient,
    path: str,
    kind: type,
    caplog: pytest.LogCaptureFixture,
) -> None:
    coordinator, owned = make_coordinator(), set[int]()
    foreign = f"{path}/shard-00001/{'0' * 32}__lock__0000000001"
    zk.create(path, Record(path, "partitioner").encode(shards=3), makepath=True)
    zk.create(foreign, makepath=True)
    running = in_thread(take_part, kind, path, coordinator, owned)
    wait_until(lambda: {0, 2} == owned and "partitioner.refused: shard 1" in caplog.text)
    zk.delete(foreign)
    wait_until(lambda: {0, 1, 2} == owned)
    coordinator.close()
    assert isinstance(running.exception(PATIENCE_S), AcquireCancelledError)


@FRONTS
@pytest.mark.servers("embedded")
def test_what_may_not_be_written_is_told(
    coordinator: Coordinator, zk: KazooClient, root: str, kind: type
) -> None:
    zk.ensure_path(root)
    zk.create(f"{root}/theirs", acl=[make_acl("world", "anyone", read=True)])
    with pytest.raises(ConfigError, match="credentials"):
        take_part(kind, f"{root}/theirs/shards", coordinator, set())


@pytest.mark.timing
@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    "operation", ["create", "create2", "getData", "getChildren", "exists", "sync", "delete"]
)
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_a_break_at_each_request_is_got_over(
    server: EmbeddedServer, threads: Threads, operation: str, fault: str
) -> None:
    notes = Notes()
    with Coordinator(server.hosts, session_timeout=2.0) as one, Coordinator(server.hosts) as other:
        one.connect(PATIENCE_S)
        getattr(server.faults, fault)(operation=operation, session=one.session_id)
        members = [
            threads.add("/shards", 4, name, client, notes)
            for name, client in (("one", one), ("other", other))
        ]
        wait_until(lambda: all_owned(members, 4) and [2, 2] == shares(members))
        assert members[1].stop(PATIENCE_S)
        wait_until(lambda: all_owned(members[:1], 4))
        threads.close()
        notes.check(lambda shard, token: 0.5 if fault == "expire" else 0.0)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server() -> None:
    with Coordinator("127.0.0.1:1") as coordinator, pytest.raises(ConnectionLostError):
        Partitioner("/shards", 3, client=coordinator).run(print, timeout=0.2)


@pytest.mark.timing
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("front", ["threads", "asyncio"])
def test_it_stops_before_there_was_a_server(front: str) -> None:
    with Coordinator("127.0.0.1:1") as coordinator, Tasks() as tasks:
        make = on_threads if front == "threads" else in_tasks(tasks)
        member = make(Partitioner, "/shards", 3, client=coordinator)
        running = in_thread(lambda: member.run(print, timeout=None))
        with pytest.raises(TimeoutError):
            running.result(0.1)
        assert member.stop(PATIENCE_S)
        assert running.result(PATIENCE_S) is None
