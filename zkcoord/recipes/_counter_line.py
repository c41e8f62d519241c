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
class Call:
    """One change, from the call until it returns."""

    change: Callable[[Any | None], Any | None]
    turn: Flag  # set when it is done, or the first in line
    caller: object  # its thread or task
    is_shared: bool  # whether other calls may write it
    #: The writes that may have applied it, by their ids: the version before, and this call's result.
    sent: dict[str, tuple[int, Any]] = field(default_factory=dict)
    result: Any | None = None

    @property
    def can_board(self) -> bool:
        """One that may have been applied has to wait for `Line.settle`."""
        return self.is_shared and not self.sent


class Line:
    """Calls in the order of their arrival. Thread-safe without a lock, which Ctrl-C or a fork could leave held."""

    def __init__(self) -> None:
        self.calls: dict[Call, None] = {}

    @property
    def first(self) -> Call | None:
        while True:
            with suppress(RuntimeError):  # another thread has changed the line
                return next(iter(self.calls), None)

    def leave(self, call: Call) -> None:
        """Take a call out of the line, and wake the first."""
        self.calls.pop(call, None)
        if first := self.first:
            first.turn.set()

    def board(self, call: Call, write: str, version: int, value: Any) -> tuple[dict[Call, Any], Any]:
        """Add the waiting changes to a write in which `call` makes `value`. Return all results, and the last."""
        call.sent[write] = (version, value)
        aboard = {call: value}
        for other in list(self.calls) if self.first is call else ():
            if not other.can_board:
                continue
            try:
                new = other.change(value)
            except ZkCoordError:  # it gets its error at its own turn
                continue
            other.sent[write] = version, new
            if other.is_shared:  # only now: a call that stops waiting clears this, and then reads `sent`
                aboard[other] = new
                value = new
            else:
                other.sent.pop(write, None)
        return aboard, value

    def applied(self, aboard: dict[Call, Any]) -> None:
        """Give the calls of a write their results."""
        for call, result in aboard.items():
            call.result = result
            self.calls.pop(call, None)
            call.turn.set()

    def refused(self, aboard: Iterable[Call], write: str) -> None:
        """Note that a write will never be applied."""
        for call in aboard:
            call.sent.pop(write, None)

    def settle(self, reader: Call, recent: set[str], version: int, room: float) -> None:
        """Decide on writes without an answer, by the ids of the last `room` writes up to `version`."""
        for call in (reader, *self.calls):
            for write, (before, result) in call.sent.copy().items():
                if write in recent:
                    self.applied({call: result})
                elif 0 < version - before <= room:
                    self.refused([call], write)


_lines: WeakValueDictionary[object, Line] = WeakValueDictionary()


def line_for(*key: object) -> Line:
    """Return this process's line for a key. It lives as long as a call uses it."""
    return _lines.setdefault((os.getpid(), *key), Line())
