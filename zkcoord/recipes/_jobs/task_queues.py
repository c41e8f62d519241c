"""
Recognizes the exceptions and values with which a job's function signals to its task queue, such as Celery's `Retry`.

zkcoord normally retries a function that fails, until its *slot*, which is one scheduled time or named run of
the job, has used up its attempts. But the queue must get such a signal at once, so the signal ends the call.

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
    Return the outcome to record if the function has raised or returned a signal for its queue; else the same outcome.
    """
    error = outcome.error
    queue_signal = outcome.value if error is None else error
    names = {
        _qualified_name(getattr(kind, "__module__", ""), kind.__name__) for kind in type(queue_signal).__mro__
    }
    names &= _RETURNED_SIGNALS if error is None else _FAILURE_SIGNALS | _NO_RESULT_SIGNALS
    is_celerys = any(name.startswith(("billiard.", "celery.")) for name in names)
    if not names or (is_celerys and not _reaches_celery(queue_signal, names)):
        return outcome
    if error is not None and names & _NO_RESULT_SIGNALS:
        frames = (frame for frame, _ in walk_tb(error.__traceback__))
        frames_by_function = {
            _qualified_name(frame.f_globals.get("__name__"), frame.f_code.co_qualname): frame
            for frame in frames
        }
        # Celery's `Task.replace` raises `Ignore` after it has sent the task that does the work, so the slot is done
        # (exit code 0). That is not so if it has replaced only a task that the function has called directly.
        if (call := frames_by_function.get("celery.Task.replace")) and not call.f_locals[
            "self"
        ].request.called_directly:
            return AttemptOutcome(0, error=error, saw_no_loss=outcome.saw_no_loss)
        # taskiq's `requeue` asks for a retry by raising `NoResultError`, so it is one failed attempt, as below.
        # Otherwise the failure `is_final`: no host may retry the slot.
        if "taskiq.Context.requeue" not in frames_by_function:
            return replace(
                outcome, error_text=f"{type(error).__name__}: {_UNKNOWN_OUTCOME_HINT}", is_final=True
            )
    # With `is_for_task_queue`, the call does not retry, and hands the error or value to the queue at once.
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

    Celery's classes can also come from another task, which the function has called or has waited for.
    """
    task = getattr(sys.modules.get("celery"), "current_task", None)
    # Without a running task, no signal reaches Celery. With one, only a `Retry` can show that it is another task's.
    if not task or "celery.Retry" not in names:
        return bool(task)
    # The `Retry` of a task that is called as a function has no `sig`, the signature of the call to repeat. An eager
    # `Retry` is only carried out by the `apply` around an eager task, so the running task must be eager, too.
    is_sent = task.request.is_eager or not getattr(queue_signal, "is_eager", False)
    return is_sent and getattr(queue_signal, "sig", None) is not None
