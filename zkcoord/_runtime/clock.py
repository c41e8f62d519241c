"""
The client's one clock: the steady time, the time of day, sleeping, and the wait for a message until a deadline.

No other module of the client asks the system for the time, so tests can replace time here. The server keeps its own.

`now` is the clock of all deadlines and durations. It is monotonic and also counts the time for which the machine is
suspended. On Linux, ``time.monotonic()`` stops during suspend, so after waking up a laptop would still consider its
locks held. `wall` can be stepped: it is for schedules, and for what people or other machines read.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from queue import Empty, SimpleQueue
from types import BuiltinFunctionType

from zkcoord._platform import IS_WINDOWS, steady_clock
from zkcoord._runtime import green, greenlets

#: Longest sleep of the main thread, in seconds. Python handles signals only when that thread runs, so a Ctrl-C just
#: before it falls asleep would go unnoticed until it wakes up.
SIGNAL_POLL_S = 1.0

now: Callable[[], float] = steady_clock()


#: Whether the system looks up the variable ``TZ`` in its database of time zones.
FOLLOWS_TZ = not IS_WINDOWS


# These look up the functions of `time` at each call, since gevent and freezegun replace them after the import.


def wall() -> float:
    """Return the seconds since 1970."""
    return time.time()


def wall_ns() -> int:
    """Return the nanoseconds since 1970."""
    return time.time_ns()


def utc() -> datetime:
    """Return the date and time in UTC."""
    return datetime.fromtimestamp(wall(), UTC)


def local() -> datetime:
    """Return the date and time in this machine's zone."""
    return utc().astimezone()


def thread_cpu_s() -> float:
    """Return the processor time that the calling thread has used, in seconds."""
    return time.thread_time()


def other_threads_cpu_s() -> float:
    """Return the processor time that all other threads of this process have used, in seconds."""
    return time.process_time() - time.thread_time()


def sleep(seconds: float) -> None:
    """Let the calling thread sleep. It really sleeps even if a test has replaced `time.sleep` with a mock."""
    # Under gevent, `greenlets.call` makes the call, but never returns in a child that is forked meanwhile.
    if green.threads_are_greenlets():
        greenlets.call(time.sleep, seconds)
    elif isinstance(time.sleep, BuiltinFunctionType):
        time.sleep(seconds)
    else:
        # A test has replaced `time.sleep`. With a mock, zkcoord's threads would spin or die.
        # Wait for a queue that stays empty. A `threading.Event` would not do: if a detector of blocking calls has
        # replaced `time.sleep`, it would raise in that wait, too.
        with suppress(Empty):
            get_until(SimpleQueue(), now() + seconds)


def deadline_in(timeout_s: float | None) -> float:
    """Return the time of `now` that is `timeout_s` seconds ahead; infinite for None."""
    return float("inf") if timeout_s is None else now() + timeout_s


def get_until[T](queue: SimpleQueue[T], until: float | None) -> T:
    """
    Return the next item of the queue, and wait for it until the time `until`; None means forever.

    If several threads wait for one queue, some may wait longer than `until`. Under gevent, a wait that a
    forked child has inherited never returns there.

    Raises:
        queue.Empty: no item came in time.
    """
    # Under gevent, repeat this call inside `greenlets.call`, which never returns in a child that is forked meanwhile.
    if green.has_adopted_patches and not greenlets.is_in_call():
        return greenlets.call(lambda: get_until(queue, until))
    is_main_thread = threading.get_ident() == threading.main_thread().ident
    max_wait_s = SIGNAL_POLL_S if is_main_thread else threading.TIMEOUT_MAX
    while True:
        try:
            return queue.get_nowait()
        except Empty:
            left_s = max_wait_s if until is None else min(max_wait_s, until - now())
            if left_s <= 0:
                raise
        try:
            return queue.get(timeout=left_s)
        except Empty:
            continue
        finally:
            # `inherited` has the greenlets that a forked child has got from its parent, and `stop_if_inherited`
            # suspends such a greenlet for good. Otherwise no function is called here, since a Ctrl-C in it would lose
            # the item.
            if greenlets.inherited:
                greenlets.stop_if_inherited()
