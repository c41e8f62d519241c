"""
The connection is cut, or the session ended, at one request after the other of all that a recipe sends about its path.

Each time all comes out as without it, and nothing stays. What is struck here is drawn, evenly over the requests;
``python -m tests.tools.full requests`` strikes each.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count, product
from typing import Any, NamedTuple

import pytest
from kazoo.client import KazooClient

from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.recipe_helpers import in_tasks, on_threads
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import Coordinator, GrantLostError
from zkcoord.recipes import (
    Config,
    ConfigWatch,
    Group,
    Partitioner,
    ServiceInstance,
    ServiceRegistry,
    WorkQueue,
)
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.timing

#: So many requests are struck, beginning with the first; 0: some of them.
STRUCK = int(os.environ.get("ZKCOORD_STRUCK_REQUESTS", "0"))

#: About how many requests a recipe sends here, and one of how many is struck.
USUAL, STEP = 35, 20

FAULTS = ("cut_before", "cut_after", "expire")


class Stage(NamedTuple):
    """What makes a recipe of a front end; whose session is struck, somebody else, and a client that looks."""

    make: Callable[..., Any]
    struck: Coordinator
    other: Coordinator
    zk: KazooClient
    path: str


def play_group(stage: Stage) -> None:
    member = stage.make(Group, stage.path, "it", client=stage.struck)
    other = Group(stage.path, client=stage.other)

    def said() -> dict[str, str]:
        return {id: each.data for id, each in other.members().items()}

    for data in ("first", "second"):
        member.join(data, timeout=PATIENCE_S)
        wait_until(lambda data=data: {"it": data} == said())  # type: ignore[misc]
        member.update("more", timeout=PATIENCE_S)
        wait_until(lambda: {"it": "more"} == said())
        member.leave(timeout=PATIENCE_S)
        wait_until(lambda: [] == stage.zk.get_children(stage.path))


def play_config_watch(stage: Stage) -> None:
    path, zk = stage.path, stage.zk

    def shows(value: Any) -> Callable[[Config], bool]:
        return lambda config: value == config.value

    with stage.make(ConfigWatch, path, client=stage.struck, children=True) as watch:
        assert not watch.get(timeout=PATIENCE_S).is_there
        for _ in range(2):
            zk.create(f"{path}/a", b"1", makepath=True)
            watch.wait_for(shows({"a": b"1"}), timeout=PATIENCE_S)
            zk.set(f"{path}/a", b"2")
            zk.create(f"{path}/b", b"3")
            watch.wait_for(shows({"a": b"2", "b": b"3"}), timeout=PATIENCE_S)
            zk.delete(path, recursive=True)
            watch.wait_for(shows(None), timeout=PATIENCE_S)


def play_service_registry(stage: Stage) -> None:
    with (
        stage.make(ServiceRegistry, stage.path, client=stage.struck) as registry,
        ServiceRegistry(stage.path, client=stage.other) as other,
    ):
        seen = registry.watch("s")
        ours = registry.register(ServiceInstance("s", "here", id="ours"), timeout=PATIENCE_S)
        theirs = other.register(ServiceInstance("s", "there", id="theirs"))
        ours.update(payload="new", timeout=PATIENCE_S)
        wait_until(lambda: ["new", None] == [one.payload for one in other.instances("s")])
        while ["new", None] != [one.payload for one in next(seen)]:
            pass
        theirs.deregister()
        while ["ours"] != [one.id for one in next(seen)]:
            pass
        ours.deregister(timeout=PATIENCE_S)
        wait_until(lambda: [] == stage.zk.get_children(f"{stage.path}/s"))


def play_work_queue(stage: Stage) -> None:
    with (
        WorkQueue(stage.path, client=stage.struck) as queue,
        WorkQueue(stage.path, client=stage.other) as other,
    ):
        put = {queue.put(b"work", timeout=PATIENCE_S) for _ in range(3)}
        done = set()
        for _ in put:
            try:
                with queue.claim(timeout=PATIENCE_S) as item:
                    done.add(item.id)
            except GrantLostError:  # somebody does it again
                continue

        def is_empty() -> bool:
            item = other.try_claim()
            if item is not None:
                with item:
                    done.add(item.id)
            return 0 == other.size()

        wait_until(is_empty)
        assert put == done


def play_partitioner(stage: Stage) -> None:
    members = [
        stage.make(Partitioner, stage.path, 3, name, client=client)
        for name, client in (("struck", stage.struck), ("other", stage.other))
    ]
    running = [in_thread(member.run, lambda shard: shard.lost.wait()) for member in members]

    def owned() -> list[list[int]]:
        return [sorted(member.owned()) for member in members]

    wait_until(lambda: all(shares := owned()) and [0, 1, 2] == sorted(shares[0] + shares[1]))
    assert members[1].stop(PATIENCE_S)
    wait_until(lambda: [0, 1, 2] == owned()[0])
    assert members[0].stop(PATIENCE_S)
    for each in running:
        each.result(PATIENCE_S)
    zk, path = stage.zk, stage.path
    wait_until(lambda: not any(zk.get_children(f"{path}/{name}") for name in zk.get_children(path)))


#: Work queues have a test of their own for tasks, whose items cancel them.
PLAYS = [
    (play, front)
    for play in (play_group, play_config_watch, play_service_registry, play_work_queue, play_partitioner)
    for front in ("threads", "asyncio")
    if (play, front) != (play_work_queue, "asyncio")
]
CELLS = [
    (play, front, fault, skip)
    for number, ((play, front), fault) in enumerate(product(PLAYS, FAULTS))
    for skip in (range(STRUCK) if STRUCK else range(number * 7 % STEP, USUAL, STEP))
]

_numbers = count()


@pytest.fixture(scope="module")
def own_server() -> Iterator[EmbeddedServer]:
    with EmbeddedServer(tick_time=0.1, max_session_timeout=60.0) as server:
        yield server


@pytest.fixture(scope="module")
def other(own_server: EmbeddedServer) -> Iterator[Coordinator]:
    with Coordinator(own_server.hosts) as coordinator:
        yield coordinator


@pytest.mark.parametrize(
    ("play", "front", "fault", "skip"),
    CELLS,
    ids=lambda value: value.__name__.removeprefix("play_") if callable(value) else str(value),
)
def test_it_comes_out_the_same(
    own_server: EmbeddedServer,
    other: Coordinator,
    play: Callable[[Stage], None],
    front: str,
    fault: str,
    skip: int,
) -> None:
    path = f"/path-{next(_numbers)}"
    with Coordinator(own_server.hosts, session_timeout=4.0) as struck, ExitStack() as stack:
        make = on_threads if front == "threads" else in_tasks(stack.enter_context(Tasks()))
        struck.connect(PATIENCE_S)
        strike = getattr(own_server.faults, fault)
        rule = strike(session=struck.session_id, path=f"{path}*", skip=skip, count=1)
        try:
            play(Stage(make, struck, other, other.connect(PATIENCE_S), path))
        finally:
            rule.remove()
        assert rule.hits or skip > USUAL // 2
