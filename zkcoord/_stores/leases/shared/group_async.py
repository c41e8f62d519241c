"""The `AsyncGroupStore` of Redis and SQL. `roll` and `presence` say how it works."""

from collections.abc import AsyncIterator
from typing import Any

from zkcoord._lock.records import Format
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.leases.server import LEASE_S, LeaseServer
from zkcoord._stores.leases.shared.presence import Presence
from zkcoord._stores.leases.shared.roll import MOST_DATA, Roll
from zkcoord._stores.leases.store_async import AsyncLeaseStore, AsyncPolls, ask_async
from zkcoord.errors import ConfigError


class AsyncLeaseGroup:
    """One member, and the group around it."""

    try_s = AsyncLeaseStore.try_s
    release_s = 2.0  # as for the release of a lock

    def __init__(self, server: LeaseServer, record: Format, id: str) -> None:
        self._server = server
        self._record = record
        self.keeper = Presence(server, record, id)

    def encode(self, data: str) -> bytes:
        if len(data) > MOST_DATA:
            raise ConfigError(f"on Redis and SQL, data has at most {MOST_DATA} characters, not {len(data)}")
        return data.encode("utf-8", "surrogatepass")

    async def members(self, deadline: Deadline) -> dict[str, tuple[str, int, int]]:
        server = self._server
        path = self._record.path
        members = (await ask_async(server, Roll(server, path).read, deadline.remaining())).checked().members
        if not members:
            await AsyncLeaseStore(server, path, LEASE_S).check_use(self._record, deadline, own=path)
        return {id: (one.data, 0, one.token) for id, one in members.items()}

    def polls(self) -> _AsyncRolls:
        return _AsyncRolls(self._server, self._record.path)


class _AsyncRolls(AsyncPolls):
    """Yields the members at each poll, also if they are the same: that ends the watch's `problem`."""

    def __init__(self, server: LeaseServer, path: str) -> None:
        super().__init__()
        self._server = server
        self._roll = Roll(server, path)

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for _ in super().__aiter__():
            called = await ask_async(self._server, self._roll.read, AsyncLeaseStore.try_s)
            yield called.checked().members
