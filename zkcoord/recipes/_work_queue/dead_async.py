"""The dead letters of a work queue: items that failed too often."""

from zkcoord import (
    ConnectionLostError,
    znodes,
)
from zkcoord.recipes._work_queue.items_async import (
    Entry,
    parse,
    prefix,
)
from zkcoord.recipes._work_queue.layout_async import AsyncLayout
from zkcoord.recipes._work_queue.old_items_async import (
    move_old_async,
)
from zkcoord.znodes import Deadline


class AsyncDeadLetters:
    """Reads, revives and discards the children of ``PATH/dead``."""

    def __init__(self, layout: AsyncLayout) -> None:
        self._layout = layout
        self._path = layout.path

    async def read(self, limit: int, deadline: Deadline) -> list[tuple[Entry, bytes]]:
        """Return the first dead items, each with its data."""
        entries = (await self._entries(deadline))[:limit]
        paths = [f"{self._path}/dead/{entry.name}" for entry in entries]
        found = zip(entries, await znodes.get_many_async(paths, **self._layout.by(deadline)), strict=True)
        return [(entry, node.data) for entry, node in found if node]

    async def revive(self, item_id: str, deadline: Deadline) -> bool:
        """Put a dead item back into the queue; False if there is none with that id."""
        for entry in await self._entries(deadline):
            if entry.id != item_id:
                continue
            dead_path = f"{self._path}/dead/{entry.name}"
            found = await znodes.get_async(dead_path, **self._layout.by(deadline))
            name = prefix(entry.priority, 0, 0, item_id)
            return found is not None and await self._layout.put(name, found.data, deadline, dead_path)
        return False

    async def discard(self, item_id: str, deadline: Deadline) -> bool:
        """Delete a dead item; False if there is none with that id."""
        is_unsure = False
        while found := [entry.name for entry in await self._entries(deadline) if entry.id == item_id]:
            try:
                return await znodes.delete_async(f"{self._path}/dead/{found[0]}", **self._layout.by(deadline))
            except ConnectionLostError as error:
                is_unsure = is_unsure or error.maybe_applied
                if deadline.is_over:
                    raise
        return is_unsure

    async def _entries(self, deadline: Deadline) -> list[Entry]:
        await self._layout.make(deadline)
        names = await znodes.children_async(f"{self._path}/dead", **self._layout.by(deadline)) or []
        if await move_old_async(self._path, "dead", names, self._layout.client, deadline):
            names = await znodes.children_async(f"{self._path}/dead", **self._layout.by(deadline)) or []
        return sorted(entry for name in names if (entry := parse(name)))
