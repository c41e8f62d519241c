"""What a timeout says on every store about the process that is in the way. It uses only what the acquire has read."""

from zkcoord._lock.database.waits import cause_of_timeout
from zkcoord._lock.members import display_name_of, sole_holder
from zkcoord.errors import AcquireTimeoutError, inspection_hint


def describe_process(data: bytes) -> str:
    """Name the process that has written a member's data, escaped; empty if the data says nothing."""
    member = sole_holder("", 0, data)
    worker = f"task {member.task}" if member.task else member.thread and f"thread {member.thread}"
    process = ", ".join(filter(None, (member.host, f"pid {member.pid}" if member.pid else None, worker)))
    if not (name := display_name_of(member)):
        return process
    return f'{process} ("{name}")' if process else f'"{name}"'


def timeout_error(
    paths: list[str], title: str, waited_s: float, position: int, holder: str | None, cause: str
) -> AcquireTimeoutError:
    """Return the error for a lock that stayed busy. Its note has `cause`, if that is known, in place of `holder`."""
    error = AcquireTimeoutError(title, waited_s, position, holder)
    kept = cause_of_timeout(paths)
    error.__notes__ = [*filter(None, [cause, kept]), f"hint: {inspection_hint(*paths)}"]
    return error
