"""
What a restart of the servers, and the end of their directory, do to recipes that hold on to something.

Nothing is missing afterwards and nothing is there twice. Elections, registries and work queues have tests of their own.
"""

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from tests.recipes.partitioner.member import worker
from tests.support.checks.shards import Notes, all_owned
from tests.support.faults.sessions import delete_all
from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads, plus
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Coordinator
from zkcoord.recipes import Config, ConfigWatch, Group, Partitioner, update, update_many
from zkcoord.server import EmbeddedServer


@pytest.fixture
def clients(own_zookeeper: ZooKeeperServer) -> Iterator[list[Coordinator]]:
    """Two coordinators on a server of the test's own."""
    with Coordinator(own_zookeeper.hosts) as one, Coordinator(own_zookeeper.hosts) as other:
        yield [one, other]


@pytest.fixture
def tasks() -> Iterator[Tasks]:
    with Tasks() as made:
        yield made


@pytest.mark.timeout(120)
def test_recipes_survive_a_restart(
    own_zookeeper: ZooKeeperServer, clients: list[Coordinator], tasks: Tasks
) -> None:
    one, other = clients
    in_task = in_tasks(tasks)
    update("/value", plus(1), client=one)
    watches = [make(ConfigWatch, "/value", client=other) for make in (on_threads, in_task)]
    for watch in watches:
        watch.wait_for(lambda config: config.value == b"1", timeout=PATIENCE_S)
    groups = [on_threads(Group, "/group", "it", client=one), in_task(Group, "/group", "task", client=one)]
    for group in groups:
        group.join("data")
    looking = Group("/group", client=other)
    notes = Notes()
    members = [
        Partitioner("/shards", 6, f"m{number}", client=client) for number, client in enumerate(clients)
    ]
    running = [in_thread(member.run, worker(notes)) for member in members]
    members.append(in_task(Partitioner, "/shards", 6, "task", client=one))
    running.append(in_thread(members[-1].run, lambda shard: shard.lost.wait()))
    try:
        wait_until(lambda: all_owned(members, 6))
        for _ in range(2):
            own_zookeeper.restart()
            update("/value", plus(1), client=one, timeout=2 * PATIENCE_S)
            update_many(["/value", "/many"], add_both, client=one, timeout=2 * PATIENCE_S)
        wait_until(lambda: {"it": "data", "task": "data"} == said(looking))
        wait_until(lambda: all_owned(members, 6) and {2} == {len(each.owned()) for each in members})
        is_newest: Callable[[Config], bool] = lambda config: config.value == b"5"  # noqa: E731
        assert all(watch.wait_for(is_newest, timeout=PATIENCE_S) for watch in watches)
        # Each write once, or once more where its answer was lost: that is what `update` promises of its function.
        assert [b"5", b"2"] == [one.client.get(path)[0] for path in ("/value", "/many")]
    finally:
        for watch in watches:
            watch.close()
        for member in members:
            member.stop(PATIENCE_S)
    for each in running:
        each.result(PATIENCE_S)
    assert all(group.leave(timeout=PATIENCE_S) for group in groups)
    notes.check()
    assert [] == one.client.get_children("/group") == one.client.get_children("/shards/members")


def add_both(data: dict[str, bytes | None]) -> dict[str, bytes]:
    return {path: plus(1)(value) for path, value in data.items()}


def said(group: Group) -> dict[str, str]:
    return {id: member.data for id, member in group.members(timeout=PATIENCE_S).items()}


@pytest.mark.servers("embedded", "real")
def test_a_group_and_a_partitioner_whose_directory_is_deleted_come_back(
    make_coordinator: MakeCoordinator, zk: KazooClient, root: str
) -> None:
    group, looking = (Group(f"{root}/group", id, client=make_coordinator()) for id in ("it", "looking"))
    group.join("data")
    notes = Notes()
    members = [
        Partitioner(f"{root}/shards", 4, f"m{number}", client=make_coordinator()) for number in range(2)
    ]
    running = [in_thread(member.run, worker(notes)) for member in members]
    try:
        for _ in range(2):
            wait_until(lambda: all_owned(members, 4) and {"it": "data"} == said(looking))
            for name in ("group", "shards"):
                delete_all(zk, f"{root}/{name}")
        wait_until(lambda: all_owned(members, 4) and {"it": "data"} == said(looking))
    finally:
        for member in members:
            member.stop(PATIENCE_S)
    for each in running:
        each.result(PATIENCE_S)
    assert group.leave()
    for shard in range(4):
        tokens = sorted(token for one, token in notes.begun if one == shard)
        assert all(before < after for before, after in pairwise(tokens))


#: A member, and what happens to it.
Step = tuple[int, str]
STEPS = st.lists(
    st.tuples(st.integers(0, 2), st.sampled_from(["join", "leave", "say", "expire", "delete"])), max_size=12
)


@pytest.fixture(scope="module")
def own_server() -> Iterator[EmbeddedServer]:
    with EmbeddedServer(tick_time=0.1, max_session_timeout=60.0) as server:
        yield server


@pytest.mark.slow
@settings(deadline=None, max_examples=15)
@example(
    steps=[(0, "join"), *[(0, "delete"), (0, "say")] * 6]
)  # it comes back by itself while it says something else
@given(steps=STEPS)
def test_whatever_happens_to_members_all_that_are_wanted_are_there_once(
    own_server: EmbeddedServer, steps: list[Step]
) -> None:
    with Coordinator(own_server.hosts) as looking:
        zk = looking.connect(PATIENCE_S)
        delete_all(zk, "/group")
        coordinators = [Coordinator(own_server.hosts) for _ in range(3)]
        members = [Group("/group", f"m{number}", client=client) for number, client in enumerate(coordinators)]
        wanted: dict[str, str] = {}
        try:
            for number, what in steps:
                play(own_server, zk, coordinators[number], members[number], what, wanted)
            wait_until(lambda: wanted == said(Group("/group", client=looking)))
            names = zk.get_children("/group") if zk.exists("/group") else []
            assert len(names) == len(wanted)
        finally:
            for member in members:
                member.leave(timeout=PATIENCE_S)
            for coordinator in coordinators:
                coordinator.close()
        wait_until(lambda: {} == said(Group("/group", client=looking)))


def play(
    server: EmbeddedServer,
    zk: KazooClient,
    client: Coordinator,
    member: Group,
    what: str,
    wanted: dict[str, Any],
) -> None:
    id, is_in = member.id, member.id in wanted
    if what == "join" and not is_in:
        member.join("first", timeout=PATIENCE_S)
        wanted[id] = "first"
    elif what == "say" and is_in:
        wanted[id] = f"{wanted[id]}+"
        member.update(wanted[id], timeout=PATIENCE_S)
    elif what == "leave" and is_in:
        # That it was there is not sure: its session may just have ended.
        member.leave(timeout=PATIENCE_S)
        del wanted[id]
    elif what == "expire" and client.session_id is not None:
        server.expire(client.session_id)
    elif what == "delete" and is_in:
        try:
            zk.delete(f"/group/{id}")
        except NoNodeError:
            return
