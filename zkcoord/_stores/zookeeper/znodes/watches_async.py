"""Reads that set watches, and a wait for the first of them, for asyncio."""

import os
from functools import partial

from kazoo.client import KazooClient

from zkcoord._runtime.tasks import OneShotEvent
from zkcoord._stores.zookeeper.coordinator.coordinator import Coordinator
from zkcoord._stores.zookeeper.session.watches import KazooWatcher, remove_later
from zkcoord._stores.zookeeper.znodes.calls_async import read_all, znode_from_reply
from zkcoord._stores.zookeeper.znodes.clients import Client
from zkcoord._stores.zookeeper.znodes.values import Deadline, Znode


class AsyncWatches:
    """
    The watches of one waiter, until it calls `close`.

    A follower reads again when any follower of its client gets an event for its path. These watches wake only their own
    waiter, so hundreds can share a client and a znode while one of them watches the children.
    """

    def __init__(self, client: Client, deadline: Deadline) -> None:
        self._coordinator = Coordinator.of(client)
        self._deadline = deadline
        self._pid = os.getpid()
        self._paths: set[str] = set()
        self._changed = OneShotEvent()
        # Watches do not always report that a session or client has ended.
        self._coordinator.client.add_listener(self._wake)

    async def get(self, *paths: str) -> list[Znode | None]:
        """Return znodes, and watch those that exist."""
        self._paths.update(paths)
        read = partial(KazooClient.get_async, watch=KazooWatcher(self._wake))
        found = await read_all([(path, read) for path in paths], self._coordinator, self._deadline)
        return [one and znode_from_reply(one) for one in found]

    async def children(self, path: str) -> list[str]:
        """Return the names of a znode's children, and watch them if it exists."""
        self._paths.add(path)
        read = partial(KazooClient.get_children_async, watch=KazooWatcher(self._wake))
        (names,) = await read_all([(path, read)], self._coordinator, self._deadline)
        return names or []

    async def wait(self, most_s: float) -> bool:
        """Wait until a watch has fired or the connection has changed, and return whether it has. If so, read again."""
        if has_changed := await self._changed.wait_until(self._deadline.within(most_s).at):
            self._changed = OneShotEvent()
        return has_changed

    def close(self) -> None:
        """Remove the watches in the background."""
        if self._pid == os.getpid():  # in a forked child, they are the parent's
            self._coordinator.client.remove_listener(self._wake)
            remove_later(self._coordinator.client, KazooWatcher(self._wake), self._paths)

    def _wake(self, state: object = None) -> None:
        self._changed.set()
