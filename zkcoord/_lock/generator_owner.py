"""
Makes a generator that is decorated with `locked` the owner of its lock.

`locked` holds a lock from a generator's first step to its end. Its wrapper reports the steps to a `GeneratorOwner`.

An *owner* is identified by a key, and an acquire with the holder's key re-enters the lock instead of waiting.
Usually the owner is the *runner*: the thread or task that runs the code. For a generator that would be wrong:
a web server advances many generators on each thread of its pool, and they would re-enter each other's locks.

So a generator has a key of its own. A *step* is its run from one ``yield`` to the next, and its *consumer* is
the code that has received its last value, such as the body of a ``for`` loop. A *plain* generator is one that
is not async. These acquires re-enter the lock:

- the generator's own, if the code that starts it holds the lock already;
- an acquire within a step of the generator, on whichever thread or task that runs;
- an acquire by the consumer, or by a generator that the consumer starts. Such a generator shares the first
  generator's key from then on, since it may outlast the first.

The consumer is a task, or one *job* of a thread: one function that was submitted to its pool. A pool's next job on the
same thread is another caller: it has a copy of the context, as under anyio and `asyncio.to_thread`, or it is another
work item of an executor.

Some separate callers cannot be distinguished from the consumer, and re-enter too:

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

#: For each runner's key, the generators whose locks it may re-enter now, the innermost last. It is usually empty.
#: An async generator stays here between its steps, since its consumer is the task that has run the last step.
generators_by_runner: dict[str, list[GeneratorOwner]] = {}

#: The plain generators whose last value was received in this context, the newest first. Some may have resumed since.
consumed: ContextVar[tuple[GeneratorOwner, ...]] = ContextVar("zkcoord_consumed", default=())


class GeneratorOwner:
    """
    The owner's key of one generator, and who runs or consumes that generator now.

    The wrapper calls `join` before it acquires the lock and before each step, and `leave` at the generator's end. After
    each step of a plain generator it calls `suspend`, since the thread may go on to another job. A task stays joined
    between the steps of an async generator.

    Attributes:
        key: the key under which the generator acquires its lock.
        is_acquiring: True until the wrapper has acquired the generator's lock.
        is_suspended: whether a plain generator is at a ``yield``, so that its consumer runs now.
    """

    def __init__(self) -> None:
        self.key = new_owner_key()
        self.is_acquiring = True
        self.is_suspended = False
        self._runner_key = ""  # the key of the runner of the latest step
        self._work_item: object = None  # the executor's job that received the last value, if there is one

    def join(self, runner: Owner) -> None:
        """Record that this thread or task runs a step of the generator, and so may re-enter its lock."""
        self.leave()
        self._runner_key = runner.key
        self.is_suspended = False
        generators_by_runner.setdefault(runner.key, []).append(self)

    def suspend(self) -> None:
        """Record that a plain generator has yielded a value to the calling code, which becomes its consumer."""
        self.leave()
        # Put this generator first, and drop those that have resumed or ended.
        consumed.set((self, *(other for other in consumed.get() if other.is_suspended)))
        self._work_item = current_work_item()
        self.is_suspended = True

    def is_consumed_by(self, runner: Owner) -> bool:
        """
        Return whether the calling code is this generator's consumer: the thread and job that got its last value.

        The caller has checked the context, by finding this generator among the `consumed`.
        """
        return self.is_suspended and self._runner_key == runner.key and self._work_item == current_work_item()

    def leave(self) -> None:
        """Record that nobody runs or consumes the generator now. Safe to call twice."""
        self.is_suspended = False
        generators = generators_by_runner.get(self._runner_key, [])
        if self in generators:
            generators.remove(self)
            if not generators:
                generators_by_runner.pop(self._runner_key, None)


def current_work_item() -> object:
    """
    Return a weak reference to the job that this thread runs for a `ThreadPoolExecutor`; None if it runs none.

    Raises:
        ConfigError: this Python lacks the private name by which the job is found on the stack.
    """
    executors: Any = sys.modules.get("concurrent.futures.thread")
    if executors is None or "ThreadPoolExecutor" not in vars(executors):  # another thread may be importing it
        return None
    try:
        run_code = executors._WorkItem.run.__code__
    except AttributeError:
        raise missing_error(
            "concurrent", "_WorkItem.run", "keep a pool's jobs out of a generator's lock"
        ) from None
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code is run_code:
            return weakref.ref(frame.f_locals["self"])
        frame = frame.f_back
    return None


def generators_of(runner: Owner) -> list[GeneratorOwner]:
    """Return the generators whose locks the calling thread or task may re-enter, the innermost first."""
    running = generators_by_runner.get(runner.key, [])[::-1]
    return running + [generator for generator in consumed.get() if generator.is_consumed_by(runner)]


def acting_owner(runner: Owner, holds: Callable[[str], bool], refuses: Callable[[str], bool]) -> Owner:
    """
    Return the owner for an acquire by a thread or task: `runner` itself, or a copy with a generator's key.

    If the innermost of the runner's generators has no lock yet, this acquire is that *new* generator's own. The first
    case that applies decides:

    1. One of the runner's generators holds the lock: use its key, so that the acquire re-enters. A new generator keeps
       that key, since it may outlast the holder. But it passes over a suspended generator that `refuses`. The caller is
       then another task on the same thread, which has a copy of its parent's `consumed`, but is not the consumer.
    2. The acquire is a new generator's, and the runner does not hold the lock: use the generator's own key.
    3. Otherwise the runner is the owner. It re-enters its own lock, or acquires one that is no generator's.

    Args:
        runner: the calling thread or task.
        holds: returns whether the owner with a given key has the lock.
        refuses: returns whether the caller may not re-enter that owner's lock, since another task has acquired it.
    """
    generators = generators_of(runner)
    if not generators:
        return runner
    is_acquiring = generators[0].is_acquiring
    for generator in generators:
        if is_acquiring and generator.is_suspended and refuses(generator.key):
            continue
        if holds(generator.key):
            if is_acquiring:
                generators[0].key = generator.key
            return runner._replace(key=generator.key)
    if is_acquiring and not holds(runner.key):
        return runner._replace(key=generators[0].key)
    return runner
