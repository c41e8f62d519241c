"""
The rules by which zkcoord cancels user code that runs in an asyncio task.

A *block* is the code to be ended: a lock's ``with`` block, or a user's function that zkcoord runs: a scheduled job, or
the work of an elected leader or on a *shard*, which is one of the parts of some work that a *partitioner* divides among
processes. Its *cleanup* is the ``finally``, ``except`` or ``__aexit__`` that runs after the cancellation. A block
*swallows* a cancellation if it catches the `CancelledError` and continues.

1. The block is cancelled once. If it is already cleaning up after another cancellation or after a `GrantLostError`, the
   new cancellation waits until that cleanup is done, since it would cut the cleanup short.
2. The block then has `CLEANUP_S` to end, or longer if the caller of ``stop`` allows that.
3. After that, it is *overdue*, and is cancelled again and again, with one warning. Libraries can swallow a
   cancellation. A `TaskGroup` passes on only its first cancellation, so its tasks get the later ones directly.
4. A block that still holds its lock, and was given no timeout, has no limit for its cleanup. Then only those of its
   tasks are cancelled again that have left the ``finally``, ``except`` or ``__aexit__`` of their cancellation.

Rule 4 cannot see a child task that swallows its cancellation behind `asyncio.wait`. Only a timeout ends such
a task. Neither the loss of a nested lock nor another ``stop`` shortens the time of rule 2.

Rule 1 applies immediately after a lock is lost or revoked, a shard moves to another process, or an election
or partitioner is stopped. With ``timeout=None``, the ``stop`` of an election or partitioner never cancels again. A
scheduler's ``stop`` applies rule 1 only after its timeout.
"""

import asyncio
import gc
import math
import sys
import weakref
from collections.abc import Collection, Iterator
from typing import Any

from zkcoord._runtime import asyncio_names, clock
from zkcoord._runtime.callbacks import log_later
from zkcoord._runtime.log import get_logger
from zkcoord.errors import GrantLostError

log = get_logger("grant")

#: Seconds that a cancelled block has for its cleanup.
CLEANUP_S = 10.0

#: An overdue block is cancelled in this many consecutive iterations of the loop. A timer alone tends to fire
#: in the same phase of a busy loop each time, which may be the phase that swallows cancellations.
_CANCELS_PER_SERIES = 10

#: Seconds between two such series of cancellations.
_CANCEL_AGAIN_S = 0.1

#: Seconds between two checks whether an earlier cleanup is done.
_POLL_S = 0.005

#: The longest timer, in seconds. If the task is not overdue when it fires, another timer is set.
_MAX_TIMER_S = 86_400.0

#: For each task, its blocks on which `end` has been called, and `close` not yet.
_ending_blocks: weakref.WeakKeyDictionary[asyncio.Task[Any], weakref.WeakSet[CancellableBlock]] = (
    weakref.WeakKeyDictionary()
)


class CancellableBlock:
    """
    The code that a task runs from this object's creation until `close`. Use it only on the task's event loop.

    The task creates this object when it enters the block, and calls `close` when it leaves. In between, whoever wants
    the block to end calls `end`, for example a listener for the loss of its lock.

    This counts cancellations as `asyncio.timeout` does. `close` undoes the cancellations made here, with
    `Task.uncancel`. If the task then has more than it had before the block, another caller has cancelled it, too. So a
    cancellation from outside is never swallowed, even at the same moment.
    """

    # Most blocks are never ended early. With these defaults on the class, they add no cost to an uncontended lock.
    _is_open = True
    # The messages of the cancellations that count as this block's. There are none until `end` is called.
    _messages: tuple[object, ...] = ()
    _own_cancellations = 0  # how many cancellations `close` has to undo
    _spared_until = math.inf  # the earliest time at which rule 3 may apply
    _has_unlimited_cleanup = False  # whether rule 4 applies
    _repeats = 0  # how often overdue tasks have been cancelled
    _timer: asyncio.Handle | None = None  # the next call of `_cancel_if_due`

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task = task
        self._cancellations_before = task.cancelling()  # the task's cancellations from before the block

    def end(self, message: object, spared_until: float | None = 0.0) -> None:
        """
        Make the block end, by the rules at the top of this module. Safe to call often.

        The first call starts `_cancel_if_due`. Later calls can only bring the repeated cancellations forward.

        Args:
            message: the message of the cancellation. It also names the cause in the warning of rule 3.
            spared_until: the time of `clock.now` before which rule 3 does not apply, even if `CLEANUP_S` has passed. So
                0.0 adds no time, and infinity spares the block until a later call gives a time. Of several calls, the
                earliest time counts. None selects rule 4.
        """
        if not self._is_open:
            return
        if spared_until is None:
            is_sooner = not self._has_unlimited_cleanup
            self._has_unlimited_cleanup = True
        else:
            is_sooner = spared_until < self._spared_until
            self._spared_until = min(self._spared_until, spared_until)
        if not self._messages:
            # This warns, once in a process, if asyncio lacks one of the private details that this module reads.
            asyncio_names.check_asyncio(self._task, _handled_in)
            self._messages = (message,)
            self._cleanup_started_at = clock.now()  # when the time for the cleanup began
            self._cancellations_seen = (
                self._cancellations_before
            )  # the task's number of cancellations at the last check
            _ending_blocks.setdefault(self._task, weakref.WeakSet()).add(self)
            self._cancel_if_due()
        # Before the first cancellation, `_cancel_if_due` polls anyway. After it, its timer may be too late now.
        elif is_sooner and self._own_cancellations:
            self._cancel_if_due()

    def stop_cancelling(self, *_: object) -> None:
        """Do not cancel the task any more. Unlike `close`, this undoes nothing. It also serves as a done callback."""
        self._is_open = False
        if self._timer is not None:
            self._timer.cancel()

    def close(self, error: BaseException | None) -> bool:
        """
        Mark the end of the block, and undo its cancellations.

        If a surrounding block is waiting to cancel the task too, it adopts the cancellations instead. The
        `CancelledError` then travels on, and ends that block as well.

        Returns:
            Whether `error`, which the block has raised, is only the cancellation made here. The caller may then replace
            it, as by a `GrantLostError`. False after an adoption.
        """
        self._is_open = False
        if not self._messages:
            return False
        self.stop_cancelling()
        _ending_blocks.get(self._task, weakref.WeakSet()).discard(self)
        own_cancellations, self._own_cancellations = self._own_cancellations, 0
        if not own_cancellations:
            return False
        # Another task may be leaving the block. A `CancelledError` is then that task's, and was not made here.
        is_cancelled = isinstance(error, asyncio.CancelledError) and _is_running(self._task)
        if is_cancelled and (outer := self._waiting_outer()) is not None:
            outer._adopt_cancellations(self, own_cancellations)
            return False
        for _ in range(own_cancellations):
            remaining_cancellations = self._task.uncancel()
        has_no_other_cancellation = remaining_cancellations <= self._cancellations_before
        return has_no_other_cancellation and is_cancelled

    def _on_cancel(self) -> None:
        """
        Run before each cancellation of the task. A lock's subclass records here that the program knows of the loss.
        """

    def _is_own_loss(self, error: GrantLostError) -> bool:
        """
        Return whether the code that handles `error` counts as this block's cleanup: here, always.

        A lock's subclass accepts only the loss of its own lock. A block can also begin in the ``except`` of an earlier
        `GrantLostError`, which is not its cleanup.
        """
        return True

    def _cancel_if_due(self) -> None:
        """
        Cancel the task, or its overdue tasks, if that is due. Then schedule the next call of this method.

        The calls go on until the block is closed, or no further cancellation can become due. Each finds one case:

        - Tasks are overdue (rules 3 and 4): cancel them, in series of `_CANCELS_PER_SERIES`. That can precede the
          block's first cancellation, if the earlier cleanup for which it waits takes too long.
        - The first cancellation is still to be made (rule 1). If another one is new since the last call, it may not
          have reached the block yet, so wait one iteration of the loop. While a cleanup runs, poll. Otherwise cancel
          the task, which starts the time of rule 2 anew.
        - The block is cancelled, and not overdue: check again when its time is over. Under rule 4, keep checking after
          that, since a task can leave its cleanup at any time.
        """
        if self._timer is not None:
            self._timer.cancel()
        if not self._is_open or self._task.done():
            return
        loop = self._task.get_loop()
        if overdue := self._overdue_tasks():
            if not self._repeats:
                self._warn()
            self._repeats += 1
            for task in overdue:
                if task is self._task:
                    self._cancel()
                else:
                    task.cancel(self._messages[0])
            # The delay is 0 within a series of cancellations.
            self._timer = loop.call_later(
                0 if self._repeats % _CANCELS_PER_SERIES else _CANCEL_AGAIN_S, self._cancel_if_due
            )
            return
        if not self._own_cancellations:
            seen_earlier, self._cancellations_seen = self._cancellations_seen, self._task.cancelling()
            if self._cancellations_seen > seen_earlier:
                self._timer = loop.call_soon(self._cancel_if_due)
                return
            if self._is_cleaning_up():
                self._timer = loop.call_later(_POLL_S, self._cancel_if_due)
                return
            self._cleanup_started_at = clock.now()
            self._cancel()
        if self._has_unlimited_cleanup:
            self._timer = loop.call_later(
                max(self._cleanup_started_at + CLEANUP_S - clock.now(), _CANCEL_AGAIN_S), self._cancel_if_due
            )
        elif self._spared_until < math.inf:
            due = max(self._cleanup_started_at + CLEANUP_S, self._spared_until)
            self._timer = loop.call_later(min(due - clock.now(), _MAX_TIMER_S), self._cancel_if_due)

    def _overdue_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that rule 3 or 4 says to cancel again now."""
        if clock.now() < self._cleanup_started_at + CLEANUP_S:
            return []
        if clock.now() >= self._spared_until:
            return [self._task, *_nested_group_tasks(self._task)]
        return list(_tasks_that_swallowed(self._task)) if self._has_unlimited_cleanup else []

    def _cancel(self) -> None:
        """Cancel the block's task, and count the cancellation for `close`."""
        self._on_cancel()
        self._own_cancellations += self._task.cancel(
            self._messages[0]
        )  # False, and so 0, if the task is done

    def _warn(self) -> None:
        """Log that the block is overdue."""
        hint = "its cleanup takes too long, or a cancellation was swallowed; cancelling it until it ends"
        log_later(log, "block.overdue", task=self._task.get_name(), cause=self._messages[0], hint=hint)

    def _is_cleaning_up(self) -> bool:
        """Return whether the task is still handling an earlier cancellation or a `GrantLostError` (rule 1)."""
        handled = list(_handled_by(self._task))
        if any(isinstance(error, GrantLostError) and self._is_own_loss(error) for error in handled):
            return True
        # The task's count of cancellations is not enough, because one that was swallowed leaves it too high. So a
        # cleanup must also be evident: another block has cancelled the task, the task handles a `CancelledError`, or it
        # waits for cancelled tasks.
        return self._task.cancelling() > self._cancellations_before and (
            any(block._own_cancellations for block in _ending_blocks[self._task])
            or any(isinstance(error, asyncio.CancelledError) for error in handled)
            or _has_forwarded_cancellation(self._task)
        )

    def _waiting_outer(self) -> CancellableBlock | None:
        """Return a surrounding block that has to end, too, and has postponed its cancellation because of this block."""
        waiting = (
            block for block in _ending_blocks[self._task] if block._is_open and not block._own_cancellations
        )
        # With equal counts, no cancellation of the task lies between the beginnings of the two blocks. If one does, the
        # outer block may be waiting for the cleanup after that one, and not for this block.
        return next(
            (block for block in waiting if block._cancellations_before == self._cancellations_before), None
        )

    def _adopt_cancellations(self, inner: CancellableBlock, cancellations: int) -> None:
        """
        Adopt the cancellations of an inner block that has just closed, as if this block had made them.

        A new cancellation would hit the cleanup code between the ends of the two blocks.
        """
        self._on_cancel()
        self._messages += inner._messages
        self._own_cancellations = cancellations


class _WholeTask(CancellableBlock):
    """A block that spans a whole task that zkcoord has started. It needs no `close`: it stops when the task is done."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        super().__init__(task)
        # The block began with the task, so each cancellation that the task has already had falls within it.
        self._cancellations_before = 0
        task.add_done_callback(self.stop_cancelling)


def end_task(task: asyncio.Task[Any], message: str) -> None:
    """End a task that zkcoord has started, by the rules at the top of this module. Safe to call often."""
    if not any(isinstance(block, _WholeTask) for block in _ending_blocks.get(task, ())):
        _WholeTask(task).end(message)


class TaskResultFuture(asyncio.Future[Any]):
    """
    A future for the result of a worker task. If it is cancelled, it still completes only when the worker is done.

    The first cancellation is passed on to the worker by the rules at the top of this module, and later ones
    directly. anyio, however, repeats each cancellation in every iteration of the loop, and cannot see a
    shield in the worker. So its repetitions count as one cancellation.

    The task that awaits this future gets its `CancelledError` even if the worker has swallowed it.
    """

    _cancel_requested = False  # The future of `asyncio.gather` has the same attribute.

    def __init__(self, task: asyncio.Task[Any]) -> None:
        super().__init__(loop=task.get_loop())
        self._task = task
        self._block = _WholeTask(task)
        self._message: object = None
        task.add_done_callback(self._finish)

    def cancel(self, msg: object = None) -> bool:
        """Cancel the worker, but leave this future pending. Return False if the future is already done."""
        if self.done():
            return False
        if not self._cancel_requested:
            self._cancel_requested = True
            self._message = msg
            # With an infinite time, rule 3 does not apply until another cancellation comes.
            self._block.end(msg, spared_until=math.inf)
        elif asyncio_names.ANYIO_CANCEL_MESSAGE in str(msg):
            # anyio repeats itself. Rule 3 now applies once the worker has had `CLEANUP_S`.
            self._block.end(msg)
        else:
            self._task.cancel(msg)
            if msg and "anyio" in sys.modules:
                # This warns if anyio has changed its message, so that its repetitions end up in this branch.
                asyncio_names.check_anyio()
        return True

    def _finish(self, task: asyncio.Task[Any]) -> None:
        """Complete this future with the outcome of the worker, which is done."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self.set_exception(error)
        elif task.cancelled() or self._cancel_requested:
            super().cancel(self._message)
        else:
            self.set_result(task.result())


def _is_running(task: asyncio.Task[Any]) -> bool:
    """Return whether `task` is the calling task."""
    return asyncio._get_running_loop() is not None and asyncio.current_task() is task


def _handled_by(task: asyncio.Task[Any]) -> Iterator[object]:
    """
    Yield the exceptions in whose ``finally``, ``except`` or ``__aexit__`` a task is waiting, among other objects.

    Python has no attribute for that, but the exception is the last object that a suspended coroutine refers to. If an
    interpreter differs in this, such a cleanup is cancelled like any other code.
    """
    for coroutine in _await_chain(task):
        yield from _handled_in(coroutine)


def _handled_in(coroutine: object) -> list[object]:
    """Return the last object that a suspended coroutine refers to, in a list: its handled exception, if it has one."""
    return gc.get_referents(coroutine)[-1:]


def _tasks_that_swallowed(task: asyncio.Task[Any]) -> Iterator[asyncio.Task[Any]]:
    """
    Yield the tasks that have swallowed a cancellation, and so run code other than their cleanup (rule 4).

    If `task` has passed the cancellation on to tasks that it awaits, these are examined instead of it. Otherwise it has
    swallowed it, unless it is done, is about to resume at the end of a `TaskGroup`, or is in a cleanup.
    """
    awaited = [*_own_group_tasks(task), *_tasks_behind(_awaited_by(task))]
    if cancelled := [awaited_task for awaited_task in awaited if awaited_task.cancelling()]:
        for awaited_task in cancelled:
            yield from _tasks_that_swallowed(awaited_task)
    elif not (task.done() or _is_leaving_group(task) or any(map(_is_reason_to_clean_up, _handled_by(task)))):
        yield task


def _is_reason_to_clean_up(error: object) -> bool:
    """Return whether `error` is a cancellation or a `GrantLostError`, or was raised while one of these was handled."""
    while isinstance(error, BaseException):
        if isinstance(error, asyncio.CancelledError | GrantLostError):
            return True
        error = error.__context__
    return False


def _nested_group_tasks(task: asyncio.Task[Any]) -> Iterator[asyncio.Task[Any]]:
    """Yield the tasks of each `TaskGroup` whose end a task waits for, also through other tasks and ``gather``."""
    for group_task in _own_group_tasks(task):
        yield group_task
        yield from _nested_group_tasks(group_task)
    for awaited_task in _tasks_behind(_awaited_by(task)):
        yield from _nested_group_tasks(awaited_task)


def _own_group_tasks(task: asyncio.Task[Any]) -> Iterator[asyncio.Task[Any]]:
    """Yield the tasks of the `TaskGroup` in whose ``__aexit__`` this very task waits."""
    for group_tasks in _own_groups(task):
        yield from group_tasks


def _is_leaving_group(task: asyncio.Task[Any]) -> bool:
    """Whether a task waits for a `TaskGroup` whose last task has just ended."""
    return any(not group_tasks for group_tasks in _own_groups(task))


def _own_groups(task: asyncio.Task[Any]) -> Iterator[Collection[asyncio.Task[Any]]]:
    """Yield the unfinished tasks of each `TaskGroup` in whose ``__aexit__`` `task` waits, one collection a group."""
    for coroutine in _await_chain(task):
        frame = getattr(coroutine, "cr_frame", None)
        if frame is not None and frame.f_code is asyncio.TaskGroup.__aexit__.__code__:
            yield getattr(frame.f_locals.get("self"), "_tasks", ())


def _awaited_by(task: asyncio.Task[Any]) -> object:
    """Return the future that a task waits for, or None."""
    return getattr(task, "_fut_waiter", None)


def _tasks_behind(future: object) -> Iterator[asyncio.Task[Any]]:
    """Yield the tasks that a future stands for: itself, the worker of a `TaskResultFuture`, or those of ``gather``."""
    if isinstance(future, asyncio.Task):
        yield future
    elif isinstance(future, TaskResultFuture):
        yield future._task
    else:
        for child in getattr(future, "_children", ()):
            yield from _tasks_behind(child)


def _await_chain(task: asyncio.Task[Any]) -> Iterator[object]:
    """Yield a task's coroutine, what that awaits, and so on."""
    awaitable: object = task.get_coro()
    while awaitable is not None:
        yield awaitable
        # These wrappers have no attribute for the generator or coroutine that they drive.
        if type(awaitable).__name__ in (
            "async_generator_asend",
            "async_generator_athrow",
            "coroutine_wrapper",
        ):
            awaitable = gc.get_referents(awaitable)[0]
        elif (wrapped := getattr(awaitable, "__wrapped__", None)) is not None and hasattr(wrapped, "send"):
            awaitable = wrapped  # behind a proxy, such as that of New Relic's `background_task`
        else:
            awaitable = getattr(awaitable, "cr_await", None) or getattr(awaitable, "ag_await", None)


def _has_forwarded_cancellation(task: asyncio.Task[Any]) -> bool:
    """Whether a task's cancellation has gone to the tasks that it awaits, and these have not ended yet."""
    awaited = _awaited_by(task)
    if isinstance(awaited, asyncio.Task):
        return awaited.cancelling() > 0
    # The future of `asyncio.gather` and `TaskResultFuture` set this attribute when they pass a cancellation on.
    return bool(getattr(awaited, "_cancel_requested", False))
