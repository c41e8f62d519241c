"""
How the work of a job has ended, in the terms of a command: exit code 0, another code, or an interruption.

A *job* is work that several hosts are ready to do, and a *slot* is one occasion on which one of them should do it. An
*attempt* is one start of the slot's work, under the job's lock. A *call* is one host's part in the slot, in which it
makes any number of attempts, or none.
"""

import re
import traceback
from dataclasses import dataclass
from typing import Any

from zkcoord import GrantLostError, ZkCoordError
from zkcoord._runtime.signals import is_interruption
from zkcoord.recipes._jobs.pauses import Pause
from zkcoord.recipes._jobs.progress import SlotProgress
from zkcoord.recipes._jobs.slots import MAX_ERROR_LENGTH, JobAttempt, SlotState

#: The exit code of an attempt that lost its lock or died, as that of ``zkcoord run``.
LOST_EXIT_CODE = 75


@dataclass(frozen=True, slots=True)
class AttemptOutcome:
    """How the work of one attempt has ended on this host."""

    exit_code: int  # 0 = done
    error_text: str | None = None  # what is stored of a failure
    error: BaseException | None = None  # what the function has raised, also ``sys.exit(0)``
    value: Any = None  # what it has returned
    saw_no_loss: bool = True  # False = the work has seen a loss of the lock, and so may have returned early
    is_interrupted: bool = False  # the caller is to end at once, as after Ctrl-C
    # The attempt failed, and no host may retry it. The work reported success after it was asked to stop, or it raised
    # a task queue's signal that there is no result, or no host can try again.
    is_final: bool = False
    # The task queue that runs the function, such as Celery, must get the error or value now, so this call
    # does not retry.
    is_for_task_queue: bool = False

    @property
    def state(self) -> SlotState:
        return SlotState.FAILED if self.exit_code else SlotState.DONE

    @property
    def must_not_repeat(self) -> bool:
        """Whether the work has, or may have, run to its end."""
        return self.state is SlotState.DONE or self.is_final


@dataclass(frozen=True, slots=True)
class CallResult:
    """How a call has ended."""

    # DONE, FAILED, DIED or SKIPPED. After a failure on this host, other hosts may still retry the slot.
    state: SlotState
    number: int = 0  # of the last attempt
    wrote_final_record: bool = False  # this call has written the slot's final record
    outcome: AttemptOutcome | None = None  # of the last attempt, if it was made here
    last_attempt: JobAttempt | None = None  # otherwise that attempt, if the job's history has it
    loss: ZkCoordError | None = None  # the lock was lost during or after the attempt here
    # The pause of the job that has stopped the call. The state is then SKIPPED, or FAILED after an attempt here.
    pause: Pause | None = None

    @property
    def exit_code(self) -> int:
        """The exit code of the last attempt; 1 for a failure of which no more is known."""
        if self.outcome:
            return self.outcome.exit_code
        if self.state in (SlotState.DONE, SlotState.SKIPPED):
            return 0
        if self.state is SlotState.DIED:
            return LOST_EXIT_CODE
        # Of another host's failure, only the stored text is known. Recover the code from its first line, which has the
        # forms that `outcome_of_error` writes.
        text = (self.last_attempt.error or "") if self.last_attempt else ""
        match = re.match(r"exit code ([1-9]\d{0,2})\b", text)
        if match and int(match[1]) < 256:
            return int(match[1])
        return LOST_EXIT_CODE if text.startswith(GrantLostError.__name__) else 1

    def failure_message(self, slot: str) -> str:
        """Return a sentence about the slot named `slot`, whose last attempt has failed on another host, or has died."""
        where = f" on {self.last_attempt.host}" if self.last_attempt else ""
        if self.state is SlotState.DIED:
            return f"the process{where} that made the last of {self.number} attempts at slot {slot} has died"
        first_error_line = (
            f": {self.last_attempt.error.splitlines()[0]}"
            if self.last_attempt and self.last_attempt.error
            else ""
        )
        return f"the last of {self.number} attempts at slot {slot} has failed{where}{first_error_line}"


def result_of(progress: SlotProgress, *, is_here: bool = False) -> CallResult:
    """
    Return the result of a call that finds its slot ended, without an outcome of its own.

    `is_here` says that this call has found the last attempt dead, and has written the slot's final record.
    """
    # The slot's record says FAILED after a death, too. Only the job's history distinguishes the two.
    has_died = (
        progress.final_state is SlotState.FAILED
        and progress.last_attempt is not None
        and progress.last_attempt.state is SlotState.DIED
    )
    state = SlotState.DIED if has_died or is_here else progress.final_state or SlotState.FAILED
    return CallResult(state, progress.number, is_here, last_attempt=progress.last_attempt)


def outcome_of_error(
    error: BaseException, *, keep_output: bool = False, saw_no_loss: bool = True
) -> AttemptOutcome:
    """
    Return the outcome of an attempt whose function has raised `error`. ``sys.exit(0)`` counts as done.

    With `keep_output`, the error's text is stored, and not only its class. `saw_no_loss` says that the work has not
    seen a loss of the lock.
    """
    # True for what has stopped the function from outside: an error that is no `Exception`, such as Ctrl-C or a
    # cancellation. A `SystemExit` counts only if a signal handler has raised it.
    is_interrupted = is_interruption(error)
    if isinstance(error, SystemExit) and not is_interrupted:
        if error.code in (0, None):  # as the ``main`` of many programs ends
            return AttemptOutcome(0, error=error, saw_no_loss=saw_no_loss)
        # ``sys.exit("text")`` means the exit code 1, with that text as its message.
        code = int(error.code) if isinstance(error.code, int) else 1
        exit_message = error.code if keep_output and not isinstance(error.code, int) else None
        return AttemptOutcome(
            code, failure_text(f"exit code {code}", exit_message and str(exit_message)), error
        )
    code = 1
    first_line = type(error).__name__
    if isinstance(error, GrantLostError):
        code = LOST_EXIT_CODE
        first_line = f"{GrantLostError.__name__} ({error.reason})"
    text = "".join(traceback.format_exception_only(error)).rstrip() if keep_output else None
    return AttemptOutcome(
        code, failure_text(first_line, text), error, saw_no_loss=saw_no_loss, is_interrupted=is_interrupted
    )


def failure_text(head: str, output: str | None) -> str:
    """
    Return what is stored of a failure: `head`, a first line without secrets, and as much of the end of
    `output` as fits.
    """
    # The index is negative: it keeps the characters that `MAX_ERROR_LENGTH` leaves after `head` and the newline.
    return f"{head}\n{output[len(head) + 1 - MAX_ERROR_LENGTH :]}" if output else head
