"""
The dead letters of a work queue: items that failed too often. `WorkQueue` and `zkcoord dead` both use this.

One transaction deletes a dead letter and creates its new item, so no interruption or race loses or doubles it. Two dead
letters can have the same id, if `put` has added their item twice.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from zkcoord import ConfigError, ConnectionLostError, LoginRefusedError, znodes
from zkcoord.recipes._work_queue.items_async import ItemName, item_prefix, parse_item_name
from zkcoord.recipes._work_queue.layout_async import AsyncQueueLayout
from zkcoord.recipes._work_queue.old_items_async import move_old_async, parse_old
from zkcoord.znodes import Deadline, Znode

#: Most bytes of one transaction, well below the server's limit. A larger item goes alone.
_TRANSACTION_BYTES = 256_000


class AsyncDeadLetters:
    """Reads, revives and discards the children of ``PATH/dead``."""

    def __init__(self, layout: AsyncQueueLayout) -> None:
        self._layout = layout
        self._directory = f"{layout.path}/dead"
        # Of an earlier listing, so that calls for many ids need only one.
        self._by_id: dict[str, list[ItemName]] = {}

    async def read(self, limit: int, deadline: Deadline) -> list[tuple[ItemName, bytes]]:
        """Return the first dead items, each with its data."""
        found = await self._fetch((await self.converted_entries(deadline))[:limit], deadline)
        return [(entry, node.data) for entry, node in found.items()]

    async def revive(self, item_id: str, deadline: Deadline) -> bool:
        """Put a dead item back into the queue; False if there is none with that id."""
        return await self._remove_one(item_id, deadline, revives=True)

    async def discard(self, item_id: str, deadline: Deadline) -> bool:
        """Delete a dead item; False if there is none with that id."""
        return await self._remove_one(item_id, deadline, revives=False)

    async def entries(self, deadline: Deadline) -> list[ItemName]:
        """Return all dead items, by priority and then oldest first. This writes nothing."""
        names = await znodes.children_async(self._directory, **self._layout.call_options(deadline)) or []
        return sorted(entry for name in names if (entry := parse_item_name(name) or parse_old(name)))

    async def converted_entries(self, deadline: Deadline) -> list[ItemName]:
        """Return `entries`, after creating the queue or converting it from version 1."""
        await self._layout.ensure_for_reading(deadline)
        entries = await self.entries(deadline)
        names = (entry.name for entry in entries)
        if await move_old_async(self._layout.path, "dead", names, self._layout.client, deadline):
            return await self.entries(deadline)
        return entries

    async def _fetch(self, entries: Sequence[ItemName], deadline: Deadline) -> dict[ItemName, Znode]:
        """Return the znodes of those dead items that are still there, in the same order."""
        paths = [f"{self._directory}/{entry.name}" for entry in entries]
        nodes = await znodes.get_many_async(paths, **self._layout.call_options(deadline))
        return {entry: node for entry, node in zip(entries, nodes, strict=True) if node}

    async def remove(
        self, entries: Sequence[ItemName], deadline: Deadline, *, revives: bool
    ) -> list[ItemName]:
        """Revive or discard some of `converted_entries`. Return them, except those that another client has changed."""
        done: list[ItemName] = []
        unsure: set[ItemName] = set()  # the answer to their transaction was lost
        most = len(entries)  # in one transaction
        while entries:
            some: dict[ItemName, bytes] = {}
            try:
                if revives:
                    nodes = await self._fetch(entries, deadline)
                    present = set(nodes)
                    found = {entry: node.data for entry, node in nodes.items() if not node.stat.numChildren}
                else:  # even a stat would need the permission to read
                    present = set(await self.entries(deadline) if unsure else entries)
                    found = {entry: b"" for entry in entries if entry in present}
                done += [entry for entry in entries if entry in unsure and entry not in present]
                entries = list(found)
                while some := self._fitting(entries[:most], found):
                    if await self._commit(some, deadline, revives):
                        done += some
                    elif revives:
                        break  # the next read shows which one has changed
                    elif len(some) > 1:
                        most = 1  # try each alone, and skip those that fail
                        continue
                    entries = entries[len(some) :]
            except ConnectionLostError as error:
                unsure.update(some if error.maybe_applied else ())
                if deadline.is_over or isinstance(error, LoginRefusedError):
                    error.maybe_applied = bool(unsure)
                    raise
        for priority in _priorities(done) if revives else ():
            self._layout.on_put(priority)
        return done

    async def _remove_one(self, item_id: str, deadline: Deadline, *, revives: bool) -> bool:
        """Remove one dead item with this id. Only a new listing can show that there is none."""
        known = self._by_id
        for is_fresh in (False, True):
            if is_fresh:
                known = _by_id(await self.converted_entries(deadline))
                self._by_id = known
            copies = known.get(str(item_id), [])
            for entry in copies:
                try:  # After a lost reply, a name that was gone before would count as discarded.
                    if not (is_fresh or revives or await self._fetch([entry], deadline)):
                        continue
                except ConfigError:  # it may not be read, so the new listing decides
                    break
                if await self.remove([entry], deadline, revives=revives):
                    if entry is copies[-1]:
                        known.pop(item_id, None)
                    return True
        return False

    def _fitting(self, entries: Sequence[ItemName], found: dict[ItemName, bytes]) -> dict[ItemName, bytes]:
        """Return the first entries that fit into one transaction, with their data."""
        some: dict[ItemName, bytes] = {}
        size = 0
        for entry in entries:
            size += 2 * len(self._directory + entry.name) + len(found[entry])
            if some and size > _TRANSACTION_BYTES:
                break
            some[entry] = found[entry]
        return some

    async def _commit(self, some: dict[ItemName, bytes], deadline: Deadline, revives: bool) -> bool:
        """Remove all of these, or none. False if one of them, or the directory of a priority, was deleted."""

        def write(writes: Any) -> None:
            for entry, data in some.items():
                writes.delete(f"{self._directory}/{entry.name}")
                if revives:
                    self._layout.add_to_transaction(
                        {item_prefix(entry.priority, 0, 0, entry.id): data}, writes
                    )

        for priority in _priorities(some) if revives else ():
            await self._layout.ensure_directories(deadline, f"items/{priority}")
        if await znodes.transaction_async(write, **self._layout.call_options(deadline)):
            return True
        self._layout.forget_directories()
        return False


def _priorities(entries: Iterable[ItemName]) -> set[str]:
    """Return the names of the directories for these items."""
    return {f"{entry.priority:04d}" for entry in entries}


def _by_id(entries: Iterable[ItemName]) -> dict[str, list[ItemName]]:
    found: dict[str, list[ItemName]] = {}
    for entry in entries:
        found.setdefault(entry.id, []).append(entry)
    return found
