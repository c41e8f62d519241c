"""
Finds the next free item of a work queue and claims it, or waits until there is one.

Items are znodes in ``PATH/items/PRIORITY``. A *claim* is an ephemeral znode with the item's name in
``PATH/claims``, which gives the item to one consumer. An item is *free* if it has no claim and its delay has
passed. Claims are written under a read lock that all consumers share. A consumer that loses that lock loses its
claims, and an operator who has the write lock keeps all consumers from claiming.

A *listing* is the cached and watched list of a directory's children. It is *outdated* once a change is known, and
*due* when it should be read again: soon after a change, and regularly without one. Its `read` asks the server only
if it is due, or is older than the time that `read` is given.

A *claimer* is one call that searches for an item. A *pool* is the workers of one call of the queue's ``run``. An
*old item* is stored in the queue's earlier format, directly in ``PATH/items``, with its claim as its child. To
*ack* a claim is to finish its item. To *nack* it is to end the claim without that. An item that has used up its
attempts is moved to the *dead letters*.
"""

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

#: A consumer that has lost the race for an item picks at random among the first items: among twice as many after
#: each lost race, up to this many.
MAX_SPREAD = 1000

#: With this many claims in progress, a claimer wakes the next one only after its own claim is written. Heartbeats
#: would queue behind a flood of requests.
MAX_CONCURRENT_CLAIMS = 32

#: Writing a claim and reading its item get at least this many seconds, even past the caller's timeout.
MIN_CLAIM_TIMEOUT_S = 1.0

#: The detail of a timeout if the queue was found empty.
_NO_ITEM_TEXT = "there was no item to claim"
#: The detail of a timeout otherwise.
_UNFINISHED_TEXT = "the queue may have items, but the requests to find and claim one did not finish"


def _is_about_item(error: ConfigError) -> bool:
    """
    Return whether a claim was refused because of its item.

    False means that its first write was refused, which is that to the directory of all claims.
    """
    cause = error.__cause__
    # A claim is one transaction. `index` is the position of the refused write in it, so 0 is the claim's create.
    return not isinstance(cause, TransactionError) or bool(cause.index)


class AsyncItemFinder:
    """
    Finds and claims items for one queue object. It has the listings, and the claimers that wait for them to change.

    Attributes:
        waiters: the claimers that wait in `claim`.
        listeners: called after each change. They belong to the pools, which have waiters of their own.
    """

    def __init__(self, layout: AsyncQueueLayout, claims: AsyncClaimManager) -> None:
        self._layout = layout
        self._path = layout.path
        self._claims = claims
        self.waiters = AsyncClaimerQueue()
        self.listeners: set[Callable[[], None]] = set()
        # Lets concurrent claimers share the request that confirms that the listings are still valid.
        self._shared_revalidation = AsyncSharedRead()
        # The claims that this object is writing now, by the item's name.
        self._pending_claims: dict[str, ItemClaim] = {}
        # With ``small=0``, claims are not listed again at each change, but only after a pause, unless there were
        # none.
        self._claims_listing = AsyncChildrenCache(f"{self._path}/claims", self.wake, small=0)
        self._priorities = AsyncChildrenCache(f"{self._path}/items", self.wake)
        # The listings of the items, by the name of their priority's directory.
        self._listings: dict[str, AsyncChildrenCache] = {}
        # Among how many of the first free items a claimer picks at random.
        self._spread = 1
        # Until this time, other consumers are expected to compete for items.
        self._contended_until = 0.0

    async def claim(self, timeout: float | timedelta | None) -> ItemClaim:
        """
        Wait for a free item, and claim it.

        Each pass searches twice. The cached listings come first, since they usually need no request. But their
        watch events may still be on the way, so the second search uses listings that are newer than this call. Then
        the claimer sleeps until it is woken, or a listing or a delayed item is due.

        Raises:
            WaitTimeoutError: no item was claimed in time. Without a connection, the client's error is raised
                instead.
        """
        began = clock.now()
        deadline = Deadline(timeout)
        # This is the same deadline, except that a timeout of 0 gets the time for one try.
        search_deadline = Deadline.for_try(timeout, self._layout.client)
        client = Coordinator.of(self._layout.client)
        claimer = AsyncClaimer(self.waiters)
        has_searched = False
        # The first search gets a request's full time, so that a short timeout works with a distant server.
        cached_search_deadline = (
            search_deadline.at_least(client.try_s) if client.client.connected else search_deadline
        )
        try:
            while True:
                # Join the waiters before the search, so that a change during the search still sets `claimer.woken`.
                claimer.join()
                searched_at = clock.wall()
                try:
                    if claimed := await self.claim_first_free(claimer, cached_search_deadline, 0.0):
                        return claimed
                    cached_search_deadline = search_deadline
                    has_searched = True
                    if claimed := await self.claim_first_free(claimer, search_deadline, began):
                        return claimed
                except (AcquireTimeoutError, ConnectionLostError) as error:
                    # A timeout or an outage is retried, and is reported below once the deadline has passed. A
                    # refusal by the server is raised as it is.
                    if error.is_passing_refusal or isinstance(error, LoginRefusedError):
                        raise
                if deadline.is_over:
                    detail = _NO_ITEM_TEXT if has_searched and not self.may_have_item() else _UNFINISHED_TEXT
                    timeout_error = WaitTimeoutError(self._path, clock.now() - began, detail)
                    # `error_for` returns this error if the servers answer, and otherwise that of an outage or a
                    # closed client.
                    raise Coordinator.of(self._layout.client).error_for(timeout_error)
                # The first waiter searches for all. The others search only in case it hangs.
                wait_s = (
                    self.next_check_in_s(searched_at) if self.waiters.is_first(claimer) else RELIST_INTERVAL_S
                )
                await claimer.woken.wait(deadline.within(wait_s))
        finally:
            claimer.leave()

    async def try_claim(self) -> ItemClaim | None:
        """Claim a free item; return None if there is none. This searches twice, as one pass of `claim` does."""
        began = clock.now()
        deadline = Deadline(DEFAULT_TIMEOUT_S)
        claimer = AsyncClaimer(self.waiters)
        if claimed := await self.claim_first_free(claimer, deadline, 0.0):
            return claimed
        return await self.claim_first_free(claimer, deadline, began)

    def next_check_in_s(self, searched_at: float) -> float:
        """
        Return the seconds until a listing is due, or until a delayed item is, whichever comes first.

        Items that were due at `searched_at`, the wall time of the caller's last search, do not count.
        """
        return min(listing.next_check_in_s(searched_at) for listing in self._all_listings())

    def may_have_item(self) -> bool:
        """Return whether the listings show a free item, or have missed a change that may have brought one."""
        claimed_names = set() if self._claims_listing.is_outdated else self._claims_listing.names
        item_listings = map(self._listings.get, self._priorities.names)
        return self._priorities.is_outdated or any(
            listing is None or listing.is_outdated or listing.pick(claimed_names, 1)
            for listing in item_listings
        )

    def _all_listings(self) -> list[AsyncChildrenCache]:
        """Return the listings of the claims, of the priorities, and of the items of each known priority."""
        return [
            self._claims_listing,
            self._priorities,
            *filter(None, map(self._listings.get, self._priorities.names)),
        ]

    async def claim_first_free(
        self, claimer: AsyncClaimer, deadline: Deadline, since: float
    ) -> ItemClaim | None:
        """
        Claim the first free item; return None if there is none. Pools call this directly, and do their own waiting.

        It repeats `_find` after a lost connection or a refusal until the deadline, and after a loss of the read
        lock or of the queue's directories. If the queue was closed meanwhile, it removes the watches and releases
        the read lock, which the search may have taken after the close.

        Args:
            since: only listings that began after this time are trusted. With 0, any listing that no watch has
                outdated is good enough, which saves round trips.

        Raises:
            AcquireCancelledError: the queue was closed, or the claimer's pool was stopped.
        """
        # The caller may be inside the ``with`` block of a claim that it knows to be lost. Delete that claim, or the
        # caller might wait for its own item.
        self._claims.nack_callers_lost_claims()
        refusals = 0
        while True:
            self._check_not_stopped(claimer)
            try:
                await self._layout.ensure_directories(self._request_deadline(deadline))  # connects
                return await self._find(claimer, deadline, since)
            except GrantLostError:
                continue  # the next attempt acquires the read lock again
            except NoNodeError:
                self._layout.forget_directories()  # the queue was deleted
            except LoginRefusedError:
                raise
            except AcquireTimeoutError, ConnectionLostError:  # an operator may hold the write lock
                if deadline.is_over:
                    raise
            except ZkCoordError as error:
                refusals += 1
                # This pauses if the server refuses only for now, as with a full disk. It raises any other error.
                await znodes.wait_out_async(error, refusals, timeout=deadline)
                since = clock.now()  # the refused item counts as claimed until the next listing
            finally:
                if self._claims.is_closed:
                    self.close()
                    await self._claims.release_read_lock()

    def _check_not_stopped(self, claimer: AsyncClaimer) -> None:
        """Raise `AcquireCancelledError` if the queue was closed, or the claimer's pool was stopped."""
        self._claims.check_open()
        if claimer.pool_stopped is not None and claimer.pool_stopped.is_set():
            raise AcquireCancelledError(self._path, "cancelled")

    def _request_deadline(self, deadline: Deadline) -> Deadline:
        """Return the deadline for the next requests, after which the caller checks whether the queue was closed."""
        is_connected = Coordinator.of(self._layout.client).client.connected
        return deadline.within(self._request_timeout_s() if is_connected else CLOSE_CHECK_INTERVAL_S)

    def _request_timeout_s(self) -> float:
        """Return enough time for some round trips to any server on which the session can live."""
        return max(DEFAULT_TIMEOUT_S, Coordinator.of(self._layout.client).session_timeout or 0.0)

    async def _find(self, claimer: AsyncClaimer, deadline: Deadline, since: float) -> ItemClaim | None:
        """
        Search the priorities in order, and claim the first free item; return None if there is none.

        1. `revalidate` confirms in one round trip the listings that are due or older than `since`, but unchanged.
           So the `read` calls below need not list those again.
        2. Read the claims. Without the read lock, their listing must be newer than this call: after a loss of that
           lock, this object's own claims are gone, and their items are free.
        3. Read the priorities. Old items appear among them; convert those that nobody has claimed.
        4. For each priority, read its items, and try to claim the free ones until that succeeds.

        This consumer `is_alone` if cached listings are allowed, it has the read lock, and it has lost no race
        lately. The changes are then probably its own, so it does not read the claims if it knows of none, nor items
        among which it still knows a free one. If that guess is wrong, one claim fails.
        """
        call_options = self._layout.call_options(self._request_deadline(deadline))
        holds_read_lock = self._claims.holds_read_lock
        began = clock.now()
        is_alone = not since and holds_read_lock and began >= self._contended_until
        await AsyncChildrenCache.revalidate(
            self._all_listings(), since, self._shared_revalidation, **call_options
        )
        if not holds_read_lock:
            await AsyncChildrenCache.revalidate(
                [self._claims_listing], began, self._shared_revalidation, **call_options
            )
        if self._claims_listing.names or not is_alone:
            await self._claims_listing.read(since if holds_read_lock else began, **call_options)
        await self._priorities.read(since, **call_options)
        # The result says whether any old item is gone now, so that the listings are outdated.
        if await move_old_async(
            self._path, "items", self._priorities.names, self._layout.client, call_options["timeout"]
        ):
            since = clock.now()
            self._priorities.mark_changed()
            await self._priorities.read(since, **call_options)
        # An old item that is still claimed stays among the priorities, and gets a listing like them. Drop the
        # listings of old items that are gone.
        for name in filter(parse_old, {*self._listings} - self._priorities.names):
            self._listings.pop(name, None)
        for name in sorted(self._priorities.names):
            listing = self._listings.get(name) or self._listings.setdefault(
                name, AsyncChildrenCache(f"{self._path}/items/{name}", self.wake)
            )
            if not (
                is_alone and listing.has_known_free_item(self._claims_listing.names | {*self._pending_claims})
            ):
                await listing.read(since, **call_options)
            # The only child of an old item is its claim. If that has gone, the next search can convert the item.
            if not listing.names and parse_old(name):
                self.wake()
            # `pick` chooses among the first `_spread` items that are due, and are not among these names.
            while entry := listing.pick(self._claims_listing.names | {*self._pending_claims}, self._spread):
                if claimed := await self._claim(claimer, entry, listing, deadline):
                    return claimed
                # The claim has failed. This lists the items again only if a listing is due.
                await listing.read(0.0, **call_options)
        return None

    async def _claim(
        self, claimer: AsyncClaimer, entry: ItemName, listing: AsyncChildrenCache, deadline: Deadline
    ) -> ItemClaim | None:
        """
        Claim one item. Return None if another consumer or task has it, or it is gone or has no attempt left.

        1. Get the read lock, and enter the claim in `_pending_claims`, so that this object's other claimers skip
           the item.
        2. Leave the waiters, which wakes the next one to search while this claim is written. Before step 1, that
           waiter would pick the same item. With `MAX_CONCURRENT_CLAIMS` in progress, skip this step.
        3. Write the claim. If it fails, other consumers probably try the same items, so `_spread` doubles. Each
           success shrinks it, so that items are taken in order again.
        4. Whatever the outcome, count the item as claimed until the next listing, so that the search moves on.

        If the server refuses the claim because of permissions or the like, log that, skip the item from now on, and
        return None. A pool that may write no claims at all gets the `ConfigError` instead.
        """
        self._check_not_stopped(claimer)
        if deadline.is_over:
            raise Coordinator.of(self._layout.client).error_for()
        # The result is a signal, whose `grant` stands for the held read lock. It is set when that lock is lost or the
        # queue is closed.
        loss_signal = await self._claims.acquire_read_lock(
            self._request_deadline(deadline).within(self._request_timeout_s() / 2)
        )
        if entry.name in self._claims_listing.names:  # another task has claimed it meanwhile
            return None
        deadline = self._request_deadline(deadline).at_least(MIN_CLAIM_TIMEOUT_S)
        client = Coordinator.of(self._layout.client)
        claim_data = os.urandom(16)
        claimed = ItemClaim(entry, listing, loss_signal.grant, loss_signal, AsyncEvent(), client, claim_data)
        claimed.is_pooled = claimer.pool_stopped is not None
        try:
            if self._pending_claims.setdefault(entry.name, claimed) is not claimed:
                return None
            if len(self._pending_claims) < MAX_CONCURRENT_CLAIMS:
                claimer.leave()
            if not await self._claims.try_claim(claimed, deadline, is_race=self._spread > 1):
                self._spread = min(2 * self._spread, MAX_SPREAD)
                self._contended_until = clock.now() + RELIST_INTERVAL_S
                return None
            self._spread = max(1, self._spread * 9 // 10)
            # If the item had no attempt left, `try_claim` has moved it to the dead letters, which ends the claim.
            return None if claimed.is_acked_or_nacked else claimed
        except BaseException as error:
            # No work has begun, so the item has not failed. The claim may exist, and is deleted in the background.
            claimed.is_handed_back = True
            self._claims.nack_later(claimed)
            if not isinstance(error, (ConfigError, TransactionError)):
                raise
            if claimed.is_pooled and isinstance(error, ConfigError) and not _is_about_item(error):
                raise  # otherwise the pool would skip every item for good
            event = as_event("queue.claim_refused", path=self._path, item=entry.id, error=str(error))
            log.warning("%s: cannot work on %s: %s", self._path, entry.name, error, extra=event)
            # `pick` skips the names in `done`.
            listing.done.add(entry.name)
            return None
        finally:
            if self._pending_claims.get(entry.name) is claimed:
                try:
                    self._claims_listing.set_present(entry.name, is_present=True)
                finally:
                    del self._pending_claims[entry.name]
                if claimed.is_ended_or_lost:
                    self.wake()  # other claimers have skipped this item, and it may be free

    def on_item_added(self, priority: str) -> None:
        """Mark a listing as outdated because this object has added an item, without waiting for the watch event."""
        self._listings.get(priority, self._priorities).mark_changed()

    def on_claim_deleted(self, name: str) -> None:
        """Remove a claim that this object has deleted from the listing, without waiting for the watch event."""
        self._claims_listing.set_present(name, is_present=False)
        self.wake()

    def wake(self) -> None:
        """Make the first waiting claimer search again, and notify the pools. Safe from any thread."""
        self.waiters.wake()
        for listener in list(self.listeners):
            listener()

    def close(self) -> None:
        """Remove the watches."""
        for listing in (self._claims_listing, self._priorities, *self._listings.values()):
            listing.close()
