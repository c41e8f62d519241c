"""
A generator under `locked` as the owner of its lock.

The thread cannot be the owner: a web server advances many generators on each thread of its pool, and they would
re-enter each other's locks. So the generator has a key of its own, and these acquires re-enter:

- the generator's, if the code that starts it holds the lock already;
- those within a step of the generator, on whichever thread or task that runs;
- those of the code that has taken its last value, such as the body of a ``for`` loop, and of the generators that
  this code starts. These share the first generator's key from then on, since they may outlast it.

That consumer is a task, or one job of a thread. A pool's next job on the same thread is another one: it has a copy of
the context, as under anyio and `asyncio.to_thread`, or it is another work item of an executor.

Some separate callers cannot be told from that consumer, and re-enter too:

- another job on the same thread of any other pool, such as `multiprocessing.pool.ThreadPool`;
- async generators that one task starts and hands to other tasks;
- tasks inside a loop over a plain generator, or whose parent has ended with its generator open;
- a task that reads under the write lock of its parent's generator.

All other locks within a step belong to the thread or task, as anywhere else.
"""

import sys
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from types import FrameType
from typing import Any

from zkcoord._lock.identity import Owner, new_owner_key
from zkcoord._runtime.private_names import missing_error

#: Maps each thread or task to the generators whose locks it may re-enter now, the innermost last. It is usually empty.
generators_by_runner: dict[str, list[GeneratorOwner]] = {}

#: The plain generators whose last value was taken in this context, the newest first. Some may have gone on since.
consumed: ContextVar[tuple[GeneratorOwner, ...]] = ContextVar("zkcoord_consumed", default=())


class GeneratorOwner:
    """
    One generator.

    Attributes:
        is_acquiring: True until it has its lock.
        is_suspended: whether the consumer of a plain generator runs now.
    """

    def __init__(self) -> None:
        self.key = new_owner_key()
        self.is_acquiring = True
        self.is_suspended = False
        self._runner = ""
        self._work_item: object = None

    def join(self, runner: Owner) -> None:
        """Note that this thread or task runs a step of the generator."""
        self.leave()
        self._runner = runner.key
        self.is_suspended = False
        generators_by_runner.setdefault(runner.key, []).append(self)

    def suspend(self) -> None:
        """Note that a plain generator has given a value to the calling code."""
        self.leave()
        consumed.set((self, *(other for other in consumed.get() if other.is_suspended)))
        self._work_item = current_work_item()
        self.is_suspended = True

    def is_consumed_by(self, runner: Owner) -> bool:
        """Whether the calling code has taken the last value of this generator, which is among the `consumed`."""
        return self.is_suspended and self._runner == runner.key and self._work_item == current_work_item()

    def leave(self) -> None:
        """Undo `join`. Safe to call twice."""
        self.is_suspended = False
        generators = generators_by_runner.get(self._runner, [])
        if self in generators:
            generators.remove(self)
            if not generators:
                generators_by_runner.pop(self._runner, None)


def current_work_item() -> object:
    """Return a reference to the job that this thread runs for a `ThreadPoolExecutor`, or None."""
    executors: Any = sys.modules.get("concurrent.futures.thread")
    if executors is None or "ThreadPoolExecutor" not in vars(executors):  # another thread may be importing it
        return None
    try:
        run = executors._WorkItem.run.__code__
    except AttributeError:
        raise missing_error(
            "concurrent", "_WorkItem.run", "keep a pool's jobs out of a generator's lock"
        ) from None
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code is run:
            return weakref.ref(frame.f_locals["self"])
        frame = frame.f_back
    return None


def generators_of(runner: Owner) -> list[GeneratorOwner]:
    """Return the generators whose locks the calling thread or task may re-enter, the innermost first."""
    stepping = generators_by_runner.get(runner.key, [])[::-1]
    return stepping + [generator for generator in consumed.get() if generator.is_consumed_by(runner)]


def acting_owner(runner: Owner, holds: Callable[[str], bool], refuses: Callable[[str], bool]) -> Owner:
    """
    Return the owner for an acquire by a thread or task.

    `holds` tells whether a key's owner has the lock, and `refuses` whether another task keeps the caller out of it.
    """
    generators = generators_of(runner)
    if not generators:
        return runner
    is_acquiring = generators[0].is_acquiring
    for generator in generators:
        if is_acquiring and generator.is_suspended and refuses(generator.key):
            continue  # a task has a copy of its parent's `consumed`
        if holds(generator.key):
            if is_acquiring:
                generators[0].key = generator.key
            return runner._replace(key=generator.key)
    return runner._replace(key=generators[0].key) if is_acquiring and not holds(runner.key) else runner
