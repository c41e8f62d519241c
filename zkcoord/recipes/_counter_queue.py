"""
The calls of one process that want to change one value. The first in line writes, also for those behind it.

The line only saves requests. Two calls may write at once without harm, since each write names the version that it has
read. Only `recipes.counter` uses this.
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
    """One change, from the call until it returns."""

    change: Callable[[Any | None], Any | None]
    wakeup: Flag  # set when it is done, or the first in line
    caller: object  # its thread or task
    is_batchable: bool  # whether other calls may write it
    #: The writes that may have applied it, by their ids: the version before, and this call's result.
    unconfirmed_writes: dict[str, tuple[int, Any]] = field(default_factory=dict)
    result: Any | None = None

    @property
    def can_board(self) -> bool:
        """One that may have been applied has to wait for `UpdateQueue.resolve_unconfirmed`."""
        return self.is_batchable and not self.unconfirmed_writes


class UpdateQueue:
    """Calls in the order of their arrival. Thread-safe without a lock, which Ctrl-C or a fork could leave held."""

    def __init__(self) -> None:
        self.updates: dict[PendingUpdate, None] = {}

    @property
    def first(self) -> PendingUpdate | None:
        while True:
            with suppress(RuntimeError):  # another thread has changed the line
                return next(iter(self.updates), None)

    def leave(self, call: PendingUpdate) -> None:
        """Take a call out of the line, and wake the first."""
        self.updates.pop(call, None)
        if first := self.first:
            first.wakeup.set()

    def build_batch(
        self, call: PendingUpdate, write: str, version: int, value: Any
    ) -> tuple[dict[PendingUpdate, Any], Any]:
        """Add the waiting changes to a write in which `call` makes `value`. Return all results, and the last."""
        call.unconfirmed_writes[write] = (version, value)
        aboard = {call: value}
        for other in list(self.updates) if self.first is call else ():
            if not other.can_board:
                continue
            try:
                new = other.change(value)
            except ZkCoordError:  # it gets its error at its own turn
                continue
            other.unconfirmed_writes[write] = version, new
            if (
                other.is_batchable
            ):  # only now: a call that stops waiting clears this, and then reads `unconfirmed_writes`
                aboard[other] = new
                value = new
            else:
                other.unconfirmed_writes.pop(write, None)
        return aboard, value

    def mark_applied(self, aboard: dict[PendingUpdate, Any]) -> None:
        """Give the calls of a write their results."""
        for call, result in aboard.items():
            call.result = result
            self.updates.pop(call, None)
            call.wakeup.set()

    def mark_refused(self, aboard: Iterable[PendingUpdate], write: str) -> None:
        """Note that a write will never be applied."""
        for call in aboard:
            call.unconfirmed_writes.pop(write, None)

    def resolve_unconfirmed(self, reader: PendingUpdate, recent: set[str], version: int, room: float) -> None:
        """Decide on writes without an answer, by the ids of the last `room` writes up to `version`."""
        for call in (reader, *self.updates):
            for write, (before, result) in call.unconfirmed_writes.copy().items():
                if write in recent:
                    self.mark_applied({call: result})
                elif 0 < version - before <= room:
                    self.mark_refused([call], write)


_lines: WeakValueDictionary[object, UpdateQueue] = WeakValueDictionary()


def update_queue_for(*key: object) -> UpdateQueue:
    """Return this process's line for a key. It lives as long as a call uses it."""
    return _lines.setdefault((os.getpid(), *key), UpdateQueue())
