"""Refuses an acquire that would wait for the ``zkcoord run`` around this process; see `outer_runs`."""

from typing import Any

from zkcoord._lock.outer_runs import deadlock, locks_held_for_us, would_wait_for_run
from zkcoord._lock.spec import Spec

#: Longest wait for the list of the lock's members, in seconds.
_READ_S = 10.0


async def check_nested_async(lock: Any, spec: Spec, limit_s: float | None) -> None:
    """Raise `AlreadyHeldError` if it would. This asks the store only if a surrounding `run` holds the same path."""
    names = locks_held_for_us()
    if not names or limit_s == 0 or not any(name.endswith(path) for path, _ in spec.places for name in names):
        return
    timeout = _READ_S if limit_s is None else min(_READ_S, max(limit_s, 1.0))
    members = await lock.queue(timeout=timeout)
    permits = spec.rule.limit or 0
    if spec.rule.weight and not permits and members:  # The semaphore follows the recorded limit.
        permits = await lock.available(timeout=timeout) + sum(member.weight for member in members)
    if would_wait_for_run(members, spec.rule, permits):
        raise deadlock(spec.title, limit_s)
