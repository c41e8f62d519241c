"""
The items of a work queue, as a consumer knows them, and which one it tries next.

Only `recipes.work_queue` uses this.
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

#: Up to SMALL names are listed after each change; more names for at most 1/LISTING_SHARE of the time. The pause is
#: limited, since an outage can make a listing take many seconds.
SMALL = 100
LISTING_SHARE = 20
LONGEST_PAUSE_S = 10.0

#: Longest wait for a watch event before listing again, and for a server before checking whether the queue was closed.
RELIST_INTERVAL_S = 5.0
CLOSE_CHECK_INTERVAL_S = 0.5


class ItemName(NamedTuple):
    """The parts of an item's name, ``PRIORITY-DUE-BEFORE-ID-SEQUENCE``. Entries sort in the order of the queue."""

    priority: int
    sequence: int
    name: str
    due_ms: int  # wall time before which it cannot be claimed; 0 = no delay
    earlier_attempts: int  # attempts made under earlier names
    id: str


_NAME = re.compile(r"(\d{4})-(\d{1,15})-(\d{1,9})-([0-9a-f]{24})-(\d{10}|-\d{9,10})", re.ASCII)


def parse_item_name(name: str) -> ItemName | None:
    """Return the parts of a name; None if it is not an item's."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    priority, due_ms, before, item_id, sequence = match.groups()
    return ItemName(int(priority), int(sequence), name, int(due_ms), int(before), item_id)


def item_prefix(priority: int, due_ms: int, before: int, item_id: str) -> str:
    """Return an item's name without the sequence number, which the server appends."""
    return f"{priority:04d}-{due_ms}-{before}-{item_id}-"


def item_prefix_of(name: str) -> str:
    """Return the `item_prefix` of an item's name."""
    return "-".join(name.split("-", 4)[:4]) + "-"


def due_ms_after(delay: object) -> int:
    """Return the wall time after a delay; 0 for no delay."""
    seconds = check_seconds("delay", delay)
    if seconds > 366 * 86_400:
        raise ConfigError(f"delay must be a year at most, not {seconds!r} seconds: use a database for that")
    return int((clock.wall() + seconds) * 1000) if seconds else 0


def _stamp_of(stat: ZnodeStat | None, client: Coordinator) -> object:
    """Return a value that changes with a znode's children, and with the session that watches them."""
    return stat and (client.session_id, stat.czxid, stat.pzxid, stat.cversion)


class AsyncChildrenCache:
    """The names of a znode's children. Up to `small` are listed again after each change, more of them less often."""

    def __init__(self, path: str, wake: Callable[[], None], small: int = SMALL) -> None:
        self.names: set[str] = set()
        self.done: set[str] = set()  # or impossible to claim
        self.path: str = path
        self._wake = wake
        self._small = small
        self._changes = 1
        self._seen = 0
        # start of the last listing; earliest next one of many names
        self._began = 0.0
        self._again_at = 0.0
        self._entries: list[ItemName] = []
        self._stamp: object = None  # of the last listing; None once the names are known to differ
        self._shared = AsyncSharedRead()
        this = weakref.ref(self)

        def changed() -> None:
            """Call `mark_changed`. The client keeps this until the names change, perhaps forever, so it is no
            method."""
            listing = this()
            if listing is not None:
                listing.mark_changed()

        self._changed = changed
        self._watching: Coordinator | None = None

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        """Remove the watch."""
        if client := vars(self).get("_watching"):
            self._watching = None
            unwatch(self.path, self._changed, client=client)

    def mark_changed(self) -> None:
        """Note a change, and wake pending claims. From any thread."""
        self._changes += 1
        self._wake()

    @property
    def is_outdated(self) -> bool:
        """Whether a change has been noted since the last listing began."""
        return self._changes != self._seen

    def set_present(self, name: str, *, is_there: bool) -> None:
        """Add or remove a name until the next listing."""
        names = self.names
        if is_there != (name in names):
            (names.add if is_there else names.discard)(name)
            self._changes += 1

    async def read(self, since: float, **by: Any) -> None:
        """List the names if that is due, or if the last listing is older than `since`. `NoNodeError`: no such znode."""
        await self._shared.run(partial(self._is_due, since, clock.now()), partial(self._list, by), by)

    async def _list(self, by: dict[str, Any]) -> None:
        began = clock.now()
        changes = self._changes
        client = Coordinator.of(by.get("client"))
        try:
            found = await children_and_stat_async(self.path, self._changed, **by)
        finally:
            self._watching = client  # only now: `close` may have been called meanwhile
        if found is None:
            raise NoNodeError
        pause_s = min(LISTING_SHARE * (clock.now() - began), LONGEST_PAUSE_S)
        again_at = clock.now() + pause_s
        names = set(found[0])
        stamp = _stamp_of(found[1], client)
        known = {entry.name: entry for entry in self._entries}
        entries = sorted(entry for name in found[0] if (entry := known.get(name) or parse_item_name(name)))
        if began >= self._began:  # else this one has hung, and was overtaken
            self.names = names
            self._entries = entries
            self._stamp = stamp
            self._again_at = again_at
            self.done &= names
            # last: from now on, other tasks trust the entries
            self._seen = changes
            self._began = began

    @staticmethod
    async def revalidate(
        listings: list[AsyncChildrenCache], since: float, shared: AsyncSharedRead, **by: Any
    ) -> None:
        """Renew the listings that are due only by their age, if their stats show no change. One round trip for all."""
        asked_at = clock.now()

        def aged() -> dict[AsyncChildrenCache, object]:
            return {
                one: one._stamp
                for one in listings
                if one._stamp and not one.is_outdated and one._is_due(since, asked_at)
            }

        async def compare() -> None:
            began = clock.now()
            stamps = aged()
            client = Coordinator.of(by.get("client"))
            for one, stat in zip(stamps, await stats_async([one.path for one in stamps], **by), strict=True):
                if one._stamp == _stamp_of(stat, client) and not one.is_outdated:
                    one._began = max(one._began, began)
                    one._again_at = max(one._again_at, began)
                elif one._stamp is stamps[one]:
                    one._stamp = None

        await shared.run(aged, compare, by)

    def _is_due(self, since: float, now: float) -> bool:
        """Return whether a call that was made at `now` needs a new listing."""
        return self._began < now and (self._began < since or self._due_at() <= now)

    def _due_at(self) -> float:
        """Return when to list the names again; without a change, too, since a watch event can get lost."""
        if not self.is_outdated:
            return self._again_at + RELIST_INTERVAL_S
        return self._again_at if len(self.names) > self._small else 0.0

    def pick(self, busy: set[str], spread: int) -> ItemName | None:
        """Return one of the first `spread` entries that are due and not `busy`, at random; None if there is none."""
        now_ms = clock.wall() * 1000
        done = self.done
        free = (
            one
            for one in self._entries
            if one.due_ms <= now_ms and one.name not in done and one.name not in busy
        )
        return random.SystemRandom().choice(list(islice(free, spread)) or [None])

    def has_known_free_item(self, busy: set[str]) -> bool:
        """Return whether a short and recent listing still has a free item. Newer items come behind that one."""
        is_recent = clock.now() < self._began + RELIST_INTERVAL_S
        return is_recent and len(self.names) <= self._small and self.pick(busy, 1) is not None

    def next_check_in_s(self, looked_at: float) -> float:
        """Return the seconds until the next listing, or the first item that is due after `looked_at` (wall time)."""
        delayed = (entry.due_ms for entry in self._entries if entry.due_ms > looked_at * 1000)
        due_s = min(delayed, default=math.inf) / 1000 - clock.wall()
        return max(0.0, min(self._due_at() - clock.now(), due_s))
