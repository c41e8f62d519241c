"""`zkcoord.znodes`, for threads and for tasks: reads, writes, and states that always arrive."""

import asyncio
import gc
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from kazoo.protocol.states import ZnodeStat
from kazoo.security import make_acl, make_digest_acl

from tests.support.faults.sessions import end_session
from tests.support.front_ends.fronts import Tasks
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, ConfigError, ConnectionLostError, Coordinator, znodes
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.znodes import follow as for_threads
from zkcoord._stores.zookeeper.znodes import follow_async as for_tasks
from zkcoord.recipes import update_many
from zkcoord.server import EmbeddedServer

Front = Callable[..., Any]


@pytest.fixture(params=["threads", "asyncio"])
def do(request: pytest.FixtureRequest) -> Iterator[Front]:
    """``do("get", path)`` calls `znodes.get`, or awaits `znodes.get_async`; followers are iterators for threads."""
    if request.param == "threads":
        yield lambda name, *arguments, **more: getattr(znodes, name)(*arguments, **more)
        return
    with Tasks() as tasks:

        def call(name: str, *arguments: Any, **more: Any) -> Any:
            function = getattr(znodes, f"{name}_async")
            if name != "follow":
                return tasks.call(lambda: function(*arguments, **more))
            return Followed(tasks, function(*arguments, **more))

        yield call


class Followed:
    """A follower for tasks, as an iterator."""

    def __init__(self, tasks: Tasks, follower: znodes.AsyncFollower) -> None:
        self._tasks, self._follower = tasks, follower
        self.close = follower.close

    def __iter__(self) -> Followed:
        return self

    def __next__(self) -> Any:
        try:
            return self._tasks.call(self._next)
        except LookupError:
            raise StopIteration from None

    async def _next(self) -> Any:
        try:
            return await self._follower.__anext__()
        except StopAsyncIteration:
            raise LookupError from None


@pytest.mark.servers("embedded", "real")
def test_reads_and_writes(do: Front, coordinator: Coordinator, path: str) -> None:
    assert (None, None) == (do("get", path, client=coordinator), do("children", path, client=coordinator))
    assert (None, False) == (do("set", path, b"", client=coordinator), do("delete", path, client=coordinator))

    assert do("create", f"{path}/a/b", b"1", client=coordinator)  # with what is missing above it
    assert not do("create", f"{path}/a/b", b"2", client=coordinator)
    data, stat = do("get", f"{path}/a/b", client=coordinator)
    assert (b"1", 0) == (data, stat.version)
    assert ["a"] == do("children", path, client=coordinator)
    assert do("values", f"{path}/none", client=coordinator) is None
    assert {"b": b"1"} == data_of(do("values", f"{path}/a", client=coordinator))

    assert 1 == do("set", f"{path}/a/b", b"2", version=0, client=coordinator)
    assert do("set", f"{path}/a/b", b"3", version=0, client=coordinator) is None
    assert not do("delete", f"{path}/a/b", version=0, client=coordinator)
    assert do("delete", f"{path}/a/b", client=coordinator)

    assert do("replace", f"{path}/c", None, b"1", client=coordinator)
    found = do("get", f"{path}/c", client=coordinator)
    assert do("replace", f"{path}/c", found, b"2", client=coordinator)
    assert not do("replace", f"{path}/c", found, b"3", client=coordinator)
    assert not do("replace", f"{path}/c", None, b"3", client=coordinator)

    assert do("create", f"{path}/mine", ephemeral=True, client=coordinator)
    assert coordinator.session_id == do("get", f"{path}/mine", client=coordinator).stat.ephemeralOwner


@pytest.mark.servers("embedded", "real")
def test_a_znode_without_any_data_is_like_an_empty_one(
    do: Front, coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    """``create PATH`` in ZooKeeper's own shell makes such znodes, and operators prepare paths with it."""
    zk.create(f"{path}/a", None, makepath=True)
    assert b"" == do("get", f"{path}/a", client=coordinator).data
    assert {"a": b""} == data_of(do("values", path, client=coordinator))
    assert b"" == next(do("follow", f"{path}/a", client=coordinator)).data


@pytest.mark.servers("embedded", "real")
def test_a_missing_chroot_is_made_and_its_root_is_a_znode_like_others(
    do: Front, hosts: str, root: str
) -> None:
    with Coordinator(f"{hosts}{root}/two/more") as coordinator:
        states = do("follow", "/", "children", client=coordinator)
        assert next(states) is None
        assert do("create", "/a/b", client=coordinator)
        assert ["a"] == do("children", "/", client=coordinator)
        while ["a"] != next(states):
            pass
    with Coordinator(f"{hosts}{root}/others/too") as coordinator:
        assert update_many(["/a", "/b"], lambda found: dict.fromkeys(found, b"1"), client=coordinator)


def test_one_deadline_for_all_and_the_errors_of_the_library(do: Front, server: EmbeddedServer) -> None:
    with Coordinator("127.0.0.1:1") as nowhere:
        began, deadline = time.monotonic(), znodes.Deadline(0.2)
        for name in ("get", "children", "values", "create", "set", "delete"):
            with pytest.raises(ConnectionLostError) as lost:
                do(name, "/a", *([b""] if name == "set" else []), client=nowhere, timeout=deadline)
            assert not lost.value.maybe_applied
        assert time.monotonic() - began < PATIENCE_S
    for use in (
        lambda: do("get", "/a/../b"),
        lambda: do("get", "/a", timeout=-1),
        lambda: do("follow", "/a", "all"),
    ):
        with pytest.raises(ConfigError):
            use()
    with pytest.raises(AcquireCancelledError):
        do("get", "/a", client=nowhere)

    with Coordinator(server.hosts) as coordinator:
        coordinator.connect(PATIENCE_S)
        with server.faults.fail(path="/a", count=2) as throttled:
            assert do("create", "/a", client=coordinator)
        assert 2 == throttled.hits


def test_the_present_state_comes_again_after_the_end_of_a_session(do: Front, server: EmbeddedServer) -> None:
    """An ephemeral znode may have come and gone with it, unseen."""
    with Coordinator(server.hosts) as coordinator:
        states = do("follow", "/a", client=coordinator)
        assert next(states) is None
        assert coordinator.session_id is not None
        server.expire(coordinator.session_id)
        assert next(states) is None
        states.close()


def test_a_znode_that_comes_and_goes_at_once_is_news(do: Front, server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator, Coordinator(server.hosts) as other:
        states = do("follow", "/a", client=coordinator)
        assert next(states) is None
        zk = other.connect(PATIENCE_S)
        with server.faults.delay(0.2, session=coordinator.session_id):
            zk.create("/a")
            waiting = in_thread(next, states)
            zk.delete("/a")
            assert waiting.result(PATIENCE_S) is None
        states.close()


def test_a_write_without_an_answer_is_not_repeated(do: Front, server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator:
        assert do("create", "/a", b"0", client=coordinator)
        with server.faults.cut_after(operation="setData"), pytest.raises(ConnectionLostError) as lost:
            do("set", "/a", b"1", client=coordinator)
        assert lost.value.maybe_applied
        assert do("get", "/a", client=coordinator).stat.version == 1


@pytest.mark.servers("embedded", "real")
def test_a_watch_of_children_tells_once(do: Front, coordinator: Coordinator, path: str) -> None:
    news, told = znodes.Event(), []

    def watch() -> None:
        told.append(path)
        news.set()

    assert do("create", path, client=coordinator)
    assert [] == do("children", path, watch=watch, client=coordinator)
    assert not news.wait(0.0)
    for name in "ab":
        do("create", f"{path}/{name}", client=coordinator)
    assert news.wait(PATIENCE_S)
    assert news.is_set()
    assert [path] == told


def test_any_thread_wakes_all_who_wait_for_an_event() -> None:
    async def wait() -> list[bool]:
        news = znodes.AsyncEvent()
        assert not await news.wait(0.0)
        waiting = [asyncio.create_task(news.wait(PATIENCE_S)) for _ in range(3)]
        await asyncio.sleep(0)  # they begin
        await asyncio.to_thread(news.set)
        return [*await asyncio.gather(*waiting), await news.wait()]

    assert [True] * 4 == asyncio.run(wait())

    news = znodes.Event()
    threads = [in_thread(news.wait, PATIENCE_S) for _ in range(3)]
    news.set()
    assert [True] * 3 == [thread.result(PATIENCE_S) for thread in threads]


def test_a_pause_leaves_the_programs_random_numbers_alone(do: Front) -> None:
    def is_alone() -> bool:
        before = random.getstate()
        do("backoff", 1)
        return before == random.getstate()

    assert any(is_alone() for _ in range(20))  # other libraries' threads may draw some


def data_of(state: Any) -> Any:
    if isinstance(state, dict):
        return {name: node.data for name, node in state.items()}
    return state.data if isinstance(state, znodes.Znode) else state


FOLLOWED = [
    ("value", [b"0", b"1", None, b"2"]),
    ("children", [["a"], ["a", "b"], None, ["c"]]),
    ("values", [{"a": b"0"}, {"a": b"0", "b": b"1"}, None, {"c": b"2"}]),
    (
        "tree",
        [
            {"": b"0", "a": b"0", "a/x": b"0"},
            {"": b"1", "a": b"0", "a/x": b"0", "b": b"1", "b/x": b"1"},
            None,
            {"": b"2", "c": b"2", "c/x": b"2"},
        ],
    ),
]


@pytest.mark.timing
@pytest.mark.servers("embedded", "real")
@pytest.mark.parametrize(("what", "states"), FOLLOWED, ids=[what for what, _ in FOLLOWED])
def test_the_newest_state_arrives_over_lost_sessions_deletion_and_re_creation(
    do: Front, make_coordinator: Any, hosts: str, path: str, what: str, states: list[Any]
) -> None:
    mine, zk = make_coordinator(), make_coordinator().connect(PATIENCE_S)
    states = [None, *states]
    follower = do("follow", path, what, client=mine)

    def shows(expected: Any) -> None:
        """States in between may come; none after this one."""
        while data_of(state := in_thread(next, follower).result(PATIENCE_S)) != expected:
            assert data_of(state) not in states[states.index(expected) + 1 :]

    def write(name: str, data: bytes) -> None:
        zk.ensure_path(path)
        zk.create(f"{path}/{name}", data)
        zk.create(f"{path}/{name}/x", data)
        zk.set(path, data)

    shows(None)
    write("a", b"0")
    shows(states[1])
    end_session(mine.client, hosts)
    write("b", b"1")
    shows(states[2])
    waiting = in_thread(next, follower)
    zk.delete(path, recursive=True)
    states[0] = states[1]
    while waiting.result(PATIENCE_S) is not None:
        waiting = in_thread(next, follower)
    write("c", b"2")
    shows(states[4])

    waiting = in_thread(next, follower, "end")
    with suppress(TimeoutError):
        while data_of(waiting.result(0.1)) == states[4]:  # once more, if it was read while we still wrote
            waiting = in_thread(next, follower, "end")
    assert not waiting.done()
    follower.close()
    assert "end" == waiting.result(PATIENCE_S)


def test_children_made_again_between_two_requests_of_a_follower_are_not_missed(
    do: Front, server: EmbeddedServer
) -> None:
    with Coordinator(server.hosts) as mine, Coordinator(server.hosts) as other:
        zk = other.connect(PATIENCE_S)
        again = [f"/a/{number}" for number in range(8)]
        for name in ("/a/slow", *again):
            zk.create(name, b"old", makepath=True)
        follower = do("follow", "/a", "values", client=mine)
        next(follower)

        def follow() -> None:
            while list(data_of(next(follower)).values()).count(b"new") < len(again):
                pass

        # While it reads one child, the others go: it asks for them and for the list in one batch, in any order.
        slow = server.faults.delay(0.2, session=mine.session_id, operation="getData", path="/a/slow", count=1)
        late = server.faults.delay(0.2, session=mine.session_id, operation="getChildren*", path="/a", count=1)
        following = in_thread(follow)
        zk.set("/a/slow", b"changed")
        wait_until(lambda: slow.hits)
        for name in again:
            zk.delete(name)
        wait_until(lambda: late.hits)
        for name in again:
            zk.create(name, b"new")
        following.result(PATIENCE_S)


def test_a_follower_shows_no_child_without_the_znode() -> None:
    """After `deleteall`, both were created again between two reads. `DoubleBarrier.enter` raised a `KeyError`."""
    follower = znodes.follow("/a", "tree")
    follower._store_reply("/a", None)
    follower._store_reply("/a/b", (b"", ZnodeStat(*range(11))))
    assert follower._state() is None


def test_a_follower_shows_no_znode_without_its_parent(
    do: Front, coordinator: Coordinator, zk: KazooClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The parent was created between the requests for its data and for its children."""
    child, answers = f"{path}/a", []
    get, get_children = KazooClient.get_async, KazooClient.get_children_async

    def get_late(client: KazooClient, where: str, **more: Any) -> Any:
        is_first = where == child and not answers
        if is_first:
            zk.delete(child)
        answer = get(client, where, **more)
        if is_first:
            answers.append(answer)
        return answer

    def get_children_late(client: KazooClient, where: str, **more: Any) -> Any:
        if where == child and not zk.exists(child):
            answers[0].wait(PATIENCE_S)
            zk.create(f"{child}/x", makepath=True)
        return get_children(client, where, **more)

    zk.create(child, makepath=True)
    follower = do("follow", path, "tree", client=coordinator)
    assert ["", "a"] == sorted(next(follower))
    monkeypatch.setattr(KazooClient, "get_async", get_late)
    monkeypatch.setattr(KazooClient, "get_children_async", get_children_late)
    zk.set(child, b"new")
    state = next(follower)
    while "a/x" not in state:
        state = next(follower)
    assert ["", "a", "a/x"] == sorted(state)


def test_closing_a_follower_ends_it_at_every_moment(
    do: Front, coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between two steps, it was missed: the follower went on for half a minute."""
    follower = do("follow", path, client=coordinator)
    assert next(follower) is None
    for each in (for_tasks, for_threads):

        class Late(each.OneShotEvent):  # type: ignore[name-defined,misc]
            def __init__(self) -> None:
                follower.close()
                super().__init__()

        monkeypatch.setattr(each, "OneShotEvent", Late)
        monkeypatch.setattr(each, "_REREAD_INTERVAL_S", 3 * PATIENCE_S)
    assert "end" == in_thread(next, follower, "end").result(PATIENCE_S)


def test_closing_a_follower_ends_it_without_a_server(do: Front) -> None:
    with Coordinator("127.0.0.1:1") as nowhere:
        follower = do("follow", "/a", client=nowhere)
        waiting = in_thread(next, follower, "end")
        wait_until(lambda: nowhere.client.state_listeners)
        follower.close()
        assert "end" == waiting.result(PATIENCE_S)


def test_a_follower_tells_that_it_could_not_connect(do: Front, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ended as if it had been closed, and what keeps znodes tried again without a pause."""

    def fail() -> None:
        raise OSError("too many open files")

    with Coordinator("127.0.0.1:1") as coordinator:
        monkeypatch.setattr(coordinator, "_start", fail)
        with pytest.raises(ConnectionLostError, match="too many open files"):
            next(do("follow", "/it", client=coordinator))


@pytest.mark.timing
def test_a_client_that_cannot_connect_is_not_asked_all_the_time(
    do: Front, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its error comes at once, and whoever tries again until a deadline kept a processor busy."""
    tries: list[None] = []

    def fail() -> None:
        tries.append(None)
        raise OSError("too many open files")

    with Coordinator("127.0.0.1:1") as coordinator:
        monkeypatch.setattr(coordinator, "_start", fail)
        with pytest.raises(ConnectionLostError, match="too many open files"):
            do("make", znodes.Record("/it", "test"), client=coordinator, timeout=0.5)
    assert len(tries) < 10


def test_a_follower_does_not_show_what_only_others_watch(
    do: Front, coordinator: Coordinator, path: str
) -> None:
    """A setting below a child, which another follower watched, was shown among the children."""
    child, below = f"{path}/eu", f"{path}/eu/limit"
    do("create", below, b"1", client=coordinator)
    values = do("follow", path, "values", client=coordinator)
    other = do("follow", below, client=coordinator)
    assert (["eu"], b"1") == ([*next(values)], next(other).data)
    do("set", below, b"2", client=coordinator)
    assert b"2" == next(other).data
    do("set", child, b"new", client=coordinator)
    assert {"eu": b"new"} == {name: node.data for name, node in next(values).items()}


def test_paths_that_nobody_follows_any_more_are_forgotten(do: Front, server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator:
        for number in range(3):
            next(do("follow", f"/followed/{number}", client=coordinator))

        watchers = [each._watchers.get(coordinator.client) for each in (for_tasks, for_threads)]
        wait_until(lambda: gc.collect() >= 0 and not any(one._followers for one in watchers if one))


@pytest.mark.timing
def test_following_ends_with_its_time_and_with_its_coordinator(do: Front, server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator:
        assert [None] == list(do("follow", "/a", client=coordinator, timeout=0))  # one look
        states = list(do("follow", "/a", client=coordinator, timeout=0.1))
        assert states in ([None], [])  # [] on a busy machine
        follower = do("follow", "/a", client=coordinator)
        assert next(follower) is None
        waiting = in_thread(next, follower)
        wait_until(lambda: coordinator.client.state_listeners)
    assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)
    with Coordinator("127.0.0.1:1") as nowhere:
        assert [] == list(do("follow", "/a", client=nowhere, timeout=0.1))


def test_many_children_come_with_one_request(do: Front, server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator:
        zk = coordinator.connect(PATIENCE_S)
        zk.create("/many")
        for begin in range(0, 600, 200):
            creates = zk.transaction()
            for number in range(begin, begin + 200):
                creates.create(f"/many/{number:05}")
            creates.commit()
        with server.faults.delay(0.0, path="/many*") as asked:
            follower = do("follow", "/many", "children", client=coordinator)
            assert [f"{number:05}" for number in range(600)] == next(follower)
        assert 2 == asked.hits  # with the sync before it
        assert 600 == len(next(iter(do("follow", "/many", "values", client=coordinator))))


def test_a_transaction_does_all_or_nothing(coordinator: Coordinator, path: str) -> None:
    def write(names: str) -> bool:
        return znodes.transaction(
            lambda writes: [writes.create(f"{path}{name}", b"") for name in names], client=coordinator
        )

    znodes.create(path, client=coordinator)
    assert write("ab")
    assert not write("ca")
    assert znodes.get(f"{path}c", client=coordinator) is None
    with pytest.raises(
        ConfigError, match="the transaction has"
    ):  # else the server would close the connection
        write("c" * 40_000)


def test_new_znodes_have_the_coordinators_acl(do: Front, server: EmbeddedServer) -> None:
    auth, acl = [("digest", "app:secret")], [make_digest_acl("app", "secret", all=True)]
    borrowed = KazooClient(server.hosts, auth_data=auth)
    borrowed.start(PATIENCE_S)
    with (
        Coordinator(server.hosts, auth=auth, acl=acl) as own,
        Coordinator(kazoo=borrowed, acl=acl) as other,
    ):
        own.connect(PATIENCE_S).create("/by-kazoo")
        assert do("transaction", lambda writes: writes.create("/own"), client=own)
        assert do("transaction", lambda writes: writes.create("/other"), client=other)
        assert [acl] * 3 == [borrowed.get_acls(path)[0] for path in ("/by-kazoo", "/own", "/other")]
    borrowed.stop()
    borrowed.close()


def test_a_chroot_that_may_not_be_made_is_an_error_at_once(do: Front, server: EmbeddedServer) -> None:
    """There were requests without a pause until the time was up, and then an error of kazoo's."""
    with Coordinator(server.hosts) as coordinator:
        client = coordinator.connect(PATIENCE_S)
        client.create("/open")
        client.set_acls("/", [make_digest_acl("admin", "secret", all=True)])
    with (
        Coordinator(f"{server.hosts}/closed/deep") as coordinator,
        pytest.raises(ConfigError, match=r"may not do that.*\n/closed: the ACL of / denies CREATE$"),
    ):
        do("create", "/a", client=coordinator, timeout=None)
    with Coordinator(f"{server.hosts}/open/deep") as coordinator:
        assert do("create", "/a", client=coordinator)


def test_a_recipe_writes_nothing_if_its_znodes_exist(do: Front, server: EmbeddedServer) -> None:
    """Each new `WorkQueue` sent five creates, which needed the right to create these directories, too."""
    record = znodes.Record("/queue", "work-queue")
    with Coordinator(server.hosts) as coordinator:
        do("make", record, "items", "items/0100", client=coordinator)
        for path in ("/queue", "/queue/items"):
            coordinator.client.set_acls(path, [make_acl("world", "anyone", read=True)])
        assert "work-queue" == do("make", record, "items", "items/0100", client=coordinator)["recipe"]


@pytest.mark.parametrize("chroot", ["", "/open"])
def test_a_parent_that_is_deleted_meanwhile_is_made_again(
    do: Front, server: EmbeddedServer, monkeypatch: pytest.MonkeyPatch, chroot: str
) -> None:
    """These credentials may not create the chroot, which exists."""
    with Coordinator(server.hosts) as coordinator:
        client = coordinator.connect(PATIENCE_S)
        client.create("/open/a", makepath=True)
        client.set_acls("/", [make_digest_acl("admin", "secret", all=True)])
    with Coordinator(f"{server.hosts}{chroot}") as coordinator:
        client, refusals = coordinator.connect(PATIENCE_S), [NoNodeError()]
        ask = kazoo_private.send_request

        def create_late(*arguments: Any, **more: Any) -> Any:
            if not refusals:
                return ask(*arguments, **more)
            answer = client.handler.async_result()
            answer.set_exception(refusals.pop())
            return answer

        monkeypatch.setattr(kazoo_private, "send_request", create_late)
        assert do("create", "/a/b" if chroot else "/open/a/b", client=coordinator)
        assert not refusals


@pytest.mark.parametrize("version", [2**40, "1", None])
def test_a_wrong_version_harms_no_connection(do: Front, server: EmbeddedServer, version: Any) -> None:
    """Such as a zxid: packing it ended the connection that all locks share."""
    with Coordinator(server.hosts) as coordinator:
        session = coordinator.connect(PATIENCE_S).client_id
        for use in (
            lambda: do("set", "/", b"", version=version, client=coordinator),
            lambda: do("delete", "/a", version=version, client=coordinator),
        ):
            with pytest.raises(ConfigError, match="version must be an integer"):
                use()
        if isinstance(version, int):
            with pytest.raises(ConfigError, match="version must be an integer"):
                do("transaction", lambda writes: writes.check("/", version), client=coordinator)
        assert session == coordinator.client.client_id


@pytest.mark.parametrize("left", [b"first", b"second"])
def test_clean_ups_of_one_path_do_not_replace_each_other(server: EmbeddedServer, left: bytes) -> None:
    """
    Two creates at one path were broken off, and only one of them was applied.

    If only the newest clean-up counted, the znode would stay as long as its session: a work queue's item was stuck.
    """
    with Coordinator(server.hosts) as coordinator:
        client = coordinator.connect(PATIENCE_S)
        client.create("/claim", left, ephemeral=True)
        with server.faults.stall(session=coordinator.session_id):  # none is over before the next begins
            for data in (b"first", b"second"):
                znodes.delete_later("/claim", data, client=coordinator)
        wait_until(lambda: client.exists("/claim") is None)


def test_a_clean_up_spares_what_another_client_has_created_since(
    server: EmbeddedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its session ended between the read and the delete: two consumers worked on one item of a work queue."""
    delete = znodes.delete
    with Coordinator(server.hosts) as coordinator, Coordinator(server.hosts) as other:
        coordinator.connect(PATIENCE_S).create("/claim", b"mine", ephemeral=True)

        def late(path: str, **more: Any) -> bool:
            ended = coordinator.session_id
            server.expire(ended)
            znodes.create(path, b"other", client=other)
            wait_until(lambda: coordinator.session_id != ended and coordinator.client.connected)
            return delete(path, **more)

        monkeypatch.setattr("zkcoord._stores.zookeeper.znodes.calls.delete", late)
        znodes.delete_later("/claim", b"mine", client=coordinator)
        for thread in threading.enumerate():
            if thread.name == "zkcoord-delete":
                thread.join(PATIENCE_S)
        assert b"other" == other.client.get("/claim")[0]


@pytest.mark.parametrize("data", ["text", None, 17])
def test_data_must_be_bytes(do: Front, path: str, data: Any) -> None:
    for write in ("create", "set"):
        with pytest.raises(ConfigError, match=r"data must be bytes, not .*: encode it"):
            do(write, path, data)


def test_watch_must_be_a_plain_function(do: Front, path: str) -> None:
    """A coroutine would never run."""

    async def changed() -> None:
        """Be called."""

    with pytest.raises(ConfigError, match="watch must be a plain function"):
        do("children", path, watch=changed)


def test_nothing_is_imported_at_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    """An item of a module ended with the traceback of an ImportError."""
    monkeypatch.delattr(znodes, "_calls", raising=False)
    monkeypatch.setitem(sys.modules, "zkcoord._stores.zookeeper.znodes.calls", None)  # cannot be imported
    monkeypatch.setattr(sys, "is_finalizing", lambda: True)
    znodes.delete_later("/claim", b"", client=Coordinator("127.0.0.1:1"))
