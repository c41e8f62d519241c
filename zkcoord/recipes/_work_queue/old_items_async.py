"""
Converts a work queue of version 1, as release ce55082 writes it.

    PATH/items/q-NAME          an item, of any priority
    PATH/items/q-NAME/claim    ephemeral: a consumer works on it
    PATH/dead/q-NAME           an item that failed too often

The record changes first, so that no further old client starts. It says ``converting`` until the items are moved, so
that the next client continues after a crash. One transaction deletes an item and creates its successor: it fails if an
old consumer has the item, or another client was faster. Old clients that run already do not read the record again, so
consumers also move what these add or give back later.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from zkcoord import ConnectionLostError, znodes
from zkcoord.recipes._work_queue.items_async import ItemName, item_prefix, parse_item_name
from zkcoord.znodes import Client, Deadline, Record

#: Most items and bytes of one transaction. A larger item is moved alone.
_BATCH = 64
_BATCH_BYTES = 256_000


def parse_old(name: str) -> ItemName | None:
    """Return the parts of a name; None if it is not an old item's."""
    entry = parse_item_name(name[2:]) if name.startswith("q-") else None
    return entry and entry._replace(name=name)


async def begin_conversion_async(record: Record, client: Client, deadline: Deadline) -> None:
    """Replace the record of a queue of version 1. Leave any other record as it is."""
    old = Record(record.path, "work-queue").encode()
    await _change_async(record, old, record.encode(converting=True), client, deadline)


async def finish_conversion_async(record: Record, client: Client, deadline: Deadline) -> None:
    """Move the items of a queue whose record says ``converting``."""
    for each in ("items", "dead"):
        names = await znodes.children_async(f"{record.path}/{each}", client=client, timeout=deadline)
        await move_old_async(record.path, each, names or (), client, deadline)
    await _change_async(record, record.encode(converting=True), record.encode(), client, deadline)


async def _change_async(record: Record, old: bytes, new: bytes, client: Client, deadline: Deadline) -> None:
    """Write `new` if the record is `old`."""
    while found := await znodes.get_async(record.path, client=client, timeout=deadline):
        if b"".join(found.data.split()) != old:
            return
        if deadline.is_over:
            raise _unfinished(record.path)
        with suppress(ConnectionLostError):  # the next read shows whether it was applied
            await znodes.replace_async(record.path, found, new, client=client, timeout=deadline)


async def move_old_async(
    path: str, directory: str, names: Iterable[str], client: Client, deadline: Deadline
) -> bool:
    """Move the unclaimed old items among the `names` of "items" or "dead", in order. Return whether any has gone."""
    entries = sorted(entry for name in names if (entry := parse_old(name)))
    claimed = 0
    try:
        for first in range(0, len(entries), _BATCH):
            claimed += await _move_async(path, directory, entries[first : first + _BATCH], client, deadline)
    except ConnectionLostError as error:
        if error.is_passing_refusal:
            raise
        raise _unfinished(path) from error
    return claimed < len(entries)


async def _move_async(
    path: str, directory: str, entries: list[ItemName], client: Client, deadline: Deadline
) -> int:
    """Move some items. Return how many of them stay, since they are claimed."""
    source = f"{path}/{directory}"
    claimed = 0
    while entries:
        if deadline.is_over:
            raise _unfinished(path)
        paths = [f"{source}/{entry.name}" for entry in entries]
        found = await znodes.get_many_async(paths, client=client, timeout=deadline)
        free = []
        moves = []
        for entry, old, node in zip(entries, paths, found, strict=True):
            if node and node.stat.numChildren:
                claimed += 1
            elif node:
                target = f"{source}/{entry.priority:04d}" if directory == "items" else source
                name = item_prefix(
                    entry.priority, entry.due_ms, entry.earlier_attempts + node.stat.cversion // 2, entry.id
                )
                free.append(entry)
                moves.append((old, f"{target}/{name}", node))
        try:
            for target in {new.rpartition("/")[0] for _, new, _ in moves} - {source}:
                await znodes.create_async(target, client=client, timeout=deadline)
            while some := _fitting(moves):
                if not await znodes.transaction_async(partial(_write, some), client=client, timeout=deadline):
                    break
                del free[: len(some)], moves[: len(some)]
        except ConnectionLostError:  # the next read shows whether it was applied
            if deadline.is_over:
                raise
        entries = free
    return claimed


def _fitting(moves: list[tuple[str, str, znodes.Znode]]) -> list[tuple[str, str, znodes.Znode]]:
    """Return the first moves that fit into one transaction."""
    size = 0
    for index, (old, new, node) in enumerate(moves):
        size += len(old) + len(new) + len(node.data)
        if index and size > _BATCH_BYTES:
            return moves[:index]
    return moves[:]


def _write(moves: list[tuple[str, str, znodes.Znode]], writes: Any) -> None:
    for old, new, node in moves:
        writes.delete(old, node.stat.version)
        writes.create(new, node.data, sequence=True)


def _unfinished(path: str) -> ConnectionLostError:
    return ConnectionLostError(
        f"the time was up while the items of an earlier release in {path} were converted: the next call continues"
    )
