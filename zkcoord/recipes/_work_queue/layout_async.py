"""
Creates the znodes of a work queue: its record, its directories and new items.

The *record* is the data of the queue's own znode, which marks the path as a work queue and has the format's
version. A *directory* is a znode that exists only for its children. An item is ``PATH/items/PRIORITY/NAME``. Its
name begins with the four digits of its priority. Callers pass the name without the sequence number, which the
server appends.
"""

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

#: An item's name begins with this many digits of its priority, which are also the name of its directory.
_PRIORITY_DIGITS = 4


class AsyncQueueLayout:
    """
    The path and the client of a queue. It creates items, and remembers which directories are known to exist.

    Attributes:
        on_put: called with the name of a priority's directory, after an item was added to it.
    """

    def __init__(self, path: str, client: Client) -> None:
        self.path = path
        self.client = client
        self.on_put: Callable[[str], None] = lambda _: None
        # The arguments for which `ensure_directories` has succeeded.
        self._existing_directories: set[str] = set()

    def call_options(self, deadline: Deadline) -> dict[str, Any]:
        """Return the keyword arguments `client` and `timeout`, for a function of `zkcoord.znodes`."""
        return {"client": self.client, "timeout": deadline}

    async def ensure_directories(self, deadline: Deadline, directory: str = "items") -> None:
        """
        Create the queue's record, its standard directories and `directory`, unless they are known to exist.

        `directory` is relative to the queue's path. A queue of version 1 is converted.

        Raises:
            QueueConflictError: the path is used for something else.
        """
        if directory in self._existing_directories:
            return
        # The kind of record, and the version of its format.
        record = Record(self.path, "work-queue", 2)
        directories = ("items", "claims", "consumers", "dead", directory)
        try:
            # This creates the znode and the directories where they are missing, and returns the record's fields.
            fields = await znodes.make_async(record, *directories, **self.call_options(deadline))
        except QueueConflictError:
            # It may be a queue of version 1. If it is not, the second call below raises the error again.
            fields = None
        if fields is None:
            # This replaces a record of version 1 by `record`, marked as "converting", and leaves any other as it
            # is.
            await begin_conversion_async(record, self.client, deadline)
            fields = await znodes.make_async(record, *directories, **self.call_options(deadline))
        if fields.get("converting"):
            # This moves the unclaimed items and dead letters of version 1, and then removes the mark.
            await finish_conversion_async(record, self.client, deadline)
        self._existing_directories.add(directory)

    async def ensure_for_reading(self, deadline: Deadline) -> None:
        """
        Create or convert the queue, for a caller that only reads it.

        If the queue does not exist and this client may not create it, that is no error.
        """
        try:
            await self.ensure_directories(deadline)
        except ConfigError:
            if await znodes.get_async(self.path, **self.call_options(deadline)) is not None:
                raise

    def forget_directories(self) -> None:
        """Make `ensure_directories` ask the server again. Call this when a directory may have been deleted."""
        self._existing_directories.clear()

    async def put(self, name: str, data: bytes, deadline: Deadline) -> None:
        """Create an item."""
        await self._create_items({name: data}, deadline)

    async def put_many(self, items: dict[str, bytes], deadline: Deadline) -> None:
        """Create items of one priority, by name, in one transaction. If that is too large, send nothing."""
        writes = Coordinator.of(self.client).client.transaction()
        # `writes` is only measured, never sent. Its names get ten more digits, since the server appends the
        # sequence numbers before it logs the transaction.
        self.add_to_transaction({f"{name}{0:010d}": data for name, data in items.items()}, writes)
        # This raises `ConfigError` if the transaction is too large. The text begins the message.
        check_transaction(f"split this batch of {len(items)} items: with their paths, it", writes)
        await self._create_items(items, deadline)

    def add_to_transaction(self, items: dict[str, bytes], writes: Any) -> None:
        """Add the creation of items to the transaction `writes`. `items` has the data of each item by its name."""
        acl = list(Coordinator.of(self.client).acl)
        for name, data in items.items():
            writes.create(f"{self.path}/items/{name[:_PRIORITY_DIGITS]}/{name}", data, acl, sequence=True)

    async def _create_items(self, items: dict[str, bytes], deadline: Deadline) -> None:
        """
        Create items of one priority in one transaction, and then call `on_put`.

        After a lost reply, send the transaction again, unless one of its items is in the queue.

        Raises:
            ConnectionLostError: the deadline has passed. ``maybe_applied`` covers all attempts.
        """
        priority = next(iter(items))[:_PRIORITY_DIGITS]
        call_options = self.call_options(deadline)
        maybe_applied = False
        directory = f"items/{priority}"
        write = partial(self.add_to_transaction, items)
        while True:
            await self.ensure_directories(deadline, directory)
            try:
                if maybe_applied:
                    names = await znodes.children_async(f"{self.path}/{directory}", **call_options)
                    # `item_prefix_of` removes the sequence number. One item is proof enough, since a transaction
                    # creates all or none.
                    if any(item_prefix_of(name) in items for name in names or ()):
                        break
                # This calls `write` with a new transaction, and commits it. It returns False if a znode is missing.
                if await znodes.transaction_async(write, **call_options):
                    break
                self.forget_directories()  # the directory was deleted
            except ConnectionLostError as error:
                # An error's `maybe_applied` says that its request may have taken effect, although no reply came.
                maybe_applied = maybe_applied or error.maybe_applied
                error.maybe_applied = maybe_applied
                if deadline.is_over:
                    raise
        self.on_put(priority)
