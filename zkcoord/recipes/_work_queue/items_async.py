"""
The names of a work queue's items, and a consumer's cache of them, from which it picks the item to claim next.

An item is a znode in the directory of its priority. Its name has all that is needed to order and pick items, so a
consumer only lists the names. A *listing* is one read of a znode's children, or the cache that keeps the result. To
*claim* an item is to reserve it for one consumer. An item is *due* once its delay has passed. A listing
is *due* when the children should be read again.
"""

import math
import random
import re
import weakref
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from kazoo.exceptions import NoNodeError
from kazoo.protocol.states import ZnodeStat

from zkcoord import ConfigError, Coordinator
from zkcoord._runtime import clock
from zkcoord._runtime.checks import seconds as check_seconds
from zkcoord._stores.zookeeper.znodes.clean_up import unwatch
from zkcoord._stores.zookeeper.znodes.stats_async import children_and_stat_async, stats_async
from zkcoord.recipes._work_queue.shared_reads_async import AsyncSharedRead

#: A directory with up to this many children is listed again after each change.
MAX_SMALL_LISTING = 100
#: After listing a larger directory, a consumer pauses this many times as long as the listing took.
LISTING_PAUSE_FACTOR = 20
#: The longest such pause, in seconds. It is limited, since an outage can make a listing take many seconds.
MAX_LISTING_PAUSE_S = 10.0

#: Seconds without a watch event after which a directory is listed again.
RELIST_INTERVAL_S = 5.0
#: Seconds to wait for a connection before checking whether the queue was closed.
CLOSE_CHECK_INTERVAL_S = 0.5

#: The longest delay of an item, in seconds: a year.
_MAX_DELAY_S = 366 * 86_400


class ItemName(NamedTuple):
    """
    The parts of an item's name, ``PRIORITY-DUE-ATTEMPTS-ID-SEQUENCE``. These tuples sort in the order of the queue.
    """

    priority: int
    sequence: int
    name: str
    due_ms: int  # wall time before which it cannot be claimed; 0 = no delay
    earlier_attempts: int  # an item gets a new name when it is delayed: the attempts under earlier names
    id: str


#: The last group is ZooKeeper's sequence number, which is negative once its counter has overflowed.
_NAME = re.compile(r"(\d{4})-(\d{1,15})-(\d{1,9})-([0-9a-f]{24})-(\d{10}|-\d{9,10})", re.ASCII)


def parse_item_name(name: str) -> ItemName | None:
    """Return the parts of an item's name; None if `name` does not have that form."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    priority, due_ms, earlier_attempts, item_id, sequence = match.groups()
    return ItemName(int(priority), int(sequence), name, int(due_ms), int(earlier_attempts), item_id)


def item_prefix(priority: int, due_ms: int, earlier_attempts: int, item_id: str) -> str:
    """Return an item's name without the sequence number, which the server appends."""
    return f"{priority:04d}-{due_ms}-{earlier_attempts}-{item_id}-"


def item_prefix_of(name: str) -> str:
    """Remove the sequence number from an item's full name."""
    return "-".join(name.split("-", 4)[:4]) + "-"


def due_ms_after(delay: object) -> int:
    """
    Return the wall time, in milliseconds, at which a delay ends; 0 for no delay.

    Raises:
        ConfigError: `delay` is no valid duration, or is longer than a year.
    """
    seconds = check_seconds("delay", delay)
    if seconds > _MAX_DELAY_S:
        raise ConfigError(f"delay must be a year at most, not {seconds!r} seconds: use a database for that")
    return int((clock.wall() + seconds) * 1000) if seconds else 0


def _stamp_of(stat: ZnodeStat | None, client: Coordinator) -> object:
    """
    Return a *stamp*: a value that changes with a znode's children, and with the session that watches them.

    Return None if there is no such znode.
    """
    return stat and (client.session_id, stat.czxid, stat.pzxid, stat.cversion)


class AsyncChildrenCache:
    """
    The cached names of a znode's children, with a watch that marks them as outdated.

    The keyword arguments of its reads are `client` and `timeout`, for `zkcoord.znodes`. Times are those of
    `clock.now`, unless they are called wall times.

    Args:
        wake: called after each change, from any thread.
        small: up to this many names are listed again after each change. With more, there is a pause between listings.

    Attributes:
        done: the names that `pick` skips, since their items are gone or cannot be claimed.
    """

    def __init__(self, path: str, wake: Callable[[], None], small: int = MAX_SMALL_LISTING) -> None:
        self.names: set[str] = set()
        self.done: set[str] = set()
        self.path: str = path
        self._wake = wake
        self._max_small_count = small
        # The number of changes so far. It starts ahead of `_listed_changes`, so that a new cache is outdated.
        self._changes = 1
        # The value of `_changes` when the last listing began.
        self._listed_changes = 0
        # When the last listing, or the last check that confirmed it, began.
        self._listed_at = 0.0
        # When the pause after the last listing ends.
        self._pause_ends_at = 0.0
        # The names that are those of items, parsed and sorted.
        self._entries: list[ItemName] = []
        # The stamp of the last listing; None once the names are known to differ.
        self._stamp: object = None
        self._shared_read = AsyncSharedRead()
        weak_self = weakref.ref(self)

        def changed() -> None:
            """Handle a watch event. It is no method, since the client keeps it until a change, perhaps forever."""
            cache = weak_self()
            if cache is not None:
                cache.mark_changed()

        self._watch_callback = changed
        # The client that has the watch.
        self._watching: Coordinator | None = None

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        """Remove the watch."""
        # The attribute is missing if `__del__` runs after `__init__` was interrupted.
        if client := vars(self).get("_watching"):
            self._watching = None
            unwatch(self.path, self._watch_callback, client=client)

    def mark_changed(self) -> None:
        """Mark the names as outdated, and call `wake`. Safe from any thread."""
        self._changes += 1
        self._wake()

    @property
    def is_outdated(self) -> bool:
        """Whether the children are known to have changed since the last listing began."""
        return self._changes != self._listed_changes

    def set_present(self, name: str, *, is_present: bool) -> None:
        """Add a name to `names`, or remove it, until the next listing. A difference marks the cache as outdated."""
        names = self.names
        if is_present != (name in names):
            if is_present:
                names.add(name)
            else:
                names.discard(name)
            self._changes += 1

    async def read(self, since: float, **call_options: Any) -> None:
        """
        List the children if a listing is due, or if the last one began before the time `since`.

        Concurrent callers share one listing.

        Raises:
            NoNodeError: the znode does not exist.
        """
        # `run` lets the callers take turns. It calls its second argument only if the first still returns True at
        # this caller's turn. `call_options` limits the wait.
        await self._shared_read.run(
            partial(self._is_due, since, clock.now()),
            partial(self._list_children, call_options),
            call_options,
        )

    async def _list_children(self, call_options: dict[str, Any]) -> None:
        """List the children, set the watch, and store the result unless a newer one is stored already."""
        began = clock.now()
        changes = self._changes
        # A `Coordinator` has the session with ZooKeeper. `of` returns the one that the ``client`` option stands for.
        client = Coordinator.of(call_options.get("client"))
        try:
            reply = await children_and_stat_async(self.path, self._watch_callback, **call_options)
        finally:
            # Set this after the request, so that the new watch is known even if `close` was called meanwhile.
            self._watching = client
        if reply is None:
            raise NoNodeError
        pause_s = min(LISTING_PAUSE_FACTOR * (clock.now() - began), MAX_LISTING_PAUSE_S)
        pause_ends_at = clock.now() + pause_s
        children, stat = reply
        names = set(children)
        stamp = _stamp_of(stat, client)
        entry_by_name = {entry.name: entry for entry in self._entries}
        entries = sorted(
            entry for name in children if (entry := entry_by_name.get(name) or parse_item_name(name))
        )
        if began >= self._listed_at:  # otherwise this listing has hung, and a newer one has overtaken it
            self.names = names
            self._entries = entries
            self._stamp = stamp
            self._pause_ends_at = pause_ends_at
            self.done &= names
            # Set these last: from now on, other tasks trust the entries.
            self._listed_changes = changes
            self._listed_at = began

    @staticmethod
    async def revalidate(
        listings: list[AsyncChildrenCache], since: float, shared: AsyncSharedRead, **call_options: Any
    ) -> None:
        """
        Avoid listing again where a listing is only old, and no change is known. This takes one round trip for all.

        It reads the stats of those znodes. If a stamp is unchanged, the listing counts as new. Otherwise the
        listing stays due, for `read` to repeat it.

        Args:
            since: a listing that began before this time is too old.
            shared: lets concurrent callers share the round trip.
        """
        called_at = clock.now()

        def aged() -> dict[AsyncChildrenCache, object]:
            """Return the listings that are due only because of their age, each with its stamp."""
            return {
                listing: listing._stamp
                for listing in listings
                if listing._stamp and not listing.is_outdated and listing._is_due(since, called_at)
            }

        async def compare() -> None:
            began = clock.now()
            stamps = aged()
            client = Coordinator.of(call_options.get("client"))
            for listing, stat in zip(
                stamps, await stats_async([listing.path for listing in stamps], **call_options), strict=True
            ):
                if listing._stamp == _stamp_of(stat, client) and not listing.is_outdated:
                    listing._listed_at = max(listing._listed_at, began)
                    # `_due_at` counts from the end of the pause, so move that, too.
                    listing._pause_ends_at = max(listing._pause_ends_at, began)
                # The names may have changed. Drop the stamp, unless a newer listing has replaced it meanwhile.
                elif listing._stamp is stamps[listing]:
                    listing._stamp = None

        # The callers take turns, and `compare` runs only if `aged` still finds a listing at this caller's turn.
        await shared.run(aged, compare, call_options)

    def _is_due(self, since: float, now: float) -> bool:
        """
        Return whether a call that was made at `now` needs a new listing.

        It never does if a listing has begun since `now`, and always if the last one began before `since`.
        """
        return self._listed_at < now and (self._listed_at < since or self._due_at() <= now)

    def _due_at(self) -> float:
        """Return when to list the names again; without a change, too, since a watch event can get lost."""
        if not self.is_outdated:
            return self._pause_ends_at + RELIST_INTERVAL_S
        return self._pause_ends_at if len(self.names) > self._max_small_count else 0.0

    def pick(self, busy: set[str], spread: int) -> ItemName | None:
        """
        Choose at random among the first `spread` items that are due, and whose names are not in `busy` or `done`.

        Return None if there is no such item.
        """
        now_ms = clock.wall() * 1000
        done = self.done
        free_entries = (
            entry
            for entry in self._entries
            if entry.due_ms <= now_ms and entry.name not in done and entry.name not in busy
        )
        candidates = list(islice(free_entries, spread))
        # A random choice keeps consumers from all trying to claim the same item.
        return random.SystemRandom().choice(candidates) if candidates else None

    def has_known_free_item(self, busy: set[str]) -> bool:
        """
        Return whether the listing is short and recent, and still has a due item whose name is not in `busy`.

        A new listing would then find no better item, since newer items come behind that one.
        """
        is_recent = clock.now() < self._listed_at + RELIST_INTERVAL_S
        return is_recent and len(self.names) <= self._max_small_count and self.pick(busy, 1) is not None

    def next_check_in_s(self, searched_at: float) -> float:
        """
        Return the seconds until the next listing is due, or until a delayed item is, whichever comes first.

        Items that were due at `searched_at`, the wall time of the caller's last search, do not count.
        """
        due_times_ms = (entry.due_ms for entry in self._entries if entry.due_ms > searched_at * 1000)
        due_s = min(due_times_ms, default=math.inf) / 1000 - clock.wall()
        return max(0.0, min(self._due_at() - clock.now(), due_s))
