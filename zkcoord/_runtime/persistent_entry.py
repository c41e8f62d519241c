"""
`PersistentEntry`: the base of what keeps something on a server until it is taken away, such as a znode or a group's
member.

All keepers of a process share one background thread, which runs an event loop. `keeping` waits for them.
"""

import asyncio
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from concurrent.futures import Future
from contextvars import Context
from typing import Any

from zkcoord._runtime import process, signals
from zkcoord._runtime.tasks import new_loop
from zkcoord.errors import ZkCoordError

#: The event loop of each process, by pid: a forked child has none of its parent's threads.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def in_background[T](work: Coroutine[Any, Any, T]) -> Future[T]:
    """
    Run a coroutine, which must not block, on this process's background thread.

    Thread-safe; takes no lock.

    Returns:
        A future for the coroutine's result. Its ``cancel()`` cancels the coroutine.
    """
    loop = _loops.get(os.getpid())
    if loop is None:
        made = new_loop()
        process.mark_as_own(
            threading.Thread(target=_run, args=(made,), name="zkcoord-background", daemon=True)
        ).start()
        loop = _loops.setdefault(os.getpid(), made)
        if loop is not made:  # another thread was faster
            made.call_soon_threadsafe(made.stop)
    return asyncio.run_coroutine_threadsafe(work, loop)


def _run(loop: asyncio.AbstractEventLoop) -> None:
    try:
        signals.run_restarting(loop.run_forever)
    finally:
        loop.close()


class PersistentEntry(ABC):
    """Has at most one task, which works towards the newest wish."""

    def __init__(self, path: str) -> None:
        self.path: str = path
        self._data: bytes | None = None  # the data that it should have; None = it should not exist
        #: Why it is no longer kept: "deleted", "replaced" or "closed" (the client was); None if it is.
        self.ended: str | None = None
        self._pid = 0  # the process that keeps it
        self._task: asyncio.Task[None] | None = None
        self._refused: Exception | None = None  # why it could not be created yet

    @property
    def data(self) -> bytes | None:
        """The data that it is kept with; None if it is not kept."""
        return None if self.ended else self._data

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child and the parent keeps it."""
        return not self.ended and self._pid not in (0, os.getpid())

    def delete_later(self) -> None:
        """Delete it in the background, if this process keeps it. Takes no lock."""
        if self.data is not None and not self.is_inherited:
            self._request_state(None)

    def _request_state(self, data: bytes | None, *, is_change: bool = False) -> Future[bool]:
        """
        Start to keep it with `data`, or to delete it if that is None. `is_change`: only if it is still kept.

        The future is done when it is as wanted. After a delete, its result says whether there was one.
        """
        if self.is_inherited:
            raise process.foreign_process_error(self._pid, "this keeper")
        if not is_change:
            self._pid = os.getpid()
            self._data = data
        return in_background(self._begin(data, is_change))

    async def _begin(self, data: bytes | None, is_change: bool) -> bool:
        if is_change and self.data is None:
            return False
        self._data = data
        if data is not None:
            self._choose_client()
        if self._task is not None:
            self._task.cancel()
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.ended = None
        self._refused = None
        # Not the caller's context: that may have its transaction, which is none of the keeper's business.
        self._task = asyncio.create_task(self._maintain(data, done), context=Context())
        # Without a result so far, the task was cancelled by a newer call, or there is nothing more to keep.
        self._task.add_done_callback(lambda _: set_result_once(done, False))
        return await done

    def _choose_client(self) -> None:  # noqa: B027
        """Choose the client for new data, if that may be another one than before."""

    @abstractmethod
    async def _maintain(self, data: bytes | None, done: asyncio.Future[bool]) -> None:
        """Keep it with `data`, or delete it if that is None. `done` gets the first result."""

    @abstractmethod
    def _timeout_error(self) -> ZkCoordError:
        """Return the error for a caller whose time is over."""


def set_result_once(done: asyncio.Future[bool], result: bool | Exception) -> None:
    """Give the caller its result, unless it has one."""
    if not done.done():
        done.set_exception(result) if isinstance(result, Exception) else done.set_result(result)
