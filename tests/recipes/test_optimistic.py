"""`update` and `update_many`: no change is lost, and none is written on other data than it was decided on."""

import asyncio
import random
from contextlib import suppress
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

from tests.support.faults.sessions import end_session
from tests.support.front_ends.recipe_helpers import plus
from tests.support.plugins.fixtures import MakeCoordinator
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import ConfigError, ConnectionLostError, Coordinator, QueueConflictError
from zkcoord.recipes import WaitTimeoutError, update, update_async, update_many, update_many_async
from zkcoord.server import EmbeddedServer

pytestmark = [
    pytest.mark.servers("embedded", "real"),
    pytest.mark.parametrize("front", ["threads", "asyncio"]),
]


def one(front: str, *arguments: Any, **keywords: Any) -> Any:
    """`update`, on a thread or in a task."""
    if front == "threads":
        return update(*arguments, **keywords)
    return asyncio.run(update_async(*arguments, **keywords))


def many(front: str, *arguments: Any, **keywords: Any) -> Any:
    """`update_many`, on a thread or in a task."""
    if front == "threads":
        return update_many(*arguments, **keywords)
    return asyncio.run(update_many_async(*arguments, **keywords))


def test_a_change_makes_the_znode_changes_it_or_leaves_it_alone(
    coordinator: Coordinator, zk: KazooClient, path: str, front: str
) -> None:
    assert b"1" == one(front, path, plus(1), client=coordinator)
    assert b"3" == one(front, path, plus(2), client=coordinator)
    assert one(front, path, lambda data: None, client=coordinator) is None
    data, stat = zk.get(path)
    assert (b"3", 1) == (data, stat.version)
    with pytest.raises(ZeroDivisionError):
        one(front, path, lambda data: 1 // 0, client=coordinator)
    assert b"" == one(front, path, lambda data: b"", client=coordinator)


def test_who_is_overtaken_decides_anew_from_fresh_data(
    coordinator: Coordinator, zk: KazooClient, path: str, front: str
) -> None:
    seen: list[bytes | None] = []

    def change(data: bytes | None) -> bytes:
        seen.append(data)
        if len(seen) == 1:
            zk.create(path, b"somebody else's", makepath=True)
        elif len(seen) == 2:
            zk.set(path, b"again")
        elif len(seen) == 3:
            zk.delete(path)
        return b"mine"

    assert b"mine" == one(front, path, change, client=coordinator)
    assert [None, b"somebody else's", b"again", None] == seen
    assert b"mine" == zk.get(path)[0]


def test_who_is_overtaken_needs_no_rights_above_the_parent(
    coordinator: Coordinator, zk: KazooClient, path: str, front: str
) -> None:
    zk.create(f"{path}/app", makepath=True)
    zk.set_acls(path, [make_acl("world", "anyone", read=True, delete=True)])

    def change(data: bytes | None) -> bytes:
        if data is None:
            zk.create(f"{path}/app/plan", b"somebody else's")
        return b"mine"

    assert b"mine" == one(front, f"{path}/app/plan", change, client=coordinator)


@pytest.mark.timing
def test_who_is_overtaken_for_ever_gives_up_in_time(
    coordinator: Coordinator, zk: KazooClient, path: str, front: str
) -> None:
    zk.create(path, b"0", makepath=True)

    def change(data: bytes | None) -> bytes:
        zk.set(path, b"theirs")
        return b"mine"

    # The time may also be up just when a request is on its way.
    with pytest.raises(
        (WaitTimeoutError, ConnectionLostError), match=r"clients were faster|may have been applied|in time"
    ):
        one(front, path, change, client=coordinator, timeout=1.0)
    assert b"theirs" == zk.get(path)[0]


def test_no_change_of_many_writers_is_lost(
    make_coordinator: MakeCoordinator, zk: KazooClient, path: str, front: str
) -> None:
    clients = [make_coordinator() for _ in range(4)]

    def work(client: Coordinator) -> None:
        for _ in range(15):
            one(front, path, plus(1), client=client, timeout=PATIENCE_S)

    for running in [in_thread(work, client) for client in clients]:
        running.result(2 * PATIENCE_S)
    data, stat = zk.get(path)
    assert (b"60", 59) == (data, stat.version)


def test_several_znodes_change_together_or_not_at_all(
    coordinator: Coordinator, zk: KazooClient, root: str, front: str
) -> None:
    zk.ensure_path(root)
    paths = [f"{root}/{name}" for name in "abc"]
    made = many(front, paths, lambda data: dict.fromkeys(data, b"1"), client=coordinator)
    assert dict.fromkeys(paths, b"1") == made
    assert many(front, paths, lambda data: None, client=coordinator) is None
    turns: list[dict[str, bytes | None]] = []

    def change(data: dict[str, bytes | None]) -> dict[str, bytes | None]:
        turns.append(dict(data))
        if len(turns) == 1:
            zk.set(paths[2], b"seen only")  # which is not changed here, but was looked at
        return {paths[0]: b"2", paths[1]: None}

    assert {paths[0]: b"2", paths[1]: None} == many(front, paths, change, client=coordinator)
    assert [b"1", b"seen only"] == [turn[paths[2]] for turn in turns]
    assert (b"2", None) == (zk.get(paths[0])[0], zk.exists(paths[1]))
    spelt = [f"{root[1:]}/{name}/" for name in "ac"]  # as all functions take them
    assert {spelt[0]: b"3"} == many(front, spelt, lambda data: {spelt[0]: b"3"}, client=coordinator)
    assert b"3" == zk.get(paths[0])[0]


def test_what_was_not_there_must_not_have_come(
    coordinator: Coordinator, zk: KazooClient, root: str, front: str
) -> None:
    """Else two could each write their own znode because the other's was not there."""
    mine, theirs = f"{root}/mine/it", f"{root}/theirs/it"
    turns: list[bytes | None] = []

    def change(data: dict[str, bytes | None]) -> dict[str, bytes | None] | None:
        turns.append(data[theirs])
        if len(turns) == 2:  # the parents were missing at the first try
            zk.create(theirs, b"first")
        return {mine: b"x"} if data[theirs] is None else None

    assert many(front, [mine, theirs], change, client=coordinator) is None
    assert [None, None, b"first"] == turns
    assert zk.exists(mine) is None
    zk.delete(theirs)
    assert {mine: b"x"} == many(front, [mine, theirs], change, client=coordinator)
    assert [b"x", None] == [zk.get(mine)[0], zk.exists(theirs)]


def test_a_missing_directory_is_told_as_missing_each_time(
    coordinator: Coordinator, root: str, front: str
) -> None:
    """It is created with the others, not before them with empty data."""
    paths, turns = [f"{root}/new/above", f"{root}/new/above/below"], []

    def change(data: dict[str, bytes | None]) -> dict[str, bytes | None]:
        turns.append(list(data.values()))
        return dict.fromkeys(data, b"x")

    assert dict.fromkeys(paths, b"x") == many(front, paths, change, client=coordinator)
    assert [[None, None]] * 2 == turns  # the parents were missing at the first try


def test_a_directory_is_deleted_with_what_is_in_it_and_else_told(
    coordinator: Coordinator, zk: KazooClient, root: str, front: str
) -> None:
    above, below = f"{root}/above", f"{root}/above/below"
    zk.create(below, makepath=True)
    with pytest.raises(QueueConflictError, match="children"):
        many(front, [above], dict.fromkeys, client=coordinator, timeout=PATIENCE_S)
    for paths in ([above, below], [below, above]):
        assert dict.fromkeys(paths) == many(front, paths, dict.fromkeys, client=coordinator)
        assert zk.exists(above) is None
        new = dict.fromkeys(paths, b"x")
        assert new == many(front, paths, lambda data, new=new: new, client=coordinator)
    assert {below: None} == many(front, [above, below], lambda data: {below: None}, client=coordinator)
    assert {above: None} == many(front, [above, below], lambda data: {above: None}, client=coordinator)


def test_money_is_moved_and_never_made(
    make_coordinator: MakeCoordinator, zk: KazooClient, root: str, front: str
) -> None:
    """Three movers between four accounts: each balance is exact. In the sum, lost updates can cancel out."""
    zk.ensure_path(root)
    accounts = [f"{root}/account-{number}" for number in range(4)]
    for account in accounts:
        zk.create(account, b"100")
    draw = random.Random(7)
    routes = [[draw.sample(accounts, 2) for _ in range(12)] for _ in range(3)]

    def move(client: Coordinator, pairs: list[list[str]]) -> None:
        for pair in pairs:

            def change(data: dict[str, bytes | None], pair: list[str] = pair) -> dict[str, bytes]:
                here, there = (int(data[account] or b"0") for account in pair)
                return {pair[0]: str(here - 1).encode(), pair[1]: str(there + 1).encode()}

            assert many(front, pair, change, client=client, timeout=PATIENCE_S)

    running = [in_thread(move, make_coordinator(), pairs) for pairs in routes]
    for each in running:
        each.result(2 * PATIENCE_S)
    moves = [pair for pairs in routes for pair in pairs]
    balances = [
        100 + sum((account == to) - (account == source) for source, to in moves) for account in accounts
    ]
    assert balances == [int(zk.get(account)[0]) for account in accounts]
    assert 72 == sum(zk.exists(account).version for account in accounts)


def test_wrong_use(coordinator: Coordinator, root: str, front: str) -> None:
    path = f"{root}/wrong"
    for change, match in (
        (lambda data: "text", "must return bytes"),
        (lambda data: b"x" * 1_000_001, "1000000 at most"),
    ):
        with pytest.raises(ConfigError, match=match):
            one(front, path, change, client=coordinator)
    for data in (b"data", asyncio.sleep):
        with pytest.raises(ConfigError, match="change must be a plain function"):
            one(front, path, data, client=coordinator)
        with pytest.raises(ConfigError, match="change must be a plain function"):
            many(front, [path], data, client=coordinator)
    for paths, match in (
        ("/a", "list of paths"),
        ([], "1 to 100"),
        (["/a", "/a"], "different"),
        ([5], "must be str"),
    ):
        with pytest.raises(ConfigError, match=match):
            many(front, paths, lambda data: data, client=coordinator)
    for changed, match in (
        ([], "dict or None"),
        ({"/other": b""}, "was not given"),
        ({path: 5}, "bytes"),
        ({path: b"x" * 600_000, f"{root}/too": b"x" * 600_000}, "the transaction has 1200... bytes"),
    ):
        with pytest.raises(ConfigError, match=match):
            many(front, [path, f"{root}/too"], lambda data, changed=changed: changed, client=coordinator)
    with pytest.raises(ConfigError, match="timeout"):
        one(front, path, plus(1), client=coordinator, timeout=-1)


@pytest.mark.timing
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("operation", ["sync", "getData", "create", "setData", "multi"])
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_a_break_at_each_request_is_got_over_or_told(
    server: EmbeddedServer, front: str, operation: str, fault: str
) -> None:
    with Coordinator(server.hosts, session_timeout=2.0) as coordinator, Coordinator(server.hosts) as other:
        zk = other.connect(PATIENCE_S)
        coordinator.connect(PATIENCE_S)
        # Both sessions send heartbeats, syncs among them: the fault is for this one.
        struck = getattr(server.faults, fault)(operation=operation, session=coordinator.session_id)
        told: list[bool] = []
        for _ in range(3):
            try:
                if operation == "multi":
                    many(front, ["/a"], lambda data: {"/a": plus(1)(data["/a"])}, client=coordinator)
                else:
                    one(front, "/a", plus(1), client=coordinator)
            except ConnectionLostError as error:
                told.append(error.maybe_applied)
        assert struck.hits
        value = int(zk.get("/a")[0]) if zk.exists("/a") else 0
        if operation in ("sync", "getData"):
            assert (3, []) == (value, told)
        else:  # a write without an answer is told, and done or not
            assert [True] == told
            assert value in (2, 3)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_sessions_that_end_and_parents_that_go_are_got_over(server: EmbeddedServer, front: str) -> None:
    with Coordinator(server.hosts, session_timeout=2.0) as coordinator, Coordinator(server.hosts) as other:
        zk = other.connect(PATIENCE_S)
        turns: list[bytes | None] = []

        def change(data: bytes | None) -> bytes:
            turns.append(data)
            if len(turns) == 1:
                end_session(coordinator.client, server.hosts)
            elif len(turns) == 2 and zk.exists("/deep"):
                zk.delete("/deep", recursive=True)
            return b"x"

        for _ in range(3):
            with suppress(ConnectionLostError):
                one(front, "/deep/below", change, client=coordinator)
        assert b"x" == zk.get("/deep/below")[0]


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server(front: str) -> None:
    with Coordinator("127.0.0.1:1") as coordinator, pytest.raises(ConnectionLostError):
        one(front, "/a", plus(1), client=coordinator, timeout=0.2)
