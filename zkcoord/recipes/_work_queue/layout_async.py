"""Creates the znodes of a work queue: its record, its directories and new items."""

from collections.abc import Callable
from typing import Any

from zkcoord import (
    ConnectionLostError,
    Coordinator,
    QueueConflictError,
    znodes,
)
from zkcoord.recipes._work_queue.old_items_async import begin_conversion_async, finish_conversion_async
from zkcoord.znodes import Client, Deadline, Record


class AsyncLayout:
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

    def by(self, deadline: Deadline) -> dict[str, Any]:
        """Return the arguments for a call of `zkcoord.znodes`."""
        return {"client": self.client, "timeout": deadline}

    async def make(self, deadline: Deadline, directory: str = "items") -> None:
        """Create the queue's missing directories; `QueueConflictError` if the path is used for something else."""
        if directory in self._made:
            return
        record, own = Record(self.path, "work-queue", 2), ("items", "claims", "consumers", "dead", directory)
        try:
            fields = await znodes.make_async(record, *own, **self.by(deadline))
        except QueueConflictError:
            fields = None
        if fields is None:
            await begin_conversion_async(record, self.client, deadline)
            fields = await znodes.make_async(record, *own, **self.by(deadline))
        if fields.get("converting"):
            await finish_conversion_async(record, self.client, deadline)
        self._made.add(directory)

    def forget(self) -> None:
        """Note that a directory was deleted, so that `make` creates it again."""
        self._made.clear()

    async def put(self, name: str, data: bytes, deadline: Deadline, dead_path: str = "") -> bool:
        """Create an item. If `dead_path` names a dead one, delete that in the same transaction; False if it is gone."""
        directory, by, is_unsure = f"items/{name[:4]}", self.by(deadline), False
        path, acl = f"{self.path}/{directory}", list(Coordinator.of(self.client).acl)

        def write(writes: Any) -> None:
            if dead_path:
                writes.delete(dead_path)
            writes.create(f"{path}/{name}", data, acl, sequence=True)

        while True:
            await self.make(deadline, directory)
            try:
                names = await znodes.children_async(path, **by) if is_unsure else None
                if any(name in each for each in names or ()):
                    break
                if await znodes.transaction_async(write, **by):
                    break
                if dead_path and await znodes.get_async(dead_path, **by) is None:
                    return is_unsure
                self.forget()  # the directory was deleted
            except ConnectionLostError as error:
                error.maybe_applied = is_unsure = is_unsure or error.maybe_applied
                if deadline.is_over:
                    raise
        self.on_put(name[:4])
        return True
