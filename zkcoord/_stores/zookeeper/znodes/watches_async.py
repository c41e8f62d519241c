"""
Reads that set watches, and a wait for the first watch that fires, for asyncio.

A *watch* is ZooKeeper's one-time notification that a znode or its list of children has changed.
"""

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
    The watches of one waiter, until it calls `close`. All reads and waits share one deadline.

    These watches wake only their own waiter, so hundreds can share a client and a znode while one of them watches
    the children. The iterators of `follow_async` would not do for that: each reads again when any of them on its
    client gets an event for its path.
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
        """Return the znodes at these paths, with None for each that does not exist, and watch those that exist."""
        self._paths.update(paths)
        read = partial(KazooClient.get_async, watch=KazooWatcher(self._wake))
        # `read_all` sends the reads together, and retries until the deadline. A missing znode's reply is None.
        replies = await read_all([(path, read) for path in paths], self._coordinator, self._deadline)
        return [None if reply is None else znode_from_reply(reply) for reply in replies]

    async def children(self, path: str) -> list[str]:
        """
        Return the names of a znode's children, and watch them. If the znode does not exist, return [] and watch
        nothing.
        """
        self._paths.add(path)
        read = partial(KazooClient.get_children_async, watch=KazooWatcher(self._wake))
        (names,) = await read_all([(path, read)], self._coordinator, self._deadline)
        return names or []

    async def wait(self, timeout_s: float) -> bool:
        """
        Wait until a watch has fired or the connection has changed, at most `timeout_s` and not beyond the deadline.

        Return whether that has happened. If so, the caller should read again.
        """
        if has_changed := await self._changed.wait_until(self._deadline.within(timeout_s).at):
            # An event stays set, so the next wait needs a new one.
            self._changed = OneShotEvent()
        return has_changed

    def close(self) -> None:
        """Remove the watches in the background."""
        if self._pid == os.getpid():  # in a forked child, they are the parent's
            self._coordinator.client.remove_listener(self._wake)
            # Watchers with the same callback are equal, so this new one matches all that the reads have set.
            remove_later(self._coordinator.client, KazooWatcher(self._wake), self._paths)

    def _wake(self, state: object = None) -> None:
        """
        End the current or next `wait`. This is the callback for watches and for changes of the connection's state.
        """
        self._changed.set()
