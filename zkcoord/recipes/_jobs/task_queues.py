"""
Recognizes the exceptions and values with which a job's function signals to its task queue, such as Celery's `Retry`.

A *job* is work that only one of several hosts should do each time. zkcoord normally retries a function that fails,
until its *slot*, which is one scheduled time or named run of the job, has used up its attempts. But the queue must get
such a signal at once, so the signal ends the call.

A signal counts as a failed attempt, except that of Celery's `Task.replace`. Otherwise the queue's own retries, after
each start by its scheduler, would repeat failing work beyond ``attempts``. Classes and methods are known by their
package and name, so no queue is imported.
"""

import sys
from dataclasses import replace
from traceback import walk_tb

from zkcoord.recipes._jobs.outcomes import AttemptOutcome

#: Requests for a retry that a function may return.
_RETURNED_SIGNALS = {"celery.Retry", "rq.Retry"}

#: Exceptions that count as one failed attempt. The time limits of arq, Dramatiq and taskiq are no
#: `Exception`, and so end the call anyway.
_FAILURE_SIGNALS = {
    *("arq.Retry", "arq.RetryJob"),
    *("billiard.SoftTimeLimitExceeded", "celery.Reject", "celery.Retry"),
    *("dramatiq.RateLimitExceeded", "dramatiq.Retry"),
    *("huey.CancelExecution", "huey.RateLimitExceeded", "huey.RetryTask", "huey.TaskTimeout"),
    "procrastinate.JobAborted",
    "rq.JobTimeoutException",
    "taskiq.TaskRejectedError",
}

#: Functions raise these after finished work, but also after failures. So, as a rule, nobody repeats the slot, and it
#: does not count as done. `outcome_for_task_queue` has the two exceptions.
_NO_RESULT_SIGNALS = {"celery.Ignore", "taskiq.NoResultError"}

_UNKNOWN_OUTCOME_HINT = (
    "the work may be done, so it is not repeated: to mark it done, return, and raise this outside the job"
)


def outcome_for_task_queue(outcome: AttemptOutcome) -> AttemptOutcome:
    """
    Return the outcome to record for an attempt. `outcome` has what the job's function has raised or returned.

    The first case that fits applies:

    1. It is no signal, or a signal of Celery that is another task's: the outcome stays as it is.
    2. Celery's `Task.replace` has raised `Ignore`, after it has sent the task that does the work: the slot is done,
       which is exit code 0. That is not so if it has replaced only a task that the function has called directly.
    3. It is one of `_NO_RESULT_SIGNALS`: the work may be done, so the failure `is_final`, and no host retries the slot.
       The exception is taskiq's `requeue`, which raises `NoResultError` to ask for a retry.
    4. Any other signal is one failed attempt. `is_for_task_queue` makes the call hand the error or value to the queue
       at once, and not retry by itself.

    Only the traceback shows whether `Task.replace` or `requeue` has raised the error.
    """
    error = outcome.error
    queue_signal = outcome.value if error is None else error
    signal_names = {
        _qualified_name(getattr(kind, "__module__", ""), kind.__name__) for kind in type(queue_signal).__mro__
    }
    signal_names &= _RETURNED_SIGNALS if error is None else _FAILURE_SIGNALS | _NO_RESULT_SIGNALS
    is_celerys = any(name.startswith(("billiard.", "celery.")) for name in signal_names)
    if not signal_names or (is_celerys and not _reaches_celery(queue_signal, signal_names)):
        return outcome
    if error is not None and signal_names & _NO_RESULT_SIGNALS:
        frames = (frame for frame, _ in walk_tb(error.__traceback__))
        frames_by_function = {
            _qualified_name(frame.f_globals.get("__name__"), frame.f_code.co_qualname): frame
            for frame in frames
        }
        if (replace_frame := frames_by_function.get("celery.Task.replace")) and not replace_frame.f_locals[
            "self"
        ].request.called_directly:
            return AttemptOutcome(0, error=error, saw_no_loss=outcome.saw_no_loss)
        if "taskiq.Context.requeue" not in frames_by_function:
            return replace(
                outcome, error_text=f"{type(error).__name__}: {_UNKNOWN_OUTCOME_HINT}", is_final=True
            )
    return replace(
        outcome,
        exit_code=1,
        error_text=outcome.error_text or type(queue_signal).__name__,
        is_for_task_queue=True,
    )


def _qualified_name(module: object, name: str) -> str:
    """Return `name` with the top-level package of `module` before it, such as "celery.Retry"."""
    return f"{str(module).partition('.')[0]}.{name}"


def _reaches_celery(queue_signal: object, names: set[str]) -> bool:
    """
    Return whether a signal of Celery is meant for the Celery task that is running now. `names` are its known classes.

    It can also come from another task, which the function has called or has waited for, and is then an ordinary error.
    Without a running task, no signal reaches Celery. With one, only a `Retry` can show that it is another task's:

    - It has no `sig`, the signature of the call to repeat, if its task was called as a function.
    - It is *eager* if its task was run in the calling process by `apply`, not by a worker. Only that `apply` carries
      out such a retry, so it can be the running task's only if that is eager, too.
    """
    task = getattr(sys.modules.get("celery"), "current_task", None)
    if not task or "celery.Retry" not in names:
        return bool(task)
    can_be_carried_out = task.request.is_eager or not getattr(queue_signal, "is_eager", False)
    return can_be_carried_out and getattr(queue_signal, "sig", None) is not None
