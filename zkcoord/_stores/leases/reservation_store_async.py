"""The `AsyncReservationStore` of Redis and SQL."""

from functools import partial

from zkcoord._core.paths import parent
from zkcoord._lock.grant_async import AsyncGrant
from zkcoord._lock.records import SharedDeadline, StoredRecord
from zkcoord._lock.reservation_records import (
    FirstPlace,
    ReadPurpose,
    RecordsSnapshot,
    has_holder_name,
    other_use_error,
    queue_lock_of,
)
from zkcoord._stores.leases.backend import new_version
from zkcoord._stores.leases.store_async import AsyncLeaseStore


class AsyncLeaseReservationStore(AsyncLeaseStore):
    """Its lock is the line of a reservation."""

    @property
    def destination(self) -> object:
        return self._server.current_renewer()

    async def check_caller(self) -> None:
        await self._check_can_record()

    async def read_records(self, purpose: ReadPurpose, limit: SharedDeadline) -> RecordsSnapshot:
        path = parent(self._path)
        found = await self._run_operation(
            partial(self._record_backend.read_reservation, path=path, purpose=purpose), limit
        )
        if found is None:
            raise other_use_error(path)
        return found

    async def add_first_place(
        self, head: bytes, tail: bytes, limit: SharedDeadline
    ) -> tuple[RecordsSnapshot, str] | None:
        first = FirstPlace(head, tail, new_version())
        found = await self._run_operation(
            partial(self._record_backend.add_first_place, path=parent(self._path), first=first), limit
        )
        if found is None:
            return None
        return found, next((path for path, one in found.records.items() if one.version == first.version), "")

    async def add(self, grant: AsyncGrant, path: str, data: bytes, limit: SharedDeadline) -> None:
        await self.write(grant, {path: data}, (), limit.remaining())

    async def remove(self, path: str, found: StoredRecord, limit: SharedDeadline) -> int | None:
        await self._check_can_record()
        step = partial(self._record_backend.remove, name=queue_lock_of(path), path=path, seen=found.version)
        return 0 if await self._run_operation(step, limit) else None

    def for_lock(self, lock_path: str) -> AsyncLeaseStore:
        return AsyncLeaseStore(self._server, lock_path, self._lease_s)

    async def queue_head_id(self, holder: str, limit: SharedDeadline) -> str | None:
        owner, data = await self._run_operation(
            partial(self._record_backend.current_writer, name=self._path), limit
        )
        return owner if owner and has_holder_name(holder, data) else None

    async def remove_queue_head(self, turn: str, limit: SharedDeadline) -> None:
        await self._check_can_record()
        drop = self._server.current_renewer().store.release
        await self._run_operation(partial(drop, name=self._path, owner=turn), limit)

    async def sample_nearby_records(self, limit: SharedDeadline) -> RecordsSnapshot:
        return await self._run_operation(
            partial(self._record_backend.sample_nearby_records, path=parent(self._path)), limit
        )
