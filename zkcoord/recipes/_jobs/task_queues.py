"""
Signals that a function raises or returns to its task queue. The queue must get them at once, so they end the call.

Each counts as a failed attempt: otherwise each beat's retries would repeat failing work beyond ``attempts``. Classes
and methods are known by their package and name, so no queue is imported.
"""

import sys
from dataclasses import replace
from traceback import walk_tb

from zkcoord.recipes._jobs.outcomes import AttemptOutcome

#: Requests for a retry that a function may return.
_RETURNED = {"celery.Retry", "rq.Retry"}

#: One failed attempt. The time limits of arq, Dramatiq and taskiq are no `Exception`, and so end the call anyway.
_FAILED = {
    *("arq.Retry", "arq.RetryJob"),
    *("billiard.SoftTimeLimitExceeded", "celery.Reject", "celery.Retry"),
    *("dramatiq.RateLimitExceeded", "dramatiq.Retry"),
    *("huey.CancelExecution", "huey.RateLimitExceeded", "huey.RetryTask", "huey.TaskTimeout"),
    "procrastinate.JobAborted",
    "rq.JobTimeoutException",
    "taskiq.TaskRejectedError",
}

#: These follow finished work, but also failures. So nobody repeats the slot, and it is not done.
_NO_RESULT = {"celery.Ignore", "taskiq.NoResultError"}

_IN_DOUBT = (
    "the work may be done, so it is not repeated: to mark it done, return, and raise this outside the job"
)


def outcome_for_task_queue(ending: AttemptOutcome) -> AttemptOutcome:
    """Return what an ending means if it is addressed to a task queue, and any other as it is."""
    error = ending.error
    given = ending.value if error is None else error
    names = {_name(getattr(kind, "__module__", ""), kind.__name__) for kind in type(given).__mro__}
    names &= _RETURNED if error is None else _FAILED | _NO_RESULT
    is_celerys = any(name.startswith(("billiard.", "celery.")) for name in names)
    if not names or (is_celerys and not _reaches_celery(given, names)):
        return ending
    if error is not None and names & _NO_RESULT:
        frames = (frame for frame, _ in walk_tb(error.__traceback__))
        raisers = {_name(one.f_globals.get("__name__"), one.f_code.co_qualname): one for one in frames}
        # It has sent the task that does the work, unless it has replaced only a task that the function has called.
        if (call := raisers.get("celery.Task.replace")) and not call.f_locals["self"].request.called_directly:
            return AttemptOutcome(0, error=error, saw_no_loss=ending.saw_no_loss)
        if "taskiq.Context.requeue" not in raisers:
            return replace(ending, error_text=f"{type(error).__name__}: {_IN_DOUBT}", is_final=True)
    return replace(
        ending, exit_code=1, error_text=ending.error_text or type(given).__name__, is_for_task_queue=True
    )


def _name(module: object, name: str) -> str:
    return f"{str(module).partition('.')[0]}.{name}"


def _reaches_celery(given: object, names: set[str]) -> bool:
    """Celery's classes also come from another task, which the function has called or has waited for."""
    task = getattr(sys.modules.get("celery"), "current_task", None)
    if not task or "celery.Retry" not in names:
        return bool(task)
    # The retry of a task that is called as a function has no signature. An eager one is sent only by `apply`.
    is_sent = task.request.is_eager or not getattr(given, "is_eager", False)
    return is_sent and getattr(given, "sig", None) is not None
