"""
Converts a work queue from the layout of earlier releases, version 1, to version 2. Version 1 has these znodes:

    PATH/items/q-NAME          an item, of any priority
    PATH/items/q-NAME/claim    ephemeral: a consumer works on it
    PATH/dead/q-NAME           a dead letter: an item that failed too often

Version 2 has ``PATH/items/PRIORITY/NAME`` and ``PATH/dead/NAME``. A NAME has the item's priority, the time at which
it is due, its earlier attempts, its id and a sequence number. The *record*, the data of PATH, has the version.

1. A client that finds version 1 calls `begin_conversion_async`. The record changes first, so that no further old
   client starts. It says ``converting``, so that the next client continues after a crash.
2. Any client that finds that mark calls `finish_conversion_async`, which moves the items and removes the mark.
3. Old clients that run already do not read the record again, and may add or return items later. So consumers also
   call `move_old_async` for each listing of the items.

One transaction deletes an item and creates its successor: it fails if an old consumer has the item, or another
client was faster.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from zkcoord import ConnectionLostError, znodes
from zkcoord.recipes._work_queue.items_async import ItemName, item_prefix, parse_item_name
from zkcoord.znodes import Client, Deadline, Record

#: The most items that are read and moved together.
_MAX_BATCH_ITEMS = 64
#: The most bytes of one transaction. A larger item is moved alone.
_MAX_TRANSACTION_BYTES = 256_000


def parse_old(name: str) -> ItemName | None:
    """Return the parts of the name of an item of version 1; None for any other name."""
    entry = parse_item_name(name[2:]) if name.startswith("q-") else None
    # `name` keeps the prefix, so that it is the znode's name.
    return entry and entry._replace(name=name)


async def begin_conversion_async(record: Record, client: Client, deadline: Deadline) -> None:
    """Replace a record of version 1 by `record`, marked as ``converting``. Leave any other record as it is."""
    # A `Record` encodes the JSON in the znode PATH. It has version 1 by default; `record` has version 2.
    old_data = Record(record.path, "work-queue").encode()
    await _replace_record_async(record, old_data, record.encode(converting=True), client, deadline)


async def finish_conversion_async(record: Record, client: Client, deadline: Deadline) -> None:
    """Move the unclaimed old items and dead letters, and then remove ``converting`` from the record."""
    for directory in ("items", "dead"):
        names = await znodes.children_async(f"{record.path}/{directory}", client=client, timeout=deadline)
        await move_old_async(record.path, directory, names or (), client, deadline)
    await _replace_record_async(record, record.encode(converting=True), record.encode(), client, deadline)


async def _replace_record_async(
    record: Record, old_data: bytes, new_data: bytes, client: Client, deadline: Deadline
) -> None:
    """Replace the record's data by `new_data`, if it equals `old_data` apart from whitespace."""
    while node := await znodes.get_async(record.path, client=client, timeout=deadline):
        if b"".join(node.data.split()) != old_data:
            return
        if deadline.is_over:
            raise _unfinished_error(record.path)
        with suppress(ConnectionLostError):  # the next read shows whether it was applied
            # This writes only if the znode has not changed since the read.
            await znodes.replace_async(record.path, node, new_data, client=client, timeout=deadline)


async def move_old_async(
    path: str, directory: str, names: Iterable[str], client: Client, deadline: Deadline
) -> bool:
    """
    Convert the unclaimed old items among `names`, in the order of the queue.

    `names` are children of `directory`, which is "items" or "dead". Return whether any old item is gone now, so
    that the caller's listing is outdated.
    """
    # An `ItemName` sorts by priority, and then by sequence number.
    entries = sorted(entry for name in names if (entry := parse_old(name)))
    claimed_count = 0
    try:
        for start in range(0, len(entries), _MAX_BATCH_ITEMS):
            claimed_count += await _move_batch_async(
                path, directory, entries[start : start + _MAX_BATCH_ITEMS], client, deadline
            )
    except ConnectionLostError as error:
        # A passing refusal, as with a full disk, keeps its own error. Any other means that the time is up.
        if error.is_passing_refusal:
            raise
        raise _unfinished_error(path) from error
    return claimed_count < len(entries)


async def _move_batch_async(
    path: str, directory: str, entries: list[ItemName], client: Client, deadline: Deadline
) -> int:
    """
    Convert one batch of old items. Return how many of them stay, since an old consumer has claimed them.

    Each pass reads the remaining items. It drops those that are gone or claimed, and moves the others in order, in
    as few transactions as their size allows. `unmoved_entries` and `moves` are parallel lists, from which each
    successful transaction removes its part. After a conflict or a lost reply, the next pass reads what is left.
    """
    source = f"{path}/{directory}"
    claimed_count = 0
    while entries:
        if deadline.is_over:
            raise _unfinished_error(path)
        paths = [f"{source}/{entry.name}" for entry in entries]
        nodes = await znodes.get_many_async(paths, client=client, timeout=deadline)
        unmoved_entries = []
        moves = []
        for entry, old_path, node in zip(entries, paths, nodes, strict=True):
            # The child is an old consumer's claim.
            if node and node.stat.numChildren:
                claimed_count += 1
            elif node:
                target = f"{source}/{entry.priority:04d}" if directory == "items" else source
                # Version 1 counts attempts by its claims: each has created and deleted a child, and so added 2 to
                # `cversion`. The new znode begins at 0, so the attempts go into its name.
                name = item_prefix(
                    entry.priority, entry.due_ms, entry.earlier_attempts + node.stat.cversion // 2, entry.id
                )
                unmoved_entries.append(entry)
                moves.append((old_path, f"{target}/{name}", node))
        try:
            # Create the directories of the priorities, unless they exist.
            for target in {new_path.rpartition("/")[0] for _, new_path, _ in moves} - {source}:
                await znodes.create_async(target, client=client, timeout=deadline)
            while next_moves := _moves_that_fit(moves):
                # The result is False after a conflict: an item was claimed or changed, or is gone.
                if not await znodes.transaction_async(
                    partial(_add_moves, next_moves), client=client, timeout=deadline
                ):
                    break
                del unmoved_entries[: len(next_moves)], moves[: len(next_moves)]
        except ConnectionLostError:  # the next read shows whether it was applied
            if deadline.is_over:
                raise
        entries = unmoved_entries
    return claimed_count


def _moves_that_fit(moves: list[tuple[str, str, znodes.Znode]]) -> list[tuple[str, str, znodes.Znode]]:
    """
    Return the first moves that fit into one transaction: at least one, if there is any.

    A move is an item's old path, its new path without the sequence number, and its old znode.
    """
    size = 0
    for index, (old_path, new_path, node) in enumerate(moves):
        size += len(old_path) + len(new_path) + len(node.data)
        if index and size > _MAX_TRANSACTION_BYTES:
            return moves[:index]
    return moves[:]


def _add_moves(moves: list[tuple[str, str, znodes.Znode]], writes: Any) -> None:
    """Add the moves to the transaction `writes`: each deletes an old item, and creates its successor."""
    for old_path, new_path, node in moves:
        writes.delete(old_path, node.stat.version)
        writes.create(new_path, node.data, sequence=True)


def _unfinished_error(path: str) -> ConnectionLostError:
    """Return the error for a conversion that has reached its deadline."""
    return ConnectionLostError(
        f"the timeout expired while the items of an earlier release in {path} were converted: the next call continues"
    )
