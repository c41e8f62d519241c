"""
`PersistentEntry`: the base class of objects that keep an entry on a server until the program deletes it.

An *entry* is a znode, or a process's membership in a group. A background task creates the entry. If the entry ends with
a session or a lease, the task also restores it. All such tasks of a process share one background thread, which runs an
event loop. Callers wait for the tasks with `persistent_entry_waits`.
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
        created_loop = new_loop()
        process.mark_as_own(
            threading.Thread(target=_run, args=(created_loop,), name="zkcoord-background", daemon=True)
        ).start()
        loop = _loops.setdefault(os.getpid(), created_loop)
        if loop is not created_loop:  # another thread was faster
            created_loop.call_soon_threadsafe(created_loop.stop)
    return asyncio.run_coroutine_threadsafe(work, loop)


def _run(loop: asyncio.AbstractEventLoop) -> None:
    """Run the background thread's event loop until it is stopped, and then close it."""
    try:
        # Under gevent, a signal handler's exception can end the loop. It then goes to the main greenlet, and the loop
        # runs again.
        signals.run_restarting(loop.run_forever)
    finally:
        loop.close()


class PersistentEntry(ABC):
    """
    An entry that a background task keeps in the last requested state: existing with certain data, or deleted.

    There is at most one such task. Each new request cancels it, and starts another.
    """

    def __init__(self, path: str) -> None:
        self.path: str = path
        self._data: bytes | None = None  # the data that it should have; None = it should not exist
        #: Why the entry is no longer kept: "deleted", "replaced", or "closed" if its client was closed. Otherwise None.
        self.ended: str | None = None
        self._pid = 0  # the process that keeps the entry; 0 before the first request
        self._task: asyncio.Task[None] | None = None
        # The error that has blocked the newest request so far. A subclass sets it while it keeps trying, and a caller
        # whose timeout expires gets it in place of `_timeout_error`.
        self._refused: Exception | None = None

    @property
    def data(self) -> bytes | None:
        """The data that this object keeps on the server; None if it keeps nothing."""
        return None if self.ended else self._data

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child, and its parent does the keeping."""
        return not self.ended and self._pid not in (0, os.getpid())

    def delete_later(self) -> None:
        """Delete what this object keeps, in the background, unless it is inherited. Takes no lock."""
        if self.data is not None and not self.is_inherited:
            self._request_state(None)

    def _request_state(self, data: bytes | None, *, is_change: bool = False) -> Future[bool]:
        """
        Start to keep the entry with `data`, or to delete it if `data` is None.

        With `is_change`, the request has no effect unless the entry is still kept.

        Returns:
            A future that is done when the entry is in the requested state, or a newer request has replaced
            this one. After a delete, its result says whether the entry existed.
            It can also end with an error.

        Raises:
            ForeignProcessError: the entry belongs to the parent of this process.
        """
        if self.is_inherited:
            raise process.foreign_process_error(self._pid, "this kept znode or group member")
        # `data` shows a new request at once. A change is left to `_begin`, which first checks that the entry is still
        # kept.
        if not is_change:
            self._pid = os.getpid()
            self._data = data
        return in_background(self._begin(data, is_change))

    async def _begin(self, data: bytes | None, is_change: bool) -> bool:
        """Replace the entry's task by one for the new request, and return its first result. Runs in the background."""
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
        # Not the caller's context: that may have the caller's transaction, which the background task must not use.
        self._task = asyncio.create_task(self._maintain(data, done), context=Context())
        # Without a result so far, the task was cancelled by a newer call, or there is nothing more to keep.
        self._task.add_done_callback(lambda _: set_result_once(done, False))
        return await done

    def _choose_client(self) -> None:  # noqa: B027
        """Do nothing. A subclass whose client can change overrides this, to choose the client for new data."""

    @abstractmethod
    async def _maintain(self, data: bytes | None, done: asyncio.Future[bool]) -> None:
        """
        Keep the entry with `data`, or delete it if `data` is None.

        Set `done` as soon as there is a first result or error for the caller who has made the request.
        """

    @abstractmethod
    def _timeout_error(self) -> ZkCoordError:
        """Return the error for a caller whose timeout has expired before the request had a result."""


def set_result_once(done: asyncio.Future[bool], result: bool | Exception) -> None:
    """Complete the future `done` with a result or an exception, unless it is already done."""
    if not done.done():
        if isinstance(result, Exception):
            done.set_exception(result)
        else:
            done.set_result(result)
