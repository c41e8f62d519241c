"""
Ctrl-C at every single moment of an acquire and release, one after the other; then a second one while that is undone,
and one at every moment from there on, in finalisers too.

Python looks for signals when a function begins, when a call of C code returns and when a loop goes round; a profile
function is called at the first two of these, so one that raises strikes exactly where Ctrl-C can. Left out are the
moments that Python gives no way to guard, in `unguarded` (``with lock:`` has none).
"""

import gc
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from types import CodeType
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionClosedError
from kazoo.handlers.threading import KazooTimeoutError

from tests.support.faults.proxy import FaultProxy
from tests.support.faults.sessions import Background
from tests.support.faults.strikes import Strike, is_entering, moment
from tests.support.faults.unguarded import is_unguarded
from tests.support.servers.transports import TRANSPORTS
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import (
    AcquireCancelledError,
    Coordinator,
    GrantLostError,
    ZkLock,
    ZkMultiLock,
    ZkReadWriteLock,
    hold_until_commit,
    locked,
)
from zkcoord._lock.lock import BaseLock
from zkcoord._runtime import shared_worker
from zkcoord._stores.zookeeper.kazoo.handler import OwnedClientHandler
from zkcoord.server import EmbeddedServer

pytestmark = pytest.mark.timing

#: More moments than any of the bodies has; reaching it means that something loops.
MANY = 5_000


@pytest.fixture(scope="module")
def server() -> Iterator[EmbeddedServer]:
    with EmbeddedServer(tick_time=0.25, max_session_timeout=60.0, container_check_interval=3600.0) as server:
        yield server


@pytest.fixture
def coordinator(transport: dict[str, Any], server: EmbeddedServer) -> Iterator[Coordinator]:
    with (
        FaultProxy("127.0.0.1", server.port) if transport else nullcontext(server) as door,
        Coordinator(door.hosts, session_timeout=1.0, tick_time=0.25, **transport) as coordinator,
    ):
        coordinator.connect()
        yield coordinator


@pytest.fixture(scope="module")
def zk(server: EmbeddedServer) -> Iterator[KazooClient]:
    """Whose session outlives a busy machine."""
    client = KazooClient(server.hosts, timeout=60.0)
    client.start(PATIENCE_S)
    yield client
    client.stop()
    client.close()


class Storm:
    """Interrupts this thread at the n-th moment from here, and at every single one after that, in finalisers too."""

    def __init__(self, first: int) -> None:
        self._left = float(first)
        self._thread = threading.get_ident()
        self.struck: list[str] = []

    def run(self, body: Callable[[], object]) -> bool:
        """Whether it struck."""
        events = sys.monitoring.events
        sys.monitoring.use_tool_id(sys.monitoring.DEBUGGER_ID, "storm")
        for event in (events.PY_START, events.C_RETURN):
            sys.monitoring.register_callback(sys.monitoring.DEBUGGER_ID, event, self._strike)
        gc.disable()
        try:
            sys.monitoring.set_events(sys.monitoring.DEBUGGER_ID, events.PY_START | events.CALL)
            body()
        except KeyboardInterrupt:
            return True
        finally:
            self._left = float("inf")
            sys.monitoring.set_events(sys.monitoring.DEBUGGER_ID, 0)
            sys.monitoring.free_tool_id(sys.monitoring.DEBUGGER_ID)
            gc.enable()
        return False

    def _strike(self, code: CodeType, offset: int, *call: Any) -> None:
        frame = sys._getframe(1)
        is_ours = threading.get_ident() == self._thread and code is not Storm.run.__code__
        if is_ours and not is_unguarded(frame, begins=not call) and not is_entering(frame):
            self._left -= 1
            if self._left <= 0:
                self.struck.append(moment(frame, "c_return" if call else "call", *call[:1]))
                raise KeyboardInterrupt


def enter(lock: BaseLock) -> None:
    with lock:
        pass


def enter_twice(lock: BaseLock) -> None:
    with lock, lock:
        pass


def enter_grant(lock: BaseLock) -> None:
    with lock.acquire(timeout=5.0):
        pass


def read(lock: BaseLock) -> None:
    """Use the client beside the locks, whose connection they share."""
    try:
        lock._coordinator().client.get_children(lock.path)  # type: ignore[attr-defined]
    except ConnectionClosedError as error:  # kazoo takes any exception for that while it wakes its thread
        raise KeyboardInterrupt from error


def call_locked(lock: BaseLock) -> None:
    @locked(lock.path, lock=lambda path, **more: lock)
    def work() -> None:
        pass

    work()


def enter_again(lock: BaseLock) -> None:
    with lock:
        pass
    with lock:
        pass
    with lock.acquire(timeout=5.0):
        pass


def check(lock: BaseLock) -> None:
    with lock as grant:
        grant.check(min_remaining=0.001)


def hang(lock: BaseLock) -> None:
    """Find the limit passed, which this thread then acts on."""
    with suppress(GrantLostError), lock as grant:
        grant._hold.limit_at = 0.0
        grant.check()


def enter_until(lock: BaseLock) -> None:
    with lock.acquire(until=threading.Event()):
        pass


class SetOnceWatched:
    """An event that is set as soon as its acquire has joined the watcher."""

    def is_set(self) -> bool:
        return any(call.event is self and not call.is_finished for call in watched_calls())


def watched_calls() -> list[Any]:
    workers = [worker for key, worker in list(shared_worker._workers.items()) if key[2] == "until"]
    return [call for worker in workers if not worker.has_ended for call in list(worker._calls)]


def end_by_until(lock: BaseLock) -> None:
    with suppress(AcquireCancelledError), lock.acquire(until=SetOnceWatched()):
        pass


def with_interval(coordinator: Coordinator, path: str) -> BaseLock:
    return ZkLock(path, client=coordinator, timeout=5.0, max_check_interval=60.0)


def lingering(coordinator: Coordinator, path: str) -> BaseLock:
    return ZkLock(path, client=coordinator, timeout=5.0, linger=0.3)


def commit(lock: BaseLock) -> None:
    with hold_until_commit(lock, Connection()):
        pass


class Connection:
    """Enough of a database connection."""

    def commit(self) -> None:
        pass

    def rollback(self) -> None:
        pass


def plain(coordinator: Coordinator, path: str) -> BaseLock:
    return ZkLock(path, client=coordinator, timeout=5.0)


def downgrade(coordinator: Coordinator, path: str) -> BaseLock:
    return ZkReadWriteLock(path, client=coordinator, timeout=5.0).read


def multi(coordinator: Coordinator, path: str) -> BaseLock:
    return ZkMultiLock([f"{path}/a", f"{path}/b"], client=coordinator, timeout=5.0)


CASES = {
    "with": (plain, enter),
    "re-entry": (plain, enter_twice),
    "grant": (plain, enter_grant),
    "read": (downgrade, enter),
    "multi": (multi, enter),
    "locked": (plain, call_locked),
    "commit": (plain, commit),
    "lingering": (lingering, enter_again),
    "client": (plain, read),
    "checked": (with_interval, check),
    "hung": (with_interval, hang),
    "until": (plain, enter_until),
    "ended by until": (plain, end_by_until),
}

#: Over TLS, the cases that send and read just as "with" does would only repeat it.
VARIANTS = [
    (transport, name)
    for transport in TRANSPORTS
    for name in CASES
    if transport != "tls" or name not in ("checked", "hung", "until")
]


def make(zk: KazooClient, paths: list[str]) -> None:
    """Make nodes, with all above them."""
    zk.ensure_path(paths[0].rpartition("/")[0])
    for answer in [zk.create_async(path, makepath=True) for path in paths]:
        answer.get()


def left_behind(
    coordinator: Coordinator, zk: KazooClient, struck: dict[str, Strike | Storm]
) -> dict[str, list[str]]:
    """What is left of whom, by when it was struck."""
    session = coordinator.session()
    tracked = [path.rpartition("/")[0] for path in (*session.state.holds, *session.clean_up.pending_deletes)]
    registered = [path for path, _, _ in session.state.owners]
    registered += [path for one in tuple(session.state.acquires) for path, _, _ in one.keys]
    members = [root for root in struck if zk.get_children(root)]
    return {
        f"{path} {struck[path].struck}": sorted(
            kind
            for kind, paths in (("tracked", tracked), ("registered", registered), ("member", members))
            if path in paths
        )
        for path in {*tracked, *registered, *members}
    }


def strikes(often: str) -> Iterator[Strike | Storm]:
    if often == "storm":
        yield from (Storm(first) for first in range(1, MANY, 7))
    elif often == "once":
        yield from (Strike(first) for first in range(1, MANY))
    else:
        # Every third first moment, and after each one of the calls that undo it; over all of them, each is struck.
        yield from (Strike(first, first % 23 + 1) for first in range(1, MANY, 3))


# A grant that is thrown away while the guard has yet to give it back says so.
@pytest.mark.filterwarnings("ignore:.* was dropped without release:ResourceWarning")
@pytest.mark.filterwarnings("ignore:.* was never entered:ResourceWarning")
@pytest.mark.parametrize("often", ["once", "twice", "storm"])
@pytest.mark.parametrize(("transport", "name"), VARIANTS, indirect=["transport"])
def test_ctrl_c_at_each_moment_leaves_nothing(
    coordinator: Coordinator, zk: KazooClient, name: str, often: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Told of what struck a callback of `weakref`. In pytest's own one, the second interrupt could strike.
    monkeypatch.setattr(sys, "unraisablehook", deque(maxlen=0).append)
    if name == "ended by until":
        monkeypatch.setattr("zkcoord._lock.until.POLL_S", 0.0)  # so that each acquire joins the watcher
    lock_on, body = CASES[name]
    root = f"/interrupts/{coordinator.session_id}"
    ends = ("/a", "/b") if name == "multi" else ("",)
    struck: dict[str, Strike | Storm] = {}
    for number, strike in enumerate(strikes(often)):
        if number % 100 == 0:  # making directories is not the matter here
            make(zk, [f"{root}/{one}{end}" for one in range(number, number + 100) for end in ends])
        lock = lock_on(coordinator, f"{root}/{number}")
        struck |= {f"{root}/{number}{end}": strike for end in ends}
        if not strike.run(lambda lock=lock: body(lock)):
            break
    print(f"{name}: {number} moments, {sum(len(strike.struck) for strike in struck.values())} interrupts")
    assert number > (30 if often == "once" else 5)
    with suppress(AssertionError):
        wait_until(lambda: not left_behind(coordinator, zk, struck), timeout=5.0)
    assert {} == left_behind(coordinator, zk, struck)
    wait_until(lambda: not watched_calls())


def test_ctrl_c_while_waiting_for_the_client_does_not_stop_its_thread() -> None:
    """Which answers everybody: with kazoo's own answers, it waits for ever for a lock that nobody gives back."""
    handler = OwnedClientHandler(1.0)
    handler.start()
    for first in range(1, MANY):
        answer, strike, told = handler.async_result(), Strike(first), threading.Event()

        def wait(answer: Any = answer, told: threading.Event = told) -> None:
            answer.rawlink(lambda _: told.set())
            with suppress(KazooTimeoutError):
                answer.get(timeout=0.0001)

        is_struck = strike.run(wait)
        Background(lambda answer=answer: answer.set(1)).result()
        assert 1 == answer.get()
        if not is_struck:
            break
    assert first > 5
    assert told.wait(PATIENCE_S), "and so does the thread that runs callbacks"
    handler.stop()
