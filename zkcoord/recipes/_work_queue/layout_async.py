"""Creates the znodes of a work queue: its record, its directories and new items."""

from collections.abc import Callable
from functools import partial
from typing import Any

from zkcoord import (
    ConfigError,
    ConnectionLostError,
    Coordinator,
    QueueConflictError,
    znodes,
)
from zkcoord._stores.zookeeper.znodes.calls_async import check_transaction
from zkcoord.recipes._work_queue.items_async import item_prefix_of
from zkcoord.recipes._work_queue.old_items_async import begin_conversion_async, finish_conversion_async
from zkcoord.znodes import Client, Deadline, Record


class AsyncQueueLayout:
    """
    Where a queue is, and which of its directories are known to exist.

    Attributes:
        on_put: called with the name of a priority's directory, after an item was added to it.
    """

    def __init__(self, path: str, client: Client) -> None:
        self.path = path
        self.client = client
        self.on_put: Callable[[str], None] = lambda _: None
        self._made: set[str] = set()

    def call_options(self, deadline: Deadline) -> dict[str, Any]:
        """Return the arguments for a call of `zkcoord.znodes`."""
        return {"client": self.client, "timeout": deadline}

    async def ensure_directories(self, deadline: Deadline, directory: str = "items") -> None:
        """Create the queue's missing directories; `QueueConflictError` if the path is used for something else."""
        if directory in self._made:
            return
        record = Record(self.path, "work-queue", 2)
        own = ("items", "claims", "consumers", "dead", directory)
        try:
            fields = await znodes.make_async(record, *own, **self.call_options(deadline))
        except QueueConflictError:
            fields = None
        if fields is None:
            await begin_conversion_async(record, self.client, deadline)
            fields = await znodes.make_async(record, *own, **self.call_options(deadline))
        if fields.get("converting"):
            await finish_conversion_async(record, self.client, deadline)
        self._made.add(directory)

    async def ensure_for_reading(self, deadline: Deadline) -> None:
        """As `ensure_directories`, but a queue that does not exist stays so if this client may not create it."""
        try:
            await self.ensure_directories(deadline)
        except ConfigError:
            if await znodes.get_async(self.path, **self.call_options(deadline)) is not None:
                raise

    def forget_directories(self) -> None:
        """Note that a directory was deleted, so that `ensure_directories` creates it again."""
        self._made.clear()

    async def put(self, name: str, data: bytes, deadline: Deadline) -> None:
        """Create an item."""
        await self._add({name: data}, deadline)

    async def put_many(self, items: dict[str, bytes], deadline: Deadline) -> None:
        """Create items of one priority, by name, in one transaction. If that is too large, send nothing."""
        writes = Coordinator.of(self.client).client.transaction()
        # The server appends the sequence numbers before it logs the transaction.
        self.add_to_transaction({f"{name}{0:010d}": data for name, data in items.items()}, writes)
        check_transaction(f"split this batch of {len(items)} items: with their paths, it", writes)
        await self._add(items, deadline)

    def add_to_transaction(self, items: dict[str, bytes], writes: Any) -> None:
        """Add the creation of items, by name, to a transaction."""
        acl = list(Coordinator.of(self.client).acl)
        for name, data in items.items():
            writes.create(f"{self.path}/items/{name[:4]}/{name}", data, acl, sequence=True)

    async def _add(self, items: dict[str, bytes], deadline: Deadline) -> None:
        """Send the transaction. After a lost reply, send it again unless one of its items is in the queue."""
        priority = next(iter(items))[:4]
        by = self.call_options(deadline)
        is_unsure = False
        directory = f"items/{priority}"
        write = partial(self.add_to_transaction, items)
        while True:
            await self.ensure_directories(deadline, directory)
            try:
                names = await znodes.children_async(f"{self.path}/{directory}", **by) if is_unsure else None
                if any(item_prefix_of(each) in items for each in names or ()):
                    break
                if await znodes.transaction_async(write, **by):
                    break
                self.forget_directories()  # the directory was deleted
            except ConnectionLostError as error:
                is_unsure = is_unsure or error.maybe_applied
                error.maybe_applied = is_unsure
                if deadline.is_over:
                    raise
        self.on_put(priority)
