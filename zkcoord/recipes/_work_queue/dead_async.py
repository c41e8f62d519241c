"""
The dead letters of a work queue: items that failed too often. `WorkQueue` and `zkcoord dead` both use this.

To *revive* a dead letter puts it back into the queue, and to *discard* it deletes it. An *entry* is the parsed name
of a dead letter's znode. The queue's *layout* object creates its items, and a directory for those of each priority.
*Version 1* is an older form in which a queue may be stored, with other names for the znodes.

One transaction deletes a dead letter and creates its new item, so no interruption or race loses or doubles it. Two
dead letters can have the same id, if the queue's ``put`` has added their item twice.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from zkcoord import ConfigError, ConnectionLostError, LoginRefusedError, znodes
from zkcoord.recipes._work_queue.items_async import ItemName, item_prefix, parse_item_name
from zkcoord.recipes._work_queue.layout_async import AsyncQueueLayout
from zkcoord.recipes._work_queue.old_items_async import move_old_async, parse_old
from zkcoord.znodes import Deadline, Znode

#: Most bytes of one transaction, well below the server's limit. A larger item goes alone.
_MAX_TRANSACTION_BYTES = 256_000


class AsyncDeadLetters:
    """Reads, revives and discards the children of ``PATH/dead``."""

    def __init__(self, layout: AsyncQueueLayout) -> None:
        self._layout = layout
        self._directory = f"{layout.path}/dead"
        # The entries of the last listing by item id, so that calls for many ids need only one listing.
        self._entries_by_id: dict[str, list[ItemName]] = {}

    async def read(self, limit: int, deadline: Deadline) -> list[tuple[ItemName, bytes]]:
        """Return up to `limit` dead letters, each with its data, by priority and then oldest first."""
        node_by_entry = await self._fetch((await self.converted_entries(deadline))[:limit], deadline)
        return [(entry, node.data) for entry, node in node_by_entry.items()]

    async def revive(self, item_id: str, deadline: Deadline) -> bool:
        """Put a dead item back into the queue; False if there is none with that id."""
        return await self._remove_one(item_id, deadline, revives=True)

    async def discard(self, item_id: str, deadline: Deadline) -> bool:
        """Delete a dead item; False if there is none with that id."""
        return await self._remove_one(item_id, deadline, revives=False)

    async def entries(self, deadline: Deadline) -> list[ItemName]:
        """Return all dead items, by priority and then oldest first. This writes nothing."""
        names = await znodes.children_async(self._directory, **self._layout.call_options(deadline)) or []
        # `parse_old` parses the names of version 1. Entries compare by priority and then by age.
        return sorted(entry for name in names if (entry := parse_item_name(name) or parse_old(name)))

    async def converted_entries(self, deadline: Deadline) -> list[ItemName]:
        """Return all dead letters, after creating the queue or converting it from version 1 where that is needed."""
        await self._layout.ensure_for_reading(deadline)
        entries = await self.entries(deadline)
        names = (entry.name for entry in entries)
        # This gives the dead letters of version 1 new names, and returns whether the listing is outdated now.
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
        """
        Revive dead letters, or discard them if `revives` is False. `entries` come from `converted_entries`.

        Each pass finds out which entries are left, and removes them in batches of one transaction each. A
        transaction fails as a whole if one of its entries is gone. The two modes differ in how they find that
        entry:

        - A revival needs the data, so each pass reads the znodes. After a failed transaction, a new pass shows
          which one has changed.
        - A discard must work without the permission to read a dead letter, which even its stat would need. After a
          failed transaction, it tries each remaining entry alone, and skips those that fail.

        A lost connection also starts a new pass. If a reply was lost, a discard then lists the directory to see
        what has happened.

        Returns:
            The entries that were removed. Those that another client has removed or changed are left out. An entry
            that is gone after a lost reply counts as removed.

        Raises:
            ConnectionLostError: the deadline has passed, or the login was refused. Some entries may have been
                removed.
        """
        removed: list[ItemName] = []
        maybe_removed: set[ItemName] = set()  # the reply to their transaction was lost
        max_batch_size = len(entries)
        while entries:
            batch: dict[ItemName, bytes] = {}
            try:
                if revives:
                    nodes = await self._fetch(entries, deadline)
                    present = set(nodes)
                    # Skip a znode to which somebody has added children, since it cannot be deleted.
                    data_by_entry = {
                        entry: node.data for entry, node in nodes.items() if not node.stat.numChildren
                    }
                else:
                    present = set(await self.entries(deadline) if maybe_removed else entries)
                    data_by_entry = {entry: b"" for entry in entries if entry in present}
                removed += [entry for entry in entries if entry in maybe_removed and entry not in present]
                entries = list(data_by_entry)
                while batch := self._next_batch(entries[:max_batch_size], data_by_entry):
                    if await self._commit(batch, deadline, revives):
                        removed += batch
                    elif revives:
                        break
                    elif len(batch) > 1:
                        max_batch_size = 1
                        continue
                    entries = entries[len(batch) :]
            except ConnectionLostError as error:
                # `maybe_applied` says that the failed request may have taken effect.
                maybe_removed.update(batch if error.maybe_applied else ())
                if deadline.is_over or isinstance(error, LoginRefusedError):
                    error.maybe_applied = bool(maybe_removed)
                    raise
        for priority in _priority_directories(removed) if revives else ():
            # Tell this client's consumer that the directory has new items, so that it need not wait for its watch.
            self._layout.on_put(priority)
        return removed

    async def _remove_one(self, item_id: str, deadline: Deadline, *, revives: bool) -> bool:
        """
        Revive or discard one dead letter with this id. Return False if there is none.

        The first round tries the cached listing, which may be outdated. If that removes nothing, the second round
        lists the directory anew, since only that can show that there is no such dead letter.

        Before a discard, the first round reads the entry, and skips it if it is gone. Otherwise, after a lost
        reply, `remove` would count it as discarded by this call. A revival needs no such check, since `remove`
        reads the entry itself.
        """
        entries_by_id = self._entries_by_id
        for is_new_listing in (False, True):
            if is_new_listing:
                entries_by_id = _group_by_id(await self.converted_entries(deadline))
                self._entries_by_id = entries_by_id
            copies = entries_by_id.get(str(item_id), [])
            for entry in copies:
                try:
                    if not (is_new_listing or revives or await self._fetch([entry], deadline)):
                        continue
                except ConfigError:  # the dead letter may not be read, so the new listing decides
                    break
                if await self.remove([entry], deadline, revives=revives):
                    # Keep the id in the cache while further copies may be left.
                    if entry is copies[-1]:
                        entries_by_id.pop(item_id, None)
                    return True
        return False

    def _next_batch(
        self, entries: Sequence[ItemName], data_by_entry: dict[ItemName, bytes]
    ) -> dict[ItemName, bytes]:
        """Return the first entries that fit into one transaction, with their data: at least one, if there is any."""
        batch: dict[ItemName, bytes] = {}
        size = 0
        for entry in entries:
            # The path counts twice: for the deletion, and as an estimate for the new item's path.
            size += 2 * len(self._directory + entry.name) + len(data_by_entry[entry])
            if batch and size > _MAX_TRANSACTION_BYTES:
                break
            batch[entry] = data_by_entry[entry]
        return batch

    async def _commit(self, batch: dict[ItemName, bytes], deadline: Deadline, revives: bool) -> bool:
        """
        Revive or discard a batch of dead letters in one transaction.

        Return False, with nothing changed, if one of them or the directory of a priority was deleted.
        """

        def write(writes: Any) -> None:
            for entry, data in batch.items():
                writes.delete(f"{self._directory}/{entry.name}")
                if revives:
                    # The new item has no delay and no earlier attempts: those are the two zeros.
                    self._layout.add_to_transaction(
                        {item_prefix(entry.priority, 0, 0, entry.id): data}, writes
                    )

        for priority in _priority_directories(batch) if revives else ():
            await self._layout.ensure_directories(deadline, f"items/{priority}")
        if await znodes.transaction_async(write, **self._layout.call_options(deadline)):
            return True
        # The layout remembers which directories exist. One of them may be gone, so have it check them again.
        self._layout.forget_directories()
        return False


def _priority_directories(entries: Iterable[ItemName]) -> set[str]:
    """Return the names of the directories for the priorities of these items."""
    return {f"{entry.priority:04d}" for entry in entries}


def _group_by_id(entries: Iterable[ItemName]) -> dict[str, list[ItemName]]:
    entries_by_id: dict[str, list[ItemName]] = {}
    for entry in entries:
        entries_by_id.setdefault(entry.id, []).append(entry)
    return entries_by_id
