"""
A scheduler for `once` functions: every process runs it, and one of them does each run.

**Problem.** A periodic task runs once in each worker of a service. A single scheduler process avoids that, but it is a
single point of failure, and a run that is due during a deployment is missed.

**Guarantee.** Each function is called at the scheduled times of its ``slot=``, and `once` lets one process do the work.
No process leads, and no job waits for another. If no process was up at a scheduled time, the newest missed run is
caught up. Neither a failing job nor an outage of the store stops the scheduler. After an edit of ``slot=``, the job
follows the processes that remain.

**Cost.** One sleeping thread for all plain functions, one sleeping task in an `AsyncScheduler`, and one more thread or
task for each job that is running. No requests between runs, except for heartbeats after a change of the schedule.

**Not done.** Jobs cannot be added while it runs, take no stored arguments, and do not depend on each other.
"""

# `once` is the decorator in `scheduled.py`. A *job* is a function that it has decorated, and a *slot* is one
# scheduled time of a job. A *timer* sleeps until a job's next slot is due, and then calls the job. The schedulers
# here check their functions, and start and stop the timers.

import asyncio
import functools
import inspect
import logging
import math
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Self

from zkcoord import ConfigError
from zkcoord._runtime import signals, tasks
from zkcoord._runtime.checks import optional_seconds
from zkcoord._runtime.deadline import Deadline
from zkcoord._runtime.log import as_event
from zkcoord._runtime.loops import run_in_thread
from zkcoord._runtime.signatures import signature_of
from zkcoord._runtime.threads import OneShotEvent
from zkcoord._runtime.user_code import user_call, user_call_async
from zkcoord.recipes._jobs.outcomes import outcome_of_error
from zkcoord.recipes._jobs.slot_names import SlotName
from zkcoord.recipes._jobs.slots import Slot
from zkcoord.recipes._jobs.timer import AsyncJobTimer, JobTimer
from zkcoord.recipes._jobs.timer_jobs import AsyncTimerJob, TimerJob
from zkcoord.recipes._jobs.timetable import Timetable, timetable_of
from zkcoord.recipes.scheduled import OnceFunction

log: logging.Logger = logging.getLogger("zkcoord.recipes.scheduler")

#: Seconds that `AsyncScheduler.stop` gives cancelled work to record its end in the store.
_RECORD_TIMEOUT_S = 2.0


class _ScheduledFunction:
    """
    A function that a scheduler has checked: a `once` function, or a partial or bound method of one.

    The constructor raises `ConfigError` if the function has no schedule, or cannot be called without arguments.

    Attributes:
        call: the function as the user has given it, with all its decorators.
        name: the function's name, for messages.
        once_function: what `once` has recorded about the function, such as its schedule and options.
        timetable: computes the scheduled times.
        make_job: returns a new `Job` or `AsyncJob`, through which the job's records in the store are read and written.
        path: the job's path.
    """

    def __init__(self, function: Callable[[], object]) -> None:
        inner, arguments, keywords = _unwrap(function)
        name = getattr(inner, "__qualname__", None) or f"{inner!r:.80}"
        once_function = getattr(inner, "_zkcoord_once", None)
        if not isinstance(once_function, OnceFunction):
            raise ConfigError(
                f"{name} has no schedule: give functions with @once(path, slot='30 1 * * *'), each as its own"
                " argument and without calling it"
            )
        # ``slot=`` is either a schedule, or the fixed name of one slot, which has no times.
        timetable = (
            None if isinstance(once_function.schedule, SlotName) else timetable_of(once_function.schedule)
        )
        if timetable is None:
            raise ConfigError(
                f"{name} has no schedule, since slot={once_function.schedule!r} is a name: write one such as"
                " '30 1 * * *' or 5m"
            )
        try:
            # `supplied` names the keyword arguments that `once` itself passes, such as the number of the attempt.
            # Placeholders stand for them in this check of the signature.
            supplied = dict.fromkeys(once_function.options.supplied)
            signature_of(once_function.function).bind(*arguments, **{**supplied, **keywords})
        except TypeError as error:
            raise ConfigError(
                f"{name} is called without arguments ({error}): give them defaults, or use functools.partial"
            ) from None
        self.call: Callable[[], Any] = function
        self.name = name
        self.once_function = once_function
        self.timetable: Timetable = timetable
        self.make_job: Callable[[], Any] = functools.partial(once_function.job, *arguments, **keywords)
        self.path: str = self.make_job().path

    def log_event(
        self, level: int, event: str, text: str, error: BaseException | None, fields: dict[str, object]
    ) -> None:
        """Log an event of this job, with the traceback of `error` if there is one. A ``sys.exit(0)`` is not logged."""
        # The exit code is 0 only for a `SystemExit` that means success.
        if error is None or outcome_of_error(error).exit_code:
            # `user_call` closes the connections of Django that the block opens, and logging may use the database:
            # Django's mail to the admins evaluates the querysets of a traceback.
            with user_call(has_caller=False):
                extra = as_event(event, path=self.path, **fields)
                log.log(level, "%s: %s", self.path, text, exc_info=error, extra=extra)


def _unwrap(function: Any) -> tuple[Any, tuple[Any, ...], dict[str, Any]]:
    """Return the function within partials and bound methods, and the arguments that these give it."""
    if isinstance(function, functools.partial):
        inner, arguments, keywords = _unwrap(function.func)
        return inner, (*arguments, *function.args), {**keywords, **function.keywords}
    if inspect.ismethod(function):
        return function.__func__, (function.__self__,), {}
    return function, (), {}


def _check_functions(functions: tuple[Callable[[], object], ...]) -> list[_ScheduledFunction]:
    """
    Check the functions of a scheduler, and return a `_ScheduledFunction` for each.

    Raise `ConfigError` if there are none, if one cannot be scheduled, or if two have the same path and client.
    """
    if not functions:
        raise ConfigError("a scheduler needs at least one function")
    function_by_job: dict[tuple[str, object], _ScheduledFunction] = {}
    for function in map(_ScheduledFunction, functions):
        client = function.once_function.client
        # Two names of a store are the same client if they are equal, and two objects only if they are identical.
        client_key = client if isinstance(client, str) else id(client)
        first = function_by_job.setdefault((function.path, client_key), function)
        if first is not function:
            raise ConfigError(
                f"{first.name} and {function.name} are both the job {function.path}, and only one would run:"
                " give each a path"
            )
    return list(function_by_job.values())


class _PlainTimerJob(TimerJob):
    """
    A plain function, as a job of a `JobTimer`. That timer sleeps until a job is due, and calls `run_slot` on a thread.

    `catch_up_s` is the scheduler's ``catch_up``.
    """

    def __init__(self, function: _ScheduledFunction, catch_up_s: float | None) -> None:
        super().__init__(function.make_job(), function.once_function.schedule, function.timetable, catch_up_s)
        self._function = function
        # ``max_hold`` is the longest time for which a run may hold the job's lock. A plain function cannot be
        # cancelled, so the timer treats it as hung if it still runs when ``max_hold`` and the retry delay have passed.
        self.unstoppable_after_s = function.once_function.options.max_hold or math.inf

    def run_slot(self, slot: Slot, admit: Callable[[Any], None]) -> None:
        """
        Call the function for `slot`, which may lie in the past. The timer calls this when the slot is due.

        The user's decorators may lie between this call and `once`, so nothing can be passed as an argument. Instead,
        `with_planned_slot` leaves `slot` and `admit` in a context variable. `once` then runs that slot instead of the
        current one. Before it does, it passes the object for this call to `admit`, the timer's callback, which sets how
        late the run may begin, and keeps the object so that a stop can cancel it.

        `user_call` closes Django's broken connections before the user's code, and new ones after it. It surrounds the
        whole call, since those decorators may use the database, too. `has_caller=False` says that no caller could
        commit a transaction afterwards.
        """
        with user_call(has_caller=False), self._function.once_function.with_planned_slot(slot, admit):
            self._function.call()

    def log_event(
        self, level: int, event: str, text: str, cause: BaseException | None = None, **fields: object
    ) -> None:
        """Log an event that the timer reports. `cause` is an error whose traceback may help."""
        self._function.log_event(level, event, text, cause, fields)


class _CoroutineTimerJob(AsyncTimerJob):
    """A coroutine function, as a job of an `AsyncJobTimer`. That timer runs each job that is due in a task."""

    def __init__(self, function: _ScheduledFunction, catch_up_s: float | None) -> None:
        super().__init__(function.make_job(), function.once_function.schedule, function.timetable, catch_up_s)
        self._function = function

    async def run_slot(self, slot: Slot, admit: Callable[[Any], None]) -> None:
        """Call the function for `slot`, in the same way as `_PlainTimerJob.run_slot`."""
        async with user_call_async(has_caller=False):
            with self._function.once_function.with_planned_slot(slot, admit):
                await self._function.call()

    def log_event(
        self, level: int, event: str, text: str, cause: BaseException | None = None, **fields: object
    ) -> None:
        """Log an event that the timer reports. `cause` is an error whose traceback may help."""
        self._function.log_event(level, event, text, cause, fields)


class Scheduler:
    """
    Calls `once` functions at the scheduled times of their slots, on threads of its own.

        with Scheduler(report, cleanup):    # in the background
            serve()

        Scheduler(report, cleanup).run()    # or until Ctrl-C or `stop`

    Start it in each process, after any fork. A new job waits for its first scheduled time. Errors are logged to
    ``zkcoord.recipes.scheduler``.

    A plain function that outlasts its ``max_hold`` cannot be stopped. After the retry delay, its thread is left
    behind, an error is logged, and the attempt counts as died. While five calls of a job hang, this process leaves
    the job to other hosts.

    The scheduler notices a clock step or the end of a suspend within 5 s. Setting the clock back repeats no run that
    the store remembers. Even with ``catch_up=0``, a running scheduler starts a run that is up to 5 s late, or that has
    only waited for other jobs to start.

    Args:
        functions: functions with `once` whose ``slot=`` is a schedule. They are called without arguments; use
            `functools.partial` or a bound method to give some.
        catch_up: seconds after its scheduled time for which a missed run is caught up; 0 = never; None = until the
            next one is due. Only the newest missed run is caught up. Retries of a run that has begun are not limited.

    Raises:
        ConfigError: a function has no schedule, needs arguments or is a coroutine function, or two are the same job.
    """

    def __init__(self, *functions: Callable[[], object], catch_up: float | timedelta | None = None) -> None:
        self._catch_up_s = optional_seconds("catch_up", catch_up)
        self._functions = _check_functions(functions)
        if names := [
            function.name for function in self._functions if function.once_function.is_coroutine_function
        ]:
            raise ConfigError(
                f"{names[0]} is a coroutine function: use AsyncScheduler, which takes both kinds"
            )
        self._timer: JobTimer | None = None  # None until the first `start`
        self._pid = 0  # the process in which it was started; a forked child has none of its threads
        self._stopped = OneShotEvent()
        self._awaited: JobTimer | None = None  # the timer whose work `__exit__` waits for

    def start(self) -> None:
        """Start it in the background. Does not wait for the store. Raises `ConfigError` if it is running."""
        if self._pid == os.getpid() and not self._stopped.is_set():
            raise ConfigError("this scheduler is already running")
        self._timer = JobTimer([_PlainTimerJob(function, self._catch_up_s) for function in self._functions])
        pid = os.getpid()
        self._stopped = OneShotEvent()
        self._pid = pid
        self._timer.start()

    def run(self) -> None:
        """Start it, and block until `stop` or Ctrl-C. Running work finishes first."""
        # A `stop` before the first start, as from an early signal handler, must not be lost: it ends this `run` at
        # once. The new event lets a later `run` start.
        if self._timer is None and self._stopped.is_set():
            self._stopped = OneShotEvent()
            return
        with self:
            self._stopped.wait_until(None)

    def stop(self, timeout: float | timedelta | None = None) -> bool:
        """
        Begin no more runs, and wait for those that this process is doing. It can be started again afterwards.

        Any thread may call this, even a signal handler or a job. Under gevent, a handler of `signal.signal` usually
        cannot wait; `run` and the end of a ``with`` do. During `run` or a ``with`` block, a handler waits only in
        the main greenlet.

        Args:
            timeout: seconds to wait; None = no limit.

        Returns:
            False if work is still running after `timeout`, or hangs after its ``max_hold``, which is not waited for.
            It continues until the process exits. `timeout` limits only this call: `run` and the end of a ``with``
            still wait for running work, and log a warning.
        """
        timeout_s = optional_seconds("timeout", timeout)
        timer = self._timer
        self._stopped.set()
        # Under gevent, a wait for the jobs might never end in gevent's event loop, or in a signal handler that has
        # interrupted one of zkcoord's greenlets: the jobs may need these to continue. Other handlers do wait, since
        # they may exit next. But if `run` or a ``with`` will wait for this timer anyway, a handler waits only in the
        # main greenlet.
        if signals.must_not_wait(is_awaited=timer is self._awaited):
            timeout_s = 0.0
        # A forked child has no runs to wait for. Otherwise `timer.stop` begins no more runs, waits for the running
        # ones, and returns whether they have all ended.
        if timer is None or self._pid != os.getpid() or timer.stop(timeout_s):
            return True
        if timeout is not None:
            # A later wait without a timeout, as in `__exit__`, then logs a warning that it outlasts this timeout.
            timer.is_overdue = True
        return False

    def __enter__(self) -> Self:
        self.start()
        self._awaited = self._timer
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class AsyncScheduler:
    """
    A `Scheduler` for asyncio. Coroutine functions run as tasks of the running loop, plain functions on threads.

        @asynccontextmanager
        async def lifespan(app):
            async with AsyncScheduler(report, cleanup):
                yield

    Args:
        functions, catch_up: as for `Scheduler`.

    Raises:
        ConfigError: a function has no schedule or needs arguments, or two are the same job.
    """

    def __init__(self, *functions: Callable[[], object], catch_up: float | timedelta | None = None) -> None:
        self._catch_up_s = optional_seconds("catch_up", catch_up)
        self._functions = _check_functions(functions)
        # The timer for coroutine functions, and the timer for plain functions if there are any. None until the first
        # `start`.
        self._timers: tuple[AsyncJobTimer, JobTimer | None] | None = None
        self._stopped = tasks.OneShotEvent()

    async def start(self) -> None:
        """Start it in the background. Does not wait for the store. Raises `ConfigError` if it is running."""
        if self._timers is not None and not self._stopped.is_set():
            raise ConfigError("this scheduler is already running")
        coroutine_jobs: list[AsyncTimerJob] = [
            _CoroutineTimerJob(function, self._catch_up_s)
            for function in self._functions
            if function.once_function.is_coroutine_function
        ]
        plain_jobs: list[TimerJob] = [
            _PlainTimerJob(function, self._catch_up_s)
            for function in self._functions
            if not function.once_function.is_coroutine_function
        ]
        task_timer = AsyncJobTimer(coroutine_jobs)
        thread_timer = JobTimer(plain_jobs) if plain_jobs else None
        self._timers = (task_timer, thread_timer)
        self._stopped = tasks.OneShotEvent()
        task_timer.start()
        if thread_timer is not None:
            thread_timer.start()

    async def run(self) -> None:
        """Start it, and wait until `stop` or a cancellation. Running work finishes first."""
        # A `stop` before the first start must not be lost, as in `Scheduler.run`.
        if self._timers is None and self._stopped.is_set():
            self._stopped = tasks.OneShotEvent()
            return
        async with self:
            await self._stopped.wait_until(None)

    def _begin_stop(self, timeout: object = None) -> None:
        """Do the part of `stop` that does not wait: let the timers begin no more runs, and wake `run`."""
        self._stopped.set()
        for timer in self._timers or ():
            if timer is not None:
                timer.request_stop()

    # The decorator makes `stop` a plain function, which calls `_begin_stop` with the same arguments at once, even if
    # nobody awaits its result.
    @tasks.signal_safe_stop(_begin_stop, at_once=True)
    async def stop(self, timeout: float | timedelta | None = None) -> bool:
        """
        Begin no more runs, and wait for those that this process is doing. It can be started again afterwards.

        The call itself takes effect, from any thread, so ``loop.add_signal_handler`` can take this method.

        After `timeout`, or if this call is cancelled, coroutine functions that still run are cancelled, so that
        another process takes over at once.

        Returns:
            False if work was still running after `timeout`.
        """
        timeout_s = optional_seconds("timeout", timeout)
        if self._timers is None:
            return True
        # `_begin_stop` has already kept both timers from beginning runs, so what is left is to wait. The timers share
        # one timeout. A timer's `stop` waits, and returns whether all its work has ended. Coroutines that outlast the
        # timeout are cancelled, and get a moment to record their end. Threads cannot be cancelled, and waiting for them
        # blocks, so another thread does it. A timer whose work still runs is marked `is_overdue`, so that a later wait
        # without a timeout logs a warning.
        task_timer, thread_timer = self._timers
        deadline = Deadline(timeout_s)
        try:
            has_ended = await task_timer.stop(timeout_s)
        except asyncio.CancelledError:
            task_timer.cancel()
            raise
        if not has_ended:
            task_timer.cancel()
            task_timer.is_overdue = not await task_timer.stop(_RECORD_TIMEOUT_S)
        if thread_timer is None or await run_in_thread(lambda: thread_timer.stop(deadline.remaining())):
            return has_ended
        thread_timer.is_overdue = True
        return False

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()
