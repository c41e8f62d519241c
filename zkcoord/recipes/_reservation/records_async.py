"""The calls of a reservation that do not stand in its line. `UniqueTask` and the command use them, too."""

from datetime import timedelta
from math import inf

from zkcoord import ConnectionLostError
from zkcoord._lock.reservation_records import RecordsSnapshot
from zkcoord._stores.choose_async import reservation_store_for_async
from zkcoord._stores.work_async import deferred_releases_async
from zkcoord._stores.zookeeper.znodes.waits_async import wait_out_async
from zkcoord.recipes._reservation.acquire_async import sweep_sometimes_async
from zkcoord.recipes._reservation.checks import check_holder, check_ttl_ms, request_deadline
from zkcoord.recipes._reservation.places import (
    PlaceRecord,
    data_around_token,
    encode_place,
    place_held_by,
    place_of,
    unexpired_places,
)


class AsyncReservationRecords:
    """The records at a path that has been checked. Arguments and errors are as for `AsyncReservation`."""

    def __init__(self, client: object, path: str) -> None:
        self._client = client
        self._path = path

    async def read_unexpired(self, timeout: float | timedelta | None) -> list[PlaceRecord]:
        """Return the pauses, and then the places, oldest first."""
        store = reservation_store_for_async(self._client, self._path)
        tries = 0
        limit = request_deadline(timeout, store.request_timeout_s)
        while True:
            try:
                return unexpired_places(await store.read_records("show", limit))
            except ConnectionLostError as error:
                tries += 1
                await wait_out_async(error, tries, timeout=limit)

    async def add_first_place(
        self, holder: str, ttl: float, timeout: float
    ) -> tuple[list[PlaceRecord], PlaceRecord | None]:
        """
        As `unexpired_places`. If the path is unused and the store can, the same request adds a place, which is returned
        too.

        Unlike an acquire, a request that has failed may still add its place after a release of the name.
        """
        head, tail = data_around_token(self._path, check_ttl_ms(ttl), check_holder(holder))
        store = reservation_store_for_async(self._client, self._path)
        limit = request_deadline(timeout, store.request_timeout_s)
        if (answer := await store.add_first_place(head, tail, limit)) is None:
            return await self.read_unexpired(limit.positive()), None
        survey, path = answer
        if not path:
            return unexpired_places(survey), None
        await sweep_sometimes_async(store, timeout)
        return unexpired_places(survey), place_of(path, survey.records[path], survey.now_ms)

    async def renew(
        self,
        holder: str,
        ttl: object,
        timeout: float | timedelta | None,
        *,
        if_ttl_ms: int | None = None,
        if_token: int | None = None,
        seen: PlaceRecord | None = None,
        **more: str,
    ) -> int | None:
        """
        Return the token. With `if_ttl_ms` or `if_token`, renew only a place whose last write had that value.

        `seen` saves the read, unless that place has changed since. `more` has fields, which the next renewal erases.

        An equal write since this call began counts as its own, so a crowd needs only a few.
        """
        holder = check_holder(holder)
        ttl_ms = check_ttl_ms(ttl)
        tries = 0
        store = reservation_store_for_async(self._client, self._path)
        limit = request_deadline(timeout, store.request_timeout_s)
        blocks = await deferred_releases_async()
        began_ms = inf
        while True:
            try:
                survey = (
                    RecordsSnapshot({seen.path: seen.stored}, 0)
                    if seen
                    else await store.read_records("renew", limit)
                )
                own = place_held_by(unexpired_places(survey), holder)
                seen = None
                if own is None or any(own.key in block for block in blocks):
                    return None
                if if_ttl_ms not in (None, own.ttl_ms) or if_token not in (None, own.token):
                    return None
                data = encode_place(
                    self._path, ttl_ms, holder, own.token, own.places, taken_ms=own.taken_ms, **more
                )
                is_renewed = own.stored.data == data and own.stored.changed_ms >= began_ms
                if is_renewed or await store.put(own.path, own.stored, data, limit):
                    return own.token
                if survey.now_ms or not ttl_ms:  # 0 = unknown, which matters only with a ttl
                    began_ms = min(began_ms, survey.now_ms)
            except ConnectionLostError as error:
                tries += 1
                await wait_out_async(error, tries, timeout=limit)
