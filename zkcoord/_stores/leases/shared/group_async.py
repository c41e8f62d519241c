"""The `AsyncGroupStore` of Redis and SQL. `roll` and `presence` say how it works."""

from collections.abc import AsyncIterator
from typing import Any

from zkcoord._lock.records import RecordFormat
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.leases.server import DEFAULT_LEASE_S, LeaseServer
from zkcoord._stores.leases.shared.group_member import LeaseGroupMember
from zkcoord._stores.leases.shared.group_reader import MAX_DATA_LENGTH, GroupReader
from zkcoord._stores.leases.store_async import AsyncLeaseStore, AsyncPolledChanges, run_with_retries_async
from zkcoord.errors import ConfigError


class AsyncLeaseGroup:
    """One member, and the group around it."""

    request_timeout_s = AsyncLeaseStore.request_timeout_s
    release_timeout_s = 2.0  # as for the release of a lock

    def __init__(self, server: LeaseServer, record: RecordFormat, id: str) -> None:
        self._server = server
        self._record = record
        self.persistent_entry = LeaseGroupMember(server, record, id)

    def encode(self, data: str) -> bytes:
        if len(data) > MAX_DATA_LENGTH:
            raise ConfigError(
                f"on Redis and SQL, data has at most {MAX_DATA_LENGTH} characters, not {len(data)}"
            )
        return data.encode("utf-8", "surrogatepass")

    async def members(self, deadline: Deadline) -> dict[str, tuple[str, int, int]]:
        server = self._server
        path = self._record.path
        members = (
            (await run_with_retries_async(server, GroupReader(server, path).read, deadline.remaining()))
            .checked()
            .members
        )
        if not members:
            await AsyncLeaseStore(server, path, DEFAULT_LEASE_S).check_no_other_recipe(
                self._record, deadline, own=path
            )
        return {id: (one.data, 0, one.token) for id, one in members.items()}

    def poll_members(self) -> _AsyncGroupPolls:
        return _AsyncGroupPolls(self._server, self._record.path)


class _AsyncGroupPolls(AsyncPolledChanges):
    """Yields the members at each poll, also if they are the same: that ends the watch's `problem`."""

    def __init__(self, server: LeaseServer, path: str) -> None:
        super().__init__()
        self._server = server
        self._roll = GroupReader(server, path)

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for _ in super().__aiter__():
            called = await run_with_retries_async(
                self._server, self._roll.read, AsyncLeaseStore.request_timeout_s
            )
            yield called.checked().members
