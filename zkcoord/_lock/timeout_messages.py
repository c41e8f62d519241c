"""
Builds the error for an acquire that has timed out, and describes the process that blocks it.

It is the same on every store, and sends no request: it uses only what the acquire has already read.
"""

from zkcoord._lock.database.waits import cause_of_timeout
from zkcoord._lock.members import display_name_of, sole_holder
from zkcoord.errors import AcquireTimeoutError, inspection_hint


def describe_process(data: bytes) -> str:
    """Describe a holder or waiter from the data of its entry on the store, escaped; empty if the data says nothing."""
    member = sole_holder("", 0, data)  # only to parse the data, so path and token do not matter
    worker = None
    if member.task:
        worker = f"task {member.task}"
    elif member.thread:
        worker = f"thread {member.thread}"
    process = ", ".join(filter(None, (member.host, f"pid {member.pid}" if member.pid else None, worker)))
    if not (name := display_name_of(member)):
        return process
    return f'{process} ("{name}")' if process else f'"{name}"'


def timeout_error(
    paths: list[str], title: str, waited_s: float, position: int, holder: str | None, cause: str
) -> AcquireTimeoutError:
    """
    Return the error for a lock that stayed busy until the timeout.

    The error's usual note, which names the holder, is replaced. The notes are `cause`, a warning if an open
    database transaction may have blocked the wait, and the command that shows who blocks the lock.

    Args:
        paths: the lock's paths; several for a multi-lock.
        title: those paths as one text.
        waited_s: the seconds that the acquire has waited.
        position: how many holders and waiters were ahead.
        holder: a description of the one that blocked the acquire; None if it is unknown.
        cause: a sentence on what blocked the acquire; empty if that is unknown.
    """
    error = AcquireTimeoutError(title, waited_s, position, holder)
    transaction_warning = cause_of_timeout(paths)
    error.__notes__ = [*filter(None, [cause, transaction_warning]), f"hint: {inspection_hint(*paths)}"]
    return error
