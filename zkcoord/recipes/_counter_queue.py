"""
Queues the calls of one process that want to change one counter, so that one write can apply many changes.

Each call is a `PendingUpdate`. The first update in the queue reads the counter's znode and writes the new value. Its
write also applies the changes of updates that wait behind it; together they are a *batch*. Each write has a random id,
and the znode stores the ids of its last writes. So a later read shows whether a write was applied even if its reply was
lost. Until its outcome is known, a write is *unconfirmed*.

The queue only saves requests. Two calls may write at once without harm, since each write requires the znode to still
have the version that was read. Only `recipes.counter` uses this module, and sends the requests.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from zkcoord import ZkCoordError
from zkcoord._runtime.mail import Flag


@dataclass(eq=False)
class PendingUpdate:
    """
    One call's change of the counter, from the start of the call until it returns.

    Attributes:
        change: takes the current value, which is None if there is none yet. It returns the new value, or None to leave
            the value as it is.
        wakeup: set when the change has been applied, or when this update has become the first in the queue.
        caller: the thread or task that makes the call.
        is_batchable: whether another call may include this change in its write.
        unconfirmed_writes: the writes that may have applied this change, by id. For each, it has the znode's version
            before the write, and this call's result if the write was applied.
        result: the counter's value right after this change; None until the change is known to be applied.
    """

    change: Callable[[Any | None], Any | None]
    wakeup: Flag
    caller: object
    is_batchable: bool
    unconfirmed_writes: dict[str, tuple[int, Any]] = field(default_factory=dict)
    result: Any | None = None

    @property
    def can_join_batch(self) -> bool:
        """
        Whether another call may add this change to its batch now.

        A change that may have been applied must wait until `UpdateQueue.resolve_unconfirmed` knows the outcome.
        Otherwise it could be applied twice.
        """
        return self.is_batchable and not self.unconfirmed_writes


class UpdateQueue:
    """
    The pending updates of one counter, in the order of their arrival.

    It is thread-safe without a lock, which Ctrl-C or a fork could leave held.
    """

    def __init__(self) -> None:
        self.updates: dict[PendingUpdate, None] = {}  # used as an ordered set

    @property
    def first(self) -> PendingUpdate | None:
        """The oldest update in the queue; None if the queue is empty."""
        while True:
            with suppress(RuntimeError):  # another thread has changed the queue
                return next(iter(self.updates), None)

    def leave(self, update: PendingUpdate) -> None:
        """Remove an update if it is in the queue, and wake the update that is then the first."""
        self.updates.pop(update, None)
        if first := self.first:
            first.wakeup.set()

    def build_batch(
        self, writer: PendingUpdate, write_id: str, version: int, value: Any
    ) -> tuple[dict[PendingUpdate, Any], Any]:
        """
        Add the waiting changes to a write, and record the write as unconfirmed in each update that it includes.

        Only the first update in the queue adds the changes of others.

        Args:
            writer: the update whose call sends the write.
            write_id: the write's id.
            version: the znode's version before the write.
            value: the counter's value after the writer's own change.

        Returns:
            The batch, which maps each included update to its result; and the value to write.
        """
        writer.unconfirmed_writes[write_id] = (version, value)
        batch = {writer: value}
        for waiting in list(self.updates) if self.first is writer else ():
            # This also skips the writer, which has an unconfirmed write by now.
            if not waiting.can_join_batch:
                continue
            try:
                new_value = waiting.change(value)
            except ZkCoordError:  # its caller gets the error when it makes the change itself
                continue
            waiting.unconfirmed_writes[write_id] = version, new_value
            # Check again, and only now: a call that stops waiting clears `is_batchable`, and then reads
            # `unconfirmed_writes`. So either that call sees this write, or this check sees that it has stopped.
            if waiting.is_batchable:
                batch[waiting] = new_value
                value = new_value
            else:
                waiting.unconfirmed_writes.pop(write_id, None)
        return batch, value

    def mark_applied(self, batch: dict[PendingUpdate, Any]) -> None:
        """Give each update of an applied batch its result, remove it from the queue, and wake its caller."""
        for update, result in batch.items():
            update.result = result
            self.updates.pop(update, None)
            update.wakeup.set()

    def mark_refused(self, batch: Iterable[PendingUpdate], write_id: str) -> None:
        """Remove a write that will never be applied from the unconfirmed writes of the updates in its batch."""
        for update in batch:
            update.unconfirmed_writes.pop(write_id, None)

    def resolve_unconfirmed(
        self, reader: PendingUpdate, recent_ids: set[str], version: int, max_recent: float
    ) -> None:
        """
        After a read of the znode, mark the unconfirmed writes of all updates as applied or refused, where possible.

        A write was applied if the znode lists its id. It will never be applied if the znode has changed since, and
        would still list the id. Any other write stays unconfirmed.

        Args:
            reader: the update whose call has read the znode. It need not be in the queue.
            recent_ids: the ids of the last writes, as the znode lists them.
            version: the znode's version at the read.
            max_recent: how many ids the znode stores.
        """
        for update in (reader, *self.updates):
            for write_id, (version_before, result) in update.unconfirmed_writes.copy().items():
                if write_id in recent_ids:
                    self.mark_applied({update: result})
                # Each write raises the version by one, so the difference counts the writes since. After any of them,
                # this write's version check fails. After at most `max_recent`, its id would still be listed if it had
                # been the first.
                elif 0 < version - version_before <= max_recent:
                    self.mark_refused([update], write_id)


# The queues that are in use, by process id and key.
_queues: WeakValueDictionary[object, UpdateQueue] = WeakValueDictionary()


def update_queue_for(*key: object) -> UpdateQueue:
    """Return this process's queue for a key, and create it if needed. It lives as long as a call uses it."""
    return _queues.setdefault((os.getpid(), *key), UpdateQueue())
