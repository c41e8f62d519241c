"""
Warns when separate callers are inside a lock together, because they share the thread that owns it.

Such callers are the calls that a pool runs on one thread, and greenlets whose threads are not patched. Another context
alone proves nothing: the cells of a notebook have one each. So calls are told apart only on the threads of known pools.

The known pools are those of `concurrent.futures`, asyncio, anyio and asgiref. Locks with ``linger=`` are not checked.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from traceback import walk_stack
from typing import Any
from weakref import ref

from zkcoord._lock.entered import Place, running_places
from zkcoord._lock.generator_owner import advancing, current_work_item
from zkcoord._lock.identity import Owner, current_thread_owner, running_greenlet, running_task
from zkcoord._runtime.log import get_logger
from zkcoord.errors import ConfigError

log = get_logger("grant")

#: No further paths are reported: a program with a lock for each order would fill its log and its memory.
MOST_PATHS = 1_000

_OF_POOL = (
    "two calls on one thread of a pool are inside the lock together, because it is reentrant for that thread: under"
    " asyncio, use the lock whose name begins with Async; otherwise give each call its own owner="
)
_OF_GREENLETS = (
    "two greenlets of one thread are inside the lock together, because it is reentrant for that thread: call gevent's"
    " monkey.patch_all() first, or give each greenlet its own owner="
)

_warned: dict[str, object] = {}
_call: ContextVar[object] = ContextVar("zkcoord.call", default=None)


def _call_of_context() -> object:
    """anyio and trio copy the context for each call. asgiref copies it back, so a request's calls count as one."""
    if _call.get() is None:
        _call.set(object())
    return _call.get()


def _call_of_executor() -> object:
    try:
        return current_work_item()
    except ConfigError:  # A warning is no reason to fail an acquire.
        return None


class _Pool(threading.local):
    """How to identify the call that this thread runs for a pool. Each thread finds that out once."""

    current_call: Callable[[], object] | None = None

    def __init__(self) -> None:
        if threading.current_thread() is threading.main_thread():
            return
        modules = {str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe())}
        if any(name.startswith(("anyio.", "trio.", "asgiref.")) for name in modules):
            self.current_call = _call_of_context
        elif "concurrent.futures.thread" in modules:
            self.current_call = _call_of_executor


_pool = _Pool()


@dataclass(slots=True)
class Caller:
    """
    The code within a thread that has acquired a lock.

    Attributes:
        call: identifies the pool's call, if there is one.
        greenlet: None if the program uses none.
        block: the frame of its ``with``, if it has used one. All code under that frame is the same caller.
    """

    call: object
    greenlet: ref[Any] | None
    block: Place | None = None


def current_caller() -> Caller | None:
    """Return the calling code; None if nothing tells it apart from other code of its thread."""
    current_call = _pool.current_call
    if current_call is None and "greenlet" not in sys.modules:
        return None
    return Caller(None if current_call is None else current_call(), running_greenlet())


def warn_if_shared(path: str, holder: Caller, owner: Owner) -> None:
    """Log a warning if the calling code, which gets in as `owner`, is known to be separate from the `holder`."""
    if path in _warned or len(_warned) >= MOST_PATHS:
        return
    if owner.key != current_thread_owner().key or owner.key in advancing:  # a name, a task or a generator
        return
    caller = current_caller()
    if caller is None:
        return
    if holder.greenlet and caller.greenlet and holder.greenlet != caller.greenlet:
        is_separate, hint = _are_separate(holder.greenlet(), caller.greenlet()), _OF_GREENLETS
    else:
        is_separate, hint = None not in (holder.call, caller.call) and holder.call != caller.call, _OF_POOL
    if is_separate and holder.block not in running_places() and _warned.setdefault(path, caller) is caller:
        log.warning("grant.shared_by_callers", path=path, hint=hint)


def _are_separate(holder: Any, caller: Any) -> bool:
    """Compare two greenlets. A parent or a task may use one just to call a function, as SQLAlchemy does."""
    is_nested = holder is not None and (holder.parent is caller or caller.parent is holder)
    return not is_nested and running_task() is None
