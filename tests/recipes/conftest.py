"""Fixtures for the recipes: their front ends, and an embedded server of a test's own for faults."""

from collections.abc import Iterator

import pytest

from tests.support.front_ends.elections import TaskElection
from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.registries import TaskServiceRegistry
from zkcoord.recipes import AsyncDoubleBarrier
from zkcoord.server import EmbeddedServer


@pytest.fixture
def server() -> Iterator[EmbeddedServer]:
    """An embedded server of the test's own, with sessions from a fifth of a second to a minute."""
    with EmbeddedServer(tick_time=0.1, max_session_timeout=60.0) as own:
        yield own


@pytest.fixture(params=["threads", "asyncio"])
def election_front(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The front end of the module's ``LeaderElection``."""
    if request.param == "threads":
        yield request.param
        return
    with Tasks() as tasks:
        monkeypatch.setattr(
            request.module,
            "LeaderElection",
            lambda path, **arguments: TaskElection(tasks, path, **arguments),
        )
        yield request.param


@pytest.fixture(params=["threads", "asyncio"])
def barrier_front(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The front end of the module's ``DoubleBarrier``."""
    if request.param == "threads":
        yield request.param
        return
    with Tasks() as tasks:
        tasks.twins = (*tasks.twins, AsyncDoubleBarrier)
        monkeypatch.setattr(
            request.module,
            "DoubleBarrier",
            lambda path, count, **arguments: tasks.face(AsyncDoubleBarrier(path, count, **arguments)),
        )
        yield request.param


@pytest.fixture
def barrier_tickets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let double barriers of any size use tickets."""
    for module in ("barrier", "barrier_async"):
        monkeypatch.setattr(f"zkcoord.recipes.{module}._MAX_RECORD_PROTOCOL_MEMBERS", 0)


@pytest.fixture(params=["roll-call", "tickets"])
def barrier_protocol(request: pytest.FixtureRequest) -> str:
    """The protocol of small double barriers."""
    if request.param == "tickets":
        request.getfixturevalue("barrier_tickets")
    return request.param


@pytest.fixture(params=["threads", "asyncio"])
def registry_front(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The front end of the module's ``ServiceRegistry``."""
    if request.param == "threads":
        yield request.param
        return
    with Tasks() as tasks:
        monkeypatch.setattr(
            request.module,
            "ServiceRegistry",
            lambda path, **arguments: TaskServiceRegistry(tasks, path, **arguments),
        )
        yield request.param


@pytest.fixture
def own_background(virtual, monkeypatch: pytest.MonkeyPatch) -> None:
    """Members are kept by a thread that runs in the test's virtual time, and ends with it."""
    monkeypatch.setattr("zkcoord._runtime.persistent_entry._loops", {})
