"""
Reads and renews the places of a reservation, without waiting in its queue. `UniqueTask` and the command line use
this, too.

A *reservation* is like a semaphore that is held by names instead of processes. It has a limited number of *places*.
A place belongs to a name, its *holder*, and is stored as a *record* with a lifetime, the *ttl*, and a fencing
*token*. A *pause* is a record that lets nobody get a new place.
"""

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
    """
    The records of the reservation at `path`, which the caller has checked.

    Each `timeout` is in seconds: None means no limit, and 0 one attempt. `ConnectionLostError` is raised if the
    store does not reply in time.
    """

    def __init__(self, client: object, path: str) -> None:
        self._client = client
        self._path = path

    async def read_unexpired(self, timeout: float | timedelta | None) -> list[PlaceRecord]:
        """Return the unexpired records: the pauses, and then the places, oldest first. Retry during an outage."""
        store = reservation_store_for_async(self._client, self._path)
        tries = 0
        deadline = request_deadline(timeout, store.request_timeout_s)
        while True:
            try:
                # "show" is the purpose of the read. It also works with credentials that may only read.
                return unexpired_places(await store.read_records("show", deadline))
            except ConnectionLostError as error:
                tries += 1
                # This sleeps before the retry, and raises the error once the deadline is over.
                await wait_out_async(error, tries, timeout=deadline)

    async def add_first_place(
        self, holder: str, ttl: float, timeout: float
    ) -> tuple[list[PlaceRecord], PlaceRecord | None]:
        """
        Read the unexpired records. If the path is unused and the store can, add a place in the same request.

        This is a shortcut for the sender of a unique Celery message, whose path is usually free. An ordinary
        acquire takes several requests, since it goes through the reservation's queue. If no place was added, the
        caller can tell from the records whether such an acquire is worth trying.

        The new place has a limit of one, so no other name gets a place beside it. If this call fails, its request
        may still arrive and add the place, even after the caller has released `holder`. An ordinary acquire rules
        that out.

        Returns:
            The pauses and places, including a new one; and the new place, or None if none was added.
        """
        # The store inserts the new token between these two parts of the place's data.
        head, tail = data_around_token(self._path, check_ttl_ms(ttl), check_holder(holder))
        store = reservation_store_for_async(self._client, self._path)
        deadline = request_deadline(timeout, store.request_timeout_s)
        # The reply is None if the store cannot do this. Otherwise it has the records after the request, and the
        # path of the new place, or "" if none was added.
        if (reply := await store.add_first_place(head, tail, deadline)) is None:
            # `positive` returns the seconds left, but never 0, which would mean one attempt.
            return await self.read_unexpired(deadline.positive()), None
        snapshot, added_path = reply
        if not added_path:
            return unexpired_places(snapshot), None
        # Now and then, this deletes the expired places of nearby reservations.
        await sweep_sometimes_async(store, timeout)
        return unexpired_places(snapshot), place_of(added_path, snapshot.records[added_path], snapshot.now_ms)

    async def renew(
        self,
        holder: str,
        ttl: object,
        timeout: float | timedelta | None,
        *,
        if_ttl_ms: int | None = None,
        if_token: int | None = None,
        seen: PlaceRecord | None = None,
        **extra_fields: str,
    ) -> int | None:
        """
        Give the place of `holder` a new ttl, and return its token.

        Return None if the holder has no place, or a condition does not hold. Return None also if the caller has
        released the place inside Django's ``atomic``: that release takes effect only at the end of the block, but
        the place already counts as given up.

        The place is read, and then written only if it is unchanged. After a conflict, it is read again. If it then
        has the data that this call would write, and was written since this call's first read, that write counts as
        this renewal: a ttl runs from the write, so the place lasts long enough. That way, many concurrent renewals
        need only a few writes.

        Args:
            if_ttl_ms: renew only if the place's last write had this ttl.
            if_token: renew only if the place has this token.
            seen: the place as the caller has read it. It saves the read, unless the place has changed since.
            extra_fields: further fields to store, which the next renewal erases.
        """
        holder = check_holder(holder)
        ttl_ms = check_ttl_ms(ttl)
        tries = 0
        store = reservation_store_for_async(self._client, self._path)
        deadline = request_deadline(timeout, store.request_timeout_s)
        # For each ``atomic`` block around the caller, the places that its end releases, by their `key`.
        releases_by_block = await deferred_releases_async()
        # The server's time of this call's first read, once a write has conflicted. Until then, no write of another
        # caller counts as this renewal.
        began_ms = inf
        while True:
            try:
                # In the first round, `seen` stands in for a read. Its server's time is 0, which means unknown.
                snapshot = (
                    RecordsSnapshot({seen.path: seen.stored}, 0)
                    if seen
                    else await store.read_records("renew", deadline)
                )
                own_place = place_held_by(unexpired_places(snapshot), holder)
                seen = None
                if own_place is None or any(own_place.key in releases for releases in releases_by_block):
                    return None
                if if_ttl_ms not in (None, own_place.ttl_ms) or if_token not in (None, own_place.token):
                    return None
                data = encode_place(
                    self._path,
                    ttl_ms,
                    holder,
                    own_place.token,
                    own_place.places,
                    taken_ms=own_place.taken_ms,
                    **extra_fields,
                )
                is_renewed = own_place.stored.data == data and own_place.stored.changed_ms >= began_ms
                # `put` writes only if the record is still as it was read, and returns whether it has written.
                if is_renewed or await store.put(own_place.path, own_place.stored, data, deadline):
                    return own_place.token
                # The time is 0 if it is unknown, as after `seen`. As `began_ms`, that would let a write of any age
                # count as this renewal, which is right only for a place without a ttl, since that never expires.
                if snapshot.now_ms or not ttl_ms:
                    began_ms = min(began_ms, snapshot.now_ms)
            except ConnectionLostError as error:
                tries += 1
                await wait_out_async(error, tries, timeout=deadline)
