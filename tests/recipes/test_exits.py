"""A recipe's `with` gives its znodes back even if a signal keeps its ``__exit__`` from running."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

import pytest

from tests.support.faults.alarms import (
    Struck,
    _handler,  # noqa: F401  # a fixture
    strike_in,
    strike_no_more,
    striking,
)
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator
from zkcoord._lock.grant import Grant
from zkcoord.recipes import (
    ConfigWatch,
    DoubleBarrier,
    Group,
    Item,
    LeaderElection,
    OrderNumbers,
    Partitioner,
    RunOnce,
    ServiceInstance,
    ServiceRegistry,
    WorkerId,
    WorkQueue,
    once,
)
from zkcoord.server import EmbeddedServer


@pytest.fixture(scope="module")
def coordinator() -> Iterator[Coordinator]:
    with EmbeddedServer() as server, Coordinator(server.hosts) as coordinator:
        yield coordinator


def registration(path: str, client: Coordinator) -> AbstractContextManager[Any]:
    return ServiceRegistry(path, client=client).register(ServiceInstance("orders", "10.0.0.1", 80))


def registry(path: str, client: Coordinator) -> AbstractContextManager[Any]:
    made = ServiceRegistry(path, client=client)
    made.register(ServiceInstance("orders", "10.0.0.1", 80))
    return made


def queue(path: str, client: Coordinator) -> WorkQueue:
    made = WorkQueue(path, client=client)
    made.put(b"")
    made.put(b"")
    kept.append((made, made.claim()))
    return made


def item(path: str, client: Coordinator) -> AbstractContextManager[Any]:
    return queue(path, client).claim()


#: Queues and items that somebody still refers to.
kept: list[Any] = []

KINDS: dict[str, tuple[Callable[[str, Coordinator], AbstractContextManager[Any]], str]] = {
    "group": (lambda path, client: Group(path, client=client), ""),
    "registration": (registration, "/orders"),
    "registry": (registry, "/orders"),
    "item": (item, "/claims"),
    "queue": (queue, "/consumers"),
    "election": (lambda path, client: LeaderElection(path, client=client).lead(), ""),
    "barrier": (lambda path, client: DoubleBarrier(path, 1, client=client).inside(), ""),
    "worker id": (lambda path, client: WorkerId(path, count=1, client=client), "/places"),
    "worker": (lambda path, client: WorkerId(path, count=1, client=client).acquire(), "/places"),
}


@pytest.mark.timing
@pytest.mark.parametrize("kind", KINDS)
def test_a_signal_in_the_last_step_of_the_body_leaves_nothing(kind: str, coordinator: Coordinator) -> None:
    make, where = KINDS[kind]
    path = f"/exits/{kind}"

    manager = make(path, coordinator)
    other = kept[-1][1].id if isinstance(manager, Item) else ""

    def is_left() -> bool:
        names = coordinator.client.get_children(path + where)
        return any(not other or other not in name for name in names)

    with pytest.raises(Struck) as caught, manager:  # noqa: PT012
        assert is_left()
        1 in striking()  # noqa: B015
    wait_until(lambda: not is_left(), timeout=5.0)
    assert caught.type is Struck  # with all its frames until now, as a notebook has it


@pytest.mark.timing
@pytest.mark.parametrize(
    "use",
    [
        lambda path, client: RunOnce(path, client=client).run(lambda grant: None),
        lambda path, client: once(path, slot="it", client=client, timeout=1.0)(lambda: True)(),
        lambda path, client: WorkerId(path, count=1, client=client, timeout=1.0).acquire().release(),
    ],
    ids=["RunOnce", "once", "WorkerId"],
)
def test_a_signal_between_acquire_and_with_leaves_no_lock(
    use: Callable[[str, Coordinator], object],
    coordinator: Coordinator,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> None:
    """Python runs signal handlers at the start of a function, and ``__enter__`` is one."""

    def struck(grant: object) -> None:
        raise Struck

    path = f"/exits/{request.node.callspec.id}"
    with monkeypatch.context() as patched, suppress(Struck):
        patched.setattr(Grant, "__enter__", struck)
        use(path, coordinator)
    found = coordinator.client.exists
    wait_until(lambda: not ((stat := found(f"{path}/lock")) and stat.numChildren), timeout=5.0)


def test_a_watch_ends(coordinator: Coordinator) -> None:
    watch = ConfigWatch("/exits/watch", client=coordinator)
    with pytest.raises(Struck), watch:
        1 in striking()  # noqa: B015
    assert watch._is_closed


def test_nothing_else_ends_a_with(coordinator: Coordinator) -> None:
    group = Group("/exits/inside", client=coordinator)

    @contextmanager
    def managed() -> Iterator[None]:
        with group:
            yield

    with managed():
        assert callable(group.__exit__)
        assert list(group.members()) == [group.id]
    assert not group.members()
    group.join()
    assert callable(group.__exit__)
    assert list(group.members()) == [group.id]
    group.leave()


class Striking(dict[int, Any]):
    """Takes a value in, and is interrupted before the caller goes on."""

    def setdefault(self, key: int, default: Any = None) -> Any:
        super().setdefault(key, default)
        raise KeyboardInterrupt


def test_who_was_interrupted_at_the_start_may_begin_again(coordinator: Coordinator) -> None:
    election = LeaderElection("/exits/again", client=coordinator)
    election._campaigns = Striking()
    with pytest.raises(KeyboardInterrupt), election.lead():
        pass
    partitioner = Partitioner("/exits/shards", 1, client=coordinator)
    partitioner._runs = Striking()
    with pytest.raises(KeyboardInterrupt):
        partitioner.run(print)
    assert {} == election._campaigns == partitioner._runs


def test_an_interrupted_call_keeps_no_others_from_order_numbers(coordinator: Coordinator) -> None:
    numbers = OrderNumbers("/exits/numbers", client=coordinator, block=1)
    numbers.next()  # with all its imports, which a signal may break
    for strike in range(200):
        with suppress(Struck):
            strike_in(0.0001 + strike * 1e-5)
            numbers.next(timeout=PATIENCE_S)
            strike_no_more()
    assert numbers.next(timeout=PATIENCE_S)
