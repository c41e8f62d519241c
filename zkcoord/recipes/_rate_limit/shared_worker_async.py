"""A thread or task that serves many waiting calls. The first call starts it, and it ends when none is left."""

import os
from collections.abc import Hashable
from typing import Any, Self

from zkcoord._runtime.mail import remove_if_same
from zkcoord._runtime.tasks import ASYNC, OneShotEvent, grant_scope, name_current, spawn
from zkcoord.recipes._rate_limit.call import Call

#: The running workers by their key. A forked child has other keys, as has each event loop.
_workers_async: dict[Hashable, Any] = {}


class AsyncSharedWorker:
    """
    A subclass supplies `_serve`. No lock is needed: each change of shared state is one operation on a dict.

    A worker can end at any time, as when a program cancels all that runs. It then wakes its calls, which see
    `has_ended` and join a new one. Two workers with one key do no harm.

    Args:
        purpose: workers of a process with equal ones stand in for each other.
        name: of the task.
    """

    def __init__(self, purpose: Hashable, name: str) -> None:
        self.has_ended = False
        self._key = (os.getpid(), grant_scope(), purpose)
        self._name = name
        self._calls: dict[Call, bool] = {}  # in their order
        self._wakeup = OneShotEvent()
        self._runner: Any = None

    def running(self) -> Self | None:
        """Return the worker that runs for the same purpose."""
        return _workers_async.get(self._key)

    def join(self, call: Call) -> Self:
        """Add a call to the worker that runs for the same purpose, or else start this one. Return that worker."""
        try:
            worker: Self = _workers_async.setdefault(self._key, self)
            worker._calls[call] = True
            if worker is self:
                self._runner = spawn(self._run)
                if ASYNC:
                    # It can be cancelled before its first line runs.
                    self._runner.add_done_callback(lambda _: self._end())
        except BaseException:
            self._end()
            raise
        return worker

    def leave(self, call: Call) -> bool:
        """Remove a call, and return whether it was still there. If two race to remove it, only one gets True."""
        was_there = self._calls.pop(call, False)
        if not self._calls:
            self.wake()
        return was_there

    def wake(self) -> None:
        self._wakeup.set()

    def stop_if_idle(self) -> None:
        """End at once if no call is left, where that is possible. Otherwise the worker ends after its current work."""
        if ASYNC and not self._calls:
            # The program may close the event loop next.
            self._end()
            self._runner.cancel()

    async def _serve(self) -> None:
        """Do some work for the calls, and then sleep on `_wakeup` until there is more."""
        raise NotImplementedError

    async def _run(self) -> None:
        try:
            name_current(self._name)
            while True:
                self._wakeup = OneShotEvent()
                if not self._calls:
                    return
                await self._serve()
        finally:
            self._end()

    def _end(self) -> None:
        remove_if_same(_workers_async, self._key, self)
        self.has_ended = True  # a call that joins after the next line has read the calls sees this
        for call in list(self._calls):
            call.wake()
