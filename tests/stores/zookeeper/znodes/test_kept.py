"""`zkcoord.znodes.Kept`: a znode that comes back by itself, and is deleted for certain."""

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_digest_acl

from tests.support.faults.sessions import end_session
from tests.support.front_ends.fronts import Tasks
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import AlreadyHeldError, ConnectionLostError, Coordinator, QueueConflictError
from zkcoord._stores.zookeeper.znodes import persistent_znode as _keeping
from zkcoord.coordinator import redirected
from zkcoord.recipes import ServiceInstance, ServiceRegistry
from zkcoord.server import EmbeddedServer
from zkcoord.znodes import AsyncKept, Kept, get, in_background

Make = Callable[..., Any]


@pytest.fixture(params=["threads", "asyncio"])
def make(request: pytest.FixtureRequest) -> Iterator[Make]:
    """``make(path, …)``: a `Kept`, or an `AsyncKept` with its face."""
    if request.param == "threads":
        yield Kept
        return
    with Tasks() as tasks:
        tasks.twins = (*tasks.twins, AsyncKept)
        yield lambda *arguments, **more: tasks.face(AsyncKept(*arguments, **more))


def delete_both(zk: KazooClient, node: str, above: str) -> None:
    """At once, or it would be made again in between."""
    deletes = zk.transaction()
    deletes.delete(node)
    deletes.delete(above)
    assert [True, True] == deletes.commit()


@pytest.mark.servers("embedded", "real")
def test_it_comes_back_until_it_is_deleted(
    make: Make, coordinator: Coordinator, hosts: str, zk: KazooClient, path: str
) -> None:
    node = f"{path}/it"
    kept = make(node, client=coordinator)
    assert not kept.delete()
    kept.set(b"1")
    kept.set(b"2")
    assert (b"2", True, None) == (kept.data, kept.is_there, kept.ended)
    for strike in (
        lambda: end_session(coordinator.client, hosts),
        lambda: zk.delete(node),
        lambda: delete_both(zk, node, path),
    ):
        before = zk.exists(node).czxid
        strike()
        wait_until(lambda before=before: (stat := zk.exists(node)) and stat.czxid > before)  # type: ignore[misc]
        wait_until(lambda: kept.is_there)
        assert b"2" == zk.get(node)[0]
    assert kept.delete()
    assert (None, False, "deleted") == (kept.data, kept.is_there, kept.ended)
    assert not zk.exists(node)
    kept.set(b"3")
    assert kept.ended is None
    assert kept.delete()


@pytest.mark.servers("embedded")
def test_it_waits_until_the_session_of_a_killed_process_has_ended(
    make: Make, coordinator: Coordinator, zk: KazooClient, hosts: str, path: str
) -> None:
    zk.create(path, b"left behind", ephemeral=True, makepath=True)
    kept = make(path, client=coordinator)
    setting = in_thread(lambda: kept.set(b"new", timeout=PATIENCE_S))
    wait_until(lambda: kept._refused or setting.done())
    end_session(zk, hosts)
    setting.result(PATIENCE_S)
    assert b"new" == coordinator.client.get(path)[0]


@pytest.mark.slow
@pytest.mark.servers("embedded")
def test_a_successor_may_delete_first_and_create_then(
    make: Make, coordinator: Coordinator, zk: KazooClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As Curator's service discovery does."""
    monkeypatch.setattr(_keeping, "SUCCESSOR_S", 3.0)
    kept = make(path, client=coordinator, takes_over=True)
    kept.set(b"ours")

    zk.delete(path)
    time.sleep(0.2)  # in which it would be made again
    zk.create(path, b"theirs")

    wait_until(lambda: "replaced" == kept.ended)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_the_first_one_has_the_path_or_the_last_one(
    make: Make, make_coordinator: Callable[[], Coordinator], zk: KazooClient, path: str
) -> None:
    first, second = (make(path, client=make_coordinator()) for _ in range(2))
    first.set(b"first")
    with pytest.raises(AlreadyHeldError):
        second.set(b"second", timeout=ANSWER_S)
    first.delete()
    wait_until(lambda: second.is_there)  # it was tried again
    second.delete()

    first, second = (make(path, client=make_coordinator(), takes_over=True) for _ in range(2))
    first.set(b"same")
    second.set(b"same")
    wait_until(lambda: "replaced" == first.ended)
    assert not first.delete()
    assert second.is_there
    second.delete()


@pytest.mark.timing
@pytest.mark.parametrize("chroot", ["", "/open"])
def test_it_need_not_be_allowed_to_create_a_parent_that_exists(
    make: Make, monkeypatch: pytest.MonkeyPatch, chroot: str
) -> None:
    """If another client was faster, the error was about the credentials."""
    with EmbeddedServer() as server, Coordinator(server.hosts) as other:
        zk = other.connect(PATIENCE_S)
        zk.create("/open")
        zk.set_acls("/", [make_digest_acl("admin", "secret", all=True)])
        transaction = _keeping.znodes.transaction_async

        async def late(*arguments: Any, **more: Any) -> bool:
            if not zk.exists("/open/it"):
                zk.create("/open/it", b"theirs", ephemeral=True)
            return await transaction(*arguments, **more)

        monkeypatch.setattr(_keeping.znodes, "transaction_async", late)
        with Coordinator(f"{server.hosts}{chroot}") as coordinator:
            kept = make("/it" if chroot else "/open/it", client=coordinator)
            with pytest.raises((AlreadyHeldError, ConnectionLostError)):
                kept.set(b"ours", timeout=0.1)
            assert isinstance(wait_until(lambda: kept._refused), AlreadyHeldError)


@pytest.mark.servers("embedded")
def test_who_waits_for_what_is_no_longer_wanted_goes_on(coordinator: Coordinator, path: str) -> None:
    kept = Kept(path, client=coordinator)
    kept.set(b"1")
    answers = [
        kept._request_state(data) for data in (b"2", b"3", None)
    ]  # before anything can be done about them
    answers.append(
        kept._request_state(b"4", is_change=True)
    )  # of another thread, which has not seen the delete
    for answer in answers:
        answer.result(PATIENCE_S)
    assert "deleted" == kept.ended


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_one_that_is_not_ephemeral_is_made_once(
    make: Make, coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    kept = make(path, client=coordinator, ephemeral=False)
    kept.set(b"1")
    zk.delete(path)
    with pytest.raises(TimeoutError):
        in_thread(wait_until, lambda: zk.exists(path)).result(0.3)
    kept.set(b"2")
    assert 0 == zk.get(path)[1].ephemeralOwner
    assert kept.delete()


@pytest.mark.timing
def test_what_is_deleted_without_an_answer_is_deleted_later(make: Make, server: EmbeddedServer) -> None:
    with Coordinator(server.hosts, session_timeout=60.0) as coordinator, Coordinator(server.hosts) as other:
        kept, late = (make(f"/it/{name}", client=coordinator) for name in ("kept", "late"))
        kept.set(b"")
        with server.faults.stall(session=coordinator.session_id):
            for use in (kept.delete, lambda **more: late.set(b"", **more)):
                with pytest.raises(ConnectionLostError):
                    use(timeout=0.1)
            late.delete_later()
        zk = other.connect(PATIENCE_S)
        wait_until(lambda: [] == zk.get_children("/it"))
        wait_until(lambda: "deleted" == kept.ended == late.ended)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_a_late_delete_spares_whoever_has_the_path_by_now(
    coordinator: Coordinator,
    make_coordinator: Callable[[], Coordinator],
    hosts: str,
    zk: KazooClient,
    path: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old, new = Kept(path, client=coordinator), Kept(path, client=make_coordinator())
    old.set(b"old")
    remove, made = old._remove, []

    def succeed() -> None:
        """Our session ends between the look at our znode and its delete, and a successor comes."""
        session = coordinator.session_id
        end_session(coordinator.client, hosts)
        wait_until(lambda: coordinator.session_id not in (None, session))
        zk.create(path, b"new", ephemeral=True)
        made.append(zk.exists(path).czxid)

    async def late(found: Any) -> bool:
        if not made:
            await asyncio.to_thread(succeed)
        return await remove(found)

    monkeypatch.setattr(old, "_remove", late)
    assert not old.delete(timeout=PATIENCE_S)
    assert [zk.exists(path).czxid] == made
    with pytest.raises(AlreadyHeldError):
        new.set(b"newer", timeout=ANSWER_S)
    new.delete()


@pytest.mark.servers("embedded")
def test_it_is_not_there_if_another_client_has_taken_its_place(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    kept = Kept(path, client=coordinator)
    kept.set(b"")
    writes = zk.transaction()
    writes.delete(path)
    writes.create(path, b"other", ephemeral=True)
    writes.commit()
    wait_until(lambda: not kept.is_there)
    kept.delete()
    assert zk.exists(path)


@pytest.mark.servers("embedded")
def test_another_clients_znode_with_the_same_data_is_not_replaced(
    coordinator: Coordinator, zk: KazooClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Which was created between the look and the create."""
    kept, made = Kept(path, client=coordinator), []
    make = kept._try_create

    async def late(found: Any, data: bytes) -> None:
        if not made:
            await asyncio.to_thread(zk.create, path, data, ephemeral=True, makepath=True)
            made.append((await asyncio.to_thread(zk.exists, path)).czxid)
        await make(found, data)

    monkeypatch.setattr(kept, "_try_create", late)
    kept._request_state(b"")
    wait_until(lambda: kept._refused or kept.is_there)
    assert isinstance(kept._refused, AlreadyHeldError)
    assert [zk.exists(path).czxid] == made
    kept.delete()


@pytest.mark.servers("embedded")
def test_a_delete_does_not_believe_a_server_that_is_behind(
    coordinator: Coordinator, zk: KazooClient, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The znode would stay for as long as its session lives."""
    kept = Kept(path, client=coordinator)
    kept.set(b"")
    remove = kept._remove
    monkeypatch.setattr(kept, "_remove", lambda found: remove(None))
    assert kept.delete()
    assert not zk.exists(path)


@pytest.mark.servers("embedded")
def test_an_error_that_nobody_foresaw_is_told_and_got_over(
    coordinator: Coordinator,
    path: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    kept = Kept(path, client=coordinator)
    look, errors = (
        kept._check_or_advance,
        [ConnectionLostError("cut"), RuntimeError("no more threads"), AlreadyHeldError(path, "")],
    )

    async def fail(found: Any, data: bytes) -> bool:
        if errors:
            raise errors.pop(0)
        return await look(found, data)

    monkeypatch.setattr(kept, "_check_or_advance", fail)
    with pytest.raises(RuntimeError, match="no more threads"):
        kept.set(b"")
    wait_until(lambda: kept.is_there)
    assert 2 == sum(
        "znode.refused" in line for line in caplog.messages
    )  # also what came after a broken connection
    kept.delete()


def test_threads_that_begin_at_once_leave_one_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zkcoord._runtime.persistent_entry._loops", {})
    make, made = asyncio.new_event_loop, []

    def make_slowly() -> asyncio.AbstractEventLoop:
        loop = make()
        made.append(loop)
        if len(made) == 1:
            in_background(asyncio.sleep(0)).result(PATIENCE_S)  # as another thread does meanwhile
        return loop

    monkeypatch.setattr(asyncio, "new_event_loop", make_slowly)
    in_background(asyncio.sleep(0)).result(PATIENCE_S)
    late, first = made
    wait_until(late.is_closed)
    assert first.is_running()
    first.call_soon_threadsafe(first.stop)
    wait_until(first.is_closed)


@pytest.mark.servers("embedded")
def test_a_znode_with_children_is_neither_replaced_nor_said_to_be_deleted(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    zk.create(f"{path}/child", makepath=True)
    kept = Kept(path, client=coordinator, takes_over=True)
    with pytest.raises(QueueConflictError, match="children"):
        kept.set(b"")
    zk.delete(f"{path}/child")
    wait_until(lambda: kept.is_there)
    kept.delete()

    lasting = Kept(path, client=coordinator, ephemeral=False)
    lasting.set(b"")
    zk.create(f"{path}/child")
    with pytest.raises(QueueConflictError, match="children"):
        lasting.delete()
    zk.delete(f"{path}/child")
    wait_until(lambda: "deleted" == lasting.ended)
    assert not zk.exists(path)


@pytest.mark.servers("embedded")
def test_of_two_threads_that_register_an_id_at_once_one_is_refused(
    coordinator: Coordinator, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing the registry would leave the other one's registration."""
    keep, second = Kept.set, []

    def keep_late(kept: Kept, data: bytes, **more: Any) -> None:
        if not second:
            second.append(in_thread(registry.register, instance))
            with pytest.raises(AlreadyHeldError):
                second[0].result(PATIENCE_S)
        keep(kept, data, **more)

    monkeypatch.setattr(Kept, "set", keep_late)
    instance = ServiceInstance("orders", id="one")
    with ServiceRegistry(path, client=coordinator) as registry:
        assert registry.register(instance).is_registered
        assert 1 == len(registry.instances("orders"))
    assert 0 == len(registry.instances("orders"))


@pytest.mark.servers("embedded", "real")
def test_a_closed_coordinator_leaves_nothing_in_a_session_that_goes_on(
    make_coordinator: Callable[..., Coordinator], zk: KazooClient, path: str
) -> None:
    coordinator = make_coordinator(kazoo=zk)
    kept, lasting = (
        Kept(f"{path}/{name}", client=coordinator, ephemeral=name == "it") for name in ("it", "lasting")
    )
    kept.set(b"")
    lasting.set(b"")
    coordinator.close()
    wait_until(lambda: ["lasting"] == zk.get_children(path))
    wait_until(lambda: "closed" == kept.ended)
    assert ["lasting"] == zk.get_children(path)


@pytest.mark.servers("embedded")
def test_a_znode_is_kept_with_a_client_that_is_started_again(
    make_client: Callable[..., KazooClient], zk: KazooClient, path: str
) -> None:
    """Members of a group and services disappeared for good, and nothing told of it."""
    client = make_client()
    kept = Kept(path, client=client)
    kept.set(b"")
    client.stop()
    wait_until(lambda: not zk.exists(path))
    time.sleep(0.2)  # longer than its keeper needs to notice
    client.start()
    wait_until(lambda: zk.exists(path) and kept.is_there)
    assert kept.delete()


@pytest.mark.slow
@pytest.mark.servers("embedded")
def test_nothing_is_kept_with_a_client_that_was_stopped(
    make_client: Callable[..., KazooClient], path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zkcoord._stores.zookeeper.znodes.persistent_znode.RESTART_S", 0.2)
    client = make_client()
    kept = Kept(path, client=client)
    kept.set(b"")
    client.stop()
    wait_until(lambda: "closed" == kept.ended)


def test_what_a_test_leaves_behind_does_not_move_to_the_programs_own_servers(server: EmbeddedServer) -> None:
    """The fixture `zk_default` redirects in this way. A test's service was then registered in production."""
    with EmbeddedServer() as own, redirected(own.hosts):
        with redirected(server.hosts):
            kept = Kept("/kept")
            kept.set(b"")
        wait_until(lambda: "closed" == kept.ended)
        assert get("/kept") is None
