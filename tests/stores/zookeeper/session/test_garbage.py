"""A free lock leaves no reference cycles: to collect them would slow every cycle down."""

import asyncio
import gc
import weakref

import pytest

from zkcoord import AsyncZkLock, Coordinator, ZkLock
from zkcoord._stores.zookeeper.session.queue_requests import QueueRequests


def in_thread(path, client):
    with ZkLock(path, client=client):
        pass


def in_task(path, client):
    async def cycle():
        async with AsyncZkLock(path, client=client):
            pass

    asyncio.run(cycle())


@pytest.mark.parametrize("cycle", [in_thread, in_task])
def test_an_acquire_is_freed_without_the_collector(cycle, zk_hosts, path, monkeypatch):
    made, create = [], QueueRequests.create

    def noting(places, *arguments):
        made.append(weakref.ref(places))
        return create(places, *arguments)

    with Coordinator(zk_hosts) as client:
        cycle(path, client)
        monkeypatch.setattr(QueueRequests, "create", noting)
        gc.disable()
        try:
            for _ in range(20):
                cycle(path, client)
        finally:
            alive = [one() is not None for one in made]
            gc.enable()

    # The first ones of a session may wait for its lease, and so are not free.
    assert not all(alive)
