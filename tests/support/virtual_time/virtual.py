"""
Virtual time for real threads and event loops: the product runs unchanged, and an hour of waiting takes no time.

Only one thread runs at a time. When it waits, a seeded choice picks another that can go on. If none can, the clock
jumps to the earliest deadline. So a test is exact, and repeats itself for one seed.

This covers the test's thread and all that it starts, when they wait through `zkcoord._runtime.clock`, ``time.sleep``,
``Thread.join``, an ``Event``, a ``Future`` or an event loop. Other threads keep the real time. Nothing may wait for a
socket, and no thread may wait while it has a mutex that another one needs.
"""

import asyncio
import logging
import math
import random
import selectors
import threading
import time
from _thread import allocate_lock
from contextlib import ExitStack
from datetime import datetime
from queue import Empty
from unittest.mock import patch

from tests.support.waiting import in_thread
from zkcoord._core.status import LossReason
from zkcoord._runtime import callbacks, clock, green, process
from zkcoord._stores.leases.pool import _pools

#: Each timed wait lasts this much longer, in seconds, so that rounding cannot end it before its deadline.
TICK_S = 1e-6


class Ended(SystemExit):
    """Raised in the threads that are left at the end of a test."""


class StuckError(AssertionError):
    """All threads wait, and none has a deadline."""


class Host:
    """
    A machine with one process: the threads that `run` starts, and theirs.

    Attributes:
        ahead_s: by how much its time of day is wrong. Change it to step that clock.
        is_dead: whether it was killed.
    """

    def __init__(self, time, name):
        self.name, self.ahead_s, self.is_dead = name, 0.0, False
        self.paused_until = self.cut_until = -math.inf
        self._time = time

    def __repr__(self):
        return self.name

    def run(self, function, *arguments):
        """Start a function here; ``.result()`` waits for it."""
        me = self._time.me()
        before, me.host = me.host, self
        try:
            return in_thread(function, *arguments)
        finally:
            me.host = before

    def pause(self, seconds):
        """Stop all its threads for a time, as a suspend or SIGSTOP does. One of them may call this."""
        self.paused_until = self._time.now + seconds
        self._time.sleep(0) if self._time.host is self else None

    def kill(self):
        """Stop all its threads for good, without any clean-up. One of them may call this."""
        self.is_dead = True
        self.pause(math.inf)

    def cut(self, seconds):
        """Let none of its requests reach a `FaultyStore` for a time."""
        self.cut_until = self._time.now + seconds


class _Actor:
    """A thread, and what it waits for."""

    def __init__(self, host):
        self.host, self.until, self.is_ready, self.error = host, -math.inf, None, None
        self.baton = allocate_lock()
        self.baton.acquire()


class VirtualTime:
    """
    A context manager. `start` is the time of day at which it begins.

    Attributes:
        now: what `clock.now` returns.
        waits: how often a thread has waited. A loop that spins shows here.
    """

    def __init__(self, start="2027-01-04T12:00:00Z", seed=0):
        self.now, self.waits = 1000.0, 0
        self.random = random.Random(seed)
        self._epoch = datetime.fromisoformat(start).timestamp() - self.now
        self._local = threading.local()
        self._main = _Actor(Host(self, "test"))
        self._actors = {threading.current_thread(): self._main}
        self._hosts = [self._main.host]
        self._undo = ExitStack()

    def new_host(self, name=None):
        self._hosts.append(Host(self, name or f"host-{len(self._hosts)}"))
        return self._hosts[-1]

    @property
    def host(self):
        """That of the calling thread."""
        return self.me().host

    def me(self):
        return getattr(self._local, "actor", None)

    def wall(self):
        """Return the true time of day."""
        return self._epoch + self.now

    def sleep(self, seconds):
        self.wait(None, self.now + seconds)

    def sleep_until(self, moment):
        """Sleep until a true time of day, in ISO 8601 or in seconds since 1970."""
        at = datetime.fromisoformat(moment).timestamp() if isinstance(moment, str) else moment
        self.sleep(at - self.wall())

    def wait(self, is_ready, until=None):
        """Let others run until ``is_ready()``, or until a time of `now`. Return whether it is ready."""
        me = self.me()
        self.waits += 1
        me.is_ready, me.until = is_ready, math.inf if until is None else max(until, self.now) + TICK_S
        following = self._pick()
        if following is not me:
            following.baton.release()
            me.baton.acquire()
        me.is_ready = None
        if me.error is not None:
            error, me.error = me.error, None
            raise error
        return is_ready is not None and bool(is_ready())

    def _pick(self):
        """Return a thread that can go on, after moving the clock if need be."""
        while True:
            now, soonest, ready = self.now, math.inf, []
            for one in self._actors.values():
                if one.host.paused_until == math.inf:
                    continue
                is_due = one.until <= now or (one.is_ready is not None and one.is_ready())
                at = max(now if is_due else one.until, one.host.paused_until)
                if at <= now:
                    ready.append(one)
                elif at < soonest:
                    soonest = at
            if ready:
                return ready[0] if len(ready) == 1 else self.random.choice(ready)
            if soonest == math.inf:
                self._main.error = StuckError(f"all wait for ever: {[one.name for one in self._actors]}")
                return self._main
            self.now = soonest

    # --- what stands in for the real thing

    def __enter__(self):
        self._local.actor = self._main
        self._open_before = set(process._resources)
        self._pools_before = dict(_pools)
        real_now = clock.now

        def now():
            return real_now() if self.me() is None else self.now

        green.rebind(real_now, now)
        self._undo.callback(green.rebind, now, real_now)
        for owner, name, virtual in (
            (clock, "wall", lambda _: self.wall() + self.host.ahead_s),
            (clock, "wall_ns", lambda _: int(clock.wall() * 1e9)),
            (clock, "thread_cpu_s", lambda _: 0.0),  # computing takes no virtual time
            (clock, "get_until", self._get),
            (clock, "sleep", lambda _, seconds: self.sleep(seconds)),
            (time, "sleep", lambda _, seconds: self.sleep(seconds)),
            (threading.Thread, "start", self._start),
            (threading.Thread, "join", self._join),
            (threading.Thread, "is_alive", self._is_alive),
            (threading.Condition, "wait", self._notified),
            (asyncio, "new_event_loop", lambda _: _Loop(self)),
            (asyncio.events, "new_event_loop", lambda _: _Loop(self)),
            (
                callbacks.RecordWriter,
                "write",
                lambda _, writer, write: write(),
            ),  # its thread belongs to no host
        ):
            self._undo.enter_context(patch.object(owner, name, self._either(getattr(owner, name), virtual)))
        return self

    def _either(self, real, virtual):
        def call(*arguments, **keywords):
            if self.me() is None:
                return real(*arguments, **keywords)
            return virtual(real, *arguments, **keywords)

        return call

    def _get(self, _, queue, until):
        while queue.empty():
            if not self.wait(lambda: not queue.empty(), until):
                raise Empty
        return queue.get_nowait()

    def _start(self, start, thread):
        me, actor, run = self.me(), _Actor(self.host), thread.run

        def run_in_turn():
            actor.baton.acquire()
            self._local.actor = actor
            try:
                if actor.error is None:
                    run()
            except Ended:
                pass
            except BaseException as error:
                threading.excepthook(
                    threading.ExceptHookArgs((type(error), error, error.__traceback__, thread))
                )
            finally:
                del self._actors[thread], thread.run
                self._local.actor, thread.is_virtually_over = None, True
                self._pick().baton.release()

        thread.run, self._local.actor = run_in_turn, None  # `start` waits for the real thread
        try:
            start(thread)
        finally:
            self._local.actor = me
        self._actors[thread] = actor

    def _join(self, join, thread, timeout=None):
        if self.wait(lambda: thread not in self._actors, None if timeout is None else self.now + timeout):
            join(thread, timeout)

    def _is_alive(self, is_alive, thread):
        return not hasattr(thread, "is_virtually_over") and is_alive(thread)

    def _notified(self, _, condition, timeout=None):
        """As ``Condition.wait``, on which events and futures rest."""
        waiter = allocate_lock()
        waiter.acquire()
        condition._waiters.append(waiter)
        state = condition._release_save()
        try:
            return self.wait(lambda: not waiter.locked(), None if timeout is None else self.now + timeout)
        finally:
            condition._acquire_restore(state)
            if waiter in condition._waiters:
                condition._waiters.remove(waiter)

    def __exit__(self, *_):
        """End all threads, also those of dead hosts. Each may clean up, but what it logs then is of no interest."""
        with self._undo:
            self._undo.callback(logging.disable, logging.root.manager.disable)
            logging.disable()
            for _ in range(20):
                for host in self._hosts:
                    host.paused_until = host.cut_until = -math.inf
                for one in set(process._resources) - self._open_before:
                    _forget_leases(one)
                if len(self._actors) == 1:
                    break
                for actor in self._actors.values():
                    if actor is not self._main:
                        actor.error, actor.until = Ended(), -math.inf
                self.wait(lambda: len(self._actors) == 1, self.now + 10.0)
            process._resources &= self._open_before  # their times mean nothing to the real clock
            # No thread is left to finish their requests, so each later `close_connections` would wait for its timeout.
            for key, pool in list(_pools.items()):
                if key not in self._pools_before and pool.is_running:
                    del _pools[key]
            self._local.actor = None
        assert len(self._actors) == 1, f"these threads do not end: {list(self._actors)[1:]}"


def _forget_leases(renewer):
    leases = getattr(renewer, "leases", {})
    while leases:
        _, lease = leases.popitem()
        if lease.hold is not None:
            lease.hold.lose(LossReason.CLOSED)


class _Loop(asyncio.SelectorEventLoop):
    """An event loop that waits in virtual time, for its timers and for other threads."""

    def __init__(self, time):
        self._time, self._is_called = time, False
        selector = selectors.SelectSelector()
        selector.select = self._select
        super().__init__(selector)

    def time(self):
        return self._time.now

    def _write_to_self(self):
        self._is_called = True

    def _select(self, timeout):
        self._time.wait(lambda: self._is_called, None if timeout is None else self._time.now + timeout)
        self._is_called = False
        return []
