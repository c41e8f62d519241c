"""
The requests of a reservation on Redis and SQL; this implements `AsyncReservationStore`.

A *reservation* is held by names instead of processes. Each name's *place* is a *record*, a small versioned
value on the store. To add a place, a caller holds the reservation's *queue lock*, an ordinary lock right
below the reservation's path. A *hold* is one caller's possession of that lock, which lasts for a *lease* that
it keeps renewing; a *grant* is the object that its acquire has returned. A *token* is a number that grows with
each new place. A *snapshot* is the result of reading records. Each `deadline` limits the whole call.
"""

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
    """The store of one reservation. Its lock is the reservation's queue lock."""

    @property
    def destination(self) -> object:
        """An object that is equal for stores whose requests go through the same connections now."""
        # A process has one *renewer* for these connections. It renews the held locks, and its `store` sends the
        # requests.
        return self._server.current_renewer()

    async def check_caller(self) -> None:
        """Raise `ConfigError` if a write would wait for the caller's own transaction."""
        await self._check_can_record()

    async def read_records(self, purpose: ReadPurpose, deadline: SharedDeadline) -> RecordsSnapshot:
        """
        Return the reservation's records. For the `purpose` "take", raise `QueueConflictError` if the path has
        another use.
        """
        # `_path` is that of the queue lock, so its parent is the reservation's.
        path = parent(self._path)
        # `_run_operation` calls the function with a connection, and retries until the deadline. The backend returns
        # None if the purpose is "take", which acquires a place, and a lock, job or election uses the path.
        snapshot = await self._run_operation(
            partial(self._record_backend.read_reservation, path=path, purpose=purpose), deadline
        )
        if snapshot is None:
            raise other_use_error(path)
        return snapshot

    async def add_first_place(
        self, data_prefix: bytes, data_suffix: bytes, deadline: SharedDeadline
    ) -> tuple[RecordsSnapshot, str] | None:
        """
        Add a place in one request, if the reservation has no record, no waiting caller and no other use.

        The place's data is `data_prefix`, a new token, and `data_suffix`. Return the records afterwards, and
        the path of the new place, or "" if none was added. Return None if this store cannot do it.
        """
        first_place = FirstPlace(data_prefix, data_suffix, new_version())
        snapshot = await self._run_operation(
            partial(self._record_backend.add_first_place, path=parent(self._path), first=first_place),
            deadline,
        )
        if snapshot is None:
            return None
        # The version is new, so only a record that this call has added can have it.
        return snapshot, next(
            (path for path, record in snapshot.records.items() if record.version == first_place.version), ""
        )

    async def add(
        self, grant: AsyncGrant, path: str, data: bytes, deadline: SharedDeadline, *, is_shared: bool = False
    ) -> None:
        """Create a record, if the server finds that `grant` still holds the queue lock. Else raise `GrantLostError`."""
        # After a lost reply, a repeated write would replace what others have stored meanwhile.
        await self.write(grant, {path: data}, old=(), timeout=deadline.remaining(), may_repeat=not is_shared)

    async def remove(self, path: str, expected: StoredRecord, deadline: SharedDeadline) -> int | None:
        """
        Delete a record of any reservation, if it still has the version of `expected`. Return None if it has changed.

        Otherwise return 0. The interface allows for the server's time here, but this store's snapshots always
        have that.
        """
        # As in `check_caller`: raise if the write would wait for the caller's own transaction.
        await self._check_can_record()
        # The backend returns whether the record is gone. `name` is the queue lock of the record's own
        # reservation.
        operation = partial(
            self._record_backend.remove,
            name=queue_lock_of(path),
            path=path,
            expected_version=expected.version,
        )
        return 0 if await self._run_operation(operation, deadline) else None

    def for_lock(self, lock_path: str) -> AsyncLeaseStore:
        """Return the store of another lock on the same server."""
        return AsyncLeaseStore(self._server, lock_path, self._lease_s)

    async def queue_head_id(self, holder: str, deadline: SharedDeadline) -> str | None:
        """
        Return the id of the queue lock's hold whose `add` the server would accept, if it is for the name
        `holder`; else None.
        """
        # `owner` is the id of the hold; "" if there is none. On SQL, a hold may still write after its lease has
        # ended. Its `data` has the name for which it was acquired.
        owner, data = await self._run_operation(
            partial(self._record_backend.current_writer, name=self._path), deadline
        )
        return owner if owner and has_holder_name(holder, data) else None

    async def remove_queue_head(self, head_id: str, deadline: SharedDeadline) -> None:
        """Free the queue lock, if the hold with the id `head_id` still has it."""
        await self._check_can_record()
        release = self._server.current_renewer().store.release
        await self._run_operation(partial(release, name=self._path, owner=head_id), deadline)

    async def sample_nearby_records(self, deadline: SharedDeadline) -> RecordsSnapshot:
        """Return the records of some reservations near this one, at a bounded cost."""
        return await self._run_operation(
            partial(self._record_backend.sample_nearby_records, path=parent(self._path)), deadline
        )
