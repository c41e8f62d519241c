"""The `AsyncReservationStore` of ZooKeeper. Only a write shows the server's clock."""

import random
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

from kazoo.client import KazooClient, TransactionRequest
from kazoo.exceptions import NoAuthError, NoNodeError
from kazoo.protocol.paths import join

from zkcoord._core.paths import parent
from zkcoord._core.status import LossReason
from zkcoord._lock.grant_async import AsyncGrant
from zkcoord._lock.members import ordered_members
from zkcoord._lock.records import SharedDeadline, StoredRecord
from zkcoord._lock.reservation_records import (
    ReadPurpose,
    RecordsSnapshot,
    expires_at_ms,
    has_holder_name,
    is_reservation_record,
    other_use_error,
)
from zkcoord._runtime import clock
from zkcoord._stores.zookeeper.coordinator.coordinator import Coordinator
from zkcoord._stores.zookeeper.locks.grant_async import AsyncZkGrant
from zkcoord._stores.zookeeper.locks.store_async import AsyncZkStore, _rest_of
from zkcoord._stores.zookeeper.monitoring.requests import data_requests
from zkcoord._stores.zookeeper.monitoring.unreadable import collecting_unreadable
from zkcoord._stores.zookeeper.znodes import calls_async as znodes
from zkcoord.errors import ConfigError, GrantLostError

#: A sample has so many neighbours.
_SAMPLE = 8

#: It lists no directory with more children: a server can only list all of them at once.
_MOST_LISTED = 2_000

_random = random.SystemRandom()


class AsyncZkReservationStore(AsyncZkStore):
    """Its lock is the line of a reservation."""

    @property
    def destination(self) -> object:
        return Coordinator.of(self._client)

    async def check_caller(self) -> None:
        """No transaction can block a write."""

    async def read_records(self, purpose: ReadPurpose, limit: SharedDeadline) -> RecordsSnapshot:
        path = parent(self._path)
        reads: list[Any] = [KazooClient.get_children_async, *[KazooClient.get_async] * (purpose == "take")]
        names, *own = await znodes.read_all([(path, read) for read in reads], self._client, _rest_of(limit))
        if own and own[0] and (own[0][0] or ordered_members(names or ())):
            raise other_use_error(path)
        children = [join(path, name) for name in names or ()]
        paths = [child for child in children if is_reservation_record(child)]
        records = await self._records(paths, limit)
        try:
            return RecordsSnapshot(
                records, 0 if purpose == "give back" else await self._now_ms(records, limit)
            )
        except ConfigError:  # these credentials may only read
            if purpose != "show":
                raise
            return RecordsSnapshot(records, int(clock.wall() * 1000))

    async def _records(self, paths: list[str], limit: SharedDeadline) -> dict[str, StoredRecord]:
        """Read up to a thousand records in a few requests. Those that are gone are left out."""
        answers = await znodes.read_all(data_requests(paths), self._client, _rest_of(limit))
        records = {}
        for path, found in zip(paths, chain.from_iterable(answers), strict=True):
            if not isinstance(found, Exception):
                records[path] = StoredRecord(found[0], found[1].version, found[1].mtime)
            elif not isinstance(found, NoNodeError) and (alone := (await self.read([path], limit))[0]):
                records[path] = alone  # mostly, that read raises the error in our words
        return records

    async def add_first_place(self, head: bytes, tail: bytes, limit: SharedDeadline) -> None:
        """It cannot: a transaction can neither see that a directory is empty, nor write its own id as a token."""

    async def add(self, grant: AsyncGrant, path: str, data: bytes, limit: SharedDeadline) -> None:
        assert isinstance(grant, AsyncZkGrant)

        def write(writes: TransactionRequest) -> None:
            writes.check(join(self._path, grant.name), -1)
            writes.create(path, data)

        if not await znodes.transaction_async(write, client=self._client, timeout=_rest_of(limit)):
            raise GrantLostError(self._path, grant.token, LossReason.DELETED.value)

    async def remove(self, path: str, found: StoredRecord, limit: SharedDeadline) -> int | None:
        def write(writes: TransactionRequest) -> None:
            writes.set_data(path, b"", found.version)
            writes.delete(path)

        results = await znodes.transaction_results_async(write, self._client, _rest_of(limit))
        return None if results is None else int(results[0].mtime)

    def for_lock(self, lock_path: str) -> AsyncZkStore:
        return AsyncZkStore(self.driver, self._client, lock_path)

    async def queue_head_id(self, holder: str, limit: SharedDeadline) -> str | None:
        first = next(iter(ordered_members(await self.children(self._path, limit))), None)
        (found,) = await self.read([join(self._path, first)], limit) if first else [None]
        return first if found and has_holder_name(holder, found.data) else None

    async def remove_queue_head(self, turn: str, limit: SharedDeadline) -> None:
        await self.delete(join(self._path, turn), None, limit)

    async def sample_nearby_records(self, limit: SharedDeadline) -> RecordsSnapshot:
        near = await self._below([parent(parent(self._path))], limit)
        below = await self._below(_random.sample(near, min(len(near), _SAMPLE)), limit)
        nodes = await self._each(KazooClient.get_async, filter(is_reservation_record, below), limit)
        records = {
            path: StoredRecord(data or b"", stat.version, stat.mtime) for path, (data, stat) in nodes.items()
        }
        return RecordsSnapshot(records, await self._now_ms(records, limit))

    async def _below(self, paths: list[str], limit: SharedDeadline) -> list[str]:
        """Return the paths of the children of those directories that are small."""
        stats = await self._each(KazooClient.exists_async, paths, limit)
        small = (path for path, stat in stats.items() if 0 < stat.numChildren <= _MOST_LISTED)
        listings = await self._each(KazooClient.get_children_async, small, limit)
        return [join(path, name) for path, names in listings.items() for name in names]

    async def _each(
        self, read: Callable[..., Any], paths: Iterable[str], limit: SharedDeadline
    ) -> dict[str, Any]:
        """Return the answers by path, without znodes that are gone, or are another user's."""
        requests = [(path, read) for path in paths]
        with collecting_unreadable(set()):
            found = await znodes.read_all(requests, self._client, _rest_of(limit), (NoNodeError, NoAuthError))
        return {path: one for (path, _), one in zip(requests, found, strict=True) if one}

    async def _now_ms(self, records: dict[str, StoredRecord], limit: SharedDeadline) -> int:
        """Return the leader's time if a record can expire, from a transaction that leaves nothing behind."""
        beside = next((path for path, one in records.items() if expires_at_ms(one)), None)
        if beside is None:
            return 0
        probe = join(parent(beside), "%now")

        def write(writes: TransactionRequest) -> None:
            writes.create(probe)
            writes.set_data(probe, b"")
            writes.delete(probe)

        results = await znodes.transaction_results_async(write, self._client, _rest_of(limit))
        return 0 if results is None else int(results[1].mtime)
