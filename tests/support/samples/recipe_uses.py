"""One ordinary use of each recipe."""

from collections.abc import Callable

from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator, recipes, znodes
from zkcoord.recipes import ServiceInstance


def work(path: str, client: Coordinator) -> None:
    with recipes.WorkQueue(path, client=client) as queue:
        queue.put(b"work")
        with queue.claim(timeout=PATIENCE_S):
            pass
        assert 0 == queue.size()
    wait_until(lambda: [] == znodes.children(f"{path}/consumers", client=client))


def register(path: str, client: Coordinator) -> None:
    with recipes.ServiceRegistry(path, client=client) as registry:
        with registry.register(ServiceInstance("orders", id="it")) as registration:
            registration.update(payload=1)
            assert [1] == [instance.payload for instance in registry.instances("orders")]
        assert () == registry.instances("orders")


def belong(path: str, client: Coordinator) -> None:
    with recipes.Group(path, "it", client=client) as group:
        assert ["it"] == list(group.members())
    wait_until(lambda: [] == znodes.children(path, client=client))


def shut_and_open(path: str, client: Coordinator) -> None:
    barrier = recipes.Barrier(path, client=client)
    assert barrier.shut()
    assert barrier.open()
    barrier.wait(timeout=PATIENCE_S)


def meet(path: str, client: Coordinator) -> None:
    with recipes.DoubleBarrier(path, 1, client=client).inside(timeout=PATIENCE_S):
        pass
    wait_until(lambda: [] == znodes.children(path, client=client))


def lead(path: str, client: Coordinator) -> None:
    with recipes.LeaderElection(path, client=client).lead(timeout=PATIENCE_S) as term:
        term.proclaim("here")


def run_once(path: str, client: Coordinator) -> None:
    job = recipes.RunOnce(path, client=client, busy="wait")
    assert ["ran", "done"] == [job.run(lambda grant: None, slot="batch-1").outcome for _ in range(2)]


USES: dict[str, Callable[[str, Coordinator], object]] = {
    "Barrier": shut_and_open,
    "Counter": lambda path, client: recipes.Counter(path, client=client).add(),
    "DoubleBarrier": meet,
    "Group": belong,
    "LeaderElection": lead,
    "RunOnce": run_once,
    "ServiceRegistry": register,
    "WorkQueue": work,
    "update": lambda path, client: recipes.update(path, lambda data: b"new", client=client),
    "update_many": lambda path, client: recipes.update_many(
        [path], lambda data: {path: b"new"}, client=client
    ),
}
