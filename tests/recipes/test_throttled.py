"""A server that has too much to do refuses some requests for a while: recipes send them again, and nobody notices."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Coordinator, recipes, znodes
from zkcoord.recipes import ServiceInstance
from zkcoord.server import EmbeddedServer

#: More than any recipe sends at once.
REFUSED = 4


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


@pytest.mark.parametrize(
    ("name", "path"), [("WorkQueue", "/it/claims/*"), ("LeaderElection", "/it"), ("RunOnce", "/it/slot-*")]
)
def test_refused_transactions_are_sent_again_after_ever_longer_pauses(
    server: EmbeddedServer, name: str, path: str
) -> None:
    with Coordinator(server.hosts) as coordinator:
        with server.faults.fail(operation="multi", path=path, count=10) as refused:
            began = time.monotonic()
            USES[name]("/it", coordinator)
        assert 10 == refused.hits
        assert time.monotonic() - began > 1.0


@pytest.mark.parametrize("skip", [0, 2])
@pytest.mark.parametrize("name", USES)
def test_refused_requests_are_sent_again(server: EmbeddedServer, name: str, skip: int) -> None:
    with Coordinator(server.hosts) as coordinator:
        with server.faults.fail(path="/it*", skip=skip, count=REFUSED) as refused:
            USES[name]("/it", coordinator)
        assert refused.hits
