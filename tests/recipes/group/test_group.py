"""`Group`: members that are there exactly once, come back by themselves, and see each other."""

import asyncio
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

from tests.support.faults.sessions import delete_all, end_session
from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import (
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    QueueConflictError,
    ZkLock,
)
from zkcoord.recipes import AsyncGroup, Group
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.servers("embedded", "real")

ROOT = Path(__file__).parents[3]
MakeGroup = Callable[..., Any]


class TaskGroup:
    """`AsyncGroup` with the face of `Group`."""

    def __init__(self, tasks: Tasks, *arguments: Any, **keywords: Any) -> None:
        self._tasks = tasks
        self._inner = AsyncGroup(*arguments, **keywords)
        self.id = self._inner.id

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._inner, name)
        return lambda *arguments, **keywords: self._tasks.call(lambda: method(*arguments, **keywords))

    def follow(self, on_change: Any) -> Any:
        async def begin() -> Any:
            return self._inner.follow(on_change)

        return self._tasks.call(begin)

    def problem_of(self, watch: Any) -> Any:
        return watch.problem

    def end(self, watch: Any) -> None:
        self._tasks.call(watch.close)


class ThreadGroup(Group):
    def problem_of(self, watch: Any) -> Any:
        return watch.problem

    def end(self, watch: Any) -> None:
        watch.close()


@pytest.fixture(params=["threads", "asyncio"])
def make_group(request: pytest.FixtureRequest) -> Iterator[MakeGroup]:
    """``make_group(path, id, client=…)``: a member of either front end; left after the test."""
    made: list[Any] = []

    def make(kind: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        made.append(kind(*arguments, **keywords))
        return made[-1]

    def leave() -> None:
        for group in made:
            try:
                group.leave(timeout=1.0)
            except ConnectionLostError, ConfigError:
                pass

    if request.param == "threads":
        yield lambda *arguments, **keywords: make(ThreadGroup, *arguments, **keywords)
        leave()
    else:
        with Tasks() as tasks:
            yield lambda *arguments, **keywords: make(TaskGroup, tasks, *arguments, **keywords)
            leave()


def data_of(group: Any) -> dict[str, str]:
    return {member.id: member.data for member in group.members().values()}


@pytest.mark.timing
def test_members_join_say_something_else_and_leave(
    make_coordinator: MakeCoordinator, path: str, make_group: MakeGroup
) -> None:
    one, two = (make_group(path, id, client=make_coordinator()) for id in ("one", "two/é"))
    assert {} == one.members()
    one.join("here")
    two.join()
    assert {"one": "here", "two/é": ""} == data_of(one)
    token = two.members()["one"].token
    one.update("there")
    assert {"one": "there", "two/é": ""} == data_of(two)
    assert token == two.members()["one"].token
    assert one.leave()
    assert not one.leave()
    assert {"two/é": ""} == data_of(one)
    one.join("again")
    assert one.members()["one"].token > token


@pytest.mark.timing
def test_followers_see_each_newest_state(
    make_coordinator: MakeCoordinator, path: str, make_group: MakeGroup
) -> None:
    told: list[dict[str, str]] = []
    follower = make_group(path, client=make_coordinator())
    watch = follower.follow(told.append)
    members = [make_group(path, f"m{number}", client=make_coordinator()) for number in range(3)]
    wait_until(lambda: told and {} == told[-1])
    for member in members:
        member.join("x")
    wait_until(lambda: {"m0": "x", "m1": "x", "m2": "x"} == told[-1])
    members[1].leave()
    members[2].update("y")
    wait_until(lambda: {"m0": "x", "m2": "y"} == told[-1])
    follower.end(watch)


@pytest.mark.timing
def test_an_id_is_one_members(make_coordinator: MakeCoordinator, path: str, make_group: MakeGroup) -> None:
    first = make_group(path, "id", client=make_coordinator())
    first.join("first")
    with pytest.raises(AlreadyHeldError, match="another member has the id"):
        make_group(path, "id", client=make_coordinator()).join("second", timeout=1.0)
    with pytest.raises(AlreadyHeldError, match="has joined"):
        first.join()
    assert {"id": "first"} == data_of(first)


def test_a_with_that_is_refused_ends_no_membership(coordinator: Coordinator, path: str) -> None:
    member, other = Group(path, "it", client=coordinator), Group(path, client=coordinator)
    member.join("data")
    with pytest.raises(AlreadyHeldError, match="has joined"), member:
        pass
    other.join()  # on the same thread as a delete in the background, and after that
    assert {"it": "data", other.id: ""} == data_of(other)
    member.leave()
    other.leave()


@pytest.mark.timing
def test_a_member_comes_back_once_after_its_session_has_ended_or_somebody_has_deleted_it(
    make_coordinator: MakeCoordinator, hosts: str, zk: KazooClient, path: str, make_group: MakeGroup
) -> None:
    coordinator = make_coordinator()
    member, other = make_group(path, "it", client=coordinator), make_group(path, client=make_coordinator())
    member.join("data")
    for strike in (
        lambda: end_session(coordinator.client, hosts),
        lambda: zk.delete(f"{path}/it"),
        lambda: delete_all(zk, path),
    ):
        token = other.members()["it"].token
        strike()
        wait_until(lambda token=token: "it" in other.members() and other.members()["it"].token > token)  # type: ignore[misc]
        assert {"it": "data"} == data_of(other)
    member.leave()
    assert {} == other.members()


@pytest.mark.timing
@pytest.mark.servers("real")
def test_who_is_killed_is_gone_after_its_session_time(
    coordinator: Coordinator, hosts: str, path: str, make_group: MakeGroup
) -> None:
    code = f"""
        import time
        from zkcoord.recipes import Group
        from zkcoord import Coordinator
        coordinator = Coordinator({hosts!r}, session_timeout=1.0)
        Group({path!r}, "mortal", client=coordinator).join("alive")
        print("joined", flush=True)
        time.sleep(60)
    """
    command = [sys.executable, "-c", textwrap.dedent(code)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert process.stdout is not None
    with process.stdout:
        assert "joined\n" == process.stdout.readline()
        group = make_group(path, client=coordinator)
        assert {"mortal": "alive"} == data_of(group)
        process.kill()
        process.wait(PATIENCE_S)
    wait_until(lambda: {} == group.members())


@pytest.mark.timing
def test_wrong_use(coordinator: Coordinator, zk: KazooClient, root: str, make_group: MakeGroup) -> None:
    for id in ("", "x" * 201, 5):
        with pytest.raises(ConfigError, match="id must be"):
            make_group(f"{root}/group", id, client=coordinator)
    group = make_group(f"{root}/group", client=coordinator)
    for data, match in ((5, "data must be str"), ("x" * 1_000_001, "1000000 at most")):
        with pytest.raises(ConfigError, match=match):
            group.join(data)
    with pytest.raises(ConfigError, match=r"join\(\) first"):
        group.update("x")
    with ZkLock(f"{root}/lock", client=coordinator, timeout=PATIENCE_S), pytest.raises(QueueConflictError):
        make_group(f"{root}/lock", client=coordinator).members()
    zk.create(f"{root}/other", b"somebody's", makepath=True)
    with pytest.raises(QueueConflictError):
        make_group(f"{root}/other", client=coordinator).members()


@pytest.mark.timing
def test_what_is_no_member_is_told_of_and_harms_nobody(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str, make_group: MakeGroup
) -> None:
    group = make_group(path, "it", client=make_coordinator())
    group.join("data")
    told: list[dict[str, str]] = []
    watch = group.follow(told.append)
    wait_until(lambda: [{"it": "data"}] == told)
    for junk in (b"\xff{", b"[]", b'{"v": 1}', b""):
        zk.create(f"{path}/junk", junk)
        with pytest.raises(QueueConflictError, match="'junk'"):
            group.members()
        wait_until(lambda: isinstance(group.problem_of(watch), QueueConflictError))
        zk.delete(f"{path}/junk")
        wait_until(lambda: group.problem_of(watch) is None)
    group.update("more")
    wait_until(lambda: {"it": "more"} == told[-1])
    assert all({"it"} == members.keys() for members in told)
    group.end(watch)


@pytest.mark.timing
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("operation", ["create", "getData", "delete", "exists", "sync", "getChildren"])
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_a_break_at_each_request_is_got_over(
    server: EmbeddedServer, make_group: MakeGroup, operation: str, fault: str
) -> None:
    with Coordinator(server.hosts, session_timeout=2.0) as coordinator, Coordinator(server.hosts) as other:
        zk = other.connect(PATIENCE_S)
        coordinator.connect(PATIENCE_S)
        getattr(server.faults, fault)(operation=operation, session=coordinator.session_id, path="/group*")
        member = make_group("/group", "it", client=coordinator)
        member.join("data", timeout=PATIENCE_S)
        wait_until(lambda: {"it": "data"} == data_of(member))  # its session may just have ended
        wait_until(lambda: ["it"] == zk.get_children("/group"))
        # A session that ends only now takes the member along before it can leave.
        assert member.leave(timeout=PATIENCE_S) or fault == "expire"
        wait_until(lambda: [] == zk.get_children("/group"))
        assert {} == member.members(timeout=PATIENCE_S)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_a_member_whose_session_ends_as_soon_as_it_is_there_comes_back(
    server: EmbeddedServer, make_group: MakeGroup
) -> None:
    """Before anybody has seen it: to a follower, nothing has changed."""
    with Coordinator(server.hosts, session_timeout=2.0) as coordinator:
        coordinator.connect(PATIENCE_S)
        struck = server.faults.expire(
            operation="getData", session=coordinator.session_id, path="/group/it", skip=1
        )
        member = make_group("/group", "it", client=coordinator)
        member.join("data", timeout=PATIENCE_S)
        assert struck.hits
        wait_until(lambda: {"it": "data"} == data_of(member))


@pytest.mark.servers("embedded")
def test_a_cancelled_join_leaves_nothing(server: EmbeddedServer) -> None:
    async def work() -> None:
        async with Coordinator(server.hosts) as coordinator, Coordinator(server.hosts) as other:
            zk = await asyncio.to_thread(other.connect, PATIENCE_S)
            await asyncio.to_thread(coordinator.connect, PATIENCE_S)
            for turns in range(1, 12):
                group = AsyncGroup("/group", "it", client=coordinator)
                task = asyncio.create_task(group.join())
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                try:
                    await task
                    await group.leave()
                except asyncio.CancelledError:
                    pass
            await asyncio.to_thread(
                wait_until, lambda: not zk.exists("/group") or [] == zk.get_children("/group")
            )

    asyncio.run(work())


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_who_joins_or_leaves_without_an_answer_is_gone_when_there_is_one(
    server: EmbeddedServer, make_group: MakeGroup
) -> None:
    """Though its session lives on."""
    with Coordinator(server.hosts, session_timeout=60.0) as coordinator, Coordinator(server.hosts) as other:
        zk = other.connect(PATIENCE_S)
        coordinator.connect(PATIENCE_S)
        joining, leaving = (make_group("/group", id, client=coordinator) for id in ("joining", "leaving"))
        leaving.join()
        stall = server.faults.stall(session=coordinator.session_id)
        for end in (lambda: joining.join(timeout=0.1), lambda: leaving.leave(timeout=0.1)):
            with pytest.raises(ConnectionLostError):
                end()
        session = coordinator.session_id
        stall.remove()
        wait_until(lambda: [] == zk.get_children("/group"))
        joining.join()
        assert ["joining"] == zk.get_children("/group")
        assert session == coordinator.session_id


@pytest.mark.servers("embedded")
@pytest.mark.parametrize("front", ["threads", "asyncio"])
def test_the_error_of_a_body_comes_out_though_no_server_answers(server: EmbeddedServer, front: str) -> None:
    with (
        Coordinator(server.hosts, session_timeout=60.0, release_timeout=0.1) as coordinator,
        Coordinator(server.hosts) as other,
        Tasks() as tasks,
    ):
        make = on_threads if front == "threads" else in_tasks(tasks)
        stalls = []

        def fail() -> None:
            with make(Group, "/group", "it", client=coordinator):
                stalls.append(server.faults.stall(session=coordinator.session_id))
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            fail()
        stalls[0].remove()
        zk = other.connect(PATIENCE_S)
        wait_until(lambda: [] == zk.get_children("/group"))


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_what_may_not_be_written_is_told(
    coordinator: Coordinator, zk: KazooClient, root: str, make_group: MakeGroup
) -> None:
    zk.ensure_path(root)
    zk.create(f"{root}/theirs", acl=[make_acl("world", "anyone", read=True)])
    with pytest.raises(ConfigError, match="credentials") as caught:
        make_group(f"{root}/theirs/group", client=coordinator).join(timeout=PATIENCE_S)
    assert root not in str(caught.value)  # which may reach a web page


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server(make_group: MakeGroup) -> None:
    with Coordinator("127.0.0.1:1") as coordinator, pytest.raises(ConnectionLostError):
        make_group("/group", client=coordinator).join(timeout=0.2)
