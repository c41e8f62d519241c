"""A service registry in forked children, and in tasks that are cancelled."""

import asyncio
import os

import pytest

from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, Coordinator, ForeignProcessError
from zkcoord.recipes import AsyncServiceRegistry, ServiceInstance, ServiceRegistry
from zkcoord.server import EmbeddedServer


@pytest.mark.system
def test_a_forked_child_leaves_what_its_parent_registered(server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator, ServiceRegistry("/s", client=coordinator) as registry:
        registration = registry.register(ServiceInstance("orders", id="it"))
        reader, writer = os.pipe()
        pid = os.fork()
        if pid == 0:
            try:
                for use in (registration.deregister, lambda: registration.update(payload=1)):
                    try:
                        use()
                    except ForeignProcessError:
                        os.write(writer, b"foreign ")
                if registry.close():
                    os.write(writer, b"closed")
            finally:
                os._exit(0)
        os.close(writer)
        with os.fdopen(reader) as told:
            assert "foreign foreign closed" == told.read()
        os.waitpid(pid, 0)
        assert registration.is_registered
        assert (registration.instance,) == registry.instances("orders")


def test_who_registers_just_when_it_closes_is_told(server: EmbeddedServer) -> None:
    with Coordinator(server.hosts) as coordinator, Coordinator(server.hosts) as other:
        registry = ServiceRegistry("/s", client=coordinator)
        with server.faults.stall(operation="multi") as stalled:
            registering = in_thread(registry.register, ServiceInstance("orders", id="it"))
            wait_until(lambda: stalled.hits)
            registry.close(timeout=0.1)
        assert isinstance(registering.exception(PATIENCE_S), AcquireCancelledError)
        zk = other.connect(PATIENCE_S)
        wait_until(lambda: not zk.exists("/s/orders/it"))
        wait_until(lambda: all(kept.ended for kept in registry._kept.values()))


def test_a_cancelled_register_leaves_nothing(server: EmbeddedServer) -> None:
    async def work() -> list[str]:
        async with (
            Coordinator(server.hosts) as coordinator,
            AsyncServiceRegistry("/s", client=coordinator) as registry,
        ):
            with server.faults.stall(operation="create*"):
                task = asyncio.create_task(registry.register(ServiceInstance("orders", id="it")))
                await asyncio.sleep(0.05)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
            assert "one" == (await registry.register(ServiceInstance("orders", id="one"))).instance.id
            while 1 < len(await registry.instances("orders")):
                await asyncio.sleep(0.01)
            return [one.id for one in await registry.instances("orders")]

    assert ["one"] == asyncio.run(work())
