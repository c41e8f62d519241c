"""
Treats a call of user code as Django treats a request: it begins with usable connections, and leaves none behind.

Django keeps a database connection for each thread, and closes it or returns it to the pool only when a request ends.
So every attempt, hook and callback that zkcoord starts runs inside `user_call` or `user_call_async`.

A call can run in its caller's thread. The caller's connections then stay open, because a query may still be read from
them, and are only replaced if they are broken. A connection with an open transaction is not touched at all.

A coroutine reaches the ORM through ``sync_to_async``. Like a request under ASGI, it gets a thread of its own for that,
so that closing its connections disturbs no other task. Within a request or ``async_to_sync``, it keeps the caller's
thread, which may have a transaction open.

Django is never imported here. In a program without it, these context managers do nothing.
"""

from __future__ import annotations

import logging
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any

from zkcoord._runtime.log import as_event

log: logging.Logger = logging.getLogger("zkcoord.callbacks")

#: Within a hook that has a thread of its own: the thread that waits for the hook.
hook_caller: ContextVar[object] = ContextVar("zkcoord_hook_caller", default=None)


class user_call:
    """
    Surrounds one call of a plain function.

    Args:
        has_caller: False on a thread of zkcoord's own. There, nobody could commit a transaction after the call.
    """

    def __init__(self, *, has_caller: bool = True) -> None:
        self._has_caller = has_caller
        self._callers: set[str] = set()  # the aliases of the connections that were open before the call
        self._untouched: set[str] = set()  # the aliases of those connections that are in a transaction

    def __enter__(self) -> None:
        for connection in _open_connections():
            if connection.in_atomic_block or not connection.autocommit:
                self._untouched.add(connection.alias)
            elif _is_usable(connection):
                self._callers.add(connection.alias)
            else:
                _close(connection)

    def __exit__(self, *_: object) -> None:
        for connection in _open_connections():
            if connection.alias not in self._untouched and not self._stays_open(connection):
                _close(connection)

    def _stays_open(self, connection: Any) -> bool:
        if not connection.settings_dict["AUTOCOMMIT"]:
            return self._has_caller  # The caller commits what the function has written.
        if connection.alias not in self._callers or not connection.autocommit:
            return False
        return not connection.errors_occurred or _is_usable(connection)


def call_on_own_thread(callback: Callable[[], object]) -> None:
    """Call a user's callback. For a thread of zkcoord's own."""
    with user_call(has_caller=False):
        callback()


@asynccontextmanager
async def user_call_async(*, has_caller: bool = True) -> AsyncIterator[None]:
    """Surround one call of a coroutine function. `has_caller` is False in a task of zkcoord's own."""
    asgiref: Any = sys.modules.get("asgiref.sync")
    if _connections() is None or asgiref is None:
        yield
        return
    asyncio = sys.modules["asyncio"]
    is_shared = is_under_async_to_sync() or (has_caller and _is_in_request(asgiref))
    thread = _CallersThread(asgiref) if is_shared else _OwnThread(asgiref)
    is_stopped = False
    try:
        await thread.begin()
        yield
    except (asyncio.CancelledError, GeneratorExit):
        is_stopped = True
        raise
    finally:
        closing = thread.end()
        # After a cancellation, the thread may still be in a long query. It closes the connections after that.
        if closing is not None and not is_stopped:
            await asyncio.shield(asyncio.wrap_future(closing))


def is_under_async_to_sync() -> bool:
    """Return whether a thread waits for this task in ``async_to_sync``, and runs its ``sync_to_async`` calls."""
    asgiref: Any = sys.modules.get("asgiref.sync")
    if asgiref is None or _blocks_worker(asgiref):
        return False
    return bool(getattr(asgiref.AsyncToSync.executors, "current", None))


def _is_in_request(asgiref: Any) -> bool:
    """Return whether this task belongs to an ASGI request, whose thread can take its ``sync_to_async`` calls."""
    context = asgiref.SyncToAsync.thread_sensitive_context.get(None)
    return context is not None and not hasattr(context, "is_zkcoords") and not _blocks_worker(asgiref)


def _blocks_worker(asgiref: Any) -> bool:
    """Return whether this event loop runs on a thread of ``sync_to_async``, as with ``asyncio.run`` in a view."""
    return getattr(asgiref.SyncToAsync.threadlocal, "main_event_loop", None) is not None


class _OwnThread:
    """
    Sets a ``ThreadSensitiveContext``, for which asgiref starts a thread on the first use.

    It is not entered with ``async with``, which would adopt the thread of a request that has started the scheduler.
    """

    def __init__(self, asgiref: Any) -> None:
        self._bridge = asgiref.SyncToAsync
        self._context = asgiref.ThreadSensitiveContext()
        self._context.is_zkcoords = True

    async def begin(self) -> None:
        self._token = self._bridge.thread_sensitive_context.set(self._context)

    def end(self) -> Any:
        """Have the thread close its connections and exit. Return the future of that; None if there is no thread."""
        with suppress(ValueError):  # The garbage collector is closing the coroutine, in another context.
            self._bridge.thread_sensitive_context.reset(self._token)
        executor = self._bridge.context_to_thread_executor.pop(self._context, None)
        if executor is None:
            return None
        try:
            return executor.submit(user_call(has_caller=False).__exit__)
        except RuntimeError:  # The interpreter is exiting.
            return None
        finally:
            executor.shutdown(wait=False)


class _CallersThread:
    """Concurrent calls can share this thread, so the last of them closes the connections."""

    _local = threading.local()

    def __init__(self, asgiref: Any) -> None:
        self._sync_to_async = asgiref.sync_to_async

    async def begin(self) -> None:
        with suppress(RuntimeError):  # The ``async_to_sync`` that has started this task is over.
            await self._sync_to_async(self._join)()

    def end(self) -> Any:
        """Have the thread close the connections. Return the task that waits for that; None without an event loop."""
        loop = sys.modules["asyncio"]._get_running_loop()
        return None if loop is None else loop.create_task(self._end())

    async def _end(self) -> None:
        with suppress(RuntimeError):
            await self._sync_to_async(self._leave)()

    def _join(self) -> None:
        calls = vars(self._local).setdefault("calls", weakref.WeakSet())
        call = user_call()
        call.__enter__()
        # Connections that a concurrent call has opened are not the caller's.
        self._surrounding: user_call = next((other._surrounding for other in calls), call)
        calls.add(self)

    def _leave(self) -> None:
        calls = getattr(self._local, "calls", ())
        if self in calls:
            self._local.calls.remove(self)
            if not calls:
                self._surrounding.__exit__()


def _connections() -> Any:
    """Return ``django.db.connections``; None unless the program has imported and configured Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None


def _open_connections() -> list[Any]:
    """Return Django's open connections of this thread."""
    connections = _connections()
    if connections is None:
        return []
    known = (
        connections.all(initialized_only=True)
        if sys.modules["django"].VERSION >= (4, 1)
        else connections.all()
    )
    return [connection for connection in known if connection.connection is not None]


def _is_usable(connection: Any) -> bool:
    try:
        return bool(connection.is_usable())
    except Exception:  # Some third-party backends cannot check a connection.
        return not connection.errors_occurred


def _close(connection: Any) -> None:
    """Close a connection, or return it to Django's pool. An error must not change the result of the call."""
    try:
        connection.close()
    except Exception:
        event = as_event("django.close_failed", alias=connection.alias)
        log.warning("closing Django's connection %r has failed", connection.alias, exc_info=True, extra=event)
