"""`ConfigWatch`: the newest value, over reconnects, deletions, broken data and many children."""

import asyncio
import gc
import json
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.states import ZnodeStat
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.support.faults.sessions import end_session, timed
from tests.support.front_ends.fronts import Tasks
from tests.support.plugins.fixtures import MakeCoordinator, RunScript
from tests.support.waiting import PATIENCE_S, ROOM_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, ConfigError, ConnectionLostError, Coordinator, znodes
from zkcoord.coordinator import redirected
from zkcoord.recipes import AsyncConfigWatch, Config, ConfigWatch, WaitTimeoutError
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.servers("embedded", "real")

CHILDREN = int(os.environ.get("ZKCOORD_WATCHED_CHILDREN", "1000"))

MakeWatch = Callable[..., Any]


class TaskWatch:
    """`AsyncConfigWatch` with the face of `ConfigWatch`."""

    def __init__(self, tasks: Tasks, *arguments: Any, **keywords: Any) -> None:
        self._tasks = tasks
        self._inner = AsyncConfigWatch(*arguments, **keywords)

    @property
    def problem(self) -> Exception | None:
        return self._inner.problem

    def get(self, **arguments: Any) -> Any:
        return self._tasks.call(lambda: self._inner.get(**arguments))

    def wait_for(self, condition: Callable[[Config], bool], **arguments: Any) -> Any:
        return self._tasks.call(lambda: self._inner.wait_for(condition, **arguments))

    def close(self) -> None:
        self._tasks.call(self._inner.close)


@pytest.fixture(params=["threads", "asyncio"])
def make_watch(request: pytest.FixtureRequest) -> Iterator[MakeWatch]:
    """``make_watch(…)``: a watch of either front end; closed after the test."""
    made: list[Any] = []

    def make(kind: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        made.append(kind(*arguments, **keywords))
        return made[-1]

    if request.param == "threads":
        yield lambda *arguments, **keywords: make(ConfigWatch, *arguments, **keywords)
        for watch in made:
            watch.close()
    else:
        with Tasks() as tasks:
            yield lambda *arguments, **keywords: make(TaskWatch, tasks, *arguments, **keywords)
            for watch in made:
                watch.close()


def has(value: Any) -> Callable[[Config], bool]:
    return lambda config: config.value == value


@pytest.mark.timing
def test_it_follows_a_value_through_its_making_changes_and_end(
    coordinator: Coordinator, zk: KazooClient, path: str, make_watch: MakeWatch
) -> None:
    told: list[Any] = []
    watch = make_watch(path, lambda config: told.append(config.value), client=coordinator)
    assert Config(None, False, 0) == watch.get()
    zk.create(path, b"one", makepath=True)
    first = watch.wait_for(has(b"one"), timeout=PATIENCE_S)
    zk.set(path, b"two")
    second = watch.wait_for(has(b"two"), timeout=PATIENCE_S)
    assert second.mzxid > first.mzxid
    zk.delete(path)
    assert not watch.wait_for(lambda config: not config.is_there, timeout=PATIENCE_S).is_there
    zk.create(path, b"two")  # the same data and version as before, and another znode
    third = watch.wait_for(has(b"two"), timeout=PATIENCE_S)
    assert third.mzxid > second.mzxid
    wait_until(lambda: [None, b"one", b"two", None, b"two"] == told)
    with pytest.raises(WaitTimeoutError):
        watch.wait_for(has(b"never"), timeout=0.5)
    assert watch.problem is None


@pytest.mark.slow
def test_the_newest_of_many_changes_is_never_missed(
    coordinator: Coordinator, zk: KazooClient, path: str, make_watch: MakeWatch
) -> None:
    zk.create(path, b"0", makepath=True)
    told: list[int] = []
    watch = make_watch(path, lambda config: told.append(config.value), client=coordinator, parse=int)
    watch.get()
    for number in range(1, 300):
        zk.set(path, str(number).encode())
    assert 299 == watch.wait_for(has(299), timeout=PATIENCE_S).value
    wait_until(lambda: 299 == told[-1])
    assert sorted(set(told)) == told


def test_it_follows_children_that_come_change_and_go(
    coordinator: Coordinator, zk: KazooClient, path: str, make_watch: MakeWatch
) -> None:
    watch = make_watch(path, client=coordinator, children=True, parse=bytes.decode)
    assert (None, False) == (watch.get().value, watch.get().is_there)
    zk.ensure_path(path)
    assert {} == watch.wait_for(has({}), timeout=PATIENCE_S).value
    zk.create(f"{path}/a", b"1")
    zk.create(f"{path}/b", b"2")
    watch.wait_for(has({"a": "1", "b": "2"}), timeout=PATIENCE_S)
    zk.set(f"{path}/a", b"3")
    watch.wait_for(has({"a": "3", "b": "2"}), timeout=PATIENCE_S)
    zk.delete(f"{path}/b")
    zk.delete(f"{path}/a")
    zk.create(f"{path}/a", b"3")
    watch.wait_for(has({"a": "3"}), timeout=PATIENCE_S)
    zk.delete(path, recursive=True)
    watch.wait_for(lambda config: not config.is_there, timeout=PATIENCE_S)
    zk.create(f"{path}/c", b"4", makepath=True)
    watch.wait_for(has({"c": "4"}), timeout=PATIENCE_S)


def test_it_follows_all_that_is_below_a_znode(
    coordinator: Coordinator, zk: KazooClient, path: str, make_watch: MakeWatch
) -> None:
    zk.create(f"{path}/a/b", b"1", makepath=True)
    parsed: list[bytes] = []
    watch = make_watch(
        path, client=coordinator, tree=True, parse=lambda data: parsed.append(data) or data.decode()
    )
    assert {"": "", "a": "", "a/b": "1"} == watch.get().value
    zk.create(f"{path}/a/b/c/d", b"2", makepath=True)
    watch.wait_for(has({"": "", "a": "", "a/b": "1", "a/b/c": "", "a/b/c/d": "2"}), timeout=PATIENCE_S)
    assert 1 == parsed.count(b"1")  # what has not changed is not parsed again
    zk.delete(f"{path}/a", recursive=True)
    watch.wait_for(has({"": ""}), timeout=PATIENCE_S)


@pytest.mark.timing
@pytest.mark.timeout(300)
def test_many_children(make_coordinator: MakeCoordinator, zk: KazooClient, path: str) -> None:
    """``python -m tests.tools.full children`` takes 100,000, and compares the time with that of a plain listing."""

    def each(request: Callable[[int], Any]) -> None:
        """Have a request made for each child, many at a time."""
        for start in range(0, CHILDREN, 500):
            answers = [request(number) for number in range(start, min(start + 500, CHILDREN))]
            for answer in answers:
                answer.get(timeout=PATIENCE_S)

    zk.ensure_path(path)
    each(lambda number: zk.create_async(f"{path}/child-{number:06}", str(number).encode()))
    began = time.monotonic()
    assert CHILDREN == len(zk.get_children(path))
    each(lambda number: zk.get_async(f"{path}/child-{number:06}"))
    plain_s = time.monotonic() - began
    began = time.monotonic()
    with ConfigWatch(path, client=make_coordinator(), children=True, parse=int) as watch:
        values = watch.get(timeout=120.0).value
        first_s = time.monotonic() - began
        assert (CHILDREN, sum(range(CHILDREN))) == (len(values), sum(values.values()))
        print(f"{CHILDREN} children: first state after {first_s:.2f} s, plain listing in {plain_s:.2f} s")
        if "ZKCOORD_WATCHED_CHILDREN" in os.environ:
            assert first_s <= 3 * plain_s
        zk.set(f"{path}/child-000007", b"-1")
        watch.wait_for(lambda config: config.value["child-000007"] == -1, timeout=PATIENCE_S)
    each(lambda number: zk.delete_async(f"{path}/child-{number:06}"))  # the fixture would, one by one


@pytest.mark.timing
def test_what_cannot_be_parsed_is_told_and_the_last_good_value_stays(
    coordinator: Coordinator,
    zk: KazooClient,
    path: str,
    make_watch: MakeWatch,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    zk.create(path, b"not json", makepath=True)
    watch = make_watch(path, client=coordinator, parse=json.loads)
    with pytest.raises(json.JSONDecodeError):
        watch.get()
    zk.set(path, b"[1]")
    watch.wait_for(has([1]), timeout=PATIENCE_S)
    zk.set(path, b"[2")
    wait_until(lambda: isinstance(watch.problem, ValueError))
    assert [1] == watch.get().value
    with pytest.raises(WaitTimeoutError):
        watch.wait_for(has([3]), timeout=0.05)
    with monkeypatch.context() as stopped:
        stopped.setattr(znodes, "has_ended", lambda client: True)  # perhaps it is just being restarted
        with pytest.raises(WaitTimeoutError):
            watch.wait_for(has([3]), timeout=0.05)
    zk.set(path, b"[3]")
    watch.wait_for(has([3]), timeout=PATIENCE_S)
    assert watch.problem is None


@pytest.mark.servers("embedded")
def test_an_error_that_stays_does_not_grow(
    coordinator: Coordinator, zk: KazooClient, path: str, make_watch: MakeWatch
) -> None:
    """Its traceback had some lines more, and kept the variables of one more caller, each time that it was raised."""
    zk.create(path, b"bad", makepath=True)
    watch = make_watch(path, client=coordinator, parse=int)
    lengths: set[int] = set()
    for _ in range(3):
        with pytest.raises(ValueError, match="bad") as caught:
            watch.get()
        lengths.add(len(caught.traceback))
    assert 1 == len(lengths)


@pytest.mark.servers("embedded")
def test_a_watch_that_is_dropped_ends_unless_it_calls_back(
    coordinator: Coordinator, zk: KazooClient, path: str
) -> None:
    """Its thread or task went on for as long as the process."""
    told: list[bool] = []
    ConfigWatch(path, lambda config: told.append(config.is_there), client=coordinator).start()
    watch = ConfigWatch(path, client=coordinator)
    watch.get()
    thread: Any = watch._thread
    del watch
    thread.join(PATIENCE_S)
    assert not thread.is_alive()

    async def work() -> None:
        await AsyncConfigWatch(path, client=coordinator).get()
        async with asyncio.timeout(PATIENCE_S):
            while {asyncio.current_task()} != asyncio.all_tasks():
                await asyncio.sleep(0)

    asyncio.run(work())
    zk.ensure_path(path)
    wait_until(lambda: [False, True] == told)


def test_a_new_session_is_no_change() -> None:
    """After it, the same value was reported again if the znode had got children meanwhile."""
    told: list[Config] = []
    watch = ConfigWatch("/setting", told.append)
    for children in (0, 1):
        watch._handle_state(znodes.Znode(b"1", ZnodeStat(5, 5, 0, 0, 0, 0, 0, 0, 1, children, 5)))
    assert [Config(b"1", True, 5)] == told


def test_a_server_that_begins_again_may_repeat_the_numbers_of_other_data() -> None:
    """The old value stayed for good after a ZooKeeper without a volume was restarted and filled again."""
    told: list[Config] = []
    watch = ConfigWatch("/setting", told.append)
    for data in (b"old", b"new"):
        watch._handle_state(znodes.Znode(data, ZnodeStat(5, 5, 0, 0, 0, 0, 0, 0, 1, 0, 5)))
    assert [Config(b"old", True, 5), Config(b"new", True, 5)] == told


def test_callbacks_that_fail_harm_nothing_and_run_on_no_thread_of_kazoos(
    coordinator: Coordinator, zk: KazooClient, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    threads: list[str] = []

    def on_change(config: Config) -> None:
        threads.append(threading.current_thread().name)
        raise SystemExit if config.is_there else ZeroDivisionError

    with ConfigWatch(path, on_change, client=coordinator) as watch:
        watch.get()
        zk.create(path, b"x", makepath=True)
        watch.wait_for(has(b"x"), timeout=PATIENCE_S)
        zk.set(path, b"y")
        watch.wait_for(has(b"y"), timeout=PATIENCE_S)
        wait_until(lambda: 3 == len(threads))
    assert {"config-watch"} == set(threads)
    assert "config.callback_failed" in caplog.text


@pytest.mark.servers("embedded")
def test_a_callback_cannot_wait_for_the_next_one(
    coordinator: Coordinator, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    """It waited forever, and so did all later ones."""
    watch = ConfigWatch(path, lambda config: watch.wait_for(has(b"x")), client=coordinator)
    with watch:
        wait_until(lambda: "must return before" in caplog.text)


def test_it_survives_the_end_of_its_session(
    coordinator: Coordinator, hosts: str, zk: KazooClient, path: str, make_watch: MakeWatch
) -> None:
    zk.create(path, b"1", makepath=True)
    watch = make_watch(path, client=coordinator)
    watch.get()
    for number in (b"2", b"3"):
        end_session(coordinator.client, hosts)
        zk.set(path, number)
        watch.wait_for(has(number), timeout=PATIENCE_S)


@pytest.mark.timing
@pytest.mark.servers("embedded")
@pytest.mark.parametrize("children", [False, True])
@pytest.mark.parametrize("operation", ["sync", "getData", "exists", "getChildren"])
@pytest.mark.parametrize("fault", ["cut_before", "cut_after", "expire"])
def test_a_break_at_each_request_is_got_over(
    server: EmbeddedServer, make_watch: MakeWatch, children: bool, operation: str, fault: str
) -> None:
    with Coordinator(server.hosts, session_timeout=2.0) as coordinator, Coordinator(server.hosts) as other:
        zk = other.connect(PATIENCE_S)
        coordinator.connect(PATIENCE_S)
        struck = getattr(server.faults, fault)(
            operation=operation, session=coordinator.session_id, path="/config*"
        )
        watch = make_watch("/config", client=coordinator, children=children)
        watch.get(timeout=PATIENCE_S)
        zk.create("/config", b"1")
        zk.create("/config/a", b"2")
        watch.wait_for(has({"a": b"2"} if children else b"1"), timeout=PATIENCE_S)
        zk.set("/config", b"3")
        zk.set("/config/a", b"4")
        watch.wait_for(has({"a": b"4"} if children else b"3"), timeout=PATIENCE_S)
        assert struck.hits or (operation == "getChildren" and not children)
        watch.close()


def test_nothing_is_left_when_it_is_closed(make_coordinator: MakeCoordinator, path: str) -> None:
    def threads() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name == "config-watch"}

    before = threads()  # of other tests without a server
    coordinator = make_coordinator()
    watch = ConfigWatch(path, client=coordinator)
    watch.get()
    waiting = in_thread(watch.wait_for, has(b"never"))
    watch.close()
    assert isinstance(waiting.exception(PATIENCE_S), AcquireCancelledError)
    watch.close()
    wait_until(lambda: threads() <= before)
    with pytest.raises(AcquireCancelledError, match="closed"):
        watch.get()


def test_what_was_known_last_stays_when_the_coordinator_is_closed(
    make_coordinator: MakeCoordinator, path: str, make_watch: MakeWatch
) -> None:
    coordinator = make_coordinator()
    watch = make_watch(path, client=coordinator)
    watch.get()
    coordinator.close()
    assert not watch.get().is_there  # what it knew last
    with pytest.raises(AcquireCancelledError, match="closed"):
        watch.wait_for(has(b"never"))


def test_who_waits_is_told_when_the_coordinator_is_closed(
    make_coordinator: MakeCoordinator, path: str, make_watch: MakeWatch
) -> None:
    coordinator = make_coordinator()
    watch = make_watch(path, client=coordinator)
    watch.get()
    waiting = in_thread(watch.wait_for, has(b"never"))
    coordinator.close()
    with pytest.raises(AcquireCancelledError, match="closed"):
        waiting.result(PATIENCE_S)


@pytest.mark.servers("embedded")
def test_what_may_not_be_read_is_told_until_it_may(
    coordinator: Coordinator, zk: KazooClient, root: str, make_watch: MakeWatch
) -> None:
    path = f"{root}/closed-days"  # which is no closed coordinator
    zk.ensure_path(root)
    zk.create(path, b"sunday", acl=[make_acl("world", "anyone", admin=True)])
    watch = make_watch(path, client=coordinator)
    with pytest.raises(ConfigError, match="credentials"):
        watch.get()
    zk.set_acls(path, OPEN_ACL_UNSAFE)
    watch.wait_for(has(b"sunday"), timeout=PATIENCE_S)


@pytest.mark.servers("embedded")
def test_kazoo_keeps_nothing_of_a_closed_watch(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    zk.create(path, b"x", makepath=True)
    watch = ConfigWatch(path, client=coordinator)
    watch.get()
    kept = weakref.ref(watch)
    watch.close()
    del watch

    def is_gone() -> bool:
        gc.collect()
        return kept() is None

    wait_until(is_gone)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_closing_waits_for_no_server_and_ends_all_callbacks(
    server: EmbeddedServer, make_watch: MakeWatch
) -> None:
    with Coordinator(server.hosts, session_timeout=60.0) as coordinator, Coordinator(server.hosts) as other:
        told: list[Config] = []
        watch = make_watch("/config", told.append, client=coordinator)
        watch.get()
        stall = server.faults.stall(session=coordinator.session_id, operation="getData")
        other.connect(PATIENCE_S).create("/config")
        wait_until(lambda: stall.hits)
        took_s, _ = timed(watch.close)
        stall.remove()
        coordinator.client.get("/config")  # is answered behind what the watch has asked
        assert took_s < ROOM_S
        assert [Config(None, False, 0)] == told


def test_wrong_use(coordinator: Coordinator, path: str) -> None:
    async def change(config: Config) -> None: ...

    for wrong in ({"on_change": change}, {"parse": 5}, {"on_change": "x"}):
        with pytest.raises(ConfigError, match="plain function"):
            ConfigWatch(path, client=coordinator, **wrong)
    with pytest.raises(ConfigError):
        ConfigWatch("", client=coordinator)
    with pytest.raises(ConfigError) as refused:
        AsyncConfigWatch(path, change, client=coordinator)  # type: ignore[arg-type]
    assert "Async" not in str(refused.value)  # which it is already
    with pytest.raises(ConfigError, match="condition must be a plain function"):
        ConfigWatch(path, client=coordinator).wait_for(change)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="timeout"):
        ConfigWatch(path, client=coordinator).get(timeout=-1)


@pytest.mark.timing
@pytest.mark.servers("embedded")
def test_no_server(make_watch: MakeWatch) -> None:
    with Coordinator("127.0.0.1:1") as coordinator:
        watch = make_watch("/config", client=coordinator)
        with pytest.raises((ConnectionLostError, WaitTimeoutError)):
            watch.get(timeout=0.3)
        watch.close()


@pytest.mark.servers("real")
def test_a_forked_child_follows_by_itself(run_script: RunScript) -> None:
    printed = run_script("""
import os
import zkcoord
from zkcoord.recipes import ConfigWatch, update

zkcoord.configure(hosts=HOSTS)
path = ROOT + "/config"
update(path, lambda data: b"1")
watch = ConfigWatch(path)
print(watch.get().value, flush=True)
child = os.fork()
if not child:
    print(watch.get().value, flush=True)
    os._exit(0)
os.waitpid(child, 0)
watch.close()
""")
    assert "b'1'\nb'1'\n" == printed


def test_it_is_used_in_tasks(coordinator: Coordinator, path: str) -> None:
    def on_change(config: Config) -> None:
        raise asyncio.CancelledError  # as the result of a task that was cancelled

    async def work() -> None:
        async with AsyncConfigWatch(path, on_change, client=coordinator) as watch:
            waiting = asyncio.create_task(watch.wait_for(has(b"never")))
            assert not (await watch.get()).is_there
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            await znodes.create_async(path, client=coordinator)
            await watch.wait_for(has(b""), timeout=PATIENCE_S)

    asyncio.run(work())


def test_it_is_followed_anew_in_each_event_loop(coordinator: Coordinator, zk: KazooClient, path: str) -> None:
    zk.ensure_path(path)
    watch = AsyncConfigWatch(path, client=coordinator)

    async def get() -> Any:
        return (await watch.get()).value

    for value in (b"1", b"2"):
        before = weakref.ref(watch._states) if watch._states else None
        zk.set(path, value)
        assert value == asyncio.run(get())
    gc.collect()
    assert before is not None
    assert before() is None  # it keeps nothing of the earlier loop
    asyncio.run(watch.close())


@pytest.mark.servers("embedded")
def test_a_forked_child_does_not_know_the_problems_of_its_parent(run_script: RunScript) -> None:
    printed = run_script("""
import os, warnings
import zkcoord
from zkcoord.recipes import ConfigWatch, update
warnings.simplefilter("ignore", DeprecationWarning)  # of forks and threads
zkcoord.configure(hosts=HOSTS)
update(ROOT, lambda data: b"bad")
watch = ConfigWatch(ROOT, parse=int)
try:
    watch.get()
except ValueError:
    print("bad", flush=True)
mended, mend = os.pipe()
child = os.fork()
if not child:
    os.read(mended, 1)
    print(watch.get().value, flush=True)
    os._exit(0)
update(ROOT, lambda data: b"5")
os.write(mend, b"x")
os.waitpid(child, 0)
watch.close()
""")
    assert "bad\n5\n" == printed


def test_a_watch_of_a_module_starts_anew_in_each_test(server: EmbeddedServer) -> None:
    """It went on with the value of the first test."""
    watch = ConfigWatch("/setting")
    with EmbeddedServer() as other:
        for value, hosts in ((b"1", server.hosts), (b"2", other.hosts)):
            with redirected(hosts):  # as the fixture `zk_default` does
                znodes.create("/setting", value)
                assert value == watch.get().value
    watch.close()


def test_directories_of_a_tree_are_left_out_if_parse_rejects_them(make_watch, coordinator, zk, path):
    zk.create(f"{path}/mail/smtp", b"25", makepath=True)
    seen = []
    watch = make_watch(path, seen.append, tree=True, parse=json.loads, client=coordinator)
    assert {"mail/smtp": 25} == watch.get().value
    texts = make_watch(path, tree=True, parse=bytes.decode, client=coordinator)
    assert {"": "", "mail": "", "mail/smtp": "25"} == texts.get().value

    zk.create(f"{path}/db")
    texts.wait_for(lambda config: "db" in config.value, timeout=PATIENCE_S)
    zk.delete(f"{path}/mail/smtp")
    watch.wait_for(has({}), timeout=PATIENCE_S)
    zk.set(f"{path}/db", b"5")

    wait_until(lambda: {"db": 5} == seen[-1].value)
    assert [{"mail/smtp": 25}, {}, {"db": 5}] == [config.value for config in seen]


@pytest.mark.parametrize("data", [b"", b"True"])
@pytest.mark.parametrize("what", ["tree", "children", "value"])
def test_emptied_or_broken_setting_is_named(make_watch, coordinator, zk, path, caplog, what, data):
    zk.create(f"{path}/good", b"1", makepath=True)
    bad = zk.create(f"{path}/bad", b"2")
    options = {"path": bad} if what == "value" else {"path": path, what: True}
    running, starting = (make_watch(parse=json.loads, client=coordinator, **options) for _ in range(2))
    before = running.get()

    zk.set(bad, data)

    with pytest.raises(json.JSONDecodeError) as caught:
        starting.get()
    wait_until(lambda: isinstance(running.problem, json.JSONDecodeError))
    assert [f"in the data of {bad}"] == caught.value.__notes__ == running.problem.__notes__
    assert before == running.get()
    logged = [one for one in caplog.records if f"config.unreadable: {bad}:" in one.getMessage()]
    assert {(options["path"], bad)} == {
        (one.zkcoord_fields["path"], one.zkcoord_fields["znode"]) for one in logged
    }


def test_only_a_tree_has_directories(make_watch, coordinator, zk, path):
    zk.create(f"{path}/empty", makepath=True)
    for children in (False, True):
        with pytest.raises(json.JSONDecodeError):
            make_watch(path, children=children, parse=json.loads, client=coordinator).get()


def test_a_setting_that_is_replaced_by_an_empty_znode_keeps_its_value(make_watch, coordinator, zk, path):
    limit = zk.create(f"{path}/limit", b"5", makepath=True)
    watch = make_watch(path, tree=True, parse=json.loads, client=coordinator)
    before = watch.get()
    with zk.transaction() as writes:
        writes.delete(limit)
        writes.create(limit)

    wait_until(lambda: watch.problem)
    assert before == watch.get()
    zk.create(f"{limit}/daily", b"7")
    watch.wait_for(has({"limit/daily": 7}), timeout=PATIENCE_S)
