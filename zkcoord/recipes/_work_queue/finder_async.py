"""Finds the next free item of a work queue, and waits for one."""

import logging
import os
from collections.abc import Callable
from datetime import timedelta

from kazoo.exceptions import NoNodeError

from zkcoord import (
    AcquireCancelledError,
    AcquireTimeoutError,
    ConfigError,
    ConnectionLostError,
    Coordinator,
    GrantLostError,
    LoginRefusedError,
    TransactionError,
    ZkCoordError,
    znodes,
)
from zkcoord._runtime import clock
from zkcoord._runtime.log import as_event
from zkcoord.recipes._work_queue.claims_async import AsyncClaimManager, ItemClaim
from zkcoord.recipes._work_queue.items_async import (
    CLOSE_CHECK_INTERVAL_S,
    RELIST_INTERVAL_S,
    AsyncChildrenCache,
    ItemName,
)
from zkcoord.recipes._work_queue.layout_async import AsyncQueueLayout
from zkcoord.recipes._work_queue.old_items_async import (
    move_old_async,
    parse_old,
)
from zkcoord.recipes._work_queue.shared_reads_async import AsyncClaimer, AsyncClaimerQueue, AsyncSharedRead
from zkcoord.recipes.errors import WaitTimeoutError
from zkcoord.znodes import DEFAULT_TIMEOUT_S, AsyncEvent, Deadline

log: logging.Logger = logging.getLogger("zkcoord.recipes.work_queue")

#: A consumer that lost the race for an item picks at random from the first ones: twice as many each time, up to WIDEST.
WIDEST = 1000

#: With so many claims under way, the next waiter is woken only after this one. Heartbeats would queue behind a flood.
MOST_AT_ONCE = 32

#: Least time to write a claim and read its item, in seconds.
CLAIM_S = 1.0

#: What a `claim` says if it has found the queue empty, and if it has not.
_NO_ITEM = "there was no item to claim"
_UNFINISHED = "the queue may have items, but the requests to find and claim one did not finish"


def _is_about_item(error: ConfigError) -> bool:
    """Return whether a claim was refused at its item, and not at the directory of all claims, its first write."""
    cause = error.__cause__
    return not isinstance(cause, TransactionError) or bool(cause.index)


class AsyncItemFinder:
    """The listings of one queue object, and the claimers that wait for them to change."""

    def __init__(self, layout: AsyncQueueLayout, claims: AsyncClaimManager) -> None:
        self._layout = layout
        self._path = layout.path
        self._claims = claims
        self.waiters = AsyncClaimerQueue()
        self.listeners: set[Callable[[], None]] = set()  # the pools, which have waiters of their own
        self._confirming = AsyncSharedRead()
        self._trying: dict[str, ItemClaim] = {}  # the names of items that tasks are claiming now
        self._taken = AsyncChildrenCache(f"{self._path}/claims", self.wake, small=0)
        self._priorities = AsyncChildrenCache(f"{self._path}/items", self.wake)
        self._listings: dict[str, AsyncChildrenCache] = {}  # of the items, by priority
        self._spread = 1
        self._alone_from = 0.0  # until then, other consumers are expected to take items

    async def claim(self, timeout: float | timedelta | None) -> ItemClaim:
        """Wait for a free item, and claim it."""
        began = clock.now()
        deadline = Deadline(timeout)
        looks = Deadline.for_try(timeout, self._layout.client)
        client = Coordinator.of(self._layout.client)
        claimer = AsyncClaimer(self.waiters)
        has_looked = False
        first_by = looks.at_least(client.try_s) if client.client.connected else looks
        try:
            while True:
                claimer.join()
                looked_at = clock.wall()
                try:
                    if claimed := await self.claim_first_free(claimer, first_by, 0.0):
                        return claimed
                    first_by = looks
                    has_looked = True
                    if claimed := await self.claim_first_free(claimer, looks, began):
                        return claimed
                except (AcquireTimeoutError, ConnectionLostError) as error:
                    if error.is_passing_refusal or isinstance(error, LoginRefusedError):  # else see below
                        raise
                if deadline.is_over:
                    why = _NO_ITEM if has_looked and not self.may_have_item() else _UNFINISHED
                    busy = WaitTimeoutError(self._path, clock.now() - began, why)
                    raise Coordinator.of(self._layout.client).error_for(busy)
                # The others look only in case the first one hangs.
                wait_s = (
                    self.next_check_in_s(looked_at) if self.waiters.is_first(claimer) else RELIST_INTERVAL_S
                )
                await claimer.woken.wait(deadline.within(wait_s))
        finally:
            claimer.leave()

    async def try_claim(self) -> ItemClaim | None:
        """Claim a free item; return None if there is none."""
        began = clock.now()
        deadline = Deadline(DEFAULT_TIMEOUT_S)
        claimer = AsyncClaimer(self.waiters)
        return await self.claim_first_free(claimer, deadline, 0.0) or await self.claim_first_free(
            claimer, deadline, began
        )

    def next_check_in_s(self, looked_at: float) -> float:
        """Return the seconds until a listing is due, or an item that was not at `looked_at` (wall time)."""
        return min(each.next_check_in_s(looked_at) for each in self._all_listings())

    def may_have_item(self) -> bool:
        """Return whether the listings show a free item, or have missed a change that may have brought one."""
        taken = set() if self._taken.is_outdated else self._taken.names
        items = map(self._listings.get, self._priorities.names)
        return self._priorities.is_outdated or any(
            one is None or one.is_outdated or one.pick(taken, 1) for one in items
        )

    def _all_listings(self) -> list[AsyncChildrenCache]:
        return [self._taken, self._priorities, *filter(None, map(self._listings.get, self._priorities.names))]

    async def claim_first_free(
        self, claimer: AsyncClaimer, deadline: Deadline, since: float
    ) -> ItemClaim | None:
        """
        Claim the first free item; None if listings made after `since` have none. Retries after a lost connection.

        With 0, listings that no watch has outdated are good enough, which saves their round trips.
        """
        self._claims.nack_callers_lost_claims()
        refusals = 0
        while True:
            self._check(claimer)
            try:
                await self._layout.ensure_directories(self._step(deadline))  # connects
                return await self._find(claimer, deadline, since)
            except GrantLostError:
                continue  # the next try acquires the read lock again
            except NoNodeError:
                self._layout.forget_directories()  # the queue was deleted
            except LoginRefusedError:
                raise
            except AcquireTimeoutError, ConnectionLostError:  # an operator may hold the write lock
                if deadline.is_over:
                    raise
            except ZkCoordError as error:
                refusals += 1
                await znodes.wait_out_async(error, refusals, timeout=deadline)
                since = clock.now()  # the refused item counts as claimed until the next listing
            finally:
                if self._claims.is_closed:
                    self.close()
                    await self._claims.release_read_lock()

    def _check(self, claimer: AsyncClaimer) -> None:
        """Raise `AcquireCancelledError` if the queue was closed, or the claimer's pool was stopped."""
        self._claims.check_open()
        if claimer.pool_stopped is not None and claimer.pool_stopped.is_set():
            raise AcquireCancelledError(self._path, "cancelled")

    def _step(self, deadline: Deadline) -> Deadline:
        """Return how long to try before checking whether the queue was closed."""
        is_up = Coordinator.of(self._layout.client).client.connected
        return deadline.within(self._step_s() if is_up else CLOSE_CHECK_INTERVAL_S)

    def _step_s(self) -> float:
        """Return enough time for some round trips to any server on which the session can live."""
        return max(DEFAULT_TIMEOUT_S, Coordinator.of(self._layout.client).session_timeout or 0.0)

    async def _find(self, claimer: AsyncClaimer, deadline: Deadline, since: float) -> ItemClaim | None:
        """Claim the first free item, by listings made after `since`."""
        by = self._layout.call_options(self._step(deadline))
        is_entered = self._claims.holds_read_lock
        began = clock.now()
        # Without competition, the changes are its own. If that is wrong, one claim fails.
        is_alone = not since and is_entered and began >= self._alone_from
        await AsyncChildrenCache.revalidate(self._all_listings(), since, self._confirming, **by)
        if not is_entered:  # after a loss, its own claims have gone
            await AsyncChildrenCache.revalidate([self._taken], began, self._confirming, **by)
        if self._taken.names or not is_alone:
            await self._taken.read(since if is_entered else began, **by)
        await self._priorities.read(since, **by)
        if await move_old_async(
            self._path, "items", self._priorities.names, self._layout.client, by["timeout"]
        ):
            since = clock.now()
            self._priorities.mark_changed()
            await self._priorities.read(since, **by)
        for name in filter(parse_old, {*self._listings} - self._priorities.names):
            self._listings.pop(name, None)
        for name in sorted(self._priorities.names):
            listing = self._listings.get(name) or self._listings.setdefault(
                name, AsyncChildrenCache(f"{self._path}/items/{name}", self.wake)
            )
            if not (is_alone and listing.has_known_free_item(self._taken.names | {*self._trying})):
                await listing.read(since, **by)
            if not listing.names and parse_old(name):  # the listing of an old item watches its claim
                self.wake()
            while entry := listing.pick(self._taken.names | {*self._trying}, self._spread):
                if claimed := await self._claim(claimer, entry, listing, deadline):
                    return claimed
                await listing.read(0.0, **by)
        return None

    async def _claim(
        self, claimer: AsyncClaimer, entry: ItemName, listing: AsyncChildrenCache, deadline: Deadline
    ) -> ItemClaim | None:
        """Claim an item; None if another consumer or task has it, or it cannot be claimed."""
        self._check(claimer)
        if deadline.is_over:
            raise Coordinator.of(self._layout.client).error_for()
        lost = await self._claims.acquire_read_lock(self._step(deadline).within(self._step_s() / 2))
        if entry.name in self._taken.names:  # another task has claimed it meanwhile
            return None
        deadline = self._step(deadline).at_least(CLAIM_S)
        client = Coordinator.of(self._layout.client)
        mark = os.urandom(16)
        claimed = ItemClaim(entry, listing, lost.grant, lost, AsyncEvent(), client, mark)
        claimed.is_pooled = claimer.pool_stopped is not None
        try:
            if self._trying.setdefault(entry.name, claimed) is not claimed:
                return None
            if len(self._trying) < MOST_AT_ONCE:
                claimer.leave()  # only now: the next one would pick the same item
            if not await self._claims.try_claim(claimed, deadline, is_race=self._spread > 1):
                self._spread = min(2 * self._spread, WIDEST)  # other consumers try the same items
                self._alone_from = clock.now() + RELIST_INTERVAL_S
                return None
            self._spread = max(1, self._spread * 9 // 10)
            return None if claimed.is_acked_or_nacked else claimed
        except BaseException as error:
            claimed.is_handed_back = True  # no work has begun
            self._claims.nack_later(claimed)
            if not isinstance(error, (ConfigError, TransactionError)):
                raise
            if claimed.is_pooled and isinstance(error, ConfigError) and not _is_about_item(error):
                raise  # a pool would pass each item over for good
            event = as_event("queue.claim_refused", path=self._path, item=entry.id, error=str(error))
            log.warning("%s: cannot work on %s: %s", self._path, entry.name, error, extra=event)
            listing.done.add(entry.name)
            return None
        finally:
            if self._trying.get(entry.name) is claimed:
                try:
                    self._taken.set_present(entry.name, is_there=True)
                finally:
                    del self._trying[entry.name]
                if claimed.is_ended_or_lost:
                    self.wake()  # the others have passed this item over, and it may be free

    def on_item_added(self, priority: str) -> None:
        """Note that this object has added an item, before the watch says so."""
        self._listings.get(priority, self._priorities).mark_changed()

    def on_claim_deleted(self, name: str) -> None:
        """Note that this object has deleted a claim, before the watch says so."""
        self._taken.set_present(name, is_there=False)
        self.wake()

    def wake(self) -> None:
        """Have a waiting claimer look again. From any thread."""
        self.waiters.wake()
        for listener in list(self.listeners):
            listener()

    def close(self) -> None:
        """Remove the watches."""
        for listing in (self._taken, self._priorities, *self._listings.values()):
            listing.close()
