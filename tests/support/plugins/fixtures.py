"""
Fixtures for all tests: both kinds of server, and coordinators that end before the znodes are deleted.

A test runs on the servers that ``pytest.mark.servers(...)`` names, its own mark before its module's; without one,
on a real one, or on the embedded one where there is none.

What takes processes of its own, or counts what crosses the wire, needs only one of them.
"""

import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient

from tests.support.front_ends.fronts import Front
from tests.support.front_ends.loops import Run, loops
from tests.support.plugins.runs import shared_server
from tests.support.servers import stores, transports
from tests.support.servers.databases import NoServerError
from tests.support.servers.stores import Place
from tests.support.servers.zookeeper import (
    NoZooKeeperError,
    ZooKeeperServer,
    find_zookeeper,
    is_real_required,
)
from tests.support.virtual_time.faulty_store import FaultyStore
from tests.support.virtual_time.virtual import VirtualTime
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord.server import EmbeddedServer
from zkcoord.testing.loops import run as run_checked

MakeCoordinator = Callable[..., Coordinator]
RunScript = Callable[..., str]

ROOT = Path(__file__).parents[3]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    mark = metafunc.definition.get_closest_marker("servers")
    if mark is not None and "hosts" in metafunc.fixturenames:
        metafunc.parametrize("hosts", mark.args, indirect=True)


@pytest.fixture(scope="module")
def embedded_server() -> Iterator[EmbeddedServer]:
    """One embedded server for each file: commands that look at a whole server find nothing of earlier files."""
    with EmbeddedServer() as server:
        yield server


@cache
def _usual_server() -> str:
    try:
        find_zookeeper()
    except NoZooKeeperError:
        return "real" if is_real_required() else "embedded"
    return "real"


@pytest.fixture
def hosts(request: pytest.FixtureRequest) -> str:
    """The connection string of the server that the test runs on, "embedded" or "real"."""
    is_embedded = (getattr(request, "param", None) or _usual_server()) == "embedded"
    server = request.getfixturevalue("embedded_server" if is_embedded else "zookeeper")
    connection: str = server.hosts
    return connection


@pytest.fixture
def make_coordinator(hosts: str, root: str) -> Iterator[MakeCoordinator]:
    """``make_coordinator(hosts=None, **Coordinator_arguments)``; each is closed after the test."""
    made: list[Coordinator] = []

    def make(where: str | None = None, **arguments: Any) -> Coordinator:
        if "kazoo" not in arguments:
            arguments["hosts"] = where or hosts
        coordinator = Coordinator(**arguments)
        made.append(coordinator)
        return coordinator

    yield make
    for coordinator in made:
        coordinator.close()


@pytest.fixture
def coordinator(make_coordinator: MakeCoordinator) -> Coordinator:
    """A coordinator on the test's server, with the default ten seconds of session timeout."""
    return make_coordinator()


@pytest.fixture(params=transports.TRANSPORTS)
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The arguments for a coordinator behind a proxy, without and with TLS. Programs of the test inherit them."""
    options = transports.options_for(request.param)
    monkeypatch.setenv(transports.VARIABLE, json.dumps(options))
    return options


@pytest.fixture
def path(root: str) -> str:
    """A lock's path that no other test uses."""
    return f"{root}/lock"


@pytest.fixture
def run_script(hosts: str, root: str) -> RunScript:
    """
    ``run_script(source, timeout=60, **environment)``: run Python source in a process of its own; returns its stdout.

    The script finds ``HOSTS`` and ``ROOT`` defined. Anything but exit code 0 fails the test with its stderr.
    """

    def run(source: str, *, timeout: float = 60.0, where: str = hosts, **environment: str) -> str:
        head = f"HOSTS, ROOT = {where!r}, {root!r}\n"
        done = subprocess.run(
            [sys.executable, "-W", "error::ResourceWarning", "-c", head + source],
            capture_output=True,
            text=True,
            timeout=timeout,
            cwd=ROOT,
            env={**os.environ, **environment},
        )
        assert 0 == done.returncode, done.stderr
        return done.stdout

    return run


@pytest.fixture(params=loops())
def run(request: pytest.FixtureRequest) -> Run:
    """``run(coroutine)`` in debug mode, on each kind of loop there is; nothing may be left behind."""
    return lambda main: run_checked(main, loop_factory=request.param)


@pytest.fixture(scope="module")
def container_server() -> Iterator[ZooKeeperServer]:
    """A real server that removes empty containers every few milliseconds instead of every minute."""
    server = ZooKeeperServer(container_check_ms=20, java_options=("-Dznode.container.maxPerMinute=600000",))
    try:
        server.start()
    except NoZooKeeperError as error:
        if is_real_required():
            pytest.fail(f"ZKCOORD_REQUIRE_REAL is set, but: {error}", pytrace=False)
        pytest.skip(str(error))
    yield server
    server.stop()


@pytest.fixture(params=["embedded", pytest.param("real", marks=[pytest.mark.real, pytest.mark.system])])
def reaping_hosts(request: pytest.FixtureRequest) -> Iterator[str]:
    """The connection string of a server of either kind that removes empty containers every few milliseconds."""
    if request.param == "real":
        yield request.getfixturevalue("container_server").hosts
        return
    with EmbeddedServer(container_check_interval=0.02) as server:
        yield server.hosts


@pytest.fixture
def virtual(request: pytest.FixtureRequest) -> Iterator[VirtualTime]:
    """The test runs in virtual time, and in UTC. An indirect parameter holds the arguments of `VirtualTime`."""
    with _in_utc(), VirtualTime(**getattr(request, "param", {})) as virtual_time:
        yield virtual_time


@contextmanager
def _in_utc() -> Iterator[None]:
    tzset = getattr(time, "tzset", lambda: None)  # Windows has none
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "UTC")
            tzset()
            yield
    finally:
        tzset()


@pytest.fixture
def memory(virtual: VirtualTime) -> FaultyStore:
    """A store in memory, in virtual time."""
    return FaultyStore(virtual)


@contextmanager
def _borrowing(hosts: str) -> Iterator[Coordinator]:
    client = KazooClient(hosts, timeout=30.0)
    client.start(PATIENCE_S)
    try:
        with Coordinator(kazoo=client) as coordinator:
            yield coordinator
    finally:
        client.stop()
        client.close()


@pytest.fixture(scope="session")
def _stores() -> Iterator[Callable[[str], Any]]:
    """Starts each kind of database once, when it is first asked for."""
    with ExitStack() as stack:
        yield cache(shared_server()(lambda kind: stack.enter_context(stores.start(kind))))


@pytest.fixture(
    params=[pytest.param(kind, marks=[pytest.mark.real] * (kind == "real")) for kind in stores.KINDS]
)
def place(request: pytest.FixtureRequest, front: Front, tmp_path: Path) -> Iterator[Place]:
    """A path of the test's own on each store."""
    kind, path = request.param, f"/test-{uuid.uuid4().hex[:12]}/lock"
    if kind in stores.ZOOKEEPERS:
        hosts = request.getfixturevalue("zookeeper" if kind == "real" else "embedded_server").hosts
        connect = _borrowing if kind == "borrowed" else partial(Coordinator, session_timeout=30.0)
        with ExitStack() as clients:
            yield Place(kind, "ZkLock", path, lambda: clients.enter_context(connect(hosts)), front.locks)
        return
    if kind == "memory":
        yield Place(kind, "MemoryLock", path, stores.in_memory(), front.locks)
        return
    if kind == "sqlite":
        yield Place(kind, "SqlLock", path, stores.in_file(tmp_path / "locks.db"), front.locks)
        return
    try:
        make_client = request.getfixturevalue("_stores")(kind)
    except NoServerError as error:
        if is_real_required():
            pytest.fail(f"ZKCOORD_REQUIRE_REAL is set, but: {error}", pytrace=False)
        pytest.skip(str(error))
    yield Place(kind, "RedisLock" if kind.startswith("red") else "SqlLock", path, make_client, front.locks)


@pytest.fixture(params=["any"] if stores.IS_FULL else ["own", "any"])
def classes(request: pytest.FixtureRequest, place: Place) -> None:
    """Repeat a test with `Semaphore` and `ReadWriteLock` in place of the store's own classes."""
    place.classes = request.param
