"""
One call for a place of a reservation.

Only the holder of the line adds a record, and the server checks that it still holds it. So between its count and its
write, places can only become fewer. Anybody may renew or delete a record by its version, so a waiter blocks neither.
`AsyncReservationRecords.add_first_place` is a whole turn in one atomic step, at a moment when the line is empty.

A call that must wait first takes the lock of its name. A second one in line would wait behind others for its own place.
"""

import random
from collections.abc import Callable, Collection
from contextlib import suppress
from math import ceil

from zkcoord import (
    AcquireTimeoutError,
    AsyncGrant,
    ConfigError,
    ConnectionLostError,
    GrantLostError,
    ZkCoordError,
)
from zkcoord._lock.reservation_records import PLACE_PREFIX, is_reservation_record, name_lock_path
from zkcoord._lock.store_async import AsyncReservationStore
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.work_async import disable_transaction_keeping, without_telemetry
from zkcoord._stores.zookeeper.znodes.waits_async import backoff_async, wait_out_async
from zkcoord.recipes._reservation.places import (
    PlaceRecord,
    encode_place,
    has_free_place,
    new_queue_owner,
    place_held_by,
    places_requested_by,
    unexpired_places,
)

#: How long a try that sees a free place waits for the line: a caller that has died in it blocks it for a lease. Any
#: other call waits until its timeout, but long enough for the first waiter's next poll.
_TRY_S = 30.0
_LEAST_S = 2.0

#: After its timeout, a caller counts the places again after so many seconds in line. Its later turns have as
#: many for each caller ahead: short ones would all end before they reach the front.
_TURN_S = 0.25

#: The first waiter reads the records again after so many seconds, since a renewal can shorten a place.
_AGAIN_S = 5.0

#: One call in so many deletes expired places of other paths: at most twice as many as those calls can add.
_SWEEP_EVERY = 32
_MOST_SWEPT = 64

#: A sweep has so many seconds, or its caller's timeout if that is less. It starts requests only in the first half.
_SWEEP_S = 1.0

_random = random.SystemRandom()


class AsyncPlaceAcquisition:
    """
    `wait` is the caller's timeout. A `ttl_ms` of 0 never ends. `before_write` may raise, to prevent a write.

    `given_back` has the keys of the places that end with the caller's ``atomic`` block.
    """

    def __init__(
        self,
        store: AsyncReservationStore,
        path: str,
        places: int,
        holder: str,
        ttl_ms: int,
        wait: Deadline,
        before_write: Callable[[], None] | None,
        given_back: Collection[tuple[str, str, int]],
    ) -> None:
        self._store = store
        self._path = path
        self._places = places
        self._holder = holder
        self._ttl_ms = ttl_ms
        self._wait = wait
        self._before_write = before_write
        self._given_back = given_back
        self._patience = wait.at_least(_TRY_S if wait.limit_s == 0 else _LEAST_S)
        self._name: AsyncGrant | None = None
        self._ahead = 0  # when it last left the line

    async def run(self) -> int | list[PlaceRecord]:
        """Return the token; or, after the timeout, the places and pauses that leave no room."""
        try:
            return await self._through_outages()
        finally:
            if self._name is not None:
                await self._name.release()

    async def _through_outages(self) -> int | list[PlaceRecord]:
        until = self._limit()
        tries = 0
        await sweep_sometimes_async(self._store, self._wait.limit_s)
        while True:  # each round finds what an earlier one has written
            try:
                return await self._after_timeout(await self._until_timeout())
            except (ConnectionLostError, GrantLostError) as error:
                if isinstance(error, ConfigError) or self._store.is_closed:
                    raise
                outage = error
                if isinstance(error, GrantLostError):
                    outage = ConnectionLostError("no answer in time", True, note=self._path)
                tries += 1
                await wait_out_async(outage, tries, timeout=until)

    def _limit(self) -> Deadline:
        return self._wait.at_least(self._store.request_timeout_s)

    async def _until_timeout(self) -> int | list[PlaceRecord]:
        # a renewal must not queue
        found = await self._queue_for_place(0)
        tries = 0
        while isinstance(found, list) and not self._wait.is_over:
            has_name = await self._take_name(self._wait.remaining())
            # A call of this name that has found the line free lacks that lock. Look for it, and then for its place.
            if has_name and await self._store.queue_head_id(self._holder, self._limit()):
                tries += 1
                await backoff_async(tries, timeout=self._wait)
                found = await self._queue_for_place(0)
            else:
                found = await self._renew_or_add(None)
                if isinstance(found, list) and has_name:
                    found = await self._queue_for_place(self._wait.remaining())
        return found

    async def _after_timeout(self, found: int | list[PlaceRecord]) -> int | list[PlaceRecord]:
        """Go on while a place is free, so that none is called taken."""
        is_try = self._wait.limit_s == 0
        turn_s = _TURN_S
        newest = 0
        while isinstance(found, list) and has_free_place(found, self._places):
            has_waited = not is_try or turn_s > _TURN_S
            if is_try and found and found[-1].token > newest:  # the line moves, so nobody blocks it
                newest = found[-1].token
                self._patience = self._patience.at_least(_TRY_S)
            elif has_waited and not has_free_place(
                found, places_requested_by(await self._store.holder(self._limit()))
            ):
                break  # the first waiter allows fewer places
            if self._patience.is_over:
                why = "a place is free, but a caller ahead does not take it; it may have died"
                raise AcquireTimeoutError(self._path, self._patience.limit_s or 0.0, detail=why)
            try:
                found = await self._queue_for_place(min(turn_s, self._patience.positive()))
            except ConnectionLostError:
                if (
                    turn_s >= self._store.request_timeout_s
                ):  # a shorter turn may end before a slow server answers
                    raise
                found = await self._renew_or_add(None)  # the turn may have written, and lost the answer
            turn_s = max(2 * turn_s, _TURN_S * self._ahead)
        return found

    async def _queue_for_place(self, timeout: float | None) -> int | list[PlaceRecord]:
        """Wait in line, and then as the first. Without the line, only look."""
        options = {"timeout": timeout, "owner": new_queue_owner(self._places), "label": self._holder}
        try:
            async with self._store.lock(answer_by=self._limit(), **options) as grant:
                return await self._as_first(grant)
        except AcquireTimeoutError as error:
            self._ahead = error.position
        except GrantLostError as error:
            if error.reason != "deleted":  # a release of the name does that, and is no outage
                raise
        return await self._renew_or_add(None)

    async def _take_name(self, timeout: float | None) -> bool:
        """Return whether this call has its name's lock. Not in a ``with``: its loss must not end the wait."""
        if self._name is None:
            path = name_lock_path(self._path, self._holder)
            options = {"owner": new_queue_owner(self._places), "label": self._holder}
            with suppress(AcquireTimeoutError), without_telemetry(path):
                lock = self._store.for_lock(path).lock(answer_by=self._limit(), **options)
                self._name = await lock.acquire(timeout=timeout)
                disable_transaction_keeping(self._name)
        return self._name is not None

    async def _as_first(self, grant: AsyncGrant) -> int | list[PlaceRecord]:
        while True:
            found = await self._renew_or_add(grant)
            if not isinstance(found, list) or self._wait.is_over:
                break
            if not await self._take_name(0):
                break  # another call waits for this name
            until = self._wait.within(min(_AGAIN_S, *(one.remaining or _AGAIN_S for one in found)))
            tries = 4
            known = {one.path for one in found}
            while not until.is_over:
                tries += 1
                await backoff_async(tries, timeout=until)
                grant.check()
                names = await self._store.children(self._path, self._limit())
                if known != set(filter(is_reservation_record, (f"{self._path}/{name}" for name in names))):
                    break
        return found

    async def _renew_or_add(self, grant: AsyncGrant | None) -> int | list[PlaceRecord]:
        """Renew the name's place, or with the line take a free one. Return its token, or else the others."""
        store = self._store
        while True:
            survey = await store.read_records("take", self._limit())
            # An expired place counts until it is gone: its renewal may be under way.
            ends = [await store.remove(path, one, self._limit()) for path, one in survey.expired().items()]
            if None in ends:
                continue
            found = unexpired_places(survey)
            own = place_held_by(found, self._holder)
            is_full = not has_free_place(found, self._places)
            if own is None and is_full and (ending := [one for one in found if one.key in self._given_back]):
                # The caller would wait for the end of its own block.
                await store.remove(ending[0].path, ending[0].stored, self._limit())
                continue
            if own is None and (grant is None or is_full):
                return found
            if self._before_write is not None:
                self._before_write()
            if own is not None:
                data = self._record(own.token, taken_ms=own.taken_ms)
                if await store.put(own.path, own.stored, data, self._limit()):
                    return own.token
            elif grant is not None:
                path = f"{self._path}{PLACE_PREFIX}{grant.token}"
                await store.add(grant, path, self._record(grant.token), self._limit())
                return grant.token

    def _record(self, token: int, **more: object) -> bytes:
        return encode_place(self._path, self._ttl_ms, self._holder, token, self._places, **more)


async def sweep_sometimes_async(store: AsyncReservationStore, timeout_s: float | None) -> None:
    """Each call that may add a place owes this."""
    sweep_s = min(_SWEEP_S, timeout_s or _SWEEP_S)
    if _random.randrange(ceil(_SWEEP_EVERY * sweep_s / _SWEEP_S)) == 0:  # short ones come more often
        await _sweep_async(store, sweep_s)


async def _sweep_async(store: AsyncReservationStore, limit_s: float) -> None:
    """Delete expired places near the store's path, which nobody may ever ask for again, while samples find some."""
    until = Deadline(limit_s / 2)
    limit = Deadline(limit_s)
    left = _MOST_SWEPT
    with suppress(ZkCoordError):  # they may be another user's, or on a server that is slow or down
        while (
            left and not until.is_over and (expired := (await store.sample_nearby_records(limit)).expired())
        ):
            for path, one in expired.items():
                if left and not until.is_over:
                    left -= 1
                    await store.remove(path, one, limit)
