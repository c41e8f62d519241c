"""
Calls the user's ``on_end=`` hook of a job, with a timeout. Whatever the hook does, the job's result stays.

A *job* is work that only one of several hosts should do each time. The hook is called when a *slot*, which is one
scheduled time or named run of the job, is done or has failed for good.
"""

import asyncio
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, Literal

from zkcoord._runtime import clock, process, signals
from zkcoord._runtime.log import as_event
from zkcoord._runtime.tasks import ASYNC, OneShotEvent, current
from zkcoord._runtime.user_code import hook_caller, user_call, user_call_async

log: logging.Logger = logging.getLogger("zkcoord.recipes.jobs")

#: Seconds that a hook may take, unless the caller says otherwise.
ON_END_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class SlotEnd:
    """
    How a slot has ended, for ``on_end=``.

    Attributes:
        path: the job's path.
        slot: the slot's name, such as "2026-12-01T01:30Z".
        outcome: "done"; "failed" if the last attempt has failed; "died" if its process has.
        exit_code: 0 if it is done; the code of ``sys.exit``; 75 if the attempt died or lost its lock; else 1.
        attempt: the number of the last attempt, from 1.
        error: what the last attempt raised; None if it is done or has died.
    """

    __module__ = "zkcoord.recipes"

    path: str
    slot: str
    outcome: Literal["done", "failed", "died"]
    exit_code: int
    attempt: int
    error: BaseException | None = None


async def call_hook_async(hook: Callable[[SlotEnd], object], end: SlotEnd, timeout_s: float) -> None:
    """
    Call `hook` with `end`, and wait up to `timeout_s` seconds for it. An error or a timeout is logged.

    A plain function may block, and cannot be interrupted. So it runs in a new thread, which is left behind after
    the timeout. A result that `run_to_end` can run is run too, within the same timeout.
    """
    deadline = clock.deadline_in(timeout_s)
    has_returned = OneShotEvent()
    results: list[Any] = []

    def call() -> None:
        try:
            # `user_call` closes Django's database connections that are broken, or that the hook opens.
            # `has_caller=False` says that nobody could commit a transaction after the hook.
            with user_call(has_caller=False):
                results.append(hook(end))
                if not ASYNC:  # ASYNC is False in the copy for threads, which is generated from this file
                    run_to_end(results[0], timeout_s)
        except BaseException as error:  # also `sys.exit`, which would only end this thread
            # Under gevent, this passes an exception of a signal handler on to the main greenlet.
            signals.forward_to_main_greenlet(error)
            log_failure(end, error)
        has_returned.set()

    try:
        if ASYNC and inspect.iscoroutinefunction(hook):
            # This call only creates the coroutine, so it needs no thread. The coroutine is awaited below.
            call()
        else:
            context = copy_context()
            if not ASYNC:
                # The hook may stop its job's scheduler, which waits for its threads. By this variable, it knows not
                # to wait for the current one, which waits for the hook.
                context.run(hook_caller.set, current())
            name = f"zkcoord-on-end {end.path}"
            # Under gevent, the mark makes the new thread stop in a forked child, and pass on a signal's exception.
            process.mark_as_own(
                threading.Thread(target=context.run, args=(call,), name=name, daemon=True)
            ).start()
        if not await has_returned.wait_until(deadline):
            raise TimeoutError(f"it still runs after on_end_timeout={timeout_s:g}")
        if ASYNC and results and inspect.isawaitable(results[0]):
            async with asyncio.timeout(deadline - clock.now()), user_call_async():
                await results[0]
    except (Exception, SystemExit) as error:
        # An exception of a signal handler is meant for the program, and is not swallowed.
        signals.reraise_if_from_handler(error)
        log_failure(end, error)


def run_to_end(result: object, timeout_s: float) -> None:
    """If a hook's `result` is a coroutine, run it in a new event loop. This is for a job that has no event loop."""
    if inspect.iscoroutine(result):
        asyncio.run(_awaited(result, timeout_s))


async def _awaited(hook: Awaitable[object], timeout_s: float) -> None:
    """Await the result of a hook as user code, and cancel it after `timeout_s` seconds."""
    async with asyncio.timeout(timeout_s), user_call_async(has_caller=False):
        await hook


def log_failure(end: SlotEnd, error: BaseException) -> None:
    """Log that the hook has failed with `error`, or has timed out."""
    extra = as_event(
        "job.on_end_failed", path=end.path, slot=end.slot, outcome=end.outcome, error=type(error).__name__
    )
    log.error(
        "%s: on_end failed for slot %s (%s)", end.path, end.slot, end.outcome, exc_info=error, extra=extra
    )
