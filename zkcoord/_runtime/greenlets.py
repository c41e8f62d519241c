"""
Which greenlets are zkcoord's own, and how they stop in a forked child.

Under gevent, zkcoord's and kazoo's threads are greenlets, and these survive a fork. They would send the parent's
heartbeats and read its replies. They cannot simply be killed either: their ``finally`` blocks would close the parent's
sessions, or roll back a job's transaction. So they stop for good where they are, as threads do:

- A greenlet that runs only zkcoord's code gets `Disinherited`, and stops at the first `stop_if_inherited` on its way
  out. That ends its wait, or the child would poll the parent's socket forever.
- A greenlet that runs the user's code gets no exception. It stops when it is next woken.

This uses ``greenlet.settrace``, so a tracer that the child sets before its first wait is lost.

Without gevent, nothing here has any effect.
"""

import os
import sys
import weakref
from contextlib import suppress
from typing import Any

from zkcoord._runtime import green
from zkcoord._runtime.late_imports import child_hooks

#: Maps each greenlet of zkcoord's own to the number of calls of the user's code that it is in.
_own: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()

#: The process that has started them. The hooks for a child also run after gevent's patches, without a fork.
_started_in = 0

#: The greenlets of this process's ancestors. They are kept, since the garbage collector would kill them.
inherited: set[Any] = set()


class Disinherited(BaseException):
    """Ends the wait of a parent's greenlet in a forked child."""


def _current() -> Any:
    return sys.modules["gevent"].getcurrent()


def adopt() -> None:
    """Make the calling thread one of zkcoord's own, if it is a greenlet."""
    global _started_in
    if green.is_on():
        if not _own:
            _started_in = os.getpid()
        _own.setdefault(_current(), 0)


def is_own() -> bool:
    """Whether the caller is a greenlet of zkcoord's own."""
    return bool(_own) and _current() in _own


def is_in_user_code() -> bool:
    """Whether the caller is a greenlet of zkcoord's own that runs the user's code now."""
    return is_own() and _own[_current()] > 0


def count_user_call(change: int) -> None:
    """Note that a call of the user's code begins (1) or ends (-1)."""
    if is_own():
        _own[_current()] += change


def stop_if_inherited() -> None:
    """Never return if the caller is a greenlet of the parent process."""
    while inherited and (caller := _current()) in inherited:
        with suppress(BaseException):  # a timeout, or `Disinherited`
            caller.parent.switch()  # gevent's hub


def _stop_all() -> None:
    """In a forked child, stop all but the greenlet that has forked. Nothing runs before the child's first wait."""
    if not _own or _started_in == os.getpid():
        return
    parents = {one: user_calls for one, user_calls in _own.items() if one is not _current() and not one.dead}
    _own.clear()
    inherited.update(parents)
    hub, set_tracer = sys.modules["gevent"].get_hub(), sys.modules["greenlet"].settrace

    def hold_back(event: str, pair: tuple[object, object]) -> None:
        """greenlet calls this in each greenlet that is woken, before that goes on."""
        if (user_calls := parents.pop(pair[1], None)) is None:
            if earlier is not None:
                earlier(event, pair)
        elif user_calls:
            sys.call_tracing(stop_if_inherited, ())  # a plain call would turn off debuggers for good
        elif event == "switch":  # its wake-up was queued before the exception
            sys.call_tracing(hub.switch, ())

    for one, user_calls in parents.items():
        if not user_calls:
            one.kill(Disinherited, block=False)
    earlier = set_tracer(hold_back)
    # greenlet drops a tracer through which an exception has passed.
    hub.loop.run_callback(set_tracer, hold_back if any(parents.values()) else earlier)


child_hooks.append(_stop_all)
